"""Music on hold for the transferee until the transfer target answers. A policy asks for it with `transfer(music=…)`.

The call to the media server is a separate dialog without a real caller; the transfer itself is
unaffected. The steps are:

1. The media server gets an INVITE. Its offer goes to the transferee in a re-INVITE, and the answer
goes into the ACK. With `renegotiate`, the transferee makes the offer instead.

2. The transferor is put on hold, so that its audio does not mix with the music.

3. If the target answers, the transferee is connected as usual and the media server gets a BYE.
Otherwise the transferor is asked for an offer, which another re-INVITE takes to the transferee.

Each request is stored in the `TransferState` before it is sent, so another worker can repeat it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.core.client_request import AckRequest
from proxy.dialog.bridge import STEP_CALLING_TARGET, CallPartyReference, TransferState
from proxy.dialog.bridged import confirm_leg
from proxy.dialog.cseq_shift import last_sent_cseq
from proxy.dialog.states import EndReason
from proxy.features.b2bua.attended_transfer import is_hold_offer
from proxy.features.b2bua.bridged_media import has_media_relay
from proxy.features.b2bua.leg_sdp import on_message_from_leg
from proxy.features.b2bua.offer_answer import is_new_sdp_usable_without_reinvite, reusable_sdp_offer
from proxy.features.b2bua.reinvite import Reinvite, SdpCallback, noop_sdp_callback
from proxy.features.b2bua.session_refresh import SessionRefreshReinvite
from proxy.features.media.anchoring import load_media_session
from proxy.features.media.music_on_hold import mute_replaced_party, start_music
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp
from proxy.sip.sdp_streams import without_direction
from proxy.transaction.timers import TimerOwner

if TYPE_CHECKING:
    from proxy.core.request import ServerRequest
    from proxy.features.b2bua.transfer import Transfer

# most phones hold before a transfer, or hang up right after it
_TRANSFEROR_HOLD_DELAY_S: Final = 1.0


class MusicOnHold(TimerOwner):
    """Music on hold for the transferee while a transfer is in progress.

    `media_server_dialog_key` is the key of the dialog with the media server, or empty if there is
    no such dialog.
    """

    def __init__(
        self, transfer: Transfer, transferee: CallPartyReference, media_server_dialog_key: bytes = b""
    ) -> None:
        self.transfer = transfer
        self.bridged_calls = transfer.bridged_calls
        self.worker = transfer.worker
        self.transferee = transferee
        # after an earlier transfer, transferor and transferee are in two bridged calls
        self.is_bridged = transferee.dialog_key != transfer.dialog_key
        self.media_server_dialog_key = media_server_dialog_key
        self.media_server_invite: ServerRequest | None = None  # the INVITE to the media server
        self.media_server_tag = b""  # the media server's tag
        self.media_server_ack: AckRequest | None = None
        self.is_reinvite_pending = False  # a re-INVITE to the transferee is pending
        # steps deferred until it completes
        self.callbacks_after_reinvite: list[Callable[[], None]] = []
        self.transferee_sdp = b""  # the transferee's latest SDP
        # asks the transferor for an offer after a failure
        self.transferor_reinvite: Reinvite | None = None

    def defer_if_reinvite_pending(self, callback: Callable[[], None]) -> bool:
        """Postpone a transfer step while a re-INVITE to the transferee is pending.

        Return True if `callback` was queued to run after that re-INVITE, and False if the step can
        be taken now.
        """
        if self.is_reinvite_pending:
            self.callbacks_after_reinvite.append(callback)
        return self.is_reinvite_pending

    def detach_from_media_server(self) -> None:
        """Stop handling responses from the media server."""
        self.transferor_reinvite = None
        if self.media_server_invite is not None:
            self.bridged_calls.channel_to_own_policy.handlers_by_via_branch.pop(
                self.media_server_invite.message.branch, None
            )

    # -- the media server -------------------------------------------------------------------------

    def on_response(self, response: Message) -> None:
        """Handle a response to the INVITE to the media server."""
        if response.status >= 300:
            if self.media_server_invite is not None:
                self.bridged_calls.channel_to_own_policy.ack_non_2xx_response(self.media_server_invite)
            self.continue_without_music_server()
        elif response.status >= 200:
            self._on_media_server_2xx(response)

    def _on_media_server_2xx(self, response: Message) -> None:
        """Handle a 2xx from the music-on-hold server.

        The first one is connected to the transferee if music is still needed. A 2xx with another To
        tag gets ACK and BYE.
        """
        if response.to_tag == self.media_server_tag:
            if self.media_server_ack is not None:
                self.media_server_ack.send()
            return
        if self.media_server_tag:
            self._reject_late_2xx(response)
            return
        if self.defer_if_reinvite_pending(partial(self._on_media_server_2xx, response)):
            return
        self.media_server_tag = response.to_tag
        _, transfer_state = self.transfer.load_dialog_and_state()
        raw_sdp, connect = extract_sdp(response), partial(self._connect_media_server, response)
        if (
            transfer_state is None
            or transfer_state.step != STEP_CALLING_TARGET
            or not raw_sdp
            or transfer_state.interim_answer_sdp
            or transfer_state.is_call_ending
        ):
            connect(b"", b"")
        elif self.transfer.offerless_reinvite_to_transferee is not None and transfer_state.interim_ack_cseq:
            resume = self._pause_transfer_during_reinvite(connect)
            received_sdp = self.transfer.offerless_reinvite_to_transferee.received_sdp
            self.transfer.send_ack_with_sdp_answer(raw_sdp, lambda: resume(received_sdp, b""))
        else:
            self.send_hold_offer(raw_sdp, connect)

    def _reject_late_2xx(self, response: Message) -> AckRequest | None:
        """Send ACK and BYE for a media server's unwanted 2xx."""
        return self.transfer.reject_late_2xx(
            response, None if self.media_server_invite is None else self.media_server_invite.message
        )

    def _connect_media_server(self, response: Message, raw_sdp: bytes, sdp_answer: bytes) -> None:
        """Complete the call to the music-on-hold server with an ACK that has the transferee's SDP answer.

        If the transferee gave no answer, that call is ended instead.
        """
        dialog = self.bridged_calls.load_dialog(self.media_server_dialog_key)
        if dialog is None:
            return
        if not raw_sdp:
            self.media_server_ack = self._reject_late_2xx(response)
            self.continue_without_music_server()
            return
        server = dialog.find_party(self.media_server_tag)
        if server is not None:
            server.update_or_retry(confirm_leg)
            end = server.reference
            on_message_from_leg(self.bridged_calls.dialog_tracker, end, response)
            self.media_server_ack = self.bridged_calls.send_ack(end, last_sent_cseq(server), sdp_answer)
            self.transferee_sdp = sdp_answer or raw_sdp
            self.worker.transaction_layer.timers.start(self.worker.now, _TRANSFEROR_HOLD_DELAY_S, self, 0)

    def continue_without_music_server(self) -> None:
        """Continue the transfer without the music-on-hold server, whose call has failed.

        The media relay plays its own music instead, if it has any.
        """
        if self.transfer.answer_pending_offer_with_hold(self.continue_without_music_server):
            return
        _, transfer_state = self.transfer.load_dialog_and_state()
        if transfer_state is None or transfer_state.step != STEP_CALLING_TARGET:
            return
        self.transfer.set_transfer_state_fields(moh_uri=b"", moh_reinvite_cseq=transfer_state.interim_ack_cseq)
        if transfer_state.has_transferor_left and not transfer_state.interim_answer_sdp:
            self.transfer.control_music_on_hold(self.transferee, start_music)

    # -- transferee and transferor ----------------------------------------------------------------

    def request_transferee_offer(self, on_offer: Callable[[bytes], None]) -> None:
        """Ask the transferee for an offer, then call `on_offer` with it (empty if it has none)."""

        def on_transferee_offer(raw_sdp: bytes, offer: bytes) -> None:
            _, transfer_state = self.transfer.load_dialog_and_state()
            if transfer_state is None:
                return
            is_new = offer != b"" and not is_new_sdp_usable_without_reinvite(
                transfer_state.sdp_offered_to_target, offer, offer
            )
            self.transfer.set_transfer_state_fields(
                needs_transferee_offer=int(is_new), interim_ack_cseq=transfer_state.interim_ack_cseq if offer else 0
            )
            self.transfer.start_offer_timer()
            on_offer(offer)

        self.transfer.request_transferee_offer(self._pause_transfer_during_reinvite(on_transferee_offer))

    def send_hold_offer(self, offer: bytes, on_sdp: SdpCallback) -> None:
        """Send the transferee a re-INVITE with the SDP `offer`, which puts the transferee on hold
        or connects the transferee to the music.

        The offer is stored in the transfer state if it is accepted. The callback `on_sdp` gets the
        result.
        """

        def store_offer(raw_sdp: bytes, answer: bytes) -> None:
            if raw_sdp:
                self.transfer.set_transfer_state_fields(moh_offer_sdp=offer)
            on_sdp(raw_sdp, answer)

        self._reinvite_transferee("moh_reinvite_cseq", offer, store_offer)

    def refresh_session(self, transfer_state: TransferState, sdp: bytes) -> None:
        """Send a session refresh re-INVITE (RFC 4028) to the transferee, unless another re-INVITE is pending."""
        if not self.is_reinvite_pending:
            SessionRefreshReinvite(
                self.transfer,
                self.transferee,
                transfer_state,
                sdp,
                self._pause_transfer_during_reinvite(noop_sdp_callback),
            ).send_reinvite()

    def _reinvite_transferee(self, cseq_field: str, offer: bytes, on_sdp: SdpCallback, uses_link: bool = True) -> None:
        """Send the transferee a re-INVITE with the SDP `offer`.

        `cseq_field` names the `TransferState` field in which the re-INVITE's CSeq is stored.
        """
        Reinvite(
            self.transfer, self.transferee, cseq_field, offer, self._pause_transfer_during_reinvite(on_sdp), uses_link
        ).send_reinvite()

    def _pause_transfer_during_reinvite(self, on_sdp: SdpCallback) -> SdpCallback:
        """Mark a re-INVITE to the transferee as pending, so that `defer_if_reinvite_pending`
        postpones the transfer's next steps.

        Return the callback to run when that re-INVITE has completed. The callback calls `on_sdp`
        and then runs the postponed steps.
        """

        def resume(raw_sdp: bytes, answer: bytes) -> None:
            self.is_reinvite_pending = False
            on_sdp(raw_sdp, answer)
            steps, self.callbacks_after_reinvite = self.callbacks_after_reinvite, []
            for step in steps:
                step()

        self.is_reinvite_pending = True
        return resume

    def on_timer(self, timer: int, now: float) -> None:
        """Put the transferor on hold with a re-INVITE, so that its audio does not mix with the music.

        The timer fires `_TRANSFEROR_HOLD_DELAY_S` seconds after the transferee was connected to the
        music. Nothing is sent if the transferor or the transferee has hung up, or if the transfer
        target is no longer being called.
        """
        dialog, transfer_state = self.transfer.load_dialog_and_state()
        if (
            transfer_state is not None
            and transfer_state.step == STEP_CALLING_TARGET
            and transfer_state.has_transferor_and_transferee
        ):
            call_party = transfer_state.transferor_endpoint(self.transfer.dialog_key)
            if dialog is not None and has_media_relay(dialog) and not self.is_bridged:
                self.transfer.control_music_on_hold(call_party, mute_replaced_party)
                return
            hold_sdp = self.bridged_calls.hold_sdp(self.transferee_sdp)
            self.transfer.is_hold_reinvite_pending = True
            Reinvite(
                self.transfer, call_party, "transferor_hold_cseq", hold_sdp, self._on_transferor_held
            ).send_reinvite()

    def _on_transferor_held(self, raw_sdp: bytes, sdp_answer: bytes) -> None:
        """Note that the transferor's hold re-INVITE has completed, whether accepted or not."""
        self.transfer.is_hold_reinvite_pending = False

    def reconnect_transferor(self, transfer_state: TransferState) -> None:
        """Reconnect transferee and transferor after the transfer has failed."""
        call_party = transfer_state.transferor_endpoint(self.transfer.dialog_key)
        self.transfer.control_music_on_hold(call_party, partial(mute_replaced_party, is_muted=False))
        if transfer_state.transferor_offer_cseq and self._offer_sdp_to_transferor():
            return
        self.transferor_reinvite = Reinvite(
            self.transfer, call_party, "transferor_reinvite_cseq", b"", self._on_transferor_offer, self.is_bridged
        )
        self.transferor_reinvite.send_reinvite()

    def _on_transferor_offer(self, raw_sdp: bytes, offer: bytes) -> None:
        """After a failed transfer, pass the transferor's SDP offer on to the transferee.

        This reconnects the two. The call is ended if no SDP can be had from the transferor.
        """
        request = self.transferor_reinvite
        if request is not None and self._repeats_our_hold(offer):
            request.answer_offer(b"", self._offer_sdp_to_transferor)
        elif offer:
            self._reinvite_transferee(
                "transferee_reconnect_cseq", offer, self._on_transferee_sdp_answer, self.is_bridged
            )
        elif request is None or not request.response_lacks_offer or not self._offer_sdp_to_transferor():
            self.transfer.close(EndReason.UPSTREAM_BYE)

    def _repeats_our_hold(self, offer: bytes) -> bool:
        """Return True if the transferor's offer only continues this server's hold, and it can get an offer instead."""
        _, state = self.transfer.load_dialog_and_state()
        dialog = self.bridged_calls.load_dialog(self.transferee.dialog_key)
        if state is None or dialog is None or not state.transferor_hold_cseq:
            return False
        return is_hold_offer(offer) and reusable_sdp_offer(dialog, self.transferee) != b""

    def _offer_sdp_to_transferor(self) -> bool:
        """Send the transferor a re-INVITE with the transferee's SDP, after a failed transfer.

        This is the fallback if the transferor was asked for an SDP offer and made none. Return
        False if the transferee's SDP is not known.
        """
        _, transfer_state = self.transfer.load_dialog_and_state()
        party = self.bridged_calls.find_party(self.transferee)
        if transfer_state is None or party is None:
            return False
        offer = reusable_sdp_offer(party.dialog, self.transferee)
        if offer and has_media_relay(party.dialog) and not self.is_bridged:  # it has yet to pass this relay
            offer = without_direction(load_media_session(party.dialog).negotiated_sdp_from(party.tag))
        if not offer:
            return False
        call_party = transfer_state.transferor_endpoint(self.transfer.dialog_key)
        self.transferor_reinvite = None
        Reinvite(
            self.transfer, call_party, "transferor_offer_cseq", offer, self._on_transferor_sdp_answer, self.is_bridged
        ).send_reinvite()
        return True

    def _on_transferor_sdp_answer(self, raw_sdp: bytes, sdp_answer: bytes) -> None:
        """Continue reconnecting transferor and transferee after a failed transfer. The transferor
        made no offer and was sent one instead; its SDP answer now serves as the offer in the
        re-INVITE to the transferee.

        The call is ended if the transferor gave no answer.
        """
        self._on_transferor_offer(raw_sdp, sdp_answer if self.is_bridged else raw_sdp)

    def _on_transferee_sdp_answer(self, raw_sdp: bytes, sdp_answer: bytes) -> None:
        """Finish reconnecting transferor and transferee after a failed transfer.

        The transferee's SDP answer goes into the ACK to the transferor, and the transfer is closed.
        """
        request = self.transferor_reinvite
        if request is not None and self.is_bridged:
            request.answer_offer(sdp_answer, self.transfer.close)
            return
        if request is not None:
            request.send_ack(sdp_answer or self.bridged_calls.hold_sdp(request.received_sdp))
        self.transfer.close()
