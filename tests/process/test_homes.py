"""Servers with separate addresses route a call via the phone's home node."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from functools import partial

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN, wait_until
from loadtests.phones.phone import WAIT_TIMEOUT_S, Phone, make_two_calls
from loadtests.phones.push_service import FakePushService
from proxy.cluster.peer_status import UP_TO_DATE_TEXT
from proxy.cluster.settings import ClusterTimers
from tests.process.cluster_harness import Pair, ServerFactory, has_binding, start_both
from tests.support.servers.process_harness import Server, wait_for
from tests.support.servers.push_service import App
from tests.support.servers.stream_phone import StreamPhone
from tests.support.sizes import sized
from workers.control.reload import reload_server

pytestmark = pytest.mark.compiled

# time to repair changes lost while the nodes connect
RESYNC_S = ClusterTimers().resync_interval_ms / 1_000 + WAIT_TIMEOUT_S
DIALOGS = "[dialog]\nenabled = true\n"
BACKUP_TAG = 'sharing_tag = "vip"\n'
HOMES = 'insecure = true\nhomes = { "127.0.0.1:AT1" = [1], "127.0.0.1:AT2" = [2] }\n'
SITES = """insecure = true
[[cluster.further]]
id = 3
contents = ["location", "profiles", "limits", "destinations"]
seed = true
peers = { PEERS }
homes = { "127.0.0.1:AT1" = [1, 2], "127.0.0.1:AT3" = [3, 4] }
"""


@pytest.fixture
def ports() -> dict[int, int]:
    """The TCP port of each node."""
    return {1: find_free_port(), 2: find_free_port()}


def fill_in_ports(nodes: dict[int, Server], ports: dict[int, int]) -> None:
    """Fill in the nodes' ports in all configurations, once the nodes have been created."""
    for number, server in nodes.items():
        text = server.config_path.read_text().replace("example.com", DOMAIN)
        for other, each in nodes.items():
            text = text.replace(f"AT{other}", str(each.port))
        if number in ports:
            listen = f'tcp = ["127.0.0.1:{ports[number]}"]\nreceive_buffer'
            text = text.replace("receive_buffer", listen)
        server.config_path.write_text(text)


@pytest.fixture
def homes(make_server: ServerFactory, ports: dict[int, int], request: pytest.FixtureRequest) -> tuple[Server, Server]:
    pair = Pair(make_server)
    more = HOMES + DIALOGS + getattr(request, "param", "")
    one, two = pair.node(1, pair.url(2), more), pair.node(2, pair.url(1), more)
    fill_in_ports({1: one, 2: two}, ports)
    return start_both(one, two)


def calls(server: Server) -> int:
    name = "dialog:processed_dialogs"
    return int(server.ctl("get_statistics", [name])[name])


def test_call_is_routed_via_home_node_of_callee(homes, ports):
    one, two = homes
    with (
        Phone("caller", ("127.0.0.1", one.port)) as caller,
        Phone("natted", ("127.0.0.1", two.port)) as natted,
        StreamPhone("mobile", ("127.0.0.1", ports[2])) as mobile,
    ):
        caller.register()
        wait_for(lambda: has_binding(two, "caller"))
        for phone in (natted, mobile):
            phone.register()
            wait_for(lambda phone=phone: has_binding(one, phone.user))
            make_two_calls(caller, phone)
        assert calls(one) == 4
        assert calls(two) == 0
        natted.sock.connect(("127.0.0.1", two.port))  # its NAT admits only this address
        make_two_calls(caller, natted)
        make_two_calls(natted, caller)


def test_cancel_after_worker_crash_reaches_home_node(homes, ports):
    """The CANCEL matches no transaction, and follows the same route as its INVITE."""
    one, _ = homes
    with Phone("caller", ("127.0.0.1", one.port)) as caller, StreamPhone("mobile", ("127.0.0.1", ports[2])) as mobile:
        mobile.register()
        wait_for(lambda: has_binding(one, "mobile"))
        invite = caller.build_invite("mobile")
        caller.send(invite)
        mobile.respond(mobile.expect(method="INVITE"), 180, "Ringing")
        caller.expect(180)
        before = one.workers()
        for pid in before:
            os.kill(pid, signal.SIGKILL)
        wait_for(lambda: not set(before) & set(one.workers()))
        caller.cancel(invite)
        assert mobile.expect(method="CANCEL")


