"""Tests for sending large requests over TCP, with fallback to UDP (RFC 3261 §18.1.1)."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.constants import TCP, UDP
from proxy.core.next_hop.large_requests import TCP_UNAVAILABLE_CACHE_SIZE, TcpFallbackForLargeRequests
from proxy.registrar.lookup import target_for
from proxy.sip.address import address_with_transport
from proxy.sip.patching import build_response
from tests.support.calls.bench import request
from tests.support.calls.scripted_phone import ScriptedPhone
from tests.support.calls.world import Sent, World, address

ALICE, BOB, CARRIER = (address(f"192.0.2.{host}:5060") for host in (1, 2, 50))
LARGE = "x" * 1_300


class Node(World):
    """A node that listens on UDP and TCP."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, streams=("tcp:192.0.2.100:5060",))
        self.worker.tcp_selector_for_large_requests = TcpFallbackForLargeRequests(1_300)
        self.alice = ScriptedPhone("alice", ALICE)

    def send_message(self, uri: str, body: str = LARGE, **options: str) -> list[Sent]:
        """Send a MESSAGE from alice and return the forwarded requests."""
        sent = self.deliver(self.alice.request("MESSAGE", uri, body=body, **options), ALICE)
        return [datagram for datagram in sent if datagram.message.is_request]


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


@pytest.mark.parametrize(
    ("uri", "body", "transport"),
    [
        ("sip:49301@192.0.2.50", LARGE, TCP),
        ("sip:49301@192.0.2.50", "short", UDP),
        ("sip:49301@192.0.2.50;transport=udp", LARGE, UDP),
        ("sip:bob@example.com", LARGE, UDP),  # this phone has registered over UDP
    ],
)
def test_large_request_uses_tcp_unless_transport_is_fixed(node, uri, body, transport):
    node.deliver(ScriptedPhone("bob", BOB).register(), BOB)
    (sent,) = node.send_message(uri, body)
    assert sent.to.transport == transport
    assert (b"SIP/2.0/TCP" in sent.data) == (transport == TCP)


@pytest.mark.parametrize(
    ("to_tag", "next_hop", "by_tcp"),
    [
        ("", b"", True),
        ("", b"sip:192.0.2.50", True),
        ("", b"sip:192.0.2.50;transport=udp", False),
        ("callee", b"", False),  # in-dialog requests keep their transport
    ],
)
def test_which_large_requests_stay_on_udp(to_tag, next_hop, by_tcp):
    target = target_for(b"sip:49301@192.0.2.50", next_hop)
    tcp_address = TcpFallbackForLargeRequests(1_300).tcp_address_if_large(request(to_tag=to_tag), target, CARRIER, 0.0)
    assert tcp_address == (address_with_transport(CARRIER, TCP) if by_tcp else None)


def test_request_of_exactly_the_limit_uses_udp(node):
    uri = "sip:49301@192.0.2.50"
    size = len(node.send_message(uri)[0].data)
    for limit, transport in ((size, UDP), (size - 1, TCP)):
        node.worker.tcp_selector_for_large_requests = TcpFallbackForLargeRequests(limit)
        assert node.send_message(uri)[0].to.transport == transport


def test_udp_fallback_tries_both_addresses_of_a_name(node):
    node.names = {b"gw.example.net": (CARRIER, BOB)}
    node.unreachable_addresses.add(address_with_transport(CARRIER, TCP))
    (sent,) = node.send_message("sip:49301@gw.example.net")
    assert sent.to == CARRIER
    full = build_response(sent.message, 503, b"Full", b"tag")
    assert [datagram.to for datagram in node.deliver(full, CARRIER)] == [BOB]
    (again,) = node.send_message("sip:49301@gw.example.net")  # UDP at once: the TCP failure is cached
    node.deliver(build_response(again.message, 503, b"Full", b"tag"), CARRIER)
    assert node.send_message("sip:49301@192.0.2.2")[0].to == address_with_transport(BOB, TCP), (
        "TCP is still tried for an address that has not failed"
    )


def test_tcp_failure_falls_back_to_udp_and_is_cached(node):
    by_stream = address_with_transport(CARRIER, TCP)
    node.unreachable_addresses |= {by_stream, address_with_transport(BOB, TCP)}
    assert [node.send_message(f"sip:1@192.0.2.{host}")[0].to for host in (50, 2)] == [CARRIER, BOB]
    node.unreachable_addresses.clear()
    for passed, where in ((0.0, CARRIER), (599.0, CARRIER), (2.0, by_stream)):
        node.wait(passed)
        assert node.send_message("sip:49301@192.0.2.50")[0].to == where


def test_tcp_failure_cache_is_limited():
    large, target = TcpFallbackForLargeRequests(1_300), target_for(b"sip:49301@192.0.2.50")
    hops = [address(f"192.0.2.50:{port + 1}") for port in range(TCP_UNAVAILABLE_CACHE_SIZE + 1)]
    for hop in hops:
        large.mark_tcp_unavailable(hop, 0.0)
    assert [large.tcp_address_if_large(request(), target, hops[at], 1.0) is None for at in (0, -1)] == [False, True]
