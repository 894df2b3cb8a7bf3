"""A call that spirals through an application server and back is not treated as a loop.

This also applies to in-dialog requests if that server record-routes.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.api.request import Request
from proxy.registrar.lookup import target_for
from proxy.sip.message import parse
from tests.support.calls.scripted_phone import ScriptedPhone
from tests.support.calls.world import World, address
from workers.settings.storage import DialogSettings

SERVER = address("192.0.2.30:5060")
ROUTE = "<sip:192.0.2.30:5060;lr>"


async def by_way_of_the_server(request: Request) -> None:
    """Route new calls to the application server, and its requests to the phones."""
    if request.in_dialog:
        request.relay()
        return
    request.record_route()
    if request.source.host == SERVER.host:
        request.relay(request.lookup())
    else:
        request.relay([target_for(b"sip:%b@192.0.2.30" % request.uri.user)])


class ApplicationServer:
    """A minimal RFC 3261 proxy that changes only what it must."""

    def __init__(self, record_routes: bool) -> None:
        self.record_routes = record_routes
        self.passed = 0

    def forward(self, data: bytes) -> bytes:
        """Return the message that the application server forwards back to the proxy."""
        first, *lines = data.decode().split("\r\n")
        if first.startswith("SIP/2.0"):
            return "\r\n".join([first, *lines[1:]]).encode()  # remove its own top Via
        self.passed += 1
        lines = [line.replace(f"Route: {ROUTE}, ", "Route: ") for line in lines]
        first = first.replace("@192.0.2.30", "@example.com")
        added = [f"Via: SIP/2.0/UDP 192.0.2.30:5060;branch=z9hG4bKapp{self.passed}"]
        if self.record_routes and not parse(data).to_tag:
            added.append(f"Record-Route: {ROUTE}")
        return "\r\n".join([first, *added, *lines]).encode()


class Stage:
    """The proxy, the application server and two phones."""

    def __init__(self, directory: Path, stays: bool, tracked: bool) -> None:
        dialogs = DialogSettings(enabled=True, capacity=100) if tracked else None
        self.world = World(directory, by_way_of_the_server, dialogs=dialogs)
        self.server = ApplicationServer(stays)
        self.alice = ScriptedPhone("alice", address("192.0.2.1:5060"))
        self.bob = ScriptedPhone("bob", address("192.0.2.2:5060"))
        self.world.core.policy = registering
        self.send(self.bob, self.bob.register())
        self.world.core.policy = by_way_of_the_server

    def send(self, phone: ScriptedPhone, data: bytes) -> list[str]:
        """Deliver a datagram and return a summary of each message that reaches a phone."""
        seen, waiting = [], [(data, phone.at)]
        while waiting:
            for sent in self.world.deliver(*waiting.pop(0)):
                if sent.to == SERVER:
                    waiting.append((self.server.forward(sent.data), SERVER))
                    continue
                who = self.alice if sent.to == self.alice.at else self.bob
                who.received.append(sent.message)
                if sent.message.is_request or sent.message.status > 100:
                    seen.append(f"{who.name} {str(sent).split()[1]}")
        return seen


async def registering(request: Request) -> None:
    request.save()


@pytest.mark.parametrize("tracked", [False, True])
@pytest.mark.parametrize("stays", [False, True])
def test_call_and_reinvites_spiral_through_application_server(tmp_path, stays, tracked):
    stage = Stage(tmp_path, stays, tracked)
    alice, bob = stage.alice, stage.bob
    assert stage.send(alice, alice.request("INVITE", "sip:bob@example.com")) == ["bob INVITE"]
    assert stage.send(bob, bob.reply(200, "INVITE")) == ["alice 200"]
    assert stage.send(alice, alice.ack(alice.final_response())) == ["bob ACK"]
    for one, other in ((alice, bob), (bob, alice)):
        assert stage.send(one, one.in_dialog("INVITE")) == [f"{other.name} INVITE"]
        assert stage.send(other, other.reply(200, "INVITE")) == [f"{one.name} 200"]
        assert stage.send(one, one.ack(one.final_response())) == [f"{other.name} ACK"]
    assert stage.send(bob, bob.in_dialog("BYE")) == ["alice BYE"]
    assert stage.send(alice, alice.reply(200, "BYE")) == ["bob 200"]
    assert stage.server.passed == (7 if stays else 1)
