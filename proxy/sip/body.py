"""Replacement of a message's body, keeping its header lines in their positions."""

from __future__ import annotations

import re
from typing import Final

from proxy.sip.message import Message, parse

_LENGTH: Final = re.compile(rb"(?im)^(content-length|l)[ \t]*:[^\r\n]*(?:\r?\n[ \t][^\r\n]*)*")
_TYPE: Final = re.compile(rb"(?im)^(content-type|c)[ \t]*:[^\r\n]*(?:\r?\n[ \t][^\r\n]*)*")


def with_body(message: Message, body: bytes, content_type: bytes = b"") -> Message:
    """Return a copy of the message with a new body and, if given, a new Content-Type."""
    head = message.data[message.start : message.body_start].rstrip(b"\r\n") + b"\r\n"
    head = _set_header(head, _LENGTH, b"Content-Length", b"%d" % len(body))
    if content_type:
        head = _set_header(head, _TYPE, b"Content-Type", content_type)
    return parse(head + b"\r\n" + body)


def _set_header(head: bytes, line: re.Pattern[bytes], name: bytes, value: bytes) -> bytes:
    """Replace a header's value in `head`, or append the header if it is missing."""
    changed, found = line.subn(lambda known: known[1] + b": " + value, head, count=1)
    return changed if found else head + name + b": " + value + b"\r\n"
