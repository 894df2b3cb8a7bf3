"""Loop and spiral detection from a request's Via headers (RFC 5393)."""

from __future__ import annotations

from proxy.constants import OWN_VIA_BRANCH_LENGTH
from proxy.core.forwarding import ForwardingState
from proxy.core.next_hop.flows import response_destination
from proxy.core.signing.signer import format_fixed_width_hex
from proxy.limits import bounds
from proxy.sip.address import Address
from proxy.sip.header_ids import VIA
from proxy.sip.headers import Via, parse_via

MAX_SPIRALS = bounds.MAX_SPIRALS


def has_looped(forwarding_state: ForwardingState, source: Address) -> bool:
    """Return True if a request is in a loop (RFC 3261 §16.3 step 4).

    It is in a loop if it has come from `source` before, unchanged. The sender is compared so that
    an application server can send a request back unchanged once.

    A request that was changed on its way is spiralling, which is allowed up to `MAX_SPIRALS` times.
    Beyond that it counts as a loop, because AoRs whose contacts point at each other could keep it
    circulating.
    """
    message = forwarding_state.message
    if message.via_count == 1:
        return False  # a request that passed here has at least two Vias
    if message.via_count > MAX_SPIRALS and spiral_count(forwarding_state) > MAX_SPIRALS:
        return True
    loop_hash = format_fixed_width_hex(forwarding_state.get_loop_hash(), 8)
    values = message.values(VIA)
    for index in range(len(values) - 1):
        if loop_hash in values[index]:
            via = parse_via(values[index])
            is_own_via = forwarding_state.worker.server_identity.is_listening_address(via.host, via.port)
            if is_own_via and via.branch[23:31] == loop_hash and len(via.branch) == OWN_VIA_BRANCH_LENGTH:
                next_via = parse_via(values[index + 1])
                if _is_same_sender(next_via, message.via, source):
                    return True
    return False


def _is_same_sender(earlier_via: Via, current_via: Via, source: Address) -> bool:
    """Return True if a request that returns to this server has the same sender as before.

    `earlier_via` is the sender's Via from the earlier arrival, and `current_via` the present one.
    """
    origin = earlier_via.received or earlier_via.host
    return earlier_via.host == current_via.host and earlier_via.port == current_via.port and origin == source.host


def spiral_count(forwarding_state: ForwardingState) -> int:
    """Return how many times a request has passed this server before."""
    count = 0
    if forwarding_state.message.via_count > 1:
        for value in forwarding_state.message.values(VIA):
            via = parse_via(value)
            if forwarding_state.worker.server_identity.is_listening_address(via.host, via.port):
                count += 1
    return count


def original_via_branch_of_spiral(forwarding_state: ForwardingState) -> bytes:
    """Return the Via branch that a spiralling request had when it first arrived here.

    The result is empty if the request has not passed this server before. This server's earlier Via
    could be forged, so the signature in its branch is verified.
    """
    worker = forwarding_state.worker
    values = forwarding_state.message.values(VIA)
    for index in range(len(values) - 1, 0, -1):
        via = parse_via(values[index - 1])
        if worker.server_identity.is_listening_address(via.host, via.port):
            next_via = parse_via(values[index])
            _, origin = response_destination(via, next_via)
            if worker.branch_and_route_signer.verify_via_branch(
                via.branch, next_via.branch, origin, forwarding_state.message
            ):
                return next_via.branch
    return b""
