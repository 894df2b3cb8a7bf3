"""A message with another body. Its header lines keep their places, for whoever counts them."""

from __future__ import annotations

import re
from typing import Final

from proxy.sip.message import Message, parse

_LENGTH: Final = re.compile(rb"(?im)^(content-length|l)[ \t]*:[^\r\n]*(?:\r?\n[ \t][^\r\n]*)*")
_TYPE: Final = re.compile(rb"(?im)^(content-type|c)[ \t]*:[^\r\n]*(?:\r?\n[ \t][^\r\n]*)*")


def with_body(message: Message, body: bytes, content_type: bytes = b"") -> Message:
    """The message with this body, and with its type if that is another."""
    head = message.data[message.start : message.body_start].rstrip(b"\r\n") + b"\r\n"
    head = _with_line(head, _LENGTH, b"Content-Length", b"%d" % len(body))
    if content_type:
        head = _with_line(head, _TYPE, b"Content-Type", content_type)
    return parse(head + b"\r\n" + body)


def _with_line(head: bytes, line: re.Pattern[bytes], name: bytes, value: bytes) -> bytes:
    """Another value for a header; if there is none it comes last."""
    changed, found = line.subn(lambda known: known[1] + b": " + value, head, count=1)
    return changed if found else head + name + b": " + value + b"\r\n"
