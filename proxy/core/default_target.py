"""The target of a request that is forwarded by its Route or its Request-URI."""

from __future__ import annotations

from proxy.core.next_hop.locate import hop_address_if_ip_literal, next_hop
from proxy.core.privacy import (
    IDENTITY_HEADERS,
    asks_for_identity_privacy,
    has_privacy_header,
    is_trusted,
)
from proxy.core.relay import Relay
from proxy.core.targets import target_for_request_uri
from proxy.errors import BadMessage, NextHopUnreachable
from proxy.registrar.lookup import Target


def default_target(relay: Relay, has_own_route: bool) -> Target:
    """Return the target of a request for which the policy calls `relay()` without targets.

    The request follows its Route or Request-URI. `has_own_route` is True if it arrived with this
    server's signed Route entry. If an in-dialog request asks for privacy and the next hop is
    untrusted, headers such as P-Asserted-Identity are removed.
    """
    target = target_for_request_uri(relay)
    for feature in relay.worker.features.hooks_for_on_relay_to_default_target:
        feature.on_relay_to_default_target(relay, target, has_own_route)
    if has_privacy_header(relay.message) and len(relay.message.to_tag) > 0:
        _strip_asserted_identity_if_untrusted(relay, target)
    return target


def _strip_asserted_identity_if_untrusted(relay: Relay, target: Target) -> None:
    """Remove P-Asserted-Identity and similar headers from an in-dialog request that asks for
    privacy, unless its next hop is trusted (RFC 3325).
    """
    if not asks_for_identity_privacy(relay.message, relay.pending_header_changes):
        return
    worker = relay.worker
    try:
        address = hop_address_if_ip_literal(
            next_hop(relay.next_hop(target), worker.server_identity.transports)
        )
    except (BadMessage, NextHopUnreachable):
        return
    if address is None or not is_trusted(worker, address):
        for name in IDENTITY_HEADERS:
            relay.header_changes().remove(name)
