"""Gateways in a real server: unresponsive, rejecting and working carriers, and commands."""

from __future__ import annotations

import re
import signal
import sqlite3
import textwrap
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest

from loadtests.phones.party import AutoReplyUserAgent, SharedUdpTransport
from loadtests.phones.phone import Phone
from loadtests.phones.wire import ReceivedSipMessage
from sipherd.cli.quick_commands import format_result_lines
from tests.process.cluster_harness import Pair, start_both
from tests.support.servers.process_harness import SETTINGS, SOURCES, Server, wait_for
from workers.storage.setup import create_tables

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
    else:
        request.record_route()
        await request.relay_to("carriers")
"""
GATEWAYS = """
[dialog]
enabled = true
[gateways.carriers]
order = "listed"
probe = 1
silence = 0.5
[gateways.carriers.members]
"""

pytestmark = pytest.mark.compiled


def call(server: Server) -> ReceivedSipMessage:
    """Send an INVITE and return its final response."""
    with Phone("a", ("127.0.0.1", server.port)) as phone:
        phone.send(phone.build_invite(f"sip:1@127.0.0.1:{server.port}"))
        return phone.receive_final_response()


@pytest.fixture
def carriers() -> Iterator[Callable[[int], AutoReplyUserAgent]]:
    """A factory of carriers that give one fixed response to calls and pings, or none."""
    with ExitStack() as stack:

        def make(status: int = 200) -> AutoReplyUserAgent:
            switch = SharedUdpTransport()
            stack.callback(switch.close)
            return AutoReplyUserAgent("", switch, auto_reply_status=status)

        yield make


def test_call_fails_over_and_gateway_state_is_kept(make_server, carriers):
    silent, busy, good = carriers(0), carriers(503), carriers()
    members = "".join(
        f'{name} = {{ uri = "sip:{each.hostport}", calls = 10 }}\n'
        for name, each in (("silent", silent), ("busy", busy), ("good", good))
    )
    server = make_server(SETTINGS + GATEWAYS + members, "sip", POLICY).start()
    packet = call(server)
    assert (packet.start_line, packet.contact_uri) == ("SIP/2.0 200 OK", f"sip:{good.hostport}")

    def gateways() -> dict[str, dict[str, object]]:
        return {gateway["name"]: gateway for gateway in server.ctl("gateway_list")["Gateways"]}

    wait_for(lambda: not gateways()["silent"]["up"] and not gateways()["busy"]["up"])
    assert call(server).status == 200
    assert len(silent.received_requests("INVITE")) == 1
    assert gateways()["good"]["calls"] == 2
    silent.auto_reply_status = 200
    wait_for(lambda: gateways()["silent"]["up"])

    assert server.ctl("dr_gw_status", gw_id="silent", status="0") == "OK"
    server.stop()
    server.start()
    assert gateways()["silent"]["enabled"] is False
    assert gateways()["good"]["calls"] == 2


ROUTED = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
    else:
        await request.relay_to(request.routes())
"""
TABLES = """
[dialog]
enabled = true
[storage]
urls = ["sqlite:///routes.db"]
[gateways.carriers]
table = "dr_gateways"
probe = 0
"""


def change(server: Server, *statements: str) -> None:
    with closing(sqlite3.connect(server.directory / "routes.db")) as database, database:
        for statement in statements:
            database.execute(statement)


def test_lcr_rows_in_the_manual_give_the_printed_route(make_server):
    page = (SOURCES / "docs/routing-rules.md").read_text()
    rows = re.search(r"(?s)```sql\n(.*?)```", page)[1]
    number, printed = re.search(r"\$ sipherd ctl dr_number_routing (\d+)\n((?: {4}.*\n)+)", page).groups()
    server = make_server(SETTINGS + TABLES, "sip", ROUTED)
    create_tables(f"sqlite:///{server.directory}/routes.db")
    change(server, *rows.replace("203.0.113.", "127.0.9.").splitlines())
    server.start()
    wait_for(lambda: server.ctl("dr_number_routing", number=number) != "No match")
    result = server.ctl("dr_number_routing", number=number)
    assert [*format_result_lines(result)] == textwrap.dedent(printed).splitlines()


def test_opensips_tables_route_calls(make_server, carriers):
    cheap, expensive = carriers(), carriers()
    server = make_server(SETTINGS + TABLES, "sip", ROUTED)
    create_tables(f"sqlite:///{server.directory}/routes.db")
    gateway = "INSERT INTO dr_gateways (gwid, address) VALUES ('{}', '{}')"
    change(
        server,
        gateway.format("cheap", cheap.hostport),
        gateway.format("dear", expensive.hostport),
        "INSERT INTO dr_carriers (carrierid, gwlist) VALUES ('saver', 'cheap')",
        "INSERT INTO dr_rules (groupid, prefix, gwlist) VALUES ('0', '1', '#saver,dear')",
    )
    server.start()
    wait_for(lambda: server.ctl("dr_carrier_status") == {"Carriers": [SAVER]})
    assert call(server).contact_uri == f"sip:{cheap.hostport}"

    assert server.ctl("dr_carrier_status", carrier_id="saver", status="0") == "OK"
    assert call(server).contact_uri == f"sip:{expensive.hostport}"
    server.stop()
    server.start()
    wait_for(lambda: server.ctl("dr_carrier_status") == {"Carriers": [SAVER | {"Enabled": "no"}]})

    change(server, "UPDATE dr_rules SET prefix = '2'")
    assert server.ctl("dr_reload") == "OK"
    assert server.ctl("dr_number_routing", number="1") == "No match"
    assert server.ctl("dr_number_routing", number="23")["Matched Prefix"] == "2"


