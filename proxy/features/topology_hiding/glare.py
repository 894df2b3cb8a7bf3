"""INVITEs within a call between whose sides we stand: one at a time (RFC 3261 §14)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from proxy.constants import reason_phrase
from proxy.dialog.bridge import later_field
from proxy.errors import Refused
from proxy.features.topology_hiding.session_timers import check_interval, refresh_answered
from proxy.transaction.states import State

if TYPE_CHECKING:
    from proxy.dialog.dialog import Dialog

Relay = Any  # whose module imports ours
LATER: Final = b"Retry-After: 5\r\n"  # §14.2 wants up to ten seconds


def answer_for_both(relay: Relay, dialog: Dialog) -> None:
    """What need not trouble the other side of such a call: Refused has the answer."""
    if relay.invite:
        check_interval(relay.message)
        take_turn(relay, dialog)
    elif relay.message.method == "UPDATE" and relay.hiding.has_timers and dialog.is_live:
        refresh_answered(relay, dialog)


def take_turn(relay: Relay, dialog: Dialog) -> None:
    """Let an INVITE go on if no other is without an answer; Refused says why it may not.

    Its sender gets a 100 as soon as it has gone on, as from a telephone. The record has the key of
    the last one: whoever takes the place of a dead worker finds nothing there, and lets the sides
    see to it.
    """
    worker = relay.worker
    layer = worker.layer
    own = layer.invite_of(relay.message)
    other = layer.servers.find("INVITE", later_field(dialog.payload, b"asked"))
    if other is not None and other is not own and other.state < State.COMPLETED:
        status = 500 if other.user.relaying.from_caller == relay.from_caller else 491
        raise Refused(reason_phrase(status).decode(), status, LATER if status == 500 else b"")
    if own is not None:
        layer.timers.start(worker.now, 0.0, own.user, 0)
        dialog.tell(lambda payload: {b"asked": own.key})
