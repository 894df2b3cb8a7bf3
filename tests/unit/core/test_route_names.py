"""Tests for preloaded Routes that name this proxy by a DNS host name."""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.core.next_hop.locate import NextHopResult
from proxy.core.next_hop.route_names import MAX_PENDING_DNS_LOOKUPS, RouteHostDnsLookup
from tests.support.calls.world import World, address

ALICE, BOB = address("192.0.2.1:5060"), address("192.0.2.2:5060")
NAMES = {
    b"sip1.example.net": (address("192.0.2.100:5060"),),
    b"other.example.net": (address("192.0.2.66:5060"),),
    b"beside.example.net": (address("192.0.2.100:5070"),),
}
OUR_ROUTE = "<sip:sip1.example.net;lr>"


@pytest.fixture
def world(tmp_path: Path) -> World:
    node = World(tmp_path, names=NAMES)
    bob = ScriptedPhone("bob", BOB)
    node.deliver(bob.register(), BOB)
    return node


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize(
    ("route", "expected"),
    [
        (OUR_ROUTE, "192.0.2.2:5060 INVITE sip:bob@192.0.2.2:5060"),
        (f"{OUR_ROUTE}, <sip:192.0.2.100;lr>", "192.0.2.2:5060 INVITE sip:bob@192.0.2.2:5060"),
        (f"{OUR_ROUTE}, {OUR_ROUTE}, {OUR_ROUTE}", "192.0.2.2:5060 INVITE sip:bob@192.0.2.2:5060"),
        ("<sip:other.example.net;lr>", "192.0.2.1:5060 403 Preload Route denied"),
        ("<sip:beside.example.net;lr>", "192.0.2.1:5060 403 Preload Route denied"),
        ("<sip:nobody.example.net;lr>", "192.0.2.1:5060 403 Preload Route denied"),
        (f"{OUR_ROUTE}, <sip:192.0.2.66;lr>", "192.0.2.1:5060 403 Preload Route denied"),
    ],
)
def test_initial_request_with_preloaded_route(world, route, expected, waits):
    world.is_dns_delayed = waits
    alice = ScriptedPhone("alice", ALICE)
    invite = alice.request("INVITE", "sip:bob@example.com", headers=f"Route: {route}")
    sent = world.deliver(invite, ALICE)
    if waits:
        assert [datagram.line for datagram in sent] == ["100 Trying"]
        for _ in range(route.count("example.net")):
            world.complete_dns_queries()
        sent = world.collect_sent_messages()
    assert str(sent[-1]) == expected


def test_name_is_resolved_with_port_and_transport_but_ip_is_not(world):
    queries = []
    world.worker.next_hop_resolver = lambda *arguments: (queries.append(arguments[:3]), arguments[3](NextHopResult(())))
    for hostport in ("sip1.example.net:5070;transport=udp", "192.0.2.66"):
        route = f"Route: <sip:{hostport};lr>"
        world.deliver(ScriptedPhone(hostport[:3], ALICE).request("INVITE", "sip:bob@example.com", headers=route), ALICE)
    assert queries == [(b"sip1.example.net", 5070, b"udp")]


@pytest.mark.parametrize("route_uri", ["somebody@sip1.example.net", "sip1.example.net;transport=sctp"])
def test_route_with_user_or_unsupported_transport_is_not_local(world, route_uri):
    route = f"Route: <sip:{route_uri};lr>"
    invite = ScriptedPhone("alice", ALICE).request("INVITE", "sip:bob@example.com", headers=route)
    assert [datagram.line for datagram in world.deliver(invite, ALICE)] == ["403 Preload Route denied"]


def test_dns_timeout_rejects_preloaded_route_after_two_seconds(world):
    world.is_dns_delayed = True
    alice = ScriptedPhone("alice", ALICE)
    invite = alice.request("INVITE", "sip:bob@example.com", headers=f"Route: {OUR_ROUTE}")
    world.deliver(invite, ALICE)
    assert [datagram.line for datagram in world.wait(2.1)] == ["403 Preload Route denied"]


def test_pending_route_lookups_are_limited(world, monkeypatch):
    # the count is shared by all test nodes
    monkeypatch.setattr(RouteHostDnsLookup, "pending_lookup_count", 0)
    world.is_dns_delayed = True
    alice = ScriptedPhone("alice", ALICE)
    for number in range(MAX_PENDING_DNS_LOOKUPS + 1):
        message = alice.request("MESSAGE", "sip:bob@example.com", headers=f"Route: {OUR_ROUTE}")
        sent = [datagram.line for datagram in world.deliver(message, ALICE)]
        assert sent == ["403 Preload Route denied"] * (number == MAX_PENDING_DNS_LOOKUPS)
    world.complete_dns_queries()
    assert len(world.collect_sent_messages()) == MAX_PENDING_DNS_LOOKUPS


def test_completed_route_lookups_do_not_count_against_limit(world):
    alice = ScriptedPhone("alice", ALICE)
    for _ in range(MAX_PENDING_DNS_LOOKUPS + 1):
        message = alice.request("MESSAGE", "sip:bob@example.com", headers=f"Route: {OUR_ROUTE}")
        (sent,) = world.deliver(message, ALICE)
        assert (sent.to, sent.header("Route")) == (BOB, None)


@pytest.mark.parametrize("route", [OUR_ROUTE, "<sip:192.0.2.100;lr>"])
def test_complete_call_with_outbound_proxy_route(world, route):
    alice, bob = ScriptedPhone("alice", ALICE), ScriptedPhone("bob", BOB)
    invite = alice.request("INVITE", "sip:bob@example.com", headers=f"Route: {route}")
    bob.received.append(world.deliver(invite, ALICE)[-1].message)
    (answer,) = world.deliver(bob.reply(200, "INVITE"), BOB)
    alice.enter_dialog(answer.message, caller=True)
    alice.routes.insert(0, route)
    for method in ("ACK", "BYE"):
        number = str(answer.message.cseq + (method == "BYE"))
        (sent,) = world.deliver(alice.in_dialog(method, cseq=number), ALICE)
        assert str(sent) == f"192.0.2.2:5060 {method} sip:bob@192.0.2.2:5060"
        assert sent.header("Route") is None
