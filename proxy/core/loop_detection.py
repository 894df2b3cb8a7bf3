"""What the Vias of a request say of its way: whether it has been here before (RFC 5393)."""

from __future__ import annotations

from proxy.constants import BRANCH_BYTES
from proxy.core.next_hop.flows import way_back
from proxy.core.relay import Relay
from proxy.core.signing.signer import hex_digits
from proxy.limits import bounds
from proxy.sip.address import Address
from proxy.sip.header_ids import VIA
from proxy.sip.headers import Via, parse_via

SPIRALS = bounds.SPIRALS


def has_looped(relay: Relay, source: Address) -> bool:
    """Whether a request has come from there before with nothing changed (RFC 3261 §16.3 step 4).

    What an application server sends back to us unchanged comes from it for the first time. A loop
    too is what has changed, but has passed more often than any call needs: phones may be registered
    at each other, and whoever has registered many can make a request wander for long.
    """
    message = relay.message
    if message.via_count == 1:
        return False  # whatever passed here has our Via and its own
    if message.via_count > SPIRALS and visits(relay) > SPIRALS:
        return True
    loop = hex_digits(relay.sign(), 8)
    values = message.values(VIA)
    for index in range(len(values) - 1):
        if loop in values[index]:
            via = parse_via(values[index])
            ours = relay.worker.identity.is_listener(via.host, via.port)
            if ours and via.branch[23:31] == loop and len(via.branch) == BRANCH_BYTES:
                below = parse_via(values[index + 1])
                if is_same_sender(below, message.via, source):
                    return True
    return False


def is_same_sender(before: Via, now: Via, source: Address) -> bool:
    """Whether a Via of an earlier visit is from whoever sends now."""
    origin = before.received or before.host
    return before.host == now.host and before.port == now.port and origin == source.host


def visits(relay: Relay) -> int:
    """How often a request has come by here before."""
    count = 0
    if relay.message.via_count > 1:
        for value in relay.message.values(VIA):
            via = parse_via(value)
            if relay.worker.identity.is_listener(via.host, via.port):
                count += 1
    return count


def first_branch(relay: Relay) -> bytes:
    """The branch with which a request first came by here; b"" if that was never.

    A Via of ours can be made up, its branch cannot.
    """
    worker = relay.worker
    values = relay.message.values(VIA)
    for index in range(len(values) - 1, 0, -1):
        via = parse_via(values[index - 1])
        if worker.identity.is_listener(via.host, via.port):
            below = parse_via(values[index])
            _, origin = way_back(via, below)
            if worker.signer.is_ours(via.branch, below.branch, origin, relay.message):
                return below.branch
    return b""
