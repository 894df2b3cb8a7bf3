"""Bridges the transferee's dialog record with the transfer target's, once their SDP is agreed."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_USES_MEDIA_RELAY
from proxy.dialog.feature_state.bridge import STEP_CALLS_BRIDGED, Bridge, CallPartyReference, TransferState
from proxy.dialog.feature_state.bridged import confirm_leg, mark_party_as_having_left, store_transfer_state
from proxy.dialog.legs.cseq_shift import continue_cseq_after_transfer, last_sent_cseq
from proxy.dialog.timers.deadlines import next_dialog_timer_deadline
from proxy.dialog.view import Party
from proxy.features.b2bua.states import TransferEvent
from proxy.features.b2bua.stored_transfer import PersistentTransfer, apply_transfer_event
from proxy.features.media.anchoring import is_media_anchored
from proxy.limits.bounds import MAX_CSEQ_TO_GATEWAY

_LastCseqsOfBridgedCalls = tuple[tuple[int, int], tuple[int, int]]  # two results of `_last_cseqs`


class _CallToBridge(NamedTuple):
    """One of the two calls that a transfer is about to bridge.

    `transferor_endpoint` identifies the party that leaves this call, and `cdr_call_id` is the ID
    under which CDRs name the call. The other call's dialog record gets the flags in
    `flags_to_copy_to_other_call`.
    """

    transferor_endpoint: CallPartyReference
    cdr_call_id: bytes
    flags_to_copy_to_other_call: int


def can_complete_bridging(transferee_call: Dialog, target_call: Dialog) -> bool:
    """Return True if both calls are live, or if a worker linked them just before it crashed.

    Once they are linked, the transferee cannot return to the transferor. The transfer has then
    succeeded, even if a party has hung up since.
    """
    are_live = transferee_call.is_live and target_call.is_live
    return are_live or _is_linked_to(transferee_call, target_call)


def _is_linked_to(call: Dialog, other_call: Dialog) -> bool:
    """Return True if the dialog record of `call` names `other_call` as its bridged call."""
    bridge = call.bridge
    return bridge is not None and bridge.bridged_dialog_key == other_call.key


def mark_transferee_and_target_as_bridged(
    transfer: PersistentTransfer,
    dialog: Dialog,
    state: TransferState,
    transferee: CallPartyReference,
    transferee_call: Dialog,
    target_call: Dialog,
) -> bool:
    """Store in the dialog records of the transferee and the transfer target that they are bridged
    to each other. Return False if that was already done, or could not be stored.

    `dialog` is the call in which the transfer was requested. It differs from
    `transferee_call` if an earlier transfer has bridged the two.
    """
    is_caller = bool(state.target_is_caller)  # in the target's own dialog
    replaced_end = CallPartyReference(
        state.target_call_key, target_call.did, state.target_call_callee_tag, not is_caller
    )
    cseqs = _last_cseqs(transferee_call.party(transferee)), _last_cseqs(target_call.party(state.target_endpoint))
    is_anchored = is_media_anchored(target_call) or is_media_anchored(transferee_call)
    flags = FLAG_USES_MEDIA_RELAY if is_anchored else 0
    target_leg = _CallToBridge(replaced_end, target_call.unique_dialog_id.encode(), flags)
    transferee_leg = _CallToBridge(transferee.opposite_party, transferee_call.unique_dialog_id.encode(), flags)
    link = partial(_store_bridge_partner, transfer)

    def link_target_call(record: Dialog) -> bool:
        is_linked = link(record, replaced_end, transferee_leg, cseqs[::-1])
        return _finish_consultation_transfer(record, state) if state.is_attended else is_linked

    if not _is_linked_to(transferee_call, target_call):
        target_call.update(link_target_call)
        if transferee.dialog_key != transfer.dialog_key and not target_call.commit_failed:
            transferee_call.update(link, transferee.opposite_party, target_leg, cseqs)
        if target_call.commit_failed or transferee_call.commit_failed:
            transfer.has_write_failed = True
            return False

    def mark_bridged(record: Dialog, state: TransferState) -> bool:
        if not apply_transfer_event(state, TransferEvent.LEGS_BRIDGED):
            return False
        state.target_sdp = b""
        if state.is_attended:  # the consultation call's worker sends the ACK
            state.transferee_sdp, state.target_ack_cseq = b"", 0
        transferor = CallPartyReference(record.key, dialog.did, state.callee_tag, bool(state.transferor_is_caller))
        if transferee.dialog_key == transfer.dialog_key:
            link(record, transferor, target_leg, cseqs)
        else:
            partner_did = Bridge.decode(record.bridge_state).bridged_unique_dialog_id
            mark_party_as_having_left(record, transferor.opposite_party, bridged_dialog_id=partner_did)
        return True

    return transfer.update_stored_state(mark_bridged)


def _store_bridge_partner(
    transfer: PersistentTransfer,
    record: Dialog,
    call_party: CallPartyReference,
    partner: _CallToBridge,
    cseq_pairs: _LastCseqsOfBridgedCalls,
) -> bool:
    """Store in a call's dialog `record` that a transfer has bridged the call to the call `partner`.

    Return False if the call's callee leg no longer exists.

    `call_party` identifies the transferor, who leaves this call. `cseq_pairs` holds two pairs of
    (last CSeq sent to a party, last CSeq received from it). The first pair is for the party that
    stays in this call, and the second for the party that stays in `partner`.
    """
    leg = record.find_party(call_party.callee_tag, not call_party.is_caller)
    if leg is None:
        return False
    continue_cseq_after_transfer(leg, cseq_pairs[0][0], cseq_pairs[1][1])
    mark_party_as_having_left(record, call_party, partner.transferor_endpoint, partner.cdr_call_id)
    record.flags |= partner.flags_to_copy_to_other_call
    if call_party.is_caller:
        confirm_leg(leg)
    record.next_check_at = next_dialog_timer_deadline(
        record, transfer.worker.wall, transfer.in_dialog_sender.timer_settings
    )
    return True


def _finish_consultation_transfer(record: Dialog, transfer_state: TransferState) -> bool:
    """Mark an attended transfer as successful in the dialog record of its consultation call.

    The consultation call is the call between the transferor and the transfer target. When its
    worker reads the record, it sends the ACK to the target and ends the transferor's leg. Always
    return True, meaning that the record has changed.
    """
    bridged_state = TransferState(
        STEP_CALLS_BRIDGED,
        callee_tag=transfer_state.target_call_callee_tag,
        transferor_is_caller=int(not transfer_state.target_is_caller),
        suppress_notify=1,
    )
    bridged_state.target_call_key = record.key
    bridged_state.target_call_callee_tag = transfer_state.target_call_callee_tag
    bridged_state.target_is_caller = transfer_state.target_is_caller
    bridged_state.transferee_sdp = transfer_state.transferee_sdp
    bridged_state.target_ack_cseq = transfer_state.target_ack_cseq
    store_transfer_state(record, bridged_state)
    return True


def _last_cseqs(party: Party) -> tuple[int, int]:
    """Return the last CSeq sent to a party and the last CSeq received from it."""
    # A party that has used up its numbers must not leave the other leg without any for pings and BYEs.
    return last_sent_cseq(party), min(party.cseq, MAX_CSEQ_TO_GATEWAY)
