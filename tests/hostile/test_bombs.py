"""Forking amplification: one datagram must not become thousands (RFC 5393).

Each AoR has other AoRs of this server as its contacts, so every forwarded request comes back for a
different user. That is a spiral, not a loop.
"""

from __future__ import annotations

import pytest

from proxy.limits import bounds
from proxy.sip.address import Address
from tests.support.calls.world import World, address

PROXY = "192.0.2.100:5060"
ATTACKER = address("192.0.2.66:5060")
USERS = 12
# The maximum breadth times the number of hops that a request may spiral.
MAX_FORWARDED = bounds.MAX_BREADTH * (bounds.MAX_SPIRALS + 2)
PHONE_COUNT = 10
REFLECTOR = "192.0.2.77"  # a host that sends every message back to the proxy


def datagram(method: str, user: str, *lines: str) -> bytes:
    return "\r\n".join(
        [
            f"{method} sip:{user}@example.com SIP/2.0",
            f"Via: SIP/2.0/UDP 192.0.2.66:5060;branch=z9hG4bK{method}{user}",
            "Max-Forwards: 70",
            "From: <sip:mallory@example.com>;tag=1",
            f"To: <sip:{user}@example.com>",
            f"Call-ID: {method}-{user}",
            f"CSeq: 1 {method}",
            *lines,
            "Content-Length: 0",
            "",
            "",
        ]
    ).encode()


def register_mesh(world: World, qs: bool) -> None:
    """Register each user with ten other users as its contacts."""
    for number in range(USERS):
        others = [other for other in range(USERS) if other != number][:PHONE_COUNT]
        contacts = [
            f"Contact: <sip:u{other}@example.com;maddr={REFLECTOR}>" + (f";q=0.{index}" * qs)
            for index, other in enumerate(others)
        ]
        (response,) = world.deliver(datagram("REGISTER", f"u{number}", *contacts), ATTACKER)
        assert response.message.status == 200


def count_amplification(world: World, data: bytes) -> int:
    """Deliver a datagram and return how many the proxy sends as a result, including spirals."""
    reflector: Address = address(f"{REFLECTOR}:5060")
    sent = 0
    waiting = [(data, ATTACKER)]
    while waiting:
        for out in world.deliver(*waiting.pop()):
            sent += 1
            assert sent < 200_000, "message amplification does not end"
            if out.to == reflector:
                waiting.append((out.data.replace(f";maddr={REFLECTOR}".encode(), b""), reflector))
    return sent


@pytest.mark.parametrize("method", ["ACK", "CANCEL", "INVITE", "MESSAGE"])
def test_parallel_forking_amplification_is_limited(tmp_path, method):
    world = World(tmp_path, transaction_capacity=100_000)
    register_mesh(world, qs=False)
    assert count_amplification(world, datagram(method, "u0")) < 4 * MAX_FORWARDED


@pytest.mark.parametrize("method", ["INVITE", "MESSAGE"])
def test_serial_forking_amplification_is_limited(tmp_path, method):
    world = World(tmp_path, transaction_capacity=100_000)
    register_mesh(world, qs=True)
    assert PHONE_COUNT < count_amplification(world, datagram(method, "u0")) < 4 * MAX_FORWARDED * PHONE_COUNT


def test_long_uris_are_not_cached(tmp_path):
    world = World(tmp_path)
    length = bounds.MAX_MEMOIZED_INPUT_BYTES
    world.deliver(datagram("REGISTER", "u0", "Contact: <sip:u0@192.0.2.7>"), ATTACKER)
    assert len(world.deliver(datagram("INVITE", "u0"), ATTACKER)) == 2
    assert len(world.worker.ip_literal_address_cache) == 1
    long_contact = f"Contact: <sip:{'x' * (length - 20)}@192.0.2.7>"
    world.deliver(datagram("REGISTER", "u1", long_contact), ATTACKER)
    assert len(world.deliver(datagram("INVITE", "u1"), ATTACKER)) == 2
    uri = f"sip:{'x' * length}@192.0.2.8"
    outbound = datagram("INVITE", "u2").replace(b"sip:u2@example.com SIP", uri.encode() + b" SIP")
    assert len(world.deliver(outbound, ATTACKER)) == 2
    assert all(len(text) <= length for text in world.worker.ip_literal_address_cache)


def test_chain_of_contacts_stops_at_spiral_limit(tmp_path):
    world = World(tmp_path)
    for number in range(60):
        contact = f"Contact: <sip:u{number + 1}@example.com;maddr={REFLECTOR}>"
        world.deliver(datagram("REGISTER", f"u{number}", contact), ATTACKER)
    assert count_amplification(world, datagram("ACK", "u0")) == bounds.MAX_SPIRALS + 1
    assert count_amplification(world, datagram("INVITE", "u0")) < 6 * (bounds.MAX_SPIRALS + 2)
    assert world.count("sipherd:loops_detected") == 1
