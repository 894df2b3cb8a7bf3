"""Basic operations on calls that the B2BUA transfers, parks or bridges: finding their dialogs and workers."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from proxy.constants import BRIDGED_LEG_ACTION_DUE_IPC_TYPE, LISTENER_ID_FOR_IPC_MESSAGES, reason_phrase
from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import CallPartyReference, TransferState
from proxy.dialog.feature_state.bridged import find_other_dialog_of_bridge, store_transfer_state
from proxy.dialog.states import EndReason
from proxy.dialog.timers.deadlines import next_dialog_timer_deadline
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import Party
from proxy.features.b2bua.local_leg import CallParkingUas
from proxy.features.uac.dialog_client import OneShotCallback
from proxy.features.uac.dialog_requests import InDialogSender
from proxy.features.uac.leg import Legs
from proxy.sip.placeholder_sdp import build_hold_sdp

# A notification is useless until the changed record has reached the peer, so it is delayed and repeated.
_PEER_NOTIFICATION_DELAYS_S: Final = (0.05, 0.5, 2.5)


class BridgedCalls:
    """The basic operations on calls that are transferred, parked or bridged, for one worker.

    `BridgeManager` derives from this class, and transfers use it too.
    """

    def __init__(self, worker: WorkerContext, dialog_tracker: DialogTracker, in_dialog_sender: InDialogSender) -> None:
        self.worker = worker
        self.dialog_tracker = dialog_tracker
        self.in_dialog_sender = in_dialog_sender
        self.legs = worker.features[Legs]
        self.uas_for_call_parking = CallParkingUas(self)
        self.transfers: dict[bytes, Any] = {}  # running transfers, by the REFER's dialog key

    def load_dialog(self, key: bytes) -> Dialog | None:
        """Return the current state of the dialog under `key`, or None."""
        return self.dialog_tracker.get_dialog(key)

    def find_party(self, call_party: CallPartyReference) -> Party | None:
        """Return a party in the current state of its call, or None if it no longer exists."""
        return self.dialog_tracker.find_party(call_party)

    def store_transfer_and_update_timers(self, record: Dialog, transfer_state: TransferState | None) -> bool:
        """Store the state of a transfer in a dialog record, and recompute when the dialog's timers
        are next due. Always return True, meaning that the record has changed.
        """
        store_transfer_state(record, transfer_state)
        record.next_check_at = next_dialog_timer_deadline(
            record, self.worker.wall, self.in_dialog_sender.timer_settings
        )
        return True

    def final_status_of_ended_call(self, dialog_key: bytes) -> bytes:
        """Return the final status and reason phrase of an ended call. The result is empty if the
        call is still live or unknown.
        """
        dialog = self.load_dialog(dialog_key)
        if dialog is None or dialog.is_live:
            return b""
        if dialog.end_reason != EndReason.FAILED or dialog.end_code < 300:
            return b"487 Request Terminated"
        return b"%d %b" % (dialog.end_code, dialog.rejection_phrase or reason_phrase(dialog.end_code))

    def find_dialog_bridged_to(self, dialog: Dialog) -> Dialog | None:
        """Return the dialog that `dialog` is bridged to, or None if there is none.

        The `from_caller` of the result is set as if the current message had arrived in that other
        dialog.
        """
        return find_other_dialog_of_bridge(self.dialog_tracker, dialog)

    def notify_owning_worker(self, dialog_key: bytes) -> None:
        """Tell the worker that owns the dialog `dialog_key` to carry out the pending actions that
        are stored in the dialog record.

        Examples are the next transfer step or a BYE. If this worker is the owner, it runs them at
        once.
        """
        if not self.send_to_owning_worker(dialog_key, dialog_key):
            self.in_dialog_sender.send_due_requests_for_dialog(dialog_key)
        self._notify_owning_node(dialog_key)

    def _notify_owning_node(self, dialog_key: bytes) -> None:
        """Notify the anycast peers if one of them owns the dialog. Its sweep would take seconds to find the change."""
        broadcast = self.worker.send_to_anycast_peers
        if broadcast is not None and self.in_dialog_sender.load_owned_dialog(dialog_key) is None:
            notify = partial(broadcast, _encode_worker_message(dialog_key, dialog_key))
            for delay_s in _PEER_NOTIFICATION_DELAYS_S:
                self.worker.transaction_layer.timers.start(self.worker.now, delay_s, OneShotCallback(notify), 0)

    def send_to_owning_worker(self, dialog_key: bytes, internal_message: bytes) -> bool:
        """Send an internal message to the worker that handles the Call-ID of the dialog `dialog_key`.

        `internal_message` is a dialog key or a SIP response; see `BridgeManager.on_worker_message`.
        Return False, without sending, if this worker handles that Call-ID itself.
        """
        data, hand_over = _encode_worker_message(dialog_key, internal_message), self.worker.hand_over_to_call_id_owner
        return hand_over is not None and hand_over(LISTENER_ID_FOR_IPC_MESSAGES, b"", data)

    def end_call(self, key: bytes, reason: EndReason) -> None:
        """End the call with the dialog key `key`, unless it has already ended."""
        dialog = self.load_dialog(key)
        if dialog is not None and dialog.is_live:
            self.in_dialog_sender.end_call(dialog, reason)

    def hold_sdp(self, party_sdp: bytes) -> bytes:
        """Return this server's own offer or answer that puts the sender of `party_sdp` on hold."""
        return build_hold_sdp(party_sdp, self.worker.server_identity.advertised_addresses[0])


def _encode_worker_message(dialog_key: bytes, body: bytes) -> bytes:
    """Return an internal message that is routed by the dialog's Call-ID, like a datagram."""
    call_id = dialog_key.partition(b"\0")[0]
    return b"%c\r\nCall-ID: %b\r\n\r\n%b" % (BRIDGED_LEG_ACTION_DUE_IPC_TYPE, call_id, body)
