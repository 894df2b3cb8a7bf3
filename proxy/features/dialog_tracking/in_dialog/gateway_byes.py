"""Applies a party's BYE to a call with a gateway (rule R30).

The BYE ends the call whatever its result. Each gateway must then have confirmed the end, by sending that BYE or by
accepting it. Otherwise this server sends it a BYE of its own.
"""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_CDR_WRITE_STARTED
from proxy.dialog.legs.cseq_shift import note_received_cseq
from proxy.dialog.legs.pending_byes import mark_bye_as_completed, mark_bye_pending, pending_bye_flag
from proxy.dialog.timers.intervals import BYE_RECHECK_INTERVAL_S
from proxy.dialog.view import Party
from proxy.features.dialog_tracking.in_dialog.gateway_legs import is_party_at


def require_own_byes(dialog: Dialog, cseq: int, to_sender: bool, to_recipient: bool) -> bool:
    """Mark BYEs as pending for the parties of a BYE with this CSeq. Return False if their leg is not connected."""

    def mark(sender: Party) -> bool:
        note_received_cseq(sender, cseq)
        is_marked = to_sender and mark_bye_pending(sender)
        is_marked |= to_recipient and mark_bye_pending(sender.other)
        dialog.next_check_at = min(dialog.next_check_at, dialog.store.wall + BYE_RECHECK_INTERVAL_S)
        return is_marked and sender.is_confirmed

    return bool(dialog.sender().update(mark))


def require_bye_after_answer(dialog: Dialog, tag: bytes) -> bool:
    """Mark a BYE as pending for a gateway that has answered despite an earlier BYE. Return False if it is too late."""
    gateway = dialog.find_party(tag)
    if gateway is None:
        return False
    gateway.update_or_retry(lambda party: not dialog.has_flag(FLAG_CDR_WRITE_STARTED) and mark_bye_pending(party))
    return gateway.flags & pending_bye_flag(gateway) != 0


def confirm_end(party: Party) -> None:
    """Stop sending BYEs to a party, because it has sent or accepted another one."""
    store = party.dialog.store
    party.update_or_retry(mark_bye_as_completed, store.wall, store.rules.timer_settings, 200)


def is_hang_up(bye: ForwardingState, dialog: Dialog) -> bool:
    """Return True if a BYE that cannot be forwarded comes from a party without which the call cannot continue."""
    sender, transfer = dialog.sender(), dialog.transfer
    if [leg.tag for leg in dialog.callees if leg.is_confirmed] != [sender.callee_tag]:
        return False
    if transfer is not None and bool(transfer.transferor_is_caller) == sender.is_caller:
        return False
    return sender.is_in_call and is_party_at(bye.worker, sender, bye.source)
