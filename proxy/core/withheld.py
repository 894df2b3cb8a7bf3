"""The one definition of a withheld number, for routing, screening, CDRs and `request.is_anonymous`."""

from __future__ import annotations

from proxy.core.header_changes import HeaderChanges
from proxy.core.privacy import asks_for_identity_privacy
from proxy.sip.header_ids import FROM
from proxy.sip.headers import NameAddr, parse_name_addr
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri


def is_withheld(message: Message, changes: HeaderChanges | None) -> bool:
    """Return True if a request withholds the caller's number, by a privacy header or by its received or new From."""
    if asks_for_identity_privacy(message, changes):
        return True
    index = message.first_header_index(FROM)
    if _may_withhold(message.data, message.value_start[index], message.value_end[index]) and is_withheld_address(
        message.from_addr
    ):
        return True
    new_from = b"" if changes is None else changes.new_header_value(FROM)
    return len(new_from) > 0 and is_withheld_address(parse_name_addr(new_from))


def is_withheld_address(sender: NameAddr) -> bool:
    """Return True if a From is anonymous by its display name or by its URI (RFC 3261 §8.1.1.3, RFC 5079 §3).

    `sip:unavailable@unknown.invalid` means that the network has no number, not that it is hidden (3GPP TS 23.003).
    """
    uri = parse_uri(sender.uri)
    user = uri.user.lower()
    if user in (b"unavailable", b"unknown"):
        return False
    is_anonymous_host = uri.host == b"anonymous.invalid"
    return is_anonymous_host or user in (b"anonymous", b"restricted") or sender.display.lower() == b"anonymous"


def _may_withhold(data: bytes, start: int, end: int) -> bool:
    """Return False if `data[start:end]` certainly has neither "anonymous" nor "restricted". This saves parsing it."""
    p = data
    for offset in range(start, end - 1):
        first, second = p[offset] | 0x20, p[offset + 1] | 0x20
        if (first == ord("y") and second == ord("m")) or (first == ord("c") and second == ord("t")):
            return True
    return False
