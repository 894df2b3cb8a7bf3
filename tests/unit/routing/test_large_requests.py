"""Requests too large for a packet go by TCP, where the next hop takes that (RFC 3261 §18.1.1)."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.constants import TCP, UDP
from proxy.core.next_hop.large_requests import HOPS, LargeRequests
from proxy.registrar.lookup import target_for
from proxy.sip.address import address_by
from proxy.sip.patching import response
from tests.scenarios.telephone import Telephone
from tests.scenarios.world import Sent, World, address
from tests.unit.routing.bench import request

ALICE, BOB, CARRIER = (address(f"192.0.2.{host}:5060") for host in (1, 2, 50))
LARGE = "x" * 1_300


class Node(World):
    """A node that speaks UDP and TCP."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, streams=("tcp:192.0.2.100:5060",))
        self.worker.large_requests = LargeRequests(1_300)
        self.alice = Telephone("alice", ALICE)

    def ask(self, uri: str, body: str = LARGE, **options: str) -> list[Sent]:
        """A MESSAGE from alice; what goes on."""
        sent = self.deliver(self.alice.request("MESSAGE", uri, body=body, **options), ALICE)
        return [each for each in sent if each.message.is_request]


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


@pytest.mark.parametrize(
    ("uri", "body", "transport"),
    [
        ("sip:49301@192.0.2.50", LARGE, TCP),
        ("sip:49301@192.0.2.50", "short", UDP),
        ("sip:49301@192.0.2.50;transport=udp", LARGE, UDP),
        ("sip:bob@example.com", LARGE, UDP),  # whose phone has registered by UDP
    ],
)
def test_what_is_large_goes_by_tcp_if_nobody_has_said_how(node, uri, body, transport):
    node.deliver(Telephone("bob", BOB).register(), BOB)
    (sent,) = node.ask(uri, body)
    assert sent.to.transport == transport
    assert (b"SIP/2.0/TCP" in sent.data) == (transport == TCP)


@pytest.mark.parametrize(
    ("to_tag", "next_hop", "by_tcp"),
    [
        ("", b"", True),
        ("", b"sip:192.0.2.50", True),
        ("", b"sip:192.0.2.50;transport=udp", False),
        ("callee", b"", False),  # a call goes on as it began
    ],
)
def test_what_stays_with_udp_however_large(to_tag, next_hop, by_tcp):
    target = target_for(b"sip:49301@192.0.2.50", next_hop)
    way = LargeRequests(1_300).way(request(to_tag=to_tag), target, CARRIER, 0.0)
    assert way == (address_by(CARRIER, TCP) if by_tcp else None)


def test_so_many_bytes_still_go_by_udp(node):
    uri = "sip:49301@192.0.2.50"
    size = len(node.ask(uri)[0].data)
    for limit, transport in ((size, UDP), (size - 1, TCP)):
        node.worker.large_requests = LargeRequests(limit)
        assert node.ask(uri)[0].to.transport == transport


def test_both_addresses_of_a_name_are_tried_by_udp(node):
    node.names = {b"gw.example.net": (CARRIER, BOB)}
    node.unreachable.add(address_by(CARRIER, TCP))
    (sent,) = node.ask("sip:49301@gw.example.net")
    assert sent.to == CARRIER
    full = response(sent.message, 503, b"Full", b"tag")
    assert [each.to for each in node.deliver(full, CARRIER)] == [BOB]
    (again,) = node.ask("sip:49301@gw.example.net")  # by UDP at once, as is known by now
    node.deliver(response(again.message, 503, b"Full", b"tag"), CARRIER)
    assert node.ask("sip:49301@192.0.2.2")[0].to == address_by(BOB, TCP), "who was not asked yet"


def test_who_does_not_take_tcp_gets_it_by_udp_and_is_remembered(node):
    by_stream = address_by(CARRIER, TCP)
    node.unreachable |= {by_stream, address_by(BOB, TCP)}
    assert [node.ask(f"sip:1@192.0.2.{host}")[0].to for host in (50, 2)] == [CARRIER, BOB]
    node.unreachable.clear()
    for passed, where in ((0.0, CARRIER), (599.0, CARRIER), (2.0, by_stream)):
        node.wait(passed)
        assert node.ask("sip:49301@192.0.2.50")[0].to == where


def test_only_so_many_are_remembered():
    large, target = LargeRequests(1_300), target_for(b"sip:49301@192.0.2.50")
    hops = [address(f"192.0.2.50:{port + 1}") for port in range(HOPS + 1)]
    for hop in hops:
        large.give_up_on(hop, 0.0)
    assert [large.way(request(), target, hops[at], 1.0) is None for at in (0, -1)] == [False, True]
