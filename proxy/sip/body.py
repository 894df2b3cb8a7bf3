"""Replacement of a message's body, keeping its header lines in their positions."""

from __future__ import annotations

from proxy.sip.header_ids import CONTENT_LENGTH, CONTENT_TYPE
from proxy.sip.message import Message, parse


def with_body(message: Message, body: bytes, content_type: bytes = b"") -> Message:
    """Return a copy of the message with a new body and, if given, a new Content-Type."""
    length = b"%d" % len(body)
    rebuilt = parse(_headers_with_value(message, CONTENT_LENGTH, b"Content-Length", length) + body)
    if not content_type:
        return rebuilt
    return parse(_headers_with_value(rebuilt, CONTENT_TYPE, b"Content-Type", content_type) + body)


def _headers_with_value(message: Message, header_id: int, name: bytes, value: bytes) -> bytes:
    """Return a message's start line and headers, with one header's value replaced or added."""
    data, index = message.data, message.first_header_index(header_id)
    if index < 0:
        head = data[message.start : message.body_start].rstrip(b"\r\n")
        return b"%b\r\n%b: %b\r\n\r\n" % (head, name, value)
    before = data[message.start : data.index(b":", message.name_start[index])].rstrip()
    after = data[message.value_end[index] : message.body_start].rstrip(b"\r\n")
    return b"".join([before, b": ", value, after, b"\r\n\r\n"])
