"""Tests for retrying a large request over TCP if UDP gets no response."""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.constants import TCP, UDP
from proxy.core.next_hop.large_requests import TcpFallbackForLargeRequests
from proxy.registrar.lookup import target_for
from proxy.sip.address import address_with_transport
from proxy.sip.patching import build_response
from tests.support.calls.bench import request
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


def new_attempts(node: Node, seconds: float, *earlier: Sent) -> list[Sent]:
    """Let time pass, and return the first request of each new branch."""
    attempts: dict[bytes, Sent] = {}
    for sent in (*earlier, *node.wait(seconds)):
        if sent.message.is_request:
            attempts.setdefault(sent.message.branch, sent)
    return list(attempts.values())[len(earlier) :]


@pytest.mark.parametrize(
    ("uri", "body", "is_retried"),
    [
        ("sip:49301@192.0.2.50", LARGE, True),
        ("sip:49301@192.0.2.50", "short", False),
        ("sip:49301@192.0.2.50;transport=udp", LARGE, False),
        ("sip:bob@example.com", LARGE, False),  # this phone has registered over UDP
    ],
)
def test_large_request_is_retried_over_tcp_unless_transport_is_fixed(node, uri, body, is_retried):
    node.deliver(ScriptedPhone("bob", BOB).register(), BOB)
    (first,) = node.send_message(uri, body)
    assert first.to.transport == UDP
    retries = new_attempts(node, 4.1, first)
    assert [(each.to.transport, b"SIP/2.0/TCP" in each.data) for each in retries] == [(TCP, True)] * is_retried


@pytest.mark.parametrize("status", [100, 200, 503])
def test_large_request_with_a_response_stays_on_udp(node, status):
    (first,) = node.send_message("sip:49301@192.0.2.50")
    sent = node.deliver(build_response(first.message, status, b"Reason", b"tag"), CARRIER) + node.wait(20)
    assert {each.to.transport for each in (first, *sent)} == {UDP}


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
    tcp_address = TcpFallbackForLargeRequests(1_300).find_tcp_address(request(to_tag=to_tag), target, CARRIER)
    assert tcp_address == (address_with_transport(CARRIER, TCP) if by_tcp else None)


def test_request_of_exactly_the_limit_is_not_retried(node):
    uri = "sip:49301@192.0.2.50"
    (first,) = node.send_message(uri)
    for limit, retry_count in ((len(first.data), 0), (len(first.data) - 1, 1)):
        node.wait(60)
        node.worker.tcp_selector_for_large_requests = TcpFallbackForLargeRequests(limit)
        assert len(new_attempts(node, 4.1, *node.send_message(uri))) == retry_count


def test_each_address_of_a_name_is_tried_over_udp_and_then_tcp(node):
    node.names = {b"gw.example.net": (CARRIER, BOB)}
    (first,) = node.send_message("sip:49301@gw.example.net")
    by_tcp = [address_with_transport(each, TCP) for each in (CARRIER, BOB)]
    assert [each.to for each in (first, *new_attempts(node, 30, first))] == [CARRIER, by_tcp[0], BOB, by_tcp[1], BOB]


def test_carrier_without_tcp_gets_the_request_after_an_outage_of_some_seconds(node):
    node.unreachable_addresses.add(address_with_transport(CARRIER, TCP))
    (again,) = new_attempts(node, 10, *node.send_message("sip:49301@192.0.2.50"))
    (response,) = node.deliver(build_response(again.message, 200, b"OK", b"tag"), CARRIER)
    assert (again.to, response.message.status) == (CARRIER, 200)
