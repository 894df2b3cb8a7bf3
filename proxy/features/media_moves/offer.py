"""One re-INVITE of a move: it offers a party its peer's SDP, and passes the answer back through the relays."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from proxy.dialog.local_requests import HeadersAndBody
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.features.b2bua.bridged_media import party_address
from proxy.features.b2bua.bridges import BridgeManager
from proxy.features.b2bua.messages import B2BUA_ALLOW_LINE, wrap_sdp_in_synthetic_request
from proxy.features.b2bua.reinvite import SessionRefreshResponseHandler
from proxy.features.dialog_tracking.fork_tracker import put_exchanged_sdp
from proxy.features.media.receiving_leg import ReceivingLeg, produce_sdp
from proxy.features.topology_hiding.session_timers import session_timer_headers_for_reinvite
from proxy.features.uac.dialog_client import DialogRequest
from proxy.limits.bounds import MAX_DIALOG_SDP_BYTES
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp, parse_sdp

NOT_DELIVERED: Final = 0  # in place of a status


class MoveOffer:
    """An offer/answer exchange with one party. `on_done` gets this object once `status` is final."""

    def __init__(
        self, bridges: BridgeManager, sender: Party, recipient: Party, on_done: Callable[[MoveOffer], None]
    ) -> None:
        self._bridges, self.recipient, self._on_done = bridges, recipient, on_done
        self._response_handler = SessionRefreshResponseHandler(bridges, recipient.reference)
        self._response: Message | None = None
        self._passes_relays = True
        self.status = NOT_DELIVERED
        self.is_overtaken = False  # a transfer or retrieval has changed the parties meanwhile
        self.sent_sdp = b""
        self.answer_for_peer = b""  # the answer after the relays
        sender.dialog.select_sender(sender.callee_tag, sender.is_caller)
        legs = bridges.find_call_legs(sender.dialog, True)
        assert legs is not None
        self._legs = legs
        self._bridge_states = {call.key: call.bridge_state for call in legs.calls}

    def send(self, sdp: bytes, passes_relays: bool) -> None:
        """Offer the peer's `sdp`. Without `passes_relays`, it is one that the relays have already rewritten."""
        self._passes_relays = passes_relays
        try:
            self._request = wrap_sdp_in_synthetic_request(self.recipient, "INVITE", 1, sdp)
        except BadMessage:  # the party has no usable Contact
            sdp = b""
        if sdp:
            address = party_address(self.recipient.dialog, self.recipient.tag)
            self._produce(self._request, address, self._send_reinvite)
        else:
            self._on_done(self)

    def _produce(self, message: Message, address: Address | None, on_sdp: Callable[[bytes], None]) -> None:
        """Pass a message through one relay after the other. A dead one delays it, and the call may change meanwhile."""
        hops = self._legs.list_relay_hops(message) if self._passes_relays else []

        def pass_on(produced: Message | None) -> None:
            self.is_overtaken = self._has_conversation_changed(message.is_request)
            if produced is None or self.is_overtaken:
                on_sdp(b"")
            elif not hops:
                on_sdp(extract_sdp(produced))
            else:
                receiver = ReceivingLeg([hops.pop(0)], None if hops else address, None)
                receiver.requires_relays = True
                produce_sdp(self._bridges.worker, receiver, produced, pass_on)

        pass_on(message)

    def _has_conversation_changed(self, includes_transfers: bool) -> bool:
        for key, bridge_state in self._bridge_states.items():
            call = self._bridges.load_dialog(key)
            if call is None or call.bridge_state != bridge_state or (includes_transfers and call.transfer_state):
                return True
        return False

    def _send_reinvite(self, sdp: bytes) -> None:
        cseq = self._bridges.allocate_cseq(self.recipient.reference) if sdp else 0
        party = self._bridges.find_party(self.recipient.reference)
        if party is None or not cseq:
            self._on_done(self)
            return
        self.sent_sdp = sdp
        headers = B2BUA_ALLOW_LINE if party.dialog.has_bridge_state() else b""
        content = HeadersAndBody(headers + session_timer_headers_for_reinvite(party), sdp)
        request = DialogRequest(party, "INVITE", cseq, self._on_status, content, self._on_response)
        request.on_undeliverable = partial(self._on_status, NOT_DELIVERED)
        self._bridges.in_dialog_sender.send(request)

    def _on_response(self, response: Message) -> bool:
        self._response = response
        return not self.recipient.is_local and self._response_handler.on_response(response)

    def _on_status(self, status: int) -> None:
        self.status, party = status, self._bridges.find_party(self.recipient.reference)
        if party is None or not party.dialog.is_live or self._response is None or not self.is_accepted:
            self._on_done(self)
            return
        if party.other.sdp and len(self.sent_sdp) <= MAX_DIALOG_SDP_BYTES:  # pings by re-INVITE repeat it
            party.update_or_retry(put_exchanged_sdp, b"", self.sent_sdp)
        self._produce(self._response, None, self._on_answer_produced)

    def _on_answer_produced(self, sdp: bytes) -> None:
        self.answer_for_peer = sdp
        self._on_done(self)

    @property
    def is_accepted(self) -> bool:
        """True after a 2xx."""
        return 200 <= self.status < 300

    def roll_back(self) -> None:
        """Undo the failed offer at the relays."""
        if self.sent_sdp and self._passes_relays:
            self._legs.roll_back_offer(self._request)

    def outdates(self, earlier: MoveOffer) -> bool:
        """Return True if this answer differs so much from what the peer accepted `earlier` that it must be told."""
        offered, chosen, current = (
            parse_sdp(sdp).streams for sdp in (earlier.sent_sdp, earlier.answer_for_peer, self.answer_for_peer)
        )
        for old, used, new in zip(offered, chosen, current, strict=False):
            is_codec_gone = any(codec in old.codecs and codec not in new.codecs for codec in used.codecs[:1])
            if used.port and (is_codec_gone or (old.address, old.port) != (new.address, new.port)):
                return True
        return False
