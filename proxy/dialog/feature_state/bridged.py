"""The lookup of the other dialog of a bridged call, and the changes that store the state of bridge.py."""

from __future__ import annotations

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_END_REQUESTED, FLAG_HAS_BRIDGE_STATE
from proxy.dialog.encoding.optional_fields import TRANSFER_COUNT_FIELD
from proxy.dialog.feature_state.bridge import SDP_RENEGOTIATION_STEPS, Bridge, CallPartyReference, TransferState
from proxy.dialog.states import DialogState
from proxy.dialog.timers.intervals import DIALOG_ABANDONED_AFTER_S
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import Party


def find_other_dialog_of_bridge(tracker: DialogTracker, dialog: Dialog) -> Dialog | None:
    """Return the dialog that `dialog` is bridged to, or None if there is none."""
    bridge = dialog.bridge
    end = None if bridge is None else bridge.bridged_call_reference
    if end is None:
        return None
    partner = tracker.get_dialog(end.dialog_key)
    if partner is None or partner.did != end.dialog_id:
        return None
    return partner if partner.select_sender(end.callee_tag, end.is_caller) else None


def is_bridged_call_left_up(tracker: DialogTracker, ended: Dialog) -> bool:
    """Return True if nothing has begun to end the call that is bridged to the call `ended`.

    That happens if the BYE has reached a node that had missed the transfer. After ten minutes the result is False, so
    that a worker which never acts cannot hold the CDR back.
    """
    partner = find_other_dialog_of_bridge(tracker, ended)
    if partner is None or not partner.is_live or partner.has_flag(FLAG_END_REQUESTED):
        return False
    is_mutual = partner.bridge is not None and partner.bridge.bridged_dialog_key == ended.key
    return is_mutual and tracker.store.wall < ended.ended_ms // 1_000 + DIALOG_ABANDONED_AFTER_S


def find_transferee(dialog: Dialog, transfer_state: TransferState) -> CallPartyReference:
    """Return the `CallPartyReference` (dialog key, tag and role) that identifies a transfer's transferee.

    The transferee is the transferor's peer. After an earlier transfer it may be in the dialog that
    is bridged to `dialog`.
    """
    bridge = dialog.bridge
    if (
        bridge is not None
        and bridge.bridged_call_reference is not None
        and bridge.has_caller_left != transfer_state.transferor_is_caller
    ):
        return bridge.bridged_call_reference.opposite_party
    return CallPartyReference(
        dialog.key, dialog.did, transfer_state.callee_tag, not transfer_state.transferor_is_caller
    )


def is_being_transferred(tracker: DialogTracker, dialog: Dialog) -> bool:
    """Return True if a transfer in the call that is bridged to `dialog` is exchanging SDP with its party."""
    partner = find_other_dialog_of_bridge(tracker, dialog)
    transfer = None if partner is None else partner.transfer
    return transfer is not None and transfer.step in SDP_RENEGOTIATION_STEPS


def store_transfer_state(record: Dialog, transfer: TransferState | None) -> None:
    """Store the state of a call transfer in the dialog record `record`. Pass None to remove the state."""
    if transfer is not None and not record.transfer_state:  # tells a merge which copy has missed it
        record.put(TRANSFER_COUNT_FIELD, record.get(TRANSFER_COUNT_FIELD) + 1)
    record.transfer_state = b"" if transfer is None else transfer.encode()
    recompute_bridge_flag(record)


def mark_party_as_having_left(
    record: Dialog,
    leaving_party: CallPartyReference,
    bridged_call: CallPartyReference | None = None,
    bridged_dialog_id: bytes = b"",
    transfer_call_key: bytes = b"",
) -> None:
    """Store in a dialog record that one party has left the call, and optionally bridge the call to another call.

    Args:
        record: The call's dialog record.
        leaving_party: The party, caller or callee, that has left this call.
        bridged_call: The party that has left the other call, or None if there is no call to bridge
            to.
        bridged_dialog_id: The ID under which CDRs name the other call. Without `bridged_call`, it
            is the ID of the call that this one was last bridged to.
        transfer_call_key: If this call takes part in a transfer, the key of the dialog in which
            that transfer was requested.
    """
    bridge = Bridge(
        leaving_party.callee_tag,
        int(leaving_party.is_caller),
        bridged_unique_dialog_id=bridged_dialog_id,
        transfer_dialog_key=transfer_call_key,
    )
    if bridged_call is not None:
        bridge.bridged_dialog_key = bridged_call.dialog_key
        bridge.bridged_dialog_id = bridged_call.dialog_id
        bridge.bridged_callee_tag = bridged_call.callee_tag
        bridge.has_bridged_caller_left = int(bridged_call.is_caller)
    record.bridge_state = bridge.encode()
    recompute_bridge_flag(record)


def recompute_bridge_flag(record: Dialog) -> None:
    """Update the record's `FLAG_HAS_BRIDGE_STATE` flag after a change.

    The flag is set if the record has bridge, transfer or parking state, and cleared otherwise.
    """
    record.flags &= ~FLAG_HAS_BRIDGE_STATE
    if record.bridge_state or record.transfer_state or record.parking_state:
        record.flags |= FLAG_HAS_BRIDGE_STATE


def confirm_leg(party: Party) -> bool:
    """Mark a leg and its call as confirmed, when the ACK for its 2xx is sent. Always return True."""
    party.state = party.dialog.state = DialogState.CONFIRMED
    return True
