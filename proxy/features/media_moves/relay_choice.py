"""Decides from a relay's response whether a call must move, and chooses the relay that it moves to."""

from __future__ import annotations

from typing import Final

from proxy.core.context import WorkerContext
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

_MIN_DENIALS: Final = 16
_DENIAL_LIFETIME_S: Final = 1.0


class PeerSessions:
    """Whether this node's loopback relays have the sessions of a peer's calls, as they do with Redis replication.

    Otherwise those sessions are lost with the peer, and it is enough to ask for one of them per second.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._replicating_relays: set[str] = set()
        self._denials: dict[str, tuple[int, float]] = {}  # by relay: their number, and the time of the last one

    def on_query_result(self, relay_name: str, is_found: bool) -> None:
        """Record whether a relay had a session that a peer has created."""
        if is_found:
            self._replicating_relays.add(relay_name)
        else:
            self._denials[relay_name] = self._denials.get(relay_name, (0, 0.0))[0] + 1, self._worker.now

    def are_missing(self, relay_name: str) -> bool:
        """Return True if a relay has denied many such sessions, one of them just now, and has never had any."""
        count, denied_at = self._denials.get(relay_name, (0, 0.0))
        is_certain = count >= _MIN_DENIALS and self._worker.now < denied_at + _DENIAL_LIFETIME_S
        return is_certain and relay_name not in self._replicating_relays


def cause_to_move(call: Dialog, relay_name: str, response: NgResponse | None) -> bytes:
    """Return why a call must move, given its relay's response to a query; empty if the relay has the session."""
    if response is None:
        return RELAY_UNREACHABLE
    if not is_unknown_session(response):
        return b""
    return NODE_FAILOVER if is_on_peer_loopback(call, relay_name) else SESSION_LOST


def choose_relay(client: MediaRelayClient, call: Dialog, session: MediaSession, move: MediaMove) -> str:
    """Return the relay for a call's new session; empty if none is up."""
    target, source = move.target.decode("utf-8", "replace"), move.source_name
    if target in client.relays_by_name and not client.is_relay_down(target):
        return target
    may_stay = move.cause not in (BY_COMMAND, NO_AUDIO_AT_RELAY)
    selector = client.select_relays(call.key, int(move.target_set) if move.target_set.isdigit() else session.relay_set)
    while (relay := selector.next_gateway(call.store.wall_ms)) is not None:
        if not client.is_relay_down(relay.name) and (may_stay or relay.name != source):
            return relay.name
    # A relay that is disabled for new calls is better than none.
    return source if move.cause == SESSION_LOST and not client.is_relay_down(source) else ""
