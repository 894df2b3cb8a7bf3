"""One re-INVITE of a move: it offers a party its peer's SDP, and passes the answer back through the relays."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.dialog.view import Party
from proxy.features.dialog_tracking.fork_tracker import put_exchanged_sdp
from proxy.features.media.bridged_media import find_transferable_legs, party_address
from proxy.features.media.receiving_leg import ReceivingLeg, produce_sdp
from proxy.features.uac.sdp_path import SdpCallback, SdpPath, wrap_sdp_in_synthetic_request
from proxy.limits.bounds import MAX_DIALOG_SDP_BYTES
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp, parse_sdp
from proxy.sip.sdp_narrowing import with_codec_of, with_crypto_suite_of


class MoveOffer(SdpPath):
    """The path of an offer from `sender` to its peer. Without `passes_relays`, the relays have already rewritten it.

    The offer keeps the codec and the crypto suite of `negotiated`, the recipient's last answer and offer.
    """

    def __init__(
        self, worker: WorkerContext, sender: Party, passes_relays: bool, negotiated: tuple[bytes, bytes]
    ) -> None:
        self._worker, self._passes_relays, self._negotiated = worker, passes_relays, negotiated
        self.is_overtaken = False  # the call has been answered, transferred or retrieved meanwhile
        self.sent_sdp = b""
        self.answer_for_peer = b""  # the answer after the relays
        sender.dialog.select_sender(sender.callee_tag, sender.is_caller)
        self._legs = find_transferable_legs(worker, sender.dialog)
        self._call_states = {call.key: (call.bridge_state, call.answered_ms) for call in self._legs.calls}

    def to_party(self, party: Party, method: str, sdp: bytes, on_sdp: SdpCallback) -> None:
        """Pass the offer through the relays."""

        def send(offer: bytes) -> None:
            self.sent_sdp = with_crypto_suite_of(with_codec_of(offer, self._negotiated[0]), *self._negotiated)
            on_sdp(self.sent_sdp)

        self._produce(
            wrap_sdp_in_synthetic_request(party, method, 1, sdp), party_address(party.dialog, party.tag), send
        )

    def from_party(self, party: Party, response: Message, is_answer: bool, on_sdp: SdpCallback) -> None:
        """Pass the answer through the relays."""
        if party.other.sdp and len(self.sent_sdp) <= MAX_DIALOG_SDP_BYTES:  # pings by re-INVITE repeat it
            party.update_or_retry(put_exchanged_sdp, b"", self.sent_sdp)
        self._produce(response, None, on_sdp)

    def _produce(self, message: Message, address: Address | None, on_sdp: SdpCallback) -> None:
        """Pass a message through one relay after the other. A dead one delays it, and the call may change meanwhile."""
        hops = self._legs.list_relay_hops(message) if self._passes_relays else []

        def pass_on(produced: Message | None) -> None:
            self.is_overtaken = self.has_conversation_changed(message.is_request)
            if produced is None or self.is_overtaken:
                on_sdp(b"")
            elif not hops:
                on_sdp(extract_sdp(produced))
            else:
                receiver = ReceivingLeg([hops.pop(0)], None if hops else address, None)
                receiver.requires_relays = True
                produce_sdp(self._worker, receiver, produced, pass_on)

        pass_on(message)

    def has_conversation_changed(self, includes_transfers: bool) -> bool:
        """Return True if the offer has been overtaken, or with `includes_transfers` is about to be."""
        for key, state in self._call_states.items():
            call = self._legs.tracker.get_dialog(key)
            if (
                call is None
                or (call.bridge_state, call.answered_ms) != state
                or (includes_transfers and call.transfer_state)
            ):
                return True
        return False

    def undo(self, party: Party) -> None:
        """Undo the failed offer at the relays. The move decides on that, because it may discard the session instead."""
        if self.sent_sdp and self._passes_relays:
            self._legs.roll_back_offer(wrap_sdp_in_synthetic_request(party, "INVITE", 1, b""))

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
