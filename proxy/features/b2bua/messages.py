"""Helpers for the B2BUA: ACKs for 2xx responses, and dummy requests that carry an SDP to the media relay."""

from __future__ import annotations

from typing import Final

from proxy.core.client_request import UacRequest
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.local_requests import (
    HeadersAndBody,
    InDialogDestination,
    build_in_dialog_request,
    in_dialog_destination_of,
)
from proxy.sip.address import Address
from proxy.sip.message import Message, parse

GLARE_BACKOFF_S: Final = 2.1  # delay before retrying a re-INVITE after glare (§14.1)
# Without UPDATE, because the party's next peer may not support it; a re-INVITE always works.
B2BUA_ALLOW_LINE: Final = b"Allow: INVITE, ACK, CANCEL, BYE, OPTIONS, PRACK, INFO, NOTIFY, REFER, MESSAGE\r\n"
_DUMMY_VIA: Final = b"Via: SIP/2.0/UDP 127.0.0.1;branch=z9hG4bK-engine\r\n"


def wrap_sdp_in_synthetic_request(
    record: DialogRecord, leg: Leg, to_caller: bool, method: str, cseq: int, body: bytes
) -> Message:
    """Build an in-dialog request that is only passed to the media relay, never sent."""
    party = record.caller if to_caller else leg
    content = HeadersAndBody(b"", body)
    return parse(
        build_in_dialog_request(
            record, leg, to_caller, method, cseq, in_dialog_destination_of(party), _DUMMY_VIA, content
        )
    )


class AckRequest(UacRequest):
    """The ACK for a 2xx, which is resent for each retransmission of the 2xx."""

    routing: InDialogDestination

    def send(self) -> None:
        """Send or resend the ACK."""
        self.send_to(self.routing.next_hop, self.routing.socket)

    def _send(self, address: Address) -> None:
        identity = self.worker.server_identity
        listener = identity.select_listener(address, self.preferred_listener, 0)
        if listener >= 0 and (self.is_destination_allowed is None or self.is_destination_allowed(address)):
            local_hostport = identity.contact_address(listener, self.advertised_name)
            datagram = self.request_builder("ACK", self._build_via_line(listener, b"ACK"), local_hostport)
            self.worker.transaction_layer.send_stateless(datagram, address, listener)
