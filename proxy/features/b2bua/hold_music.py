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

from proxy.dialog.feature_state.bridge import STEP_CALLING_TARGET, CallPartyReference, TransferRequest, TransferState
from proxy.dialog.states import EndReason
from proxy.features.b2bua.attended_transfer import is_hold_offer
from proxy.features.b2bua.offer_answer import is_new_sdp_usable_without_reinvite, reusable_sdp_offer
from proxy.features.b2bua.stored_transfer import TransferStep
from proxy.features.media.anchoring import load_media_session
from proxy.features.media.bridged_media import has_media_relay
from proxy.features.media.music_on_hold import mute_replaced_party, start_music
from proxy.features.uac.change import Change, Outcome, Result
from proxy.features.uac.exchange import ignore_result
from proxy.features.uac.sdp_path import DIRECT_PATH
from proxy.sip.sdp_narrowing import with_codec_of
from proxy.sip.sdp_streams import without_direction
from proxy.transaction.timers import TimerOwner

if TYPE_CHECKING:
    from proxy.features.b2bua.transfer import Transfer

# most phones hold before a transfer, or hang up right after it
_TRANSFEROR_HOLD_DELAY_S: Final = 1.0


class MusicOnHold(TimerOwner):
    """Music on hold for the transferee while a transfer is in progress."""

    def __init__(self, transfer: Transfer, transferee: CallPartyReference) -> None:
        self.transfer, self.transferee = transfer, transferee
        self.bridged_calls, self.worker = transfer.bridged_calls, transfer.worker
        # after an earlier transfer, transferor and transferee are in two bridged calls
        self.is_bridged = transferee.dialog_key != transfer.dialog_key
        self.transferee_sdp = b""  # the transferee's latest SDP

    # -- the media server -------------------------------------------------------------------------

    def on_server_result(self, result: Result) -> None:
        """Connect the transferee to a media server that has answered, if music is still needed."""
        leg, (_, state) = self.transfer.leg(self.transferee), self.transfer.load_dialog_and_state()
        connect = partial(self._connect_media_server, result)
        if result.outcome is not Outcome.ACCEPTED:
            self.continue_without_music_server()
        elif state is None or state.step != STEP_CALLING_TARGET or state.interim_answer_sdp or not result.sdp:
            connect(Result(Outcome.NOT_SENT))
        elif leg.defer(partial(self.on_server_result, result)):
            return
        elif (offer := leg.open_offer) is not None:
            self.transfer.answer_transferee(result.sdp, partial(connect, offer._replace(relayed_sdp=b"")))
        else:
            self.divert_transferee(result.sdp, connect)

    def _connect_media_server(self, invited: Result, transferee: Result) -> None:
        """Confirm the call to the media server with the transferee's answer, or end it if there is none."""
        leg = self.transfer.leg(invited.callee)
        if not transferee.sdp:
            leg.hang_up(invited.sdp)
            self.continue_without_music_server()
        else:
            leg.confirm(transferee.relayed_sdp)
            self.transferee_sdp = transferee.relayed_sdp or transferee.sdp
            self.worker.transaction_layer.timers.start(self.worker.now, _TRANSFEROR_HOLD_DELAY_S, self, 0)

    def continue_without_music_server(self) -> None:
        """Continue the transfer after the call to the media server has failed, with the relay's music if it has any."""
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

        def on_result(result: Result) -> None:
            (_, state), offer = self.transfer.load_dialog_and_state(), result.relayed_sdp
            if state is not None:
                is_known = not offer or is_new_sdp_usable_without_reinvite(state.sdp_offered_to_target, offer, offer)
                self.transfer.set_transfer_state_fields(needs_transferee_offer=int(not is_known))
                self.transfer.start_offer_timer()
                on_offer(offer)

        self.transfer.request_transferee_offer(on_result)

    def divert_transferee(self, offer: bytes, on_result: Callable[[Result], object]) -> None:
        """Send the transferee an offer that puts it on hold or connects it to the music."""

        def store_offer(result: Result) -> None:
            if result.sdp:
                self.transfer.set_transfer_state_fields(moh_offer_sdp=offer)
            on_result(result)

        self.transfer.modify(self.transferee, TransferRequest.DIVERT_TRANSFEREE, Change(offer, store_offer))

    def on_timer(self, timer: int, now: float) -> None:
        """Put a transferor that is still waiting on hold, so that its audio does not mix with the music."""
        dialog, state = self.transfer.load_dialog_and_state()
        if dialog and state and state.step == STEP_CALLING_TARGET and state.has_transferor_and_transferee:
            transferor = state.transferor_endpoint(dialog.key)
            if has_media_relay(dialog) and not self.is_bridged:
                self.transfer.control_music_on_hold(transferor, mute_replaced_party)
            else:
                change = Change(self.bridged_calls.hold_sdp(self.transferee_sdp), ignore_result)
                self.transfer.modify(transferor, TransferRequest.HOLD_TRANSFEROR, change)

    def reconnect_transferor(self, state: TransferState) -> None:
        """Reconnect transferee and transferor after the transfer has failed."""
        transferor = state.transferor_endpoint(self.transfer.dialog_key)
        self.transfer.control_music_on_hold(transferor, partial(mute_replaced_party, is_muted=False))
        if not state.transferor_offer_cseq or not self._offer_sdp_to_transferor(transferor):
            change = Change(b"", partial(self._on_transferor_offer, transferor))
            self.transfer.modify(transferor, TransferRequest.ASK_TRANSFEROR, change, self.is_bridged)

    def _on_transferor_offer(self, transferor: CallPartyReference, result: Result) -> None:
        """Pass the transferor's offer on to the transferee, or send it one if it has made no usable offer."""
        offer_instead = partial(self._offer_sdp_to_transferor, transferor)
        if self._repeats_our_hold(result.relayed_sdp):
            self.transfer.answer(transferor, TransferRequest.ASK_TRANSFEROR, b"", offer_instead)
        elif not result.refuses_to_offer or not offer_instead():
            self._reconnect_transferee(transferor, result)

    def _repeats_our_hold(self, offer: bytes) -> bool:
        """Return True if the transferor's offer only continues this server's hold, and it can get an offer instead."""
        _, state = self.transfer.load_dialog_and_state()
        dialog = self.bridged_calls.load_dialog(self.transferee.dialog_key)
        if state is None or dialog is None or not state.transferor_hold_cseq:
            return False
        return is_hold_offer(offer) and reusable_sdp_offer(dialog, self.transferee) != b""

    def _offer_sdp_to_transferor(self, transferor: CallPartyReference) -> bool:
        """Offer the transferee's SDP to the transferor. Return False if it is not known."""
        party = self.bridged_calls.find_party(self.transferee)
        offer = b"" if party is None else reusable_sdp_offer(party.dialog, self.transferee)
        if party and offer and has_media_relay(party.dialog) and not self.is_bridged:  # it has yet to pass this relay
            offer = without_direction(load_media_session(party.dialog).negotiated_sdp_from(party.tag))
        if offer:
            change = Change(offer, partial(self._reconnect_transferee, transferor))
            self.transfer.modify(transferor, TransferRequest.OFFER_TO_TRANSFEROR, change, self.is_bridged)
        return offer != b""

    def _reconnect_transferee(self, transferor: CallPartyReference, result: Result) -> None:
        """Offer the transferor's offer or answer to the transferee. The call is ended if there is none."""
        if result.sdp:
            offer = result.relayed_sdp if self.is_bridged else result.sdp
            if self.transfer.leg(transferor).open_offer is None:  # the transferor will not see the answer
                offer = with_codec_of(offer, offer)
            change = Change(offer, partial(self._on_transferee_reconnected, transferor))
            self.transfer.modify(self.transferee, TransferRequest.RECONNECT_TRANSFEREE, change, self.is_bridged)
        else:
            self.transfer.close(EndReason.UPSTREAM_BYE)

    def _on_transferee_reconnected(self, transferor: CallPartyReference, result: Result) -> None:
        """Pass the transferee's answer to a transferor whose offer is open, and close the transfer."""
        leg, step = self.transfer.leg(transferor), TransferStep(self.transfer, TransferRequest.ASK_TRANSFEROR)
        if leg.open_offer is None:
            self.transfer.close()
        elif self.is_bridged:
            self.transfer.answer(transferor, TransferRequest.ASK_TRANSFEROR, result.relayed_sdp, self.transfer.close)
        else:
            leg.answer(
                result.relayed_sdp or leg.hold_sdp(None, leg.open_offer.sdp), DIRECT_PATH, step, self.transfer.close
            )
