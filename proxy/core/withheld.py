"""The one definition of a withheld number, for routing, screening, CDRs and `request.is_anonymous`."""

from __future__ import annotations

import cython

from proxy.core.header_changes import HeaderChanges
from proxy.core.privacy import asks_for_identity_privacy
from proxy.sip.header_ids import FROM
from proxy.sip.headers import NameAddr, parse_name_addr
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

if not cython.compiled:
    from proxy.sip.grammar import find_byte


def is_withheld(message: Message, changes: HeaderChanges | None) -> bool:
    """Return True if a request withholds the caller's number, by a privacy header or by its received or new From."""
    if asks_for_identity_privacy(message, changes):
        return True
    start, uri_end = message.value_start[message.first_header_index(FROM)], message.from_offsets[3]
    if _may_withhold(message.data, start, uri_end) and is_withheld_address(message.from_addr):
        return True
    new_from = b"" if changes is None or not changes.line_edits else changes.new_header_value(FROM)
    if len(new_from) == 0:
        return False
    return _may_withhold(new_from, 0, len(new_from)) and is_withheld_address(parse_name_addr(new_from))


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
    """Return False if `data[start:end]` certainly has neither "anonymous" nor ":restricted". This saves parsing it."""
    return (
        _has_pair(data, start, end, ord("y"), ord("m"))
        or _has_pair(data, start, end, ord("Y"), ord("m"))
        or _has_pair(data, start, end, ord(":"), ord("r"))
    )


def _has_pair(data: bytes, start: int, end: int, first: int, second: int) -> bool:
    """Return True if the byte `first` is followed by the letter `second`, in either case."""
    offset = find_byte(data, start, end, first)
    while 0 <= offset < end - 1:
        if data[offset + 1] | 0x20 == second:
            return True
        offset = find_byte(data, offset + 1, end, first)
    return False
