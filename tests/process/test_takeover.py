"""Sharing tag failover between real servers: only the active one pings, hangs up, writes CDRs."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.phones.phone import Phone, establish_call
from loadtests.phones.wire import ReceivedSipMessage
from tests.process.cluster_harness import Pair, start_both, statistic
from tests.support.servers.process_harness import WAIT_TIMEOUT_S, Server, ServerFactory, wait_for

pytestmark = pytest.mark.compiled

LIFETIME = 9
PING_S = 1
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
        return
    request.create_dialog("Pp")
    request.relay("sip:gw@GATEWAY")
"""
SECTIONS = f"""
[dialog]
enabled = true
capacity = 1000
sharing_tag = "vip"
default_timeout = {LIFETIME}
options_ping_interval = {PING_S}
delete_delay = 1
cdr_file = "FOLDER/NODE.cdr"
[routing]
script = "FOLDER/policy.py"
"""


class CallParties:
    """Both phones of a call, which respond to requests and record which server sent each."""

    def __init__(self) -> None:
        self.caller, self.callee = (Phone(name, ("127.0.0.1", 0)) for name in ("a", "gw"))
        self.received: list[tuple[str, int]] = []  # method, port of the server

    def call(self, server: Server) -> None:
        """Set up a call through a server, up to the ACK."""
        self.caller.server = self.callee.server = ("127.0.0.1", server.port)
        establish_call(self.caller, self.callee, self.caller.build_invite("sip:gw@127.0.0.1"))

    def respond_for(self, seconds: float) -> None:
        """Respond to all incoming requests for `seconds`."""
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            for phone in (self.caller, self.callee):
                phone.sock.settimeout(min(left, 0.02))
                with suppress(TimeoutError):
                    data, source = phone.sock.recvfrom(65_536)
                    if not (packet := ReceivedSipMessage(data)).status:
                        self.received.append((packet.method, source[1]))
                        phone.respond(packet, 200, "OK", destination=source)

    def respond_until(self, check: Callable[[], bool]) -> None:
        """Respond to all incoming requests until `check()` is true."""
        end = time.monotonic() + LIFETIME + WAIT_TIMEOUT_S
        while not check():
            assert time.monotonic() < end, f"{check} never became true"
            self.respond_for(0.1)

    def sender_ports(self, method: str) -> set[int]:
        return {port for received_method, port in self.received if received_method == method}


@pytest.fixture
def parties() -> Iterator[CallParties]:
    call_parties = CallParties()
    with call_parties.caller, call_parties.callee:
        yield call_parties


@pytest.fixture
def two(make_server: ServerFactory, tmp_path: Path, parties: CallParties) -> tuple[Server, Server]:
    pair = Pair(make_server)
    text = POLICY.replace("GATEWAY", parties.callee.address)
    (tmp_path / "policy.py").write_text(text)
    sections = SECTIONS.replace("FOLDER", str(tmp_path))
    more = "insecure = true\n" + sections
    return start_both(pair.node(1, pair.url(2), more), pair.node(2, pair.url(1), more))


def is_tag_active(server: Server) -> bool:
    return [row["State"] for row in server.ctl("clusterer_list_shtags")] == ["active"]


def activate(server: Server, other: Server) -> None:
    server.ctl("clusterer_shtag_set_active", tag="vip/1")
    wait_for(lambda: is_tag_active(server) and not is_tag_active(other))


def cdr_dialog_ids(directory: Path) -> dict[int, list[str]]:
    """Return the dialog IDs in each node's CDR file."""
    return {node: [cdr["did"] for cdr in read_cdr_file(directory / f"{node}.cdr")] for node in (1, 2)}


@pytest.mark.slow
def test_pings_byes_and_cdrs_follow_the_active_tag(two, parties, tmp_path):
    one, other = two
    parties.call(one)
    parties.respond_for(2 * PING_S)
    assert parties.received == [], "no node sends pings while no tag is active"
    activate(one, other)
    parties.respond_until(lambda: bool(parties.sender_ports("OPTIONS")))
    assert parties.sender_ports("OPTIONS") == {one.port}
    activate(other, one)
    parties.respond_for(0.2)  # requests that were already in flight
    moved = len(parties.received)
    parties.respond_until(lambda: len(cdr_dialog_ids(tmp_path)[2]) == 1)
    sender_ports = [port for method, port in parties.received[moved:] if method == "OPTIONS"]
    assert sender_ports.count(one.port) <= 2, "only the pings that were due when it lost the tag"
    assert other.port in sender_ports
    assert parties.sender_ports("BYE") == {other.port}
    activate(one, other)
    parties.respond_for(2 * PING_S)
    written = cdr_dialog_ids(tmp_path)
    assert (len(written[1]), len(written[2])) == (0, 1)


