"""Dummy requests that carry an SDP to the media relay."""

from __future__ import annotations

from typing import Final

from proxy.dialog.local_requests import (
    HeadersAndBody,
    build_in_dialog_request,
    in_dialog_destination_of,
)
from proxy.dialog.view import Party
from proxy.sip.message import Message, parse

GLARE_BACKOFF_S: Final = 2.1  # delay before retrying a re-INVITE after glare (§14.1)
# Without UPDATE, because the party's next peer may not support it; a re-INVITE always works.
B2BUA_ALLOW_LINE: Final = b"Allow: INVITE, ACK, CANCEL, BYE, OPTIONS, PRACK, INFO, NOTIFY, REFER, MESSAGE\r\n"
_DUMMY_VIA: Final = b"Via: SIP/2.0/UDP 127.0.0.1;branch=z9hG4bK-engine\r\n"


def wrap_sdp_in_synthetic_request(party: Party, method: str, cseq: int, body: bytes) -> Message:
    """Build an in-dialog request that is only passed to the media relay, never sent."""
    destination = in_dialog_destination_of(party.contact, party.route_set, party.nat_address)
    return parse(build_in_dialog_request(party, method, cseq, destination, _DUMMY_VIA, HeadersAndBody(b"", body)))
