"""The way of an SDP between a feature and a party: directly, or through the media relay of the party's call."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.core.context import WorkerContext
from proxy.dialog.legs.local_requests import HeadersAndBody, build_in_dialog_request, in_dialog_destination_of
from proxy.dialog.view import Party
from proxy.features.media.anchoring import MediaAnchor, load_media_session
from proxy.features.media.bridged_media import hops_to_party, party_address
from proxy.features.media.leg_sdp import on_message_from_leg
from proxy.features.media.receiving_leg import ReceivingLeg, produce_sdp
from proxy.sip.message import Message, parse
from proxy.sip.sdp import extract_sdp
from proxy.sip.sdp_narrowing import with_crypto_suite_of

SdpCallback = Callable[[bytes], object]
_DUMMY_VIA: Final = b"Via: SIP/2.0/UDP 127.0.0.1;branch=z9hG4bK-engine\r\n"


def wrap_sdp_in_synthetic_request(party: Party, method: str, cseq: int, body: bytes) -> Message:
    """Build an in-dialog request that is only passed to the media relay, never sent."""
    destination = in_dialog_destination_of(party.contact or b"sip:invalid", b"", b"")
    return parse(build_in_dialog_request(party, method, cseq, destination, _DUMMY_VIA, HeadersAndBody(b"", body)))


class SdpPath:
    """The path of an SDP that needs no media relay, or has already passed it."""

    def to_party(self, party: Party, method: str, sdp: bytes, on_sdp: SdpCallback) -> None:
        """Call `on_sdp` with the SDP for a request to the party. An empty one cancels an offer."""
        on_sdp(sdp)

    def from_party(self, party: Party, response: Message, is_answer: bool, on_sdp: SdpCallback) -> None:
        """Call `on_sdp` with the SDP of the party's 2xx, as its peer must see it."""
        on_sdp(extract_sdp(response))

    def roll_back(self, party: Party) -> None:
        """Undo an offer that the party has rejected."""


DIRECT_PATH: Final = SdpPath()


class RelayPath(SdpPath):
    """The path through the relay of the party's call, if it has one.

    `uses_link` is False if the SDP is exchanged with the other original party of the same call.
    """

    def __init__(self, worker: WorkerContext, uses_link: bool = True) -> None:
        self._worker, self._uses_link = worker, uses_link

    def to_party(self, party: Party, method: str, sdp: bytes, on_sdp: SdpCallback) -> None:
        """Convert an SDP to the party's media profile, with the crypto suite that it uses."""
        exchanged = load_media_session(party.dialog).exchanged_sdps(party.tag, party.other.tag)
        request = wrap_sdp_in_synthetic_request(party, method, 1, sdp)
        self._pass_relay(party, request, lambda converted: on_sdp(with_crypto_suite_of(converted, *exchanged)))

    def from_party(self, party: Party, response: Message, is_answer: bool, on_sdp: SdpCallback) -> None:
        """Pass an SDP to the relay, except for an offer within one call, which passes it on its way to the peer."""
        on_message_from_leg(party, response)
        if is_answer or (self._uses_link and extract_sdp(response)):
            self._pass_relay(party, response, on_sdp)
        else:
            on_sdp(extract_sdp(response))

    def _pass_relay(self, party: Party, message: Message, on_sdp: SdpCallback) -> None:
        def on_produced(produced: Message | None) -> None:
            on_sdp(extract_sdp(produced or message))

        hops = hops_to_party(self._worker, party, self._uses_link)
        address = party_address(party.dialog, party.tag) if message.is_request else None
        produce_sdp(self._worker, ReceivingLeg(hops, address, None), message, on_produced)

    def roll_back(self, party: Party) -> None:
        """Give the relay the previous offer and answer again."""
        if (media := self._worker.features.get(MediaAnchor)) is not None:
            for hop in hops_to_party(self._worker, party, self._uses_link):
                media.roll_back_offer(hop.dialog, wrap_sdp_in_synthetic_request(party, "INVITE", 1, b""), hop.link)
