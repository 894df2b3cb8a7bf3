"""A byte stream cut into messages (RFC 3261 §18.3) and keep-alives (RFC 5626 §3.5.1).

What arrives whole is taken as it lies; only the rest of it is copied. However small the pieces are
in which a message comes, each byte is looked at a fixed number of times.
"""

from __future__ import annotations

from typing import Final

import cython

from proxy.errors import BadMessage
from proxy.limits.bounds import DATAGRAM_BYTES
from proxy.streams.header_scan import MISSING, TOO_LARGE, UNREADABLE, measured, message_size

if not cython.compiled:
    from proxy.sip.grammar import cut

PING: Final = b"\r\n\r\n"  # among the messages: somebody wants to know whether we are there
STUN = 20  # bytes before what its length counts
MOST = DATAGRAM_BYTES
_MISSING = MISSING
_UNREADABLE = UNREADABLE
_TOO_LARGE = TOO_LARGE
END = b"\r\n\r\n"


class Framer:
    """One direction of one connection.

    `feed` returns what has become whole. `fault` says why nothing more can be read from it; the
    message at fault is then in `rest`.
    """

    def __init__(self) -> None:
        self.rest: bytearray | None = None  # of a message that has begun
        self.wanted = 0  # the size of that, as soon as its headers are there
        self.searched = 0  # up to here the headers do not end
        self.line_ends = 0  # alone, one after the other
        self.fault: BadMessage | None = None

    def whole(self, data: bytes, at: int) -> bytes | None:
        """The message that begins there, if all of it has come, as nearly always.

        None: `feed` what begins there.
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
        """The messages and PINGs that end in `data`."""
        rest = self.rest
        if rest is not None:
            rest += data
            if not self.is_whole(rest):
                return []
            data = bytes(rest)
            self.rest = None
        return self.split(data)

    def is_whole(self, rest: bytearray) -> bool:
        """Whether looking at what has gathered will lead anywhere."""
        if self.wanted > 0:
            return len(rest) >= self.wanted
        at = rest.find(END, self.searched)
        self.searched = max(len(rest) - 3, 0)
        return at >= 0 or len(rest) > MOST or rest[0] < 32

    def split(self, data: bytes) -> list[bytes]:
        """Take messages from the beginning, and keep what is left."""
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
        """The size of the message that begins at i; 0 while that cannot be told."""
        p = data
        if p[i] < 2:  # STUN, which no SIP message can be taken for (RFC 5389 §6)
            return STUN + p[i + 2] * 256 + p[i + 3] if end - i >= 4 else 0
        if p[i] < 32:
            if p[i] == ord("\r") and i + 1 == end:
                return 0
            return self.refuse("No message begins so", 400)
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
        """From here on nobody can say where a message begins."""
        self.fault = BadMessage(reason, status)
        return 0

    def keep(self, data: bytes, i: int, end: int, size: int) -> None:
        """This much has come of a message of `size` bytes, or of one that is not known yet."""
        self.rest = bytearray(cut(data, i, end))
        self.wanted = size
        self.searched = max(end - i - 3, 0)

    @property
    def unfinished(self) -> int:
        """How many bytes wait for the rest of their message."""
        return 0 if self.rest is None else len(self.rest)
