"""The target of a request that is forwarded by its Route or its Request-URI."""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.core.next_hop.locate import hop_address_if_ip_literal, next_hop
from proxy.core.privacy import PRIVATE_HEADERS, asks_for_identity_privacy, has_privacy_header, is_trusted_address
from proxy.core.targets import target_for_request_uri
from proxy.errors import BadMessage, NextHopUnreachable
from proxy.registrar.lookup import Target


def find_default_target(forwarding_state: ForwardingState, has_own_route: bool) -> Target:
    """Return the target of a request for which the policy calls `relay()` without targets.

    The request follows its Route or Request-URI. `has_own_route` is True if it arrived with this
    server's signed Route entry. If an in-dialog request asks for privacy and the next hop is
    untrusted, headers such as P-Asserted-Identity are removed.
    """
    target = target_for_request_uri(forwarding_state)
    for feature in forwarding_state.worker.features.hooks_for_on_relay_without_explicit_target:
        feature.on_relay_without_explicit_target(forwarding_state, target, has_own_route)
    if has_privacy_header(forwarding_state.message) and len(forwarding_state.message.to_tag) > 0:
        _strip_asserted_identity_if_untrusted(forwarding_state, target)
    return target


def _strip_asserted_identity_if_untrusted(forwarding_state: ForwardingState, target: Target) -> None:
    """Remove P-Asserted-Identity and similar headers from an in-dialog request that asks for
    privacy, unless its next hop is trusted (RFC 3325).
    """
    if not asks_for_identity_privacy(forwarding_state.message, forwarding_state.pending_header_changes):
        return
    worker = forwarding_state.worker
    try:
        address = hop_address_if_ip_literal(
            next_hop(forwarding_state.next_hop(target), worker.server_identity.transports)
        )
    except (BadMessage, NextHopUnreachable):
        return
    if address is None or not is_trusted_address(worker, address):
        for name in PRIVATE_HEADERS:
            forwarding_state.header_changes().remove(name)
