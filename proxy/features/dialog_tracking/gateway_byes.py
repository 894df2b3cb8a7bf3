"""Applies a party's BYE to a call with a gateway (rule R30).

The BYE ends the call whatever its result. Each gateway must then have confirmed the end, by sending that BYE or by
accepting it. Otherwise this server sends it a BYE of its own.
"""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.dialog.bridge import is_party_still_in_call, read_transfer_state
from proxy.dialog.deadlines import BYE_RECHECK_INTERVAL_S
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import FLAG_CDR_WRITE_STARTED, LEG_TAG_INDEX
from proxy.dialog.pending_byes import mark_bye_as_completed, mark_bye_pending, pending_bye_flag
from proxy.dialog.record import read_leg_field
from proxy.features.dialog_tracking.gateway_legs import is_party_at


def _callee_tag(dialog: Dialog) -> bytes:
    return read_leg_field(dialog.encoded_record, dialog.callee_leg_offset, LEG_TAG_INDEX)


def require_own_byes(dialog: Dialog, cseq: int, to_sender: bool, to_recipient: bool) -> bool:
    """Mark BYEs as pending for the parties of a BYE with this CSeq. Return False if their leg is not connected."""
    tag = _callee_tag(dialog)

    def mark(record: DialogRecord) -> bool:
        leg = record.find_callee(tag)
        if leg is None or not leg.is_confirmed:
            return False
        if dialog.from_caller:
            leg.caller_cseq = max(leg.caller_cseq, cseq)
        else:
            leg.cseq = max(leg.cseq, cseq)
        is_marked = to_sender and mark_bye_pending(record, leg, dialog.from_caller)
        is_marked |= to_recipient and mark_bye_pending(record, leg, not dialog.from_caller)
        record.next_check_at = min(record.next_check_at, dialog.store.wall + BYE_RECHECK_INTERVAL_S)
        return is_marked

    return dialog.modify_record(mark)


def require_bye_after_answer(dialog: Dialog, tag: bytes) -> bool:
    """Mark a BYE as pending for a gateway that has answered despite an earlier BYE. Return False if it is too late."""

    def mark(record: DialogRecord) -> bool:
        leg = record.find_callee(tag)
        return leg is not None and not record.flags & FLAG_CDR_WRITE_STARTED and mark_bye_pending(record, leg, False)

    return dialog.modify_record(mark)


def confirm_end(dialog: Dialog, is_caller: bool) -> None:
    """Stop sending BYEs to a party, because it has sent or accepted another one."""
    tag, store = _callee_tag(dialog), dialog.store
    flag, intervals = pending_bye_flag(is_caller), store.rules.timer_settings
    dialog.modify_record(lambda record: mark_bye_as_completed(record, tag, flag, store.wall, intervals, 200))


def is_hang_up(bye: ForwardingState, dialog: Dialog) -> bool:
    """Return True if a BYE that cannot be forwarded comes from a party without which the call cannot continue."""
    record = dialog.record()
    if [leg.tag for leg in record.callees if leg.is_confirmed] != [_callee_tag(dialog)]:
        return False
    transfer = read_transfer_state(dialog.encoded_record)
    if transfer is not None and bool(transfer.transferor_is_caller) == dialog.from_caller:
        return False
    is_in_call = is_party_still_in_call(record, dialog.from_caller)
    return is_in_call and is_party_at(bye.worker, dialog, dialog.from_caller, bye.source)
