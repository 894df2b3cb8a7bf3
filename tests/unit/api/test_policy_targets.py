"""Tests for per-target policy options: next hop, listener and extra headers."""

from __future__ import annotations

from pathlib import Path

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from tests.support.calls.world import World, address

ALICE = address("192.0.2.1:5060")


async def fork_to_two(request: sipherd.Request) -> None:
    """Fork to two servers, with different next hops and headers."""
    target = sipherd.Target("sip:100@example.net", next_hop="sip:192.0.2.7", socket="192.0.2.101:5060")
    two = sipherd.Target("sip:100@192.0.2.8")
    for name in ("X-Way", "X-Other"):
        target.add_header(name, "1")
    request.log("two ways", number=request.uri.user)
    request.relay([target, two])


def test_each_target_has_its_own_next_hop_listener_and_headers(tmp_path: Path) -> None:
    world = World(tmp_path, fork_to_two, listeners=("192.0.2.100:5060", "192.0.2.101:5060"))
    sent = world.deliver(ScriptedPhone("alice", ALICE).request("INVITE", "sip:100@example.com"), ALICE)
    names = ("X-Way", "X-Other")
    options_by_target = {str(datagram): (datagram.listener, *map(datagram.header, names)) for datagram in sent[1:]}
    assert options_by_target == {
        "192.0.2.7:5060 INVITE sip:100@example.net": (1, "1", "1"),
        "192.0.2.8:5060 INVITE sip:100@192.0.2.8": (0, None, None),
    }
    fields = {"call_id": b"alice-1", "method": "INVITE", "number": "100"}
    assert world.log.events == [("info", "two ways", fields)]


def test_next_hop_may_be_a_host_name_and_overrides_route(tmp_path: Path) -> None:
    async def route(request: sipherd.Request) -> None:
        request.relay([sipherd.Target("sip:100@example.net", next_hop="sip:edge.example.net:5070")])

    names = {b"edge.example.net": (address("192.0.2.7:5070"),)}
    world = World(tmp_path, route, names=names)
    route = "Route: <sip:192.0.2.66;lr>"
    invite = ScriptedPhone("alice", ALICE).request("INVITE", "sip:100@example.com", headers=route)
    (sent,) = world.deliver(invite, ALICE)[1:]
    assert str(sent) == "192.0.2.7:5070 INVITE sip:100@example.net"
    assert sent.header("Route") == "<sip:192.0.2.66;lr>"


def test_is_unsupported_when_no_contact_allows_method(tmp_path: Path) -> None:
    async def route(request: sipherd.Request) -> None:
        if request.method == "REGISTER":
            request.save()
        else:
            request.reply(480 if request.is_registered else 405 if request.is_method_unsupported else 404)

    world, alice = World(tmp_path, route), ScriptedPhone("alice", ALICE)
    world.deliver(alice.register(headers="Allow: INVITE, ACK, BYE"), ALICE)
    for method, name, status in (("INVITE", "alice", 480), ("MESSAGE", "alice", 405), ("MESSAGE", "bob", 404)):
        sent = world.deliver(alice.request(method, f"sip:{name}@example.com"), ALICE)
        assert sent[-1].message.status == status


def test_unknown_listener_yields_500(tmp_path: Path) -> None:
    async def route(request: sipherd.Request) -> None:
        request.relay([sipherd.Target("sip:192.0.2.8", socket="192.0.2.99:5060")])

    world = World(tmp_path, route)
    sent = world.deliver(ScriptedPhone("alice", ALICE).request("INVITE", "sip:100@example.com"), ALICE)
    assert str(sent[-1]) == "192.0.2.1:5060 500 Server Internal Error"
    assert "is not one of the listeners: 192.0.2.100:5060" in str(world.log.events)
