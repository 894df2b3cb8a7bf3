"""Framing of a byte stream into SIP messages (RFC 3261 §18.3) and keepalives (RFC 5626 §3.5.1).

Complete messages are used without buffering; only a trailing partial message is copied. Each byte
is examined a constant number of times, however fragmented the input is.
"""

from __future__ import annotations

from typing import Final

import cython

from proxy.errors import BadMessage
from proxy.limits.bounds import DATAGRAM_BYTES
from proxy.streams.header_scan import MISSING, TOO_LARGE, UNREADABLE, measured, message_size

if not cython.compiled:
    from proxy.sip.grammar import cut

PING: Final = b"\r\n\r\n"  # the CRLF keepalive ping, returned like a message
STUN = 20  # not included in the STUN length field
MOST = DATAGRAM_BYTES
_MISSING = MISSING
_UNREADABLE = UNREADABLE
_TOO_LARGE = TOO_LARGE
END = b"\r\n\r\n"


class Framer:
    """A framer that splits the incoming bytes of one connection into SIP messages.

    `feed` returns the complete messages. After a framing error, `fault` is set, nothing more can be
    read, and `rest` holds the offending message.
    """

    def __init__(self) -> None:
        self.rest: bytearray | None = None  # an incomplete message
        self.wanted = 0  # its total size, once its headers are complete
        self.searched = 0  # offset searched so far for the end of the headers
        self.line_ends = 0  # consecutive CRLFs between messages
        self.fault: BadMessage | None = None

    def whole(self, data: bytes, at: int) -> bytes | None:
        """Fast path: return the message at offset `at` if it is complete.

        If the result is None, pass the data from `at` on to `feed`.
        """
        p = data
        end = len(data)
        if self.rest is not None or self.fault is not None or p[at] <= 32:
            return None
        size = message_size(data, at, end)
        if size <= 0 or size > end - at or size > MOST:
            return None
        self.line_ends = 0
        message = data if size == end else cut(data, at, at + size)
        measured(message, at)
        return message

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes and return the messages and PINGs that they complete."""
        rest = self.rest
        if rest is not None:
            rest += data
            if not self.is_whole(rest):
                return []
            data = bytes(rest)
            self.rest = None
        return self.split(data)

    def is_whole(self, rest: bytearray) -> bool:
        """Return True if the buffered bytes may now hold a complete message or an error."""
        if self.wanted > 0:
            return len(rest) >= self.wanted
        at = rest.find(END, self.searched)
        self.searched = max(len(rest) - 3, 0)
        return at >= 0 or len(rest) > MOST or rest[0] < 32

    def split(self, data: bytes) -> list[bytes]:
        """Return the complete messages at the start of `data` and buffer the remainder."""
        p = data
        end = len(data)
        found: list[bytes] = []
        i = 0
        while i < end and self.fault is None:
            if p[i] == ord("\r") and i + 1 < end and p[i + 1] == ord("\n"):
                i += 2
                self.line_ends += 1
                if self.line_ends == 2:
                    self.line_ends = 0
                    found.append(PING)
                continue
            size = self.size_at(data, i, end)
            if size == 0 or size > end - i:
                self.keep(data, i, end, size)
                return found
            self.line_ends = 0
            if size == end:
                found.append(data)
                return found
            found.append(cut(data, i, i + size))
            i += size
        return found

    def size_at(self, data: bytes, i: int, end: int) -> int:
        """Return the size of the message at index `i`, or 0 if it is not known yet or invalid."""
        p = data
        if p[i] < 2:  # STUN; a SIP message never starts like this (RFC 5389 §6)
            return STUN + p[i + 2] * 256 + p[i + 3] if end - i >= 4 else 0
        if p[i] < 32:
            if p[i] == ord("\r") and i + 1 == end:
                return 0
            return self.refuse("Invalid start of message", 400)
        size = message_size(data, i, end)
        if size == 0:
            return self.refuse("The headers are too long", 513) if end - i > MOST else 0
        if size == _MISSING:
            return self.refuse("Content-Length is missing", 400)
        if size == _UNREADABLE:
            return self.refuse("Content-Length is unreadable", 400)
        if size == _TOO_LARGE or size > MOST:
            return self.refuse("The message is too large", 513)
        return size

    def refuse(self, reason: str, status: int) -> int:
        """Record a framing error, after which message boundaries are unknown; return 0."""
        self.fault = BadMessage(reason, status)
        return 0

    def keep(self, data: bytes, i: int, end: int, size: int) -> None:
        """Buffer data[i:end] as the start of a message of `size` bytes (0: size unknown)."""
        self.rest = bytearray(cut(data, i, end))
        self.wanted = size
        self.searched = max(end - i - 3, 0)

    @property
    def unfinished(self) -> int:
        """The number of buffered bytes of an incomplete message."""
        return 0 if self.rest is None else len(self.rest)
