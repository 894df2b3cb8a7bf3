"""Session refresh (RFC 4028) by re-INVITE, for a transferee that waits for the transfer target and
does not support UPDATE.

It applies if the server is the refresher. The re-INVITE repeats the SDP that the transferee last
received, so nothing changes (RFC 4028 §7.4). The transfer's steps wait for its response.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.dialog.bridge import STEP_CALLING_TARGET, CallPartyReference, TransferState
from proxy.dialog.dialog import Dialog
from proxy.dialog.local_requests import HeadersAndBody
from proxy.dialog.session_timers import active_session_timers, restart_session_timer
from proxy.dialog.states import EndReason
from proxy.features.b2bua.reinvite import Reinvite, SdpCallback
from proxy.features.topology_hiding.session_timers import session_timer_headers_for_reinvite
from proxy.features.uac.dialog_client import DialogRequest
from proxy.features.uac.dialog_requests import GLARE_RETRY_S, GLARE_STATUSES

if TYPE_CHECKING:
    from proxy.features.b2bua.transfer import Transfer


def sdp_for_session_refresh_if_due(record: Dialog, transfer_state: TransferState, now: int) -> bytes:
    """Return the SDP to repeat in a session refresh re-INVITE to the transferee.

    The result is empty if no refresh is due, or if an SDP offer is still unanswered.
    """
    timer = active_session_timers(record).get(not transfer_state.transferor_is_caller)
    if timer is None or timer.refresh_method != b"INVITE" or timer.refresh_or_bye_due_at > now:
        return b""
    if transfer_state.step != STEP_CALLING_TARGET or transfer_state.is_call_ending:
        return b""
    if transfer_state.moh_reinvite_cseq or transfer_state.interim_ack_cseq:
        return transfer_state.interim_answer_sdp or transfer_state.moh_offer_sdp
    return record.party(transfer_state.transferor_endpoint(record.key)).sdp


class SessionRefreshReinvite(Reinvite):
    """The re-INVITE that keeps a transferee's session from expiring (RFC 4028) while the transferee
    waits for the transfer target to answer.
    """

    def __init__(
        self,
        transfer: Transfer,
        transferee: CallPartyReference,
        transfer_state: TransferState,
        sdp: bytes,
        on_sdp: SdpCallback,
    ) -> None:
        super().__init__(transfer, transferee, "session_refresh_cseq", sdp, on_sdp)
        self.cseq = transfer_state.session_refresh_cseq
        dialog = transfer.bridged_calls.load_dialog(transferee.dialog_key)
        self.sent_epoch = 0 if dialog is None else dialog.sharing_tag_epoch()
        # other SDPs are stored as the media relay rewrote them
        self.uses_media_relay = not transfer_state.interim_answer_sdp and transfer_state.moh_reinvite_cseq > 0

    def send_reinvite(self) -> None:
        """Send the re-INVITE that refreshes the transferee's session. After a worker crash, it is
        sent again with the stored CSeq.
        """
        if self.uses_media_relay:
            super().send_reinvite()
            return
        self.cseq = self.cseq or self.allocate_cseq()
        party = self.transfer.bridged_calls.find_party(self.recipient)
        if party is None or not self.cseq:
            self.on_sdp(b"", b"")
            return
        content = HeadersAndBody(session_timer_headers_for_reinvite(party), self.offer)
        request = DialogRequest(party, "INVITE", self.cseq, self.on_final_status, content, self.on_response)
        self.transfer.in_dialog_sender.send(request)

    def on_final_status(self, status: int) -> None:
        """Handle the final status of the session refresh re-INVITE. After glare (491 or 500), a
        retry is scheduled, and the transfer continues meanwhile.
        """
        transfer = self.transfer

        def record_refresh(record: Dialog, transfer_state: TransferState) -> bool:
            transfer_state.session_refresh_cseq = 0
            retry_after_s = GLARE_RETRY_S if status in GLARE_STATUSES else 0
            restart_session_timer(record.party(self.recipient), transfer.worker.wall, retry_after_s)
            return True

        transfer.update_stored_state(record_refresh, retries=True)
        transfer.in_dialog_sender.on_ping_status(
            self.recipient, EndReason.REINVITE_PING_TIMEOUT, self.sent_epoch, status
        )
        if self.uses_media_relay and status not in GLARE_STATUSES:
            super().on_final_status(status)
        else:
            self.on_sdp(b"", b"")
