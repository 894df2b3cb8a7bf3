"""One re-INVITE of a move: it offers a party its peer's SDP, and passes the answer back through the relays."""

from __future__ import annotations

import re
from functools import partial
from typing import Final

from proxy.core.async_operations import AsyncOperation
from proxy.dialog.states import EndReason
from proxy.dialog.view import Party
from proxy.features.dialog_tracking.call_setup.fork_tracker import put_exchanged_sdp
from proxy.features.media.bridged_media import find_transferable_legs, party_address
from proxy.features.media.move_state import MoveState
from proxy.features.media.receiving_leg import ReceivingLeg, RelayHop, produce_sdp
from proxy.features.media_moves.conversation import Conversation
from proxy.features.uac.byes import STATUS_NO_SUCH_DIALOG
from proxy.features.uac.change import Change, Outcome, Result, Urgency
from proxy.features.uac.leg import Legs
from proxy.features.uac.sdp_path import SdpCallback, SdpPath, wrap_sdp_in_synthetic_request
from proxy.limits.bounds import MAX_DIALOG_SDP_BYTES
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp, parse_sdp
from proxy.sip.sdp_narrowing import with_codec_of, with_crypto_suite_of
from proxy.sip.sdp_streams import as_offer_to_holder, fit_streams

# Longer than a re-INVITE can take, with its challenges and retries. An abandoned exchange reports no result.
OFFER_TIMEOUT_S: Final = 200.0
_RTPMAP_PATTERN: Final = re.compile(rb"\na=rtpmap:(\d+) +([^/\s]+/\d+)")  # payload type, and name with clock rate


class MoveOffer(SdpPath):
    """An offer to the party with `index` in a conversation, and the path of its SDP.

    Without `passes_relays`, the relays have already rewritten the SDP, and do not get the answer. The offer keeps the
    codec and the crypto suite that the party has negotiated.
    """

    def __init__(self, legs: Legs, conversation: Conversation, index: int, passes_relays: bool) -> None:
        recipient, sender = conversation.parties[index], conversation.parties[1 - index]
        self.index = index
        self.peer_sdp = conversation.sdp_from(sender) if passes_relays else conversation.sdp_after_relays(sender)
        self.sent_sdp = b""
        self.state_before = int(MoveState.NOT_STARTED)  # of the move, which applies again if the party rejects this
        self.is_overtaken = False  # the call has been answered, transferred or retrieved meanwhile
        self._worker = legs.worker
        self._recipient = legs.leg(recipient.reference)
        self._passes_relays = passes_relays
        self._recipient_sdp = conversation.sdp_from(recipient)
        self._negotiated = conversation.negotiated_sdps(recipient)
        self._operation = AsyncOperation()
        sender.dialog.select_sender(sender.callee_tag, sender.is_caller)
        self._legs = find_transferable_legs(legs.worker, sender.dialog)
        self._call_states = {call.key: (call.bridge_state, call.answered_ms) for call in self._legs.calls}

    def send(self, sdp: bytes | None = None) -> AsyncOperation:
        """Offer `sdp`, by default `peer_sdp`. Return the operation that is done when there is a `result`."""
        if sdp := self.peer_sdp if sdp is None else sdp:
            sdp = as_offer_to_holder(sdp, self._recipient_sdp)
            if not self._passes_relays:
                sdp = fit_streams(sdp, self._recipient_sdp, is_answer=False)
            change = Change(sdp, self._operation.finish, self, urgency=Urgency.RESTORES_AUDIO, waits_out_glare=False)
            self._recipient.modify(change)
        else:
            self._operation.finish(Result(Outcome.NOT_SENT))
        return self._operation

    @property
    def result(self) -> Result:
        """The result of the offer; a timeout if it has none."""
        return self._operation.result or Result(Outcome.TIMED_OUT)

    @property
    def is_accepted(self) -> bool:
        """True if the party has responded with a 2xx."""
        return self.result.outcome is Outcome.ACCEPTED

    def end_call_if_unknown(self, party: Party) -> None:
        """Treat a 481 to the offer like one to a ping."""
        if self.result.status == STATUS_NO_SUCH_DIALOG:
            epoch = party.dialog.sharing_tag_epoch()
            reason = EndReason.REINVITE_PING_TIMEOUT
            self._recipient.client.on_ping_status(party.reference, reason, epoch, STATUS_NO_SUCH_DIALOG)

    def to_party(self, party: Party, method: str, sdp: bytes, on_sdp: SdpCallback) -> None:
        """Pass the offer through the relays."""
        request = wrap_sdp_in_synthetic_request(party, method, 1, sdp)
        self._produce(request, party_address(party.dialog, party.tag), partial(self._narrow, on_sdp))

    def _narrow(self, on_sdp: SdpCallback, offer: bytes) -> None:
        self.sent_sdp = with_crypto_suite_of(with_codec_of(offer, self._negotiated[0]), *self._negotiated)
        on_sdp(self.sent_sdp)

    def from_party(self, party: Party, response: Message, is_answer: bool, on_sdp: SdpCallback) -> None:
        """Pass the answer through the relays."""
        if party.other.sdp and len(self.sent_sdp) <= MAX_DIALOG_SDP_BYTES:  # pings by re-INVITE repeat it
            party.update_or_retry(put_exchanged_sdp, b"", self.sent_sdp)
        self._produce(response, None, on_sdp)

    def _produce(self, message: Message, address: Address | None, on_sdp: SdpCallback) -> None:
        hops = self._legs.list_relay_hops(message) if self._passes_relays else []
        self._pass_relays(hops, address, message.is_request, on_sdp, message)

    def _pass_relays(
        self,
        hops: list[RelayHop],
        address: Address | None,
        is_offer: bool,
        on_sdp: SdpCallback,
        message: Message | None,
    ) -> None:
        """Pass a message through one relay after the other. A dead one delays it, and the call may change meanwhile."""
        self.is_overtaken = self.has_conversation_changed(is_offer)
        if message is None or self.is_overtaken:
            on_sdp(b"")
        elif not hops:
            on_sdp(extract_sdp(message))
        else:
            receiver = ReceivingLeg(hops[:1], None if len(hops) > 1 else address, None)
            receiver.requires_relays = True
            produce_sdp(
                self._worker, receiver, message, partial(self._pass_relays, hops[1:], address, is_offer, on_sdp)
            )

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
        if _renumbers_formats(earlier.sent_sdp, self.result.relayed_sdp):
            return True
        offered = parse_sdp(earlier.sent_sdp).streams
        chosen = parse_sdp(earlier.result.relayed_sdp).streams
        current = parse_sdp(self.result.relayed_sdp).streams
        for old, used, new in zip(offered, chosen, current, strict=False):
            is_codec_gone = any(codec in old.codecs and codec not in new.codecs for codec in used.codecs[:1])
            if used.port and (is_codec_gone or (old.address, old.port) != (new.address, new.port)):
                return True
        return False


def _renumbers_formats(earlier_sdp: bytes, sdp: bytes) -> bool:
    """Return True if a party's SDP has given up the payload type that an earlier one had for a format, such as DTMF.

    A party may adopt the types of an offer (RFC 3264 §6.1), and its peer must then send those.
    """
    earlier_formats = set(_RTPMAP_PATTERN.findall(earlier_sdp.lower()))
    formats = set(_RTPMAP_PATTERN.findall(sdp.lower()))
    earlier_names = {name for _, name in earlier_formats - formats}
    return any(name in earlier_names for _, name in formats - earlier_formats)