@pytest.mark.slow
def test_tag_follows_local_virtual_ip(make_server):
    address = ["127.0.64.79/32", "dev", "lo"]
    added = subprocess.run(["ip", "address", "add", *address], capture_output=True, check=False)
    if added.returncode:
        pytest.skip(f"needs to change addresses: {added.stderr.decode().strip()}")
    setting = '{ address = "127.0.64.79" }'
    pair = Pair(lambda text, worker: make_server(text.replace('"backup"', setting), worker))
    try:
        server = pair.node(1, pair.url(2)).start()
        wait_for(lambda: is_tag_active(server))
        subprocess.run(["ip", "address", "del", *address], check=True)
        wait_for(lambda: not is_tag_active(server))
        wait_for(lambda: "virtual IP lost" in server.log)
        subprocess.run(["ip", "address", "add", *address], check=True)
        wait_for(lambda: is_tag_active(server))
    finally:
        subprocess.run(["ip", "address", "del", *address], capture_output=True, check=False)


@pytest.mark.slow
def test_killed_clusterer_does_not_move_the_tag(two, parties, tmp_path):
    one, other = two
    activate(one, other)
    before = one.children()["clusterer"]
    os.kill(before, signal.SIGKILL)
    parties.call(one)
    wait_for(lambda: one.children().get("clusterer", before) != before)
    parties.respond_until(lambda: bool(parties.sender_ports("OPTIONS")))
    parties.respond_for(2 * PING_S)
    assert parties.sender_ports("OPTIONS") == {one.port}
    wait_for(lambda: is_tag_active(one) and not is_tag_active(other))


def test_stopping_node_hands_over_its_tag(two, parties):
    one, other = two
    activate(one, other)
    assert one.stop() == 0
    wait_for(lambda: is_tag_active(other))
    one.start()
    wait_for(lambda: one.ctl("clusterer_list")["Clusters"][0]["Nodes"][0]["link_state"] == "Up")
    assert not is_tag_active(one)
    assert is_tag_active(other)


TAG_SETTINGS = '[location]\nsharing_tag = "vip"'
RING_TIMEOUT_POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    outcome = await request.relay("sip:gw@GATEWAY", timeout=6)
    if outcome.status == 408:
        request.reply(480, "Nobody There")
"""


@pytest.mark.slow
def test_ring_timeout_is_enforced_by_node_that_takes_over(make_server, parties, tmp_path):
    (tmp_path / "policy.py").write_text(RING_TIMEOUT_POLICY.replace("GATEWAY", parties.callee.address))
    script = f'[routing]\nscript = "{tmp_path}/policy.py"\n'
    pair = Pair(lambda text, worker: make_server(text.replace("[location]", TAG_SETTINGS), worker))
    more = "insecure = true\n" + script
    one, other = start_both(pair.node(1, pair.url(2), more), pair.node(2, pair.url(1), more))
    activate(one, other)
    parties.caller.server = parties.callee.server = ("127.0.0.1", one.port)
    parties.caller.send(parties.caller.build_invite("sip:gw@127.0.0.1"))
    invite = parties.callee.expect(method="INVITE")
    parties.callee.respond(invite, 180, "Ringing")
    parties.caller.expect(180)
    parties.callee.discard_received()  # discard timer A retransmissions on a slow machine
    wait_for(lambda: statistic(other, "records_applied"))  # the request is stored after a second
    parties.callee.expect_nothing()
    os.kill(one.pid, signal.SIGKILL)
    other.ctl("clusterer_shtag_set_active", tag="vip/1")
    other_address = ("127.0.0.1", other.port)
    parties.callee.expect(method="INVITE")
    parties.callee.respond(invite, 180, "Ringing", destination=other_address)
    parties.callee.expect(method="CANCEL")
    parties.callee.respond(invite, 487, "Request Terminated", destination=other_address)
    parties.caller.expect(480, skip=(100, 180))
