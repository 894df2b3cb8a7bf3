"""The numbers that an invoice lists: the one that the policy has routed, and the caller ID that was presented."""

from __future__ import annotations

import cython

from proxy.core.forwarding import ForwardingState
from proxy.core.header_changes import HeaderChanges
from proxy.core.reject_reasons import MAX_CDR_FIELD_BYTES
from proxy.core.withheld import is_withheld
from proxy.sip.bytes_builder import BytesBuilder
from proxy.sip.header_ids import FROM, P_ASSERTED_IDENTITY

if not cython.compiled:
    from proxy.sip.grammar import contains_text, find_byte

_buffer = BytesBuilder()


def encode_invoice_numbers(forwarding: ForwardingState) -> bytes:
    """Return both numbers of a request as it is being relayed, separated by a NUL. A second NUL means withheld."""
    changes, message = forwarding.pending_header_changes, forwarding.message
    sender = b""
    if changes is None:
        asserted = message.header(P_ASSERTED_IDENTITY) or b""
    else:
        asserted = _find_asserted_identity(changes)
        if FROM in forwarding.headers_before_rewrite:
            sender = changes.new_header_value(FROM)
    _buffer.reset()
    _add_user_part(forwarding.request_uri)
    _buffer.add(b"\0")
    _add_user_part(asserted or sender or message.from_uri)
    if is_withheld(message, changes):
        _buffer.add(b"\0")
    return _buffer.to_bytes()


def _find_asserted_identity(changes: HeaderChanges) -> bytes:
    """Return the first P-Asserted-Identity that will be sent, possibly with its header name; empty if there is none."""
    for line in changes.lines_to_insert:
        if line.startswith(b"P-Asserted-Identity:") and contains_text(line, b"<"):  # as screening adds it
            return line
    if not changes.message.has(P_ASSERTED_IDENTITY) and not changes.has_added_header(P_ASSERTED_IDENTITY):
        return b""
    values = changes.values_after_changes(b"P-Asserted-Identity")
    return values[0] if values else b""


def _add_user_part(address: bytes) -> int:
    """Append the user or number of a URI, or of the last one in angle brackets, because a display name may have any."""
    p, start = address, 0
    end = find_byte(p, 0, len(address), ord("<"))
    while end >= 0:
        start = end + 1
        end = find_byte(p, start, len(address), ord("<"))
    colon = end = find_byte(p, start, len(address), ord(":"))
    if colon < 0 or p[start] | 0x20 == ord("u"):  # a service URN
        return 0
    if p[start] | 0x20 == ord("s") and find_byte(p, colon, len(address), ord("@")) < 0:  # only a host
        return 0
    while end < len(address) and p[end] != ord("@") and p[end] != ord(";") and p[end] != ord(">"):
        end += 1
    return _buffer.add_slice(address, colon + 1, min(end, colon + 1 + MAX_CDR_FIELD_BYTES))
