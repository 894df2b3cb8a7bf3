"""Decides from a relay's response whether a call must move, and chooses the relay that it moves to."""

from __future__ import annotations

from proxy.dialog.dialog import Dialog
from proxy.features.media.move_state import (
    BY_COMMAND,
    NO_AUDIO_AT_RELAY,
    NODE_FAILOVER,
    RELAY_UNREACHABLE,
    SESSION_LOST,
    MediaMove,
)
from proxy.features.media.relay_location import is_on_peer_loopback
from proxy.features.media.relays import MediaRelayClient, NgResponse, is_unknown_session
from proxy.features.media.session import MediaSession


def cause_to_move(call: Dialog, relay_name: str, response: NgResponse | None) -> bytes:
    """Return why a call must move, given its relay's response to a query; empty if the relay has the session."""
    if response is None:
        return RELAY_UNREACHABLE
    if not is_unknown_session(response):
        return b""
    return NODE_FAILOVER if is_on_peer_loopback(call, relay_name) else SESSION_LOST


def choose_relay(client: MediaRelayClient, call: Dialog, session: MediaSession, move: MediaMove) -> str:
    """Return the relay for a call's new session; empty if none is up."""
    target, source = move.target.decode("utf-8", "replace"), move.source.decode("utf-8", "replace")
    if target in client.relays_by_name and not client.is_relay_down(target):
        return target
    may_stay = move.cause not in (BY_COMMAND, NO_AUDIO_AT_RELAY)
    selector = client.select_relays(call.key, int(move.target_set) if move.target_set.isdigit() else session.relay_set)
    while (relay := selector.next_gateway(call.store.wall_ms)) is not None:
        if not client.is_relay_down(relay.name) and (may_stay or relay.name != source):
            return relay.name
    # A relay that is disabled for new calls is better than none.
    return source if move.cause == SESSION_LOST and not client.is_relay_down(source) else ""
