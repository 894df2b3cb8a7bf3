"""The built-in UAS, with which this server itself answers a call in order to park it or to retrieve a parked call.

To all other code this is an ordinary answered call: it can be transferred, shows in BLF, and has a
CDR and profiles. This module generates the callee's responses and handles server-generated requests
to it internally. All state is in the dialog record, so any worker can act as this callee.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS, VIA_BRANCH_MAGIC_COOKIE
from proxy.core.request import ServerRequest
from proxy.dialog.billing.rejection_sources import REJECTED_BY_OVERLOAD_CONTROL
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import (
    SDP_RENEGOTIATION_STEPS,
    STEP_AWAITING_TARGET_OFFER,
    CallPartyReference,
    ParkingState,
)
from proxy.dialog.feature_state.bridged import recompute_bridge_flag
from proxy.dialog.legs.local_requests import B2BUA_ALLOW_LINE
from proxy.dialog.profiles import PARKED_CALLS_PROFILE
from proxy.dialog.timers.deadlines import is_parked_call_unacked
from proxy.dialog.timers.intervals import TRANSFER_RECHECK_INTERVAL_S
from proxy.dialog.timers.timer_negotiation import store_sent_sdp
from proxy.dialog.view import Party
from proxy.features.media.anchoring import MediaAnchor, is_media_anchored
from proxy.features.media.commands import dialog_caller_tag
from proxy.features.media.leg_sdp import session_of
from proxy.features.media.music_on_hold import start_music, stop_music
from proxy.features.media.receiving_leg import CallLegs, produce_sdp
from proxy.features.media.session import MediaSession
from proxy.features.media.stateless_sdp import find_call_legs
from proxy.features.topology_hiding.responses import hide_topology_in_response, restore_topology_in_response
from proxy.features.uac.sdp_path import wrap_sdp_in_synthetic_request
from proxy.limits import causes
from proxy.registrar.lookup import target_for
from proxy.sip.address import Address
from proxy.sip.message import Message, parse
from proxy.sip.patching import build_forwarded_response, build_response
from proxy.sip.placeholder_sdp import build_placeholder_sdp
from proxy.sip.sdp import extract_sdp
from proxy.transaction.layer import Transaction, TransactionLayer
from proxy.transaction.matching import server_transaction_key
from proxy.transaction.timers import TimerOwner

if TYPE_CHECKING:
    from proxy.core.forwarding import ForwardingState
    from proxy.features.b2bua.bridged_calls import BridgedCalls

_METHODS_REJECTED_BY_LOCAL_UAS: Final = ("REFER", "SUBSCRIBE")
SendResponseCallback = Callable[[Message], None]


class CallParkingUas:
    """The built-in UAS with which a worker itself answers calls to park or to retrieve a call."""

    def __init__(self, bridged_calls: BridgedCalls) -> None:
        self.bridged_calls = bridged_calls
        self.worker = bridged_calls.worker
        # 2xx responses that await an ACK
        self.unacked_2xx_responses: dict[bytes, Invite2xxRetransmitter] = {}

    # -- requests from callers --------------------------------------------------------------------

    def become_callee(self, dialog: Dialog, parking_state: ParkingState) -> None:
        """Store in a call's record that this server answers it, and with which To tag."""
        parking_state.local_to_tag = self.worker.branch_and_route_signer.via_branch_for_own_request(
            b"waits " + dialog.key
        )[len(VIA_BRANCH_MAGIC_COOKIE) :]
        dialog.update_or_retry(store_parking_state, parking_state)

    def answer_call(self, request: ServerRequest, dialog: Dialog, parking_state: ParkingState) -> None:
        """Send 200 to the initial INVITE of a caller that is being parked or retrieves a parked call."""
        forwarding, media = request.forwarding, self.worker.features.get(MediaAnchor)
        self.become_callee(dialog, parking_state)
        if dialog.commit_failed:
            request.rejected_by = REJECTED_BY_OVERLOAD_CONTROL
            request.reject(503)
            return
        if media is not None and media.music_on_hold_path and parking_state.slot and not is_media_anchored(dialog):
            media.anchor_call(dialog, MediaSession())
        listener: Address = self.worker.server_identity.listeners[forwarding.listener]

        def respond(response: Message) -> None:
            dialog.on_answer(response, listener.hostport_with_uri_params, listener.hostport)
            self._send_200(request, response)

        self._accept_request(request, CallLegs(self.worker, dialog), dialog, respond)
        if request.final_status == 200:  # otherwise the call ends with the policy, freeing its slot
            forwarding.dialog = None

    def on_in_dialog_request(self, forwarding_state: ForwardingState, dialog: Dialog, local_dialog: Dialog) -> int:
        """Handle an in-dialog request to the built-in UAS and return the response status.

        `local_dialog` is the dialog in which this server is the callee. `dialog`, in which the
        request arrived, is either that dialog or one bridged to it.
        """
        message = forwarding_state.message
        if message.method in _METHODS_REJECTED_BY_LOCAL_UAS:
            return 405
        if message.method not in ("INVITE", "UPDATE"):
            return 200
        if _is_being_retrieved(local_dialog):
            return 491  # the other party would never get this offer
        server = self.worker.transaction_layer.server_transactions.find(message.method, server_transaction_key(message))
        request = None if server is None else server.transaction_user
        if not isinstance(request, ServerRequest):
            return 500
        dialog.on_in_dialog_request(message)
        legs = find_call_legs(self.worker, dialog) or CallLegs(self.worker, dialog)
        self._accept_request(request, legs, local_dialog, partial(self._send_200, request))
        return 200

    def _accept_request(
        self, request: ServerRequest, legs: CallLegs, local_dialog: Dialog, respond: SendResponseCallback
    ) -> None:
        """Build the 200 with which this server itself accepts an INVITE or UPDATE, and pass it to `respond`.

        `local_dialog` is the dialog in which this server is the callee. The request arrived in
        `legs.dialog`, which is either that dialog or one bridged to it.

        The SDP of request and response goes through the call's media relay, if any. An offer
        without audio is rejected with 488.
        """
        forwarding, identity = request.forwarding, self.worker.server_identity
        if not _is_audio_or_no_offer(request.message):
            request.failure_cause = causes.MEDIA_MISMATCH
            request.reject(488)
            return
        request.final_status = 200  # prevents another response meanwhile
        target = target_for(b"sip:" + identity.contact_address(forwarding.listener, b""))
        forwarded = parse(
            forwarding.build_branch_request(target, forwarding.make_via_branch(target, 0), forwarding.listener, 0)
        )

        def build_response(received: Message | None) -> None:
            offer, dialog = extract_sdp(received or request.message), legs.dialog
            response = self.build_200(
                forwarded, offer, local_dialog, forwarding.listener, forwarding.our_name_in_responses
            )
            response = restore_topology_in_response(self.worker, response)
            is_caller = response.from_tag == dialog_caller_tag(dialog)
            party = CallPartyReference(
                dialog.key, dialog.did, response.to_tag if is_caller else response.from_tag, is_caller
            )
            receiver = legs.route_message(response, request.source)
            receiver.continue_session = session_of(self.bridged_calls.dialog_tracker, party)
            produce_sdp(self.worker, receiver, response, lambda produced: send_response(party, produced or response))

        def send_response(party: CallPartyReference, response: Message) -> None:
            respond(response)
            if (call := self.bridged_calls.load_dialog(party.dialog_key)) is not None:
                store_sent_sdp(call.party(party), extract_sdp(response))

        produce_sdp(self.worker, legs.route_message(request.message, None), request.message, build_response)

    def build_200(
        self, request: Message, offer: bytes, local_dialog: Dialog, listener: int, our_name: bytes = b""
    ) -> Message:
        """Build the 200 response to a request, with SDP where one is required."""
        parking_state = local_dialog.parking or ParkingState()
        identity, media = self.worker.server_identity, self.worker.features.get(MediaAnchor)
        headers, body = b"Contact: <sip:%b>\r\n" % identity.contact_address(listener, our_name), b""
        headers += B2BUA_ALLOW_LINE + parking_state.connected_identity_header
        if offer or request.method == "INVITE":
            has_music = media is not None and bool(media.music_on_hold_path) and is_media_anchored(local_dialog)
            # a party without a slot is about to be bridged
            has_audio = has_music or not parking_state.slot
            body = build_placeholder_sdp(offer, identity.advertised_addresses[listener], request.cseq, has_audio)
            if parking_state.answer_sdp and offer == parking_state.offer_sdp:
                body = parking_state.answer_sdp
            headers += b"Content-Type: application/sdp\r\n"
        response = build_response(request, 200, b"OK", parking_state.local_to_tag, headers, body, record_route=True)
        return parse(response)

    def _send_200(self, request: ServerRequest, ok_response: Message) -> None:
        """Send a 200 response; for an INVITE, retransmit it until the ACK arrives."""
        server, layer = request.server_transaction, self.worker.transaction_layer
        if server is None:
            return
        datagram = hide_topology_in_response(self.worker, ok_response, build_forwarded_response(ok_response))
        server.send_response(200, datagram, self.worker.now)
        if ok_response.cseq_method == "INVITE":
            self.retransmit_until_ack(
                server, request.message, partial(layer.send_stateless, datagram, server.address, server.listener)
            )

    def retransmit_until_ack(self, server: Transaction, invite: Message, send_2xx: Callable[[], object]) -> None:
        """Call `send_2xx` at growing intervals until the ACK for `invite` arrives."""
        if server.listener != LISTENER_ID_FOR_OWN_REQUESTS:
            layer, key = self.worker.transaction_layer, _invite_key(invite)
            self.unacked_2xx_responses[key] = Invite2xxRetransmitter(self.unacked_2xx_responses, key, send_2xx, layer)
            layer.timers.start(self.worker.now, layer.t1, self.unacked_2xx_responses[key], 0)

    def on_ack(self, ack: Message, dialog: Dialog) -> None:
        """Handle the caller's ACK: stop retransmitting the 2xx, and start the music or the retrieval."""
        self.unacked_2xx_responses.pop(_invite_key(ack), None)
        dialog.on_ack(True)
        self.continue_after_local_answer(dialog)

    def has_missed_ack(self, dialog: Dialog, parking_state: ParkingState) -> bool:
        """Return True if the ACK for this server's 2xx was lost in a worker crash, and no worker is
        retransmitting that 2xx.
        """
        invite_key = b"%b %b %d" % (dialog.call_id, dialog_caller_tag(dialog), dialog.invite_cseq)
        since_s = (self.worker.wall_ms - dialog.answered_ms) / 1000
        is_late = TRANSFER_RECHECK_INTERVAL_S <= since_s < self.worker.transaction_layer.transaction_timeout_s
        return (
            is_parked_call_unacked(dialog, parking_state) and is_late and invite_key not in self.unacked_2xx_responses
        )

    # -- server-generated requests to the built-in UAS --------------------------------------------

    def on_server_generated_request(self, callee: Party, method: str, cseq: int, body: bytes) -> Message | None:
        """Handle a server-generated request to the built-in UAS, and return the response to an INVITE."""
        dialog = self.bridged_calls.load_dialog(callee.dialog.key)
        parking_state = None if dialog is None else dialog.parking
        if dialog is None or parking_state is None:
            return None
        if method == "ACK":
            self.continue_after_local_answer(dialog)
        elif method == "INVITE":
            return self.build_200(wrap_sdp_in_synthetic_request(callee, method, cseq, body), body, dialog, 0)
        elif method == "BYE" and dialog.is_live:
            self.stop_music(dialog)
            release_parking_slot(dialog)
        return None

    def stop_music(self, dialog: Dialog) -> None:
        """Stop the music that the media relay plays in a call to a parking slot. Do nothing for any other call."""
        parking_state = dialog.parking
        if MediaAnchor in self.worker.features and parking_state is not None and parking_state.slot:
            stop_music(self.worker.features[MediaAnchor], dialog, dialog_caller_tag(dialog))

    def continue_after_local_answer(self, dialog: Dialog) -> None:
        """Start music on hold for a parked caller, or continue the retrieval of a parked call.

        This runs after the server itself has answered the call as the UAS.
        """
        parking_state = dialog.parking
        if parking_state is not None and parking_state.retrieved_call_key:
            self.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
        elif MediaAnchor in self.worker.features and parking_state is not None and parking_state.slot:
            start_music(self.worker.features[MediaAnchor], dialog, dialog_caller_tag(dialog))


