"""Bridges the transferee's dialog record with the transfer target's, once their SDP is agreed."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from proxy.dialog.bridge import (
    STEP_BRIDGED,
    Bridge,
    CallEnd,
    TransferState,
    confirm_leg,
    last_received_cseq,
    last_sent_cseq,
    rebase_cseq,
    record_party_left,
    store_transfer_state,
)
from proxy.dialog.deadlines import next_check_time
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import USES_MEDIA_RELAY
from proxy.features.b2bua.states import TransferEvent
from proxy.features.b2bua.stored_transfer import StoredTransfer, apply_transfer_event
from proxy.features.media.anchoring import is_media_anchored

CseqPairs = tuple[tuple[int, int], tuple[int, int]]  # two results of `_last_cseqs`


class BridgeEndpoint(NamedTuple):
    """One of the two calls that a transfer is about to bridge.

    `transferor_end` is the end (caller or callee) that the transferor leaves. `cdr_call_id` is the
    call's ID in CDRs, and `shared_dialog_flags` are the dialog flags that are copied to the other
    call.
    """

    transferor_end: CallEnd
    cdr_call_id: bytes
    shared_dialog_flags: int


def bridge_records(
    transfer: StoredTransfer,
    dialog: Dialog,
    state: TransferState,
    transferee: CallEnd,
    transferee_call: Dialog,
    target_call: Dialog,
) -> bool:
    """Store in the dialog records of the transferee and the transfer target that they are bridged
    to each other. Return False if that was already done.

    `dialog` is the call in which the transfer was requested. It differs from `transferee_call` if
    an earlier transfer has bridged the two.
    """
    is_caller = bool(state.target_is_caller)  # in the target's own dialog
    vacant_end = CallEnd(
        state.target_call_key, target_call.did, state.target_call_tag, not is_caller
    )
    cseqs = (
        _last_cseqs(transferee_call, transferee.tag, transferee.is_caller),
        _last_cseqs(target_call, state.target_call_tag, is_caller),
    )
    flags = (
        USES_MEDIA_RELAY
        if is_media_anchored(target_call) or is_media_anchored(transferee_call)
        else 0
    )
    target_side = BridgeEndpoint(vacant_end, target_call.record().unique_did.encode(), flags)
    transferee_side = BridgeEndpoint(
        transferee.other_party_end, transferee_call.record().unique_did.encode(), flags
    )
    link = partial(_link_record, transfer)
    target_call.edit_record(
        partial(link, call_end=vacant_end, partner=transferee_side, cseq_pairs=cseqs[::-1])
    )
    if state.is_attended:
        target_call.edit_record(partial(_store_consultation_final_step, transfer_state=state))
    if transferee.key != transfer.key:
        transferee_call.edit_record(
            partial(
                link, call_end=transferee.other_party_end, partner=target_side, cseq_pairs=cseqs
            )
        )

    def mark_bridged(record: DialogRecord, state: TransferState) -> bool:
        if not apply_transfer_event(state, TransferEvent.LEGS_BRIDGED):
            return False
        state.target_sdp = b""
        if state.is_attended:  # the consultation call's worker sends the ACK
            state.transferee_sdp, state.target_ack_cseq = b"", 0
        transferor = CallEnd(
            record.key, dialog.did, state.callee_tag, bool(state.transferor_is_caller)
        )
        if transferee.key == transfer.key:
            link(record, transferor, target_side, cseqs)
        else:
            partner_did = Bridge.decode(record.bridge_state).partner_unique_did
            record_party_left(record, transferor.other_party_end, partner_unique_did=partner_did)
        return True

    return transfer.update_stored_state(mark_bridged)


def _link_record(
    transfer: StoredTransfer,
    record: DialogRecord,
    call_end: CallEnd,
    partner: BridgeEndpoint,
    cseq_pairs: CseqPairs,
) -> bool:
    """Store in the dialog record of one of a transfer's two calls that it is bridged to the
    other.

    `call_end` is the end (caller or callee) that the transferor leaves, and `partner` describes
    the other call. `cseq_pairs` has the last CSeq numbers of the party that stays in this call,
    then those of the party in the other call. Return False if the leg no longer exists.
    """
    leg = record.find_callee(call_end.tag)
    if leg is None:
        return False
    rebase_cseq(leg, not call_end.is_caller, cseq_pairs[0][0], cseq_pairs[1][1])
    record_party_left(record, call_end, partner.transferor_end, partner.cdr_call_id)
    record.flags |= partner.shared_dialog_flags
    if call_end.is_caller:
        confirm_leg(leg, record)
    record.next_check_at = next_check_time(record, transfer.worker.wall, transfer.sender.intervals)
    return True


def _store_consultation_final_step(record: DialogRecord, transfer_state: TransferState) -> bool:
    """Record in the consultation call's dialog record that its attended transfer has succeeded.

    That call's worker then sends the ACK to the transfer target and releases the transferor.
    """
    left = TransferState(
        STEP_BRIDGED,
        callee_tag=transfer_state.target_call_tag,
        transferor_is_caller=int(not transfer_state.target_is_caller),
        suppress_notify=1,
    )
    left.target_call_key, left.target_call_tag, left.target_is_caller = (
        record.key,
        transfer_state.target_call_tag,
        transfer_state.target_is_caller,
    )
    left.transferee_sdp, left.target_ack_cseq = (
        transfer_state.transferee_sdp,
        transfer_state.target_ack_cseq,
    )
    store_transfer_state(record, left)
    return True


def _last_cseqs(dialog: Dialog, tag: bytes, is_caller: bool) -> tuple[int, int]:
    """Return the last CSeq sent to a party and the last CSeq received from it."""
    leg = dialog.record().find_callee(tag) or Leg()
    return last_sent_cseq(leg, is_caller), last_received_cseq(leg, is_caller)
