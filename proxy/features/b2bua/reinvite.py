"""Server-generated re-INVITEs for transfers and keepalives, and their responses."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from proxy.core.client_request import AckRequest
from proxy.dialog.bridge import CallPartyReference
from proxy.dialog.cseq_shift import allocate_cseq
from proxy.dialog.local_requests import HeadersAndBody
from proxy.dialog.nat import is_private_address, nat_address_for_contact
from proxy.dialog.route_set import remote_target
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.features.b2bua.bridged_media import parse_stored_address, receive_through_relay, sdp_after_relay
from proxy.features.b2bua.leg_sdp import on_message_from_leg
from proxy.features.b2bua.messages import B2BUA_ALLOW_LINE, GLARE_BACKOFF_S
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.toll_fraud.parties import find_binding_of
from proxy.features.topology_hiding.session_timers import (
    on_2xx_to_own_reinvite,
    session_timer_headers_for_reinvite,
    store_sent_sdp,
)
from proxy.features.uac.dialog_client import DialogRequest, via_branch_hash_input
from proxy.features.uac.dialog_requests import GLARE_STATUSES
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp
from proxy.sip.uri import parse_uri
from proxy.transaction.timers import TimerOwner

if TYPE_CHECKING:
    from proxy.features.b2bua.bridged_calls import BridgedCalls
    from proxy.features.b2bua.transfer import Transfer

MAX_GLARE_RETRIES: Final = 5  # limit on retries after glare
# responses that a re-INVITE with an offer would get as well
_STATUSES_UNRELATED_TO_SDP: Final = frozenset({401, 407, 408, 481, 491})
SdpCallback = Callable[[bytes, bytes], None]


class Reinvite(TimerOwner):
    """A re-INVITE that the server sends to one party during a transfer.

    Without SDP it asks the party for an offer, and its ACK is delayed until the answer is known.
    `cseq_field_in_transfer_state` names the `TransferState` field that stores its CSeq. The
    callback `on_sdp` gets the response's SDP in two forms: as received, and as the other party must
    see it. Both are empty on failure. `uses_link` is False if the SDP is exchanged with the other
    original party of the same call.
    """

    def __init__(
        self,
        transfer: Transfer,
        recipient: CallPartyReference,
        cseq_field_in_transfer_state: str,
        offer: bytes,
        on_sdp: SdpCallback,
        uses_link: bool = True,
    ) -> None:
        self.transfer = transfer
        self.recipient = recipient
        self.cseq_field_in_transfer_state = cseq_field_in_transfer_state
        self.offer = offer
        self.on_sdp = on_sdp
        self.uses_link = uses_link
        self.cseq = 0
        self.glare_retries = 0
        self.sent_sdp = b""  # the offer after the media relay has rewritten it
        self.connected_line_header = b""  # header line that names the party's new peer
        self.final_response: Message | None = None
        self.ack_request: AckRequest | None = None

    @property
    def received_sdp(self) -> bytes:
        """The SDP in the 2xx to this re-INVITE. It is empty after a failure response, because SDP
        in a failure is not an offer (RFC 3261 §21.4.26).
        """
        response = self.final_response
        return b"" if response is None or response.status >= 300 else extract_sdp(response)

    @property
    def response_lacks_offer(self) -> bool:
        """True if this re-INVITE asked for an SDP offer, and the party responded without one but is
        still in the call.
        """
        response = self.final_response
        if response is None or self.offer or self.received_sdp:
            return False
        return response.status not in _STATUSES_UNRELATED_TO_SDP

    def send_reinvite(self) -> None:
        """Send the re-INVITE; after a worker crash, resend it with the stored CSeq."""
        _, transfer_state = self.transfer.load_dialog_and_state()
        self.cseq = (
            0
            if transfer_state is None
            else getattr(transfer_state, self.cseq_field_in_transfer_state) or self.allocate_cseq()
        )
        if transfer_state is not None and not self.cseq and self.transfer.repeat_if_unwritten(self.send_reinvite):
            return
        recipient = self.transfer.bridged_calls.find_party(self.recipient)
        if recipient is None or not self.cseq:
            self.on_sdp(b"", b"")
            return

        def send(offer: bytes) -> None:
            self.sent_sdp = offer
            headers = B2BUA_ALLOW_LINE + session_timer_headers_for_reinvite(recipient)
            if self.connected_line_header and find_binding_of(self.transfer.worker, recipient) is not None:
                headers += self.connected_line_header
            content = HeadersAndBody(headers, self.sent_sdp)
            party = self.recipient._replace(dialog_id=b"")
            self.transfer.reinvite_branch_seed_by_party[party] = via_branch_hash_input(recipient, "INVITE", self.cseq)
            request = DialogRequest(recipient, "INVITE", self.cseq, self.on_final_status, content, self.on_response)
            self.transfer.in_dialog_sender.send(request)

        self.transfer.bridged_calls.produce_own_sdp(
            self.recipient, "INVITE", self.offer, send, uses_link=self.uses_link
        )

    def allocate_cseq(self) -> int:
        """Allocate a new CSeq for this re-INVITE, store it in the transfer state and return it.
        Return 0 if the call has ended or the CSeq could not be stored.
        """
        party = self.transfer.bridged_calls.find_party(self.recipient)
        cseq = party.update(allocate_cseq) or 0 if party is not None and party.dialog.is_live else 0
        self.transfer.has_write_failed = party is not None and party.dialog.commit_failed
        is_stored = cseq and self.transfer.set_transfer_state_fields(**{self.cseq_field_in_transfer_state: cseq})
        return cseq if is_stored else 0

    def on_response(self, response: Message) -> bool:
        """Handle the final response to this re-INVITE. Return True if this object sends the ACK
        itself, so that the transaction must not.
        """
        is_new = self.final_response is None or self.final_response.status >= 300
        self.final_response = response
        # it was resent with credentials
        if is_new and response.status < 300 and response.cseq > self.cseq:
            self.cseq = response.cseq
            self.transfer.set_transfer_state_fields(**{self.cseq_field_in_transfer_state: self.cseq})
        awaits_answer = not self.offer and self.received_sdp != b""
        bridged_calls = self.transfer.bridged_calls
        if is_new:
            self._update_media_state(response)
        has_new_contact = is_new and update_dialog_from_reinvite_2xx(
            bridged_calls, self.recipient, response, self.sent_sdp
        )
        if has_new_contact and not awaits_answer:  # the prepared ACK has the old Contact
            self.ack_request = bridged_calls.build_ack(self.recipient, response.cseq, b"")
        elif awaits_answer and not is_new and self.ack_request is None and self._has_call_ended():
            answer = bridged_calls.hold_sdp(self.received_sdp)  # no other will come (RFC 3261 §13.2.2.4)
            self.ack_request = bridged_calls.build_ack(self.recipient, response.cseq, answer)
        if self.ack_request is not None:
            self.ack_request.send()
        return awaits_answer or self.ack_request is not None

    def _has_call_ended(self) -> bool:
        dialog = self.transfer.bridged_calls.load_dialog(self.recipient.dialog_key)
        return dialog is None or not dialog.is_live

    def _update_media_state(self, response: Message) -> None:
        """Note the party's SDP, or undo a rejected offer at the media relay."""
        bridged_calls = self.transfer.bridged_calls
        on_message_from_leg(bridged_calls.dialog_tracker, self.recipient, response)
        media, dialog = (
            bridged_calls.worker.features.get(MediaAnchor),
            bridged_calls.load_dialog(self.recipient.dialog_key),
        )
        if (
            response.status >= 300
            and response.status not in (*_STATUSES_UNRELATED_TO_SDP, *GLARE_STATUSES)
            and media
            and dialog
        ):
            media.roll_back_offer(dialog, response)

    def answer_offer(self, sdp: bytes, on_done: Callable[[], object]) -> None:
        """Pass the answer `sdp` through the party's media relay, send it in the ACK, and call `on_done`.

        If `sdp` is empty, the answer puts the party on hold.
        """
        bridged_calls = self.transfer.bridged_calls
        party = bridged_calls.find_party(self.recipient)
        if party is None:
            on_done()
            return

        def send(answer: bytes) -> None:
            self.send_ack(answer)
            on_done()

        offer = sdp_after_relay(party.dialog, self.recipient) or self.received_sdp or party.sdp
        bridged_calls.produce_own_sdp(self.recipient, "ACK", sdp or bridged_calls.hold_sdp(offer), send)

    def send_ack(self, sdp_answer: bytes) -> None:
        """Send the delayed ACK with the SDP answer."""
        self.ack_request = self.transfer.bridged_calls.send_ack(self.recipient, self.cseq, sdp_answer)

    def on_final_status(self, status: int) -> None:
        """Handle the final status: retry after glare, else pass the SDP to `on_sdp`."""
        worker, raw_sdp = self.transfer.worker, self.received_sdp
        dialog = self.transfer.bridged_calls.load_dialog(self.recipient.dialog_key)
        if status in GLARE_STATUSES and self.glare_retries < MAX_GLARE_RETRIES:
            self.glare_retries += 1
            worker.transaction_layer.timers.start(worker.now, GLARE_BACKOFF_S, self, 0)
        elif dialog is None or self.final_response is None or not 200 <= status < 300:
            self.on_sdp(b"", b"")
        elif self.offer or (raw_sdp and self.uses_link):
            response = self.final_response
            receive_through_relay(
                worker, dialog, response, lambda rewritten: self.on_sdp(raw_sdp, extract_sdp(rewritten)), self.uses_link
            )
        else:  # an offer within one call passes the relay on its way to the other party
            self.on_sdp(raw_sdp, raw_sdp)

    def on_timer(self, timer: int, now: float) -> None:
        """Retry the re-INVITE with a new CSeq after glare."""
        if self.allocate_cseq():
            self.send_reinvite()
        else:
            self.on_sdp(b"", b"")