class Invite2xxRetransmitter(TimerOwner):
    """Retransmission of a 2xx until its ACK arrives (RFC 3261 §13.3.1.4)."""

    def __init__(
        self,
        registry: dict[bytes, Invite2xxRetransmitter],
        invite_key: bytes,
        send_2xx: Callable[[], object],
        layer: TransactionLayer,
    ) -> None:
        self.unacked_2xx_by_invite_key = registry  # retransmission stops when the entry is removed
        self.invite_key = invite_key
        self.send_2xx = send_2xx
        self.layer = layer
        self.elapsed_s: float = layer.t1

    def on_timer(self, timer: int, now: float) -> None:
        """Retransmit the 2xx, unless it was acknowledged or 64*T1 has passed."""
        layer = self.layer
        if self.unacked_2xx_by_invite_key.get(self.invite_key) is not self:
            return
        if self.elapsed_s >= layer.transaction_timeout_s:
            del self.unacked_2xx_by_invite_key[self.invite_key]
            return
        self.send_2xx()
        interval = min(self.elapsed_s + layer.t1, layer.t2)  # twice the previous interval
        self.elapsed_s += interval
        layer.timers.start(now, interval, self, 0)


def _is_being_retrieved(local_dialog: Dialog) -> bool:
    """Return True for both the retrieving and the parked call, until they are bridged."""
    parking_state, transfer = local_dialog.parking, local_dialog.transfer
    if parking_state is not None and parking_state.retrieved_call_key:
        return True
    return transfer is not None and transfer.step in (STEP_AWAITING_TARGET_OFFER, *SDP_RENEGOTIATION_STEPS)


def _is_audio_or_no_offer(message: Message) -> bool:
    """Return True if a message offers audio or has no SDP offer."""
    offer = extract_sdp(message)
    return not offer or b"m=audio " in offer


def _invite_key(message: Message) -> bytes:
    """Return a lookup key that is the same for an INVITE, its response and its ACK."""
    return b"%b %b %d" % (message.call_id, message.from_tag, message.cseq)


def store_parking_state(record: Dialog, parking_state: ParkingState | None) -> bool:
    """Store the parking state in a dialog record; None clears it."""
    record.parking_state = b"" if parking_state is None else parking_state.encode()
    recompute_bridge_flag(record)
    return True


def release_parking_slot(dialog: Dialog) -> None:
    """Mark a call as no longer parked, so that its parking slot can be used again."""
    dialog.update_or_retry(store_parking_state, None)
    for name, value in dialog.profiles():
        if name == PARKED_CALLS_PROFILE:
            dialog.leave_profile(name, value)


def has_local_callee(dialog: Dialog) -> bool:
    """Return True if the current request comes from the caller of a call that this server itself
    has answered, such as a parked call.

    The result is False once a transfer has replaced this server as the callee.
    """
    return dialog.recipient().is_local and dialog.recipient().is_in_call