@pytest.mark.parametrize("homes", sized([BACKUP_TAG], full=[BACKUP_TAG, ""]), indirect=True)
def test_unreachable_home_node_times_out_after_two_seconds(homes, ports):
    one, two = homes
    with Phone("caller", ("127.0.0.1", one.port)) as caller:
        with StreamPhone("mobile", ("127.0.0.1", ports[2])) as mobile:
            mobile.register()
            wait_for(lambda: has_binding(one, "mobile"))
        caller.send(caller.build_invite("mobile"))
        assert caller.expect(480)  # the phone's connection is closed
        frozen = [two.pid, *two.children().values()]
        for pid in frozen:
            os.kill(pid, signal.SIGSTOP)
        try:
            caller.discard_received()
            caller.send(caller.build_invite("mobile"))
            assert caller.expect(408, timeout=10)
        finally:
            for pid in frozen:
                os.kill(pid, signal.SIGCONT)


@pytest.fixture
def service() -> Iterator[FakePushService]:
    with FakePushService() as service:
        yield service


@pytest.mark.parametrize("wakes_at", [1, 2])
def test_app_rings_at_whichever_node_it_reconnects_to(make_server, ports, service, wakes_at):
    pair = Pair(make_server)
    more = f'{HOMES}[push]\nurl = "{service.url}"\n'
    one, two = pair.node(1, pair.url(2), more), pair.node(2, pair.url(1), more)
    fill_in_ports({1: one, 2: two}, ports)
    start_both(one, two)
    with Phone("caller", ("127.0.0.1", one.port)) as caller:
        with App("app", ("127.0.0.1", ports[2])) as app:
            app.register()
            wait_for(lambda: has_binding(one, "app"))
        invite = caller.build_invite("app")
        caller.send(invite)
        assert service.received_pushes.get(timeout=WAIT_TIMEOUT_S)["event"] == "call"
        with App("app", ("127.0.0.1", ports[wakes_at])) as app:
            app.wake_up()
            packet = app.expect_invite()
            app.respond(packet, 180, "Ringing")
            caller.expect(180)
            app.respond(packet, 200, "OK")
            caller.acknowledge(invite)
            app.expect(method="ACK")
            app.expect_nothing()
        assert service.received_pushes.empty()


def is_synced_with_all_nodes(server: Server) -> bool:
    """Return True if the node is fully synced with all nodes of both sites."""
    clusters = server.ctl("cluster_status")["Clusters"]
    states = [[*cluster["nodes"].values()] for cluster in clusters if cluster["cluster_id"] == 3]
    return states == [[UP_TO_DATE_TEXT] * 3]


def describe_clusters(nodes: dict[int, Server]) -> str:
    """Return each node's cluster status as text."""
    return "".join(f"node {n}: {server.ctl('cluster_status')}\n" for n, server in nodes.items())


def test_calls_between_two_pairs_of_which_one_is_added_by_a_reload(make_server):
    pair = Pair(make_server)
    partner = {1: 2, 2: 1, 3: 4, 4: 3}
    nodes = {}
    for number in partner:
        others = ", ".join(pair.url(peer) for peer in partner if peer != number)
        more = SITES.replace("PEERS", others) + DIALOGS
        nodes[number] = pair.node(number, pair.url(partner[number]), more)
        text = nodes[number].config_path.read_text()
        cluster = f"[cluster]\nid = {1 if number < 3 else 2}\n"
        nodes[number].config_path.write_text(text.replace("[cluster]\n", cluster, 1))
    fill_in_ports(nodes, {})
    complete = {each: each.config_path.read_text() for each in (nodes[1], nodes[2])}
    for each, text in complete.items():
        each.config_path.write_text(re.sub(r', (3 = .*"|"[0-9.:]+" = \[3, 4\]) }', " }", text))
    for each in nodes.values():
        each.launch()
    for each in nodes.values():
        wait_for(lambda each=each: " running " in each.log)
    for each, text in complete.items():
        each.config_path.write_text(text)
        assert "cluster.further" in reload_server(each.runtime_dir).changed
    for each in nodes.values():
        assert wait_until(partial(is_synced_with_all_nodes, each), RESYNC_S, 0.1), describe_clusters(nodes) + each.log
    with (
        Phone("caller", ("127.0.0.1", nodes[1].port)) as caller,
        Phone("natted", ("127.0.0.1", nodes[3].port)) as natted,
    ):
        caller.register()
        natted.register()
        for server, user in ((nodes[1], "natted"), (nodes[2], "natted"), (nodes[3], "caller")):
            assert wait_until(partial(has_binding, server, user), RESYNC_S), server.log
        natted.sock.connect(("127.0.0.1", nodes[3].port))  # its NAT admits only this address
        caller.sock.connect(("127.0.0.1", nodes[1].port))
        make_two_calls(caller, natted)
        make_two_calls(natted, caller)
