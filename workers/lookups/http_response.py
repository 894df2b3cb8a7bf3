"""Incremental parser for HTTP/1.1 responses (RFC 9112), which keeps only status and body."""

from __future__ import annotations

import re
from typing import Final

MAX_HEAD_BYTES: Final = 65_536  # also the limit of a chunk's size line and of the trailer section
_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")
_STATUS_LINE_PATTERN: Final = re.compile(rb"HTTP/1\.([01]) ([1-9]\d\d)[ \r\n]")
_FRAMING_HEADER_PATTERN: Final = re.compile(rb"\n(content-length|transfer-encoding|connection):([^\n]*)")
_CHUNK_SIZE_PATTERN: Final = re.compile(rb"([0-9a-fA-F]{1,8})[ \t]*(?:;.*)?\r?")
_STATUSES_WITHOUT_BODY: Final = (204, 304)
# What the parser expects next.
(
    _STATE_READING_HEADERS,
    _STATE_READING_BODY,
    _STATE_READING_BODY_UNTIL_CLOSE,
    _STATE_READING_CHUNK_SIZE,
    _STATE_READING_CHUNK_DATA,
    _STATE_READING_CHUNK_END,
    _STATE_READING_TRAILERS,
    _STATE_COMPLETE,
) = range(8)


class HttpResponseParser:
    """An incremental parser for the HTTP response to one GET or POST.

    A body longer than `max_body_bytes` bytes ends parsing early. It is truncated to
    `max_body_bytes` + 1 bytes, so that the caller can detect the truncation.
    """

    def __init__(self, max_body_bytes: int) -> None:
        self.max_body_bytes = max_body_bytes
        self.status = 0
        self.body = b""
        # whether the connection can carry another request afterwards
        self.is_connection_reusable = False
        self._parser_state = _STATE_READING_HEADERS
        self._unparsed = b""
        self._remaining_bytes = 0  # bytes of the body, of the chunk, or allowed for trailers

    def feed(self, data: bytes) -> bool:
        """Parse received bytes. Return True if the response is complete.

        Raise ValueError if it is malformed.
        """
        self._unparsed += data
        while self._parser_state != _STATE_COMPLETE:
            if not self._parse_next_part():
                if len(self._unparsed) > MAX_HEAD_BYTES:
                    raise ValueError("the response has too long a head or line")
                return False
        if self._unparsed:  # it would be mistaken for the response to the next request
            self.is_connection_reusable = False
        return True

    @property
    def body_ends_at_connection_close(self) -> bool:
        """True if the body being read has no declared length, and so ends when the server closes the connection."""
        return self._parser_state == _STATE_READING_BODY_UNTIL_CLOSE

    def _parse_next_part(self) -> bool:
        """Parse the next part of the response (headers, body bytes or a chunk line); return False
        if more bytes are needed.
        """
        if self._parser_state == _STATE_READING_HEADERS:
            end = _END_OF_HEAD.search(self._unparsed)
            if end is not None:
                self._parse_head(self._consume_bytes(end.end()))
            return end is not None
        if self._parser_state in (_STATE_READING_BODY, _STATE_READING_BODY_UNTIL_CLOSE, _STATE_READING_CHUNK_DATA):
            return self._parse_body_bytes()
        line_end = self._unparsed.find(b"\n")
        if line_end >= 0:
            self._parse_chunk_line(self._consume_bytes(line_end + 1)[:-1])
        return line_end >= 0

    def _consume_bytes(self, count: int) -> bytes:
        data, self._unparsed = self._unparsed[:count], self._unparsed[count:]
        return data

    def _parse_head(self, head: bytes) -> None:
        """Read the status, and find out how the body ends (RFC 9112 §6.3)."""
        status_line = _STATUS_LINE_PATTERN.match(head)
        if status_line is None:
            raise ValueError("the response has no status line")
        self.status = int(status_line[2])
        if self.status < 200:
            return  # an interim response
        values: dict[bytes, bytes] = {}
        for name, value in _FRAMING_HEADER_PATTERN.findall(head.lower()):
            values[name] = values[name] + b"," + value.strip() if name in values else value.strip()
        connection = values.get(b"connection", b"")
        is_persistent = status_line[1] == b"1" or b"keep-alive" in connection
        self.is_connection_reusable = is_persistent and b"close" not in connection
        length, coding = values.get(b"content-length"), values.get(b"transfer-encoding")
        if self.status in _STATUSES_WITHOUT_BODY:
            self._parser_state = _STATE_COMPLETE
        elif coding is not None:
            if coding != b"chunked" or length is not None:
                raise ValueError("the response has an unsupported Transfer-Encoding")
            self._parser_state = _STATE_READING_CHUNK_SIZE
        elif length is not None:
            if not length.isdigit():
                raise ValueError("the response has an invalid Content-Length")
            self._remaining_bytes = int(length)
            self._parser_state = _STATE_READING_BODY if self._remaining_bytes else _STATE_COMPLETE
        else:
            self._parser_state, self.is_connection_reusable = _STATE_READING_BODY_UNTIL_CLOSE, False
            self._remaining_bytes = self.max_body_bytes + 1

    def _parse_body_bytes(self) -> bool:
        data = self._consume_bytes(min(self._remaining_bytes, self.max_body_bytes + 1 - len(self.body)))
        self.body += data
        self._remaining_bytes -= len(data)
        if len(self.body) > self.max_body_bytes:
            self._parser_state, self.is_connection_reusable = _STATE_COMPLETE, False
        elif not self._remaining_bytes:
            self._parser_state = (
                _STATE_READING_CHUNK_END if self._parser_state == _STATE_READING_CHUNK_DATA else _STATE_COMPLETE
            )
        return len(data) > 0

    def _parse_chunk_line(self, line: bytes) -> None:
        """Parse a line of the chunked coding (RFC 9112 §7.1)."""
        is_empty = line in (b"", b"\r")
        if self._parser_state == _STATE_READING_TRAILERS:
            self._remaining_bytes -= len(line)
            if self._remaining_bytes < 0:
                raise ValueError("the response has too many trailers")
            self._parser_state = _STATE_COMPLETE if is_empty else _STATE_READING_TRAILERS
        elif self._parser_state == _STATE_READING_CHUNK_END and is_empty:
            self._parser_state = _STATE_READING_CHUNK_SIZE
        elif self._parser_state == _STATE_READING_CHUNK_SIZE and (match := _CHUNK_SIZE_PATTERN.fullmatch(line)):
            size = int(match[1], 16)
            self._parser_state, self._remaining_bytes = (
                (_STATE_READING_CHUNK_DATA, size) if size else (_STATE_READING_TRAILERS, MAX_HEAD_BYTES)
            )
        else:
            raise ValueError("the response has an invalid chunk")
