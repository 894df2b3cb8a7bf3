"""Dialog tracking in a real server: profile limits across workers, crashes and restarts."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from loadtests.phones.phone import Phone
from loadtests.phones.wire import ReceivedSipMessage
from tests.support.servers.process_harness import SETTINGS, WAIT_TIMEOUT_S, Server, ServerFactory, wait_for

pytestmark = pytest.mark.compiled

CALL_LIMIT = 5
POLICY = f"""
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
        return
    request.record_route()
    if request.method == "INVITE" and not request.join_profile("trunk", "gw", limit={CALL_LIMIT}):
        request.reply(486)
        return
    request.relay("sip:gw@GATEWAY")
"""


class Gateway(Phone):
    """The gateway that receives all calls and responds on request, plus the caller."""

    def __init__(self) -> None:
        super().__init__("gw", ("127.0.0.1", 0))
        self.caller = Phone("a", self.server)
        self.sent: dict[str, str] = {}
        self.invites: dict[str, ReceivedSipMessage] = {}

    def call(self, number: int) -> None:
        call, contact = f"call-{number}", f"Contact: {self.caller.contact}\r\n"
        uri = "sip:gw@127.0.0.1"
        self.sent[call] = self.caller.build_request("INVITE", uri, headers=contact, call_id=call)
        self.caller.send(self.sent[call])

    def final_responses(self, count: int) -> dict[str, ReceivedSipMessage]:
        """Wait for final responses to `count` INVITEs and return them by Call-ID."""
        responses: dict[str, ReceivedSipMessage] = {}
        while len(responses) < count:
            packet = self.caller.receive_final_response("INVITE")
            responses[packet.get("call-id")] = packet
        return responses

    def collect(self, method: str, count: int) -> None:
        """Receive until requests of this method have arrived for `count` calls."""
        seen: set[str] = set()
        while len(seen) < count:
            packet = ReceivedSipMessage(self.receive_raw(WAIT_TIMEOUT_S) or b"nothing")
            assert packet.start_line != "nothing", f"{len(seen)} of {count} {method}"
            if packet.start_line.startswith(method):
                seen.add(packet.get("call-id"))
                if method == "INVITE":
                    self.invites[packet.get("call-id")] = packet
                elif method == "BYE":
                    self.respond(packet, 200, "OK")

    def respond_to_all(self, status: int) -> None:
        """Respond to every received INVITE with `status`."""
        for invite in self.invites.values():
            self.respond(invite, status, "Answer")


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    with Gateway() as fake, fake.caller:
        yield fake


def statistics(server: Server) -> dict[str, int]:
    return {name.partition(":")[2]: value for name, value in server.ctl("get_statistics", "dialog:").items()}


def size(server: Server) -> int:
    return int(server.ctl("profile_get_size", profile="trunk", value="gw")["Profile"]["count"])


def make_calls(make_server: ServerFactory, gateway: Gateway) -> Server:
    """Start a server and send ten times as many concurrent calls as the trunk allows."""
    settings = f'{SETTINGS}\n[dialog]\nenabled = true\ncapacity = 1000\nprofiles = ["trunk"]\ndelete_delay = 0\n'
    server = make_server(settings, "sip", POLICY.replace("GATEWAY", gateway.address)).start()
    gateway.server = gateway.caller.server = ("127.0.0.1", server.port)
    for number in range(10 * CALL_LIMIT):
        gateway.call(number)
    return server


def test_profile_limit_holds_across_workers_and_crashes(make_server, gateway):
    server = make_calls(make_server, gateway)
    refused = gateway.final_responses(9 * CALL_LIMIT)
    assert {packet.status for packet in refused.values()} == {486}
    gateway.collect("INVITE", CALL_LIMIT)
    assert set(gateway.invites) | set(refused) == {f"call-{n}" for n in range(10 * CALL_LIMIT)}
    gateway.respond_to_all(180)
    wait_for(lambda: statistics(server)["early_dialogs"] == CALL_LIMIT)
    assert size(server) == CALL_LIMIT

    for pid in server.workers():
        os.kill(pid, signal.SIGKILL)
    server.workers()
    assert size(server) == CALL_LIMIT
    gateway.respond_to_all(200)
    answered = gateway.final_responses(CALL_LIMIT)
    assert {packet.status for packet in answered.values()} == {200}
    wait_for(lambda: statistics(server)["active_dialogs"] == CALL_LIMIT)
    assert statistics(server)["early_dialogs"] == 0

    gateway.call(99)
    assert gateway.final_responses(1)["call-99"].status == 486, "the trunk is still full"
    caller = gateway.caller
    for call, answer in answered.items():
        caller.send(caller.build_in_dialog_request("ACK", gateway.sent[call], answer, 1))
    gateway.collect("ACK", CALL_LIMIT)
    for pid in server.workers():
        os.kill(pid, signal.SIGKILL)
    for call, answer in answered.items():
        caller.send(caller.build_in_dialog_request("BYE", gateway.sent[call], answer, 99))
    gateway.collect("BYE", CALL_LIMIT)
    wait_for(lambda: statistics(server)["active_dialogs"] == 0)
    wait_for(lambda: size(server) == 0)


def test_dialogs_survive_server_restart(make_server, gateway):
    server = make_calls(make_server, gateway)
    gateway.collect("INVITE", CALL_LIMIT)
    gateway.respond_to_all(200)
    wait_for(lambda: statistics(server)["active_dialogs"] == CALL_LIMIT)
    ids = {row["ID"] for row in server.ctl("dlg_list")["Dialogs"] if row["state"] == 3}
    assert len(ids) == CALL_LIMIT
    server.stop()
    server.start()
    assert "dialog profiles rebuilt members=5" in server.log
    assert (statistics(server)["active_dialogs"], size(server)) == (CALL_LIMIT, CALL_LIMIT)
    gateway.call(99)
    while (answer := gateway.caller.receive_final_response()).get("call-id") != "call-99":
        pass
    assert answer.status == 486