class SessionRefreshResponseHandler:
    """Response handler for a re-INVITE or UPDATE sent as a ping or session refresh."""

    def __init__(self, bridged_calls: BridgedCalls, recipient: CallPartyReference) -> None:
        self.bridged_calls = bridged_calls
        self.recipient = recipient
        self.has_received_2xx = False
        self.ack_request: AckRequest | None = None

    def on_response(self, response: Message) -> bool:
        """Handle the final response to a re-INVITE or UPDATE that was sent as a keepalive or session refresh.

        Return True if this method has sent the ACK, so that the transaction must not. It does so if
        a 2xx to a re-INVITE has a new Contact, because the ACK must go there.
        """
        has_new_contact = not self.has_received_2xx and update_dialog_from_reinvite_2xx(
            self.bridged_calls, self.recipient, response
        )
        self.has_received_2xx |= response.status < 300
        if has_new_contact and response.cseq_method == "INVITE":
            self.ack_request = self.bridged_calls.build_ack(self.recipient, response.cseq, b"")
        if self.ack_request is not None:
            self.ack_request.send()
        return self.ack_request is not None


def update_dialog_from_reinvite_2xx(
    bridged_calls: BridgedCalls, call_party: CallPartyReference, response: Message, offer: bytes = b""
) -> bool:
    """Update the dialog record from the 2xx to a re-INVITE that this server has sent.

    The session timer, the party's Contact and the accepted SDP `offer` are stored. Return True if
    the Contact changed.
    """
    party = bridged_calls.find_party(call_party) if response.status < 300 else None
    if party is None or not party.dialog.is_live:
        return False
    on_2xx_to_own_reinvite(bridged_calls.worker, party, response)
    store_sent_sdp(party, offer)
    return bool(party.update(update_remote_target, remote_target(response)))


def update_remote_target(party: Party, contact: bytes) -> bool:
    """Store a party's new Contact from a 2xx in the dialog record (RFC 3261 §12.2.1.2).

    Return True if the stored Contact changed, and False if the old one is kept.
    """
    if contact in (b"", party.contact):
        return False
    try:
        is_behind_nat = is_private_address(parse_uri(contact).host)
        is_behind_nat &= not is_private_address(parse_uri(party.contact).host)
    except BadMessage:
        return False
    nat_address = parse_stored_address(party.nat_address)
    if nat_address is not None:
        party.nat_address = nat_address_for_contact(contact, party.contact, nat_address)
    elif is_behind_nat and not party.route_set:  # a policy may have stored the real address
        return False
    party.contact = contact
    return True


def noop_sdp_callback(raw_sdp: bytes, sdp_answer: bytes) -> None:
    """Do nothing; this is the callback for a re-INVITE whose resulting SDP is not needed."""
