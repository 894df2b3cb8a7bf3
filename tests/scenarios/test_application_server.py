"""A call that spirals through an application server and back is not treated as a loop.

This also applies to in-dialog requests if that server record-routes.
"""

from __future__ import annotations

from pathlib import Path

import pytest

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.sip.message import parse
from tests.support.calls.world import World, address, use_policy
from workers.settings.storage import DialogSettings

SERVER = address("192.0.2.30:5060")
ROUTE = "<sip:192.0.2.30:5060;lr>"


async def route_via_application_server(request: sipherd.Request) -> None:
    """Route new calls to the application server, and its requests to the phones."""
    if request.in_dialog:
        request.relay()
        return
    request.record_route()
    if request.source.host == SERVER.host.decode():
        request.relay(request.lookup())
    else:
        request.relay(f"sip:{request.uri.user}@192.0.2.30")


class ApplicationServer:
    """A minimal RFC 3261 proxy that changes only what it must."""

    def __init__(self, record_routes: bool) -> None:
        self.record_routes = record_routes
        self.forwarded_requests = 0

    def forward(self, data: bytes) -> bytes:
        """Return the message that the application server forwards back to the proxy."""
        start_line, *lines = data.decode().split("\r\n")
        if start_line.startswith("SIP/2.0"):
            return "\r\n".join([start_line, *lines[1:]]).encode()  # remove its own top Via
        self.forwarded_requests += 1
        lines = [line.replace(f"Route: {ROUTE}, ", "Route: ") for line in lines]
        start_line = start_line.replace("@192.0.2.30", "@example.com")
        added = [f"Via: SIP/2.0/UDP 192.0.2.30:5060;branch=z9hG4bKapp{self.forwarded_requests}"]
        if self.record_routes and not parse(data).to_tag:
            added.append(f"Record-Route: {ROUTE}")
        return "\r\n".join([start_line, *added, *lines]).encode()


class SpiralSetup:
    """The proxy, the application server and two phones."""

    def __init__(self, directory: Path, record_routes: bool, tracked: bool) -> None:
        dialogs = DialogSettings(enabled=True, capacity=100) if tracked else None
        self.world = World(directory, route_via_application_server, dialogs=dialogs)
        self.server = ApplicationServer(record_routes)
        self.alice = ScriptedPhone("alice", address("192.0.2.1:5060"))
        self.bob = ScriptedPhone("bob", address("192.0.2.2:5060"))
        use_policy(self.world, register_only)
        self.send(self.bob, self.bob.register())
        use_policy(self.world, route_via_application_server)

    def send(self, phone: ScriptedPhone, data: bytes) -> list[str]:
        """Deliver a datagram and return a summary of each message that reaches a phone."""
        summaries, queue = [], [(data, phone.at)]
        while queue:
            for sent in self.world.deliver(*queue.pop(0)):
                if sent.to == SERVER:
                    queue.append((self.server.forward(sent.data), SERVER))
                    continue
                receiver = self.alice if sent.to == self.alice.at else self.bob
                receiver.received.append(sent.message)
                if sent.message.is_request or sent.message.status > 100:
                    summaries.append(f"{receiver.name} {str(sent).split()[1]}")
        return summaries


async def register_only(request: sipherd.Request) -> None:
    request.save()


@pytest.mark.parametrize("tracked", [False, True])
@pytest.mark.parametrize("record_routes", [False, True])
def test_call_and_reinvites_spiral_through_application_server(tmp_path, record_routes, tracked):
    setup = SpiralSetup(tmp_path, record_routes, tracked)
    alice, bob = setup.alice, setup.bob
    assert setup.send(alice, alice.request("INVITE", "sip:bob@example.com")) == ["bob INVITE"]
    assert setup.send(bob, bob.reply(200, "INVITE")) == ["alice 200"]
    assert setup.send(alice, alice.ack(alice.final_response())) == ["bob ACK"]
    for sender, receiver in ((alice, bob), (bob, alice)):
        assert setup.send(sender, sender.in_dialog("INVITE")) == [f"{receiver.name} INVITE"]
        assert setup.send(receiver, receiver.reply(200, "INVITE")) == [f"{sender.name} 200"]
        assert setup.send(sender, sender.ack(sender.final_response())) == [f"{receiver.name} ACK"]
    assert setup.send(bob, bob.in_dialog("BYE")) == ["alice BYE"]
    assert setup.send(alice, alice.reply(200, "BYE")) == ["bob 200"]
    assert setup.server.forwarded_requests == (7 if record_routes else 1)