CONFERENCES = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    user = request.uri.user
    await request.relay_to("media:1", resource="conf" if user == "1" else user)
"""


def test_each_load_balancer_resource_has_own_capacity(make_server, carriers):
    small, large = carriers(), carriers()
    settings = TABLES.replace("gateways.carriers", "gateways.media")
    server = make_server(SETTINGS + settings.replace("dr_gateways", "load_balancer"), "sip", CONFERENCES)
    create_tables(f"sqlite:///{server.directory}/routes.db")
    row = "INSERT INTO load_balancer (group_id, dst_uri, resources) VALUES (1, 'sip:{}', '{}')"
    change(server, row.format(small.hostport, "pstn=1;conf=2"), row.format(large.hostport, "pstn=9"))
    server.start()
    wait_for(lambda: len(server.ctl("lb_list")["Destinations"]) == 2)
    assert [call(server).status for _ in range(3)] == [200, 200, 503]
    assert (len(small.received_requests("INVITE")), len(large.received_requests("INVITE"))) == (2, 0)

    def loads() -> list[tuple[str, int, int]]:
        resources = server.ctl("lb_list")["Destinations"][0]["Resources"]
        return [(resource["name"], resource["load"], resource["max"]) for resource in resources]

    assert loads() == [("pstn", 0, 1), ("conf", 2, 2)]
    assert server.ctl("lb_resize", destination_id="1", res_name="conf", new_capacity=3) == "OK"
    assert loads() == [("pstn", 0, 1), ("conf", 2, 3)]
    assert [call(server).status for _ in range(2)] == [200, 503]


def test_resource_capacity_holds_across_nodes(make_server, carriers):
    bridge = carriers()
    pair = Pair(lambda text, worker: make_server(text, worker, CONFERENCES))
    tables = TABLES.replace("gateways.carriers", "gateways.media")
    more = f"insecure = true\n{tables.replace('dr_gateways', 'load_balancer')}"
    nodes = [pair.node(1, pair.url(2), more), pair.node(2, pair.url(1), more)]
    for node in nodes:
        create_tables(f"sqlite:///{node.directory}/routes.db")
        change(
            node,
            "INSERT INTO load_balancer (group_id, dst_uri, resources)"
            f" VALUES (1, 'sip:{bridge.hostport}', 'pstn=1;conf=4')",
        )
    start_both(*nodes)

    def is_full() -> bool:
        for node in nodes:
            call(node)
        return len(bridge.received_requests("INVITE")) == 4

    wait_for(is_full)
    assert [call(node).status for node in nodes * 2] == [503] * 4
    assert len(bridge.received_requests("INVITE")) == 4


MORE = """
[gateways.trunks]
table = "dispatcher"
"""


def test_gateways_added_before_start_get_the_first_call(make_server, carriers):
    trunk = carriers()
    server = make_server(SETTINGS + TABLES, "sip", ROUTED)
    create_tables(f"sqlite:///{server.directory}/routes.db")
    rules = "INSERT INTO dr_rules (groupid, prefix, gwlist) VALUES ('0', '{}', 'a')"
    change(
        server,
        "INSERT INTO dr_gateways (gwid, address) VALUES ('a', '127.0.0.1')",
        f"INSERT INTO dispatcher (setid, destination) VALUES (1, 'sip:{trunk.hostport}')",
        *(rules.format(number) for number in range(5_000)),  # so that loading takes a while
    )
    server.start()
    wait_for(lambda: " gateways loaded " in server.log)
    server.stop()
    server.config_path.write_text(server.config_path.read_text() + MORE)
    (server.directory / "policy.py").write_text(ROUTED.replace("request.routes()", '"trunks:1"'))
    server.start()
    assert call(server).contact_uri == f"sip:{trunk.hostport}"


def test_gateways_added_by_reload_get_the_first_call(make_server, carriers):
    trunk = carriers()
    server = make_server(SETTINGS + TABLES, "sip", ROUTED)
    create_tables(f"sqlite:///{server.directory}/routes.db")
    change(
        server,
        "INSERT INTO dr_gateways (gwid, address) VALUES ('a', '127.0.0.1')",
        f"INSERT INTO dispatcher (setid, destination) VALUES (1, 'sip:{trunk.hostport}')",
    )
    server.start()
    wait_for(lambda: " gateways loaded " in server.log)
    assert server.ctl("ul_flush") == "OK", "works with a database that has only gateways"
    rules = "INSERT INTO dr_rules (groupid, prefix, gwlist) VALUES ('0', '{}', 'a')"
    change(server, *map(rules.format, range(5_000)))  # so that loading takes a while
    server.config_path.write_text(server.config_path.read_text() + MORE)
    (server.directory / "policy.py").write_text(ROUTED.replace("request.routes()", '"trunks:1"'))
    server.signal(signal.SIGHUP)
    wait_for(lambda: server.revisions() == {2})
    assert call(server).contact_uri == f"sip:{trunk.hostport}"


SAVER = {"ID": "saver", "Enabled": "yes"}
