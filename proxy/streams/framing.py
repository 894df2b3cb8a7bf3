"""Framing of a byte stream into SIP messages (RFC 3261 §18.3) and keepalives (RFC 5626 §3.5.1).

Complete messages are used without buffering; only a trailing partial message is copied. Each byte
is examined a constant number of times, however fragmented the input is.
"""

from __future__ import annotations

from typing import Final

import cython

from proxy.errors import BadMessage
from proxy.limits.bounds import MAX_DATAGRAM_BYTES
from proxy.streams.header_scan import (
    CONTENT_LENGTH_INVALID,
    CONTENT_LENGTH_MISSING,
    CONTENT_LENGTH_TOO_LARGE,
    cache_header_scan_result,
    message_size,
)

if not cython.compiled:
    from proxy.sip.grammar import slice_bytes

KEEPALIVE_PING: Final = b"\r\n\r\n"  # the CRLF keepalive ping, returned like a message
_STUN_HEADER_BYTES = 20  # not included in the STUN length field
MAX_MESSAGE_BYTES = MAX_DATAGRAM_BYTES
_CONTENT_LENGTH_MISSING = CONTENT_LENGTH_MISSING
_CONTENT_LENGTH_INVALID = CONTENT_LENGTH_INVALID
_CONTENT_LENGTH_TOO_LARGE = CONTENT_LENGTH_TOO_LARGE
_HEADERS_END = b"\r\n\r\n"


class SipStreamFramer:
    """A framer that splits the incoming bytes of one connection into SIP messages.

    `feed` returns the complete messages. After a framing error, `error` is set, nothing more can be
    read, and `partial_message` holds the offending message.
    """

    def __init__(self) -> None:
        self.partial_message: bytearray | None = None  # an incomplete message
        self.expected_size = 0  # its total size, once its headers are complete
        self.header_end_search_offset = 0  # offset searched so far for the end of the headers
        self.keepalive_crlf_count = 0  # consecutive CRLFs between messages
        self.error: BadMessage | None = None

    def extract_complete_message(self, data: bytes, offset: int) -> bytes | None:
        """Fast path: return the message at `offset` if it is complete.

        If the result is None, pass the data from `offset` on to `feed`.
        """
        p = data
        end = len(data)
        if self.partial_message is not None or self.error is not None or p[offset] <= 32:
            return None
        size = message_size(data, offset, end)
        if size <= 0 or size > end - offset or size > MAX_MESSAGE_BYTES:
            return None
        self.keepalive_crlf_count = 0
        message = data if size == end else slice_bytes(data, offset, offset + size)
        cache_header_scan_result(message, offset)
        return message

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes, and return the SIP messages and CRLF keepalive pings that are now complete."""
        buffered = self.partial_message
        if buffered is not None:
            buffered += data
            if not self._may_be_complete(buffered):
                return []
            data = bytes(buffered)
            self.partial_message = None
        return self._split_messages(data)

    def _may_be_complete(self, buffered: bytearray) -> bool:
        """Return True if the buffered bytes may now hold a complete message or an error."""
        if self.expected_size > 0:
            return len(buffered) >= self.expected_size
        offset = buffered.find(_HEADERS_END, self.header_end_search_offset)
        self.header_end_search_offset = max(len(buffered) - 3, 0)
        return offset >= 0 or len(buffered) > MAX_MESSAGE_BYTES or buffered[0] < 32

    def _split_messages(self, data: bytes) -> list[bytes]:
        """Return the complete messages at the start of `data` and buffer the remainder."""
        p = data
        end = len(data)
        messages: list[bytes] = []
        i = 0
        while i < end and self.error is None:
            if p[i] == ord("\r") and i + 1 < end and p[i + 1] == ord("\n"):
                i += 2
                self.keepalive_crlf_count += 1
                if self.keepalive_crlf_count == 2:
                    self.keepalive_crlf_count = 0
                    messages.append(KEEPALIVE_PING)
                continue
            size = self._message_size_at(data, i, end)
            if size == 0 or size > end - i:
                self._buffer_partial(data, i, end, size)
                return messages
            self.keepalive_crlf_count = 0
            if size == end:
                messages.append(data)
                return messages
            messages.append(slice_bytes(data, i, i + size))
            i += size
        return messages

    def _message_size_at(self, data: bytes, start: int, end: int) -> int:
        """Return the size of the message at index `start`, or 0 if it is not known yet or invalid."""
        p = data
        if p[start] < 2:  # STUN; a SIP message never starts like this (RFC 5389 §6)
            return _STUN_HEADER_BYTES + p[start + 2] * 256 + p[start + 3] if end - start >= 4 else 0
        if p[start] < 32:
            if p[start] == ord("\r") and start + 1 == end:
                return 0
            return self._set_error("Invalid start of message", 400)
        size = message_size(data, start, end)
        if size == 0:
            return self._set_error("The headers are too long", 513) if end - start > MAX_MESSAGE_BYTES else 0
        if size == _CONTENT_LENGTH_MISSING:
            return self._set_error("Content-Length is missing", 400)
        if size == _CONTENT_LENGTH_INVALID:
            return self._set_error("Content-Length is unreadable", 400)
        if size == _CONTENT_LENGTH_TOO_LARGE or size > MAX_MESSAGE_BYTES:
            return self._set_error("The message is too large", 513)
        return size

    def _set_error(self, reason: str, status: int) -> int:
        """Record a framing error, after which no further message can be read from the stream.
        Always return 0, which the calling method returns in place of a message size.
        """
        self.error = BadMessage(reason, status)
        return 0

    def _buffer_partial(self, data: bytes, start: int, end: int, size: int) -> None:
        """Buffer `data[start:end]` as the beginning of a message of `size` bytes; a `size` of 0 means unknown."""
        self.partial_message = bytearray(slice_bytes(data, start, end))
        self.expected_size = size
        self.header_end_search_offset = max(end - start - 3, 0)

    @property
    def buffered_bytes(self) -> int:
        """The number of buffered bytes of an incomplete message."""
        return 0 if self.partial_message is None else len(self.partial_message)
