"""The dialog with the transferor during a transfer: NOTIFYs, and the BYE of either party."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import (
    STEP_AWAITING_TARGET_OFFER,
    STEP_CALLING_TARGET,
    CallPartyReference,
    TransferState,
)
from proxy.dialog.feature_state.bridged import find_transferee
from proxy.dialog.legs.cseq_shift import allocate_cseq
from proxy.dialog.legs.local_requests import HeadersAndBody
from proxy.dialog.legs.pending_byes import pending_bye_flag
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.timers.timer_negotiation import store_session_timers
from proxy.features.b2bua.refer import build_refer_notify_headers_and_body, transfer_seed
from proxy.features.b2bua.stored_transfer import PersistentTransfer
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.music_on_hold import start_music
from proxy.features.uac.dialog_client import DialogRequest, OneShotCallback

# how long to wait for the response to the final NOTIFY, or to a BYE when parking
TRANSFEROR_RESPONSE_TIMEOUT_S: Final = 2.0
_SIPFRAG_CONTENT_TYPE: Final = b"message/sipfrag;version=2.0"


class TransferorDialog(PersistentTransfer):
    """Base class of `Transfer` that sends requests to the transferor and handles its hang-up."""

    def notify_transferor(self, status: bytes, on_done: Callable[[], None] | None = None) -> None:
        """Report the progress of the transfer to the transferor in a NOTIFY with the SIP `status`.

        If the callback `on_done` is given, this is the final NOTIFY, and `on_done` runs after it.
        """
        requests: list[DialogRequest] = []
        callback = OneShotCallback(on_done)

        def assign_cseq(record: Dialog, transfer_state: TransferState) -> bool:
            leg = record.find_party(transfer_state.callee_tag, bool(transfer_state.transferor_is_caller))
            is_needed = (
                not transfer_state.final_notify_only
                or on_done is not None
                or transfer_state.last_notify_status in (b"", status)
            )
            if leg is None or transfer_state.suppress_notify or transfer_state.has_transferor_left or not is_needed:
                return False
            if transfer_state.last_notify_status != status:
                transfer_state.last_notify_status, transfer_state.notify_cseq = (status, allocate_cseq(leg))
                if leg.flags & pending_bye_flag(leg):  # a repeated BYE takes the last CSeq
                    allocate_cseq(leg)
            headers, body = build_refer_notify_headers_and_body(transfer_state.refer_cseq, status, on_done is not None)
            content = HeadersAndBody(headers, body, _SIPFRAG_CONTENT_TYPE)
            requests[:] = [DialogRequest(leg, "NOTIFY", transfer_state.notify_cseq, callback.on_final_status, content)]
            return True

        if not self.update_stored_state(assign_cseq):
            if on_done is None or not self.repeat_if_unwritten(self.notify_transferor, status, on_done):
                callback.on_final_status(0)
            return
        if on_done is not None:
            self.worker.transaction_layer.timers.start(self.worker.now, TRANSFEROR_RESPONSE_TIMEOUT_S, callback, 0)
        self.in_dialog_sender.send(requests[0])

    def send_bye_before_transfer_completes(self, state: TransferState) -> None:
        """Send BYE to the transferor before the transfer's outcome is known."""
        key = self.dialog_key

        def on_done() -> None:
            _, current_state = self.load_dialog_and_state()
            if current_state is not None and transfer_seed(key, current_state) == transfer_seed(key, state):
                self.on_transferor_hung_up()  # otherwise another transfer has started meanwhile

        self.leg(state.transferor_endpoint(key)).release(on_done)

    def on_transferor_hung_up(self) -> None:
        """Record that the transferor has hung up during the transfer, which continues without it.

        If the transferee is still waiting for the transfer target and no music-on-hold server is
        used, the call's media relay starts to play music to the transferee.
        """
        self.set_transfer_state_fields(has_transferor_left=1)
        dialog, transfer_state = self.load_dialog_and_state()
        if dialog is None or transfer_state is None:
            return
        # the transferor's session timer ends
        store_session_timers(dialog, {bool(transfer_state.transferor_is_caller): None})
        if transfer_state.step in (STEP_CALLING_TARGET, STEP_AWAITING_TARGET_OFFER) and not transfer_state.moh_uri:
            self.control_music_on_hold(find_transferee(dialog, transfer_state), start_music)

    def control_music_on_hold(
        self, transferee: CallPartyReference, action: Callable[[MediaAnchor, Dialog, bytes], None]
    ) -> None:
        """Start or stop the music on hold that the media relay plays to the transferee.

        `action` is the function that starts or stops it. Nothing happens if the call has no media
        relay.
        """
        transferee_call = self.bridged_calls.load_dialog(transferee.dialog_key)
        media = self.worker.features.get(MediaAnchor)
        if transferee_call is not None and media is not None:
            action(media, transferee_call, transferee_call.party(transferee).tag)


def mark_leg_ended(record: Dialog, tag: bytes, now_ms: int) -> bool:
    """Mark the callee leg with the To tag `tag` as ended, so that the server sends it no BYE later.
    Return False if the dialog record has no such leg.
    """
    leg = record.find_party(tag)
    if leg is not None:
        leg.state, leg.ended_at_ms = DialogState.DELETED, now_ms
    return leg is not None


def bye_end_reason(by_caller: bool) -> EndReason:
    """Return the end reason for a hang-up by the caller (`by_caller` True) or the callee."""
    return EndReason.DOWNSTREAM_BYE if by_caller else EndReason.UPSTREAM_BYE
