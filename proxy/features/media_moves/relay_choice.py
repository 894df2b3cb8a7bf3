"""Decides from a relay's response whether a call must move, and chooses the relay that it moves to."""

from __future__ import annotations

import re
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.features.media.anchoring import load_media_session
from proxy.features.media.move_state import BY_COMMAND, NODE_FAILOVER, RELAY_UNREACHABLE, SESSION_LOST, MediaMove
from proxy.features.media.relays import MediaRelayClient, NgResponse, is_unknown_session
from proxy.features.media.session import MediaSession

_LOOPBACK_ADDRESS: Final = re.compile(
    r"(127[.\d]+|\[::1]|(.+\.)?localhost|localhost[46]?(\.localdomain[46]?)?|ip6-(localhost|loopback))\.?(:\d+)?",
    re.IGNORECASE,
)


def cause_to_move(call: Dialog, relay_name: str, response: NgResponse | None) -> bytes:
    """Return why a call must move, given its relay's response to a query; empty if the relay has the session."""
    if response is None:
        return RELAY_UNREACHABLE
    if not is_unknown_session(response):
        return NODE_FAILOVER if is_loopback_relay(relay_name) and _is_from_before_the_answer(call, response) else b""
    return NODE_FAILOVER if is_on_peer_loopback(call, relay_name) else SESSION_LOST


def _is_from_before_the_answer(call: Dialog, response: NgResponse) -> bool:
    """Return True if a relay has only a leftover of the call, which a peer has since completed on its own relay."""
    if not (tags := response.get(b"tags")):
        return False
    session = load_media_session(call)
    return bool(session.answerer_tag) and session.tag_at_relay(session.answerer_tag) not in tags


def is_on_peer_loopback(call: Dialog, relay_name: str) -> bool:
    """Return True if another node created a call's session, at an address that means another relay here."""
    is_from_peer = (call.media_node or b"%d" % call.node) != b"%d" % call.store.rules.node_id
    return is_from_peer and is_loopback_relay(relay_name)


def is_loopback_relay(relay_name: str) -> bool:
    """Return True if a relay's address is a loopback address, or one of the usual names for it."""
    return _LOOPBACK_ADDRESS.fullmatch(relay_name) is not None


def choose_relay(client: MediaRelayClient, call: Dialog, session: MediaSession, move: MediaMove) -> str:
    """Return the relay for a call's new session; empty if none is up."""
    target, source = move.target.decode("utf-8", "replace"), move.source.decode("utf-8", "replace")
    if target in client.relays_by_name and not client.is_relay_down(target):
        return target
    selector = client.select_relays(call.key, int(move.target_set) if move.target_set.isdigit() else session.relay_set)
    while (relay := selector.next_gateway(call.store.wall_ms)) is not None:
        if not client.is_relay_down(relay.name) and (move.cause != BY_COMMAND or relay.name != source):
            return relay.name
    # A relay that is disabled for new calls is better than none.
    return source if move.cause == SESSION_LOST and not client.is_relay_down(source) else ""
