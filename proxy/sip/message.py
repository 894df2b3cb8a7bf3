"""The SIP message parser, which stores offsets into the datagram instead of copying values."""

from __future__ import annotations

import re

import cython

from proxy.errors import BadMessage
from proxy.limits import bounds
from proxy.sip.header_ids import (
    CALL_ID,
    CONTENT_LENGTH,
    CSEQ,
    FROM,
    HEADER_NAMES,
    MAX_FORWARDS,
    REQUIRED_HEADER_BITS,
    REQUIRED_HEADERS,
    SINGLE_VALUE_HEADER_BITS,
    TO,
    VIA,
)
from proxy.sip.headers import NameAddr, Via, parse_name_addr, parse_via, split_commas
from proxy.sip.uri import Uri, parse_uri

if not cython.compiled:
    from proxy.sip.grammar import (
        PRINTABLE_CHARS,
        TOKEN_CHARS,
        contains_text,
        equals_ignore_case,
        header_id_at,
        name_length,
        scan_number,
        slice_bytes,
        span_printable,
        word_at,
    )
    from proxy.sip.lines import (
        decode_method_name,
        normalize_message,
        raise_if_call_id_is_invalid,
        request_uri_end,
        skip_control_or_non_ascii_byte,
        skip_header_name,
        skip_request_uri,
        skip_sip_version,
        skip_status_line,
    )
    from proxy.sip.values import scan_cseq, scan_from_and_to, scan_via

_MAX_DATAGRAM_BYTES = bounds.MAX_DATAGRAM_BYTES
_MAX_HEADER_LINES = bounds.MAX_HEADER_LINES
_MAX_HEADER_LINE_BYTES = bounds.MAX_HEADER_LINE_BYTES
_MAX_FORWARDS_LIMIT = bounds.MAX_FORWARDS
_MAX_VIA_HOPS = bounds.MAX_VIA_HOPS
_MAX_METHOD_BYTES = 64
_BRANCH_PARAM_PREFIX = int.from_bytes(b";branch=", "little")
# matches once per run of white space
LINE_FOLD_PATTERN = re.compile(rb"(?<![ \t])[ \t]*(?:\r\n[ \t]+)+")


@cython.no_gc
@cython.freelist(64)
@cython.cclass
class Message:
    """A parsed SIP request or response. All offsets are relative to the start of `data`."""

    data: bytes
    is_request: bool
    method: str
    status: int
    request_uri: bytes
    call_id: bytes
    from_tag: bytes
    to_tag: bytes
    cseq: int
    cseq_method: str
    branch: bytes
    transaction_key: bytes
    max_forwards: int
    content_length: int
    start: int
    first_line_end: int
    headers_end: int
    body_start: int
    body_end: int
    header_count: int
    via_count: int
    header_id: list[int]
    name_start: list[int]
    value_start: list[int]
    value_end: list[int]
    via_offsets: list[int]
    from_offsets: list[int]
    to_offsets: list[int]
    _next_line_of_same_header: list[int]
    _first_line_by_header_id: list[int]
    _last_line_by_header_id: list[int]
    _present_headers_mask: int
    has_prefixed_emergency_number: bool  # set once the sender's tech prefix is known to precede one
    _parsed_request_uri: Uri | None
    _via: Via | None

    def _init_fields(self, data: bytes) -> int:
        self.data = data
        self.method = self.cseq_method = ""
        self.request_uri = self.branch = self.transaction_key = b""
        self.max_forwards = self.content_length = -1
        if not cython.compiled:
            self._parsed_request_uri = self._via = None
            self.has_prefixed_emergency_number = False
            self.status = self.cseq = self.header_count = self._present_headers_mask = 0
            self.header_id, self.name_start, self.value_start = [0] * 128, [0] * 129, [0] * 128
            self.value_end, self._next_line_of_same_header = [0] * 128, [0] * 128
            self._first_line_by_header_id, self._last_line_by_header_id = [0] * 64, [0] * 64
            self.via_offsets, self.from_offsets, self.to_offsets = [0] * 24, [0] * 24, [0] * 24
        return 0

    def first_header_index(self, header_id: int) -> int:
        """Return the index of the first line with this header ID, or -1."""
        return self._first_line_by_header_id[header_id] - 1 if 0 <= header_id < 64 else -1

    def next_header_index(self, index: int) -> int:
        """Return the index of the next line of the same header, or -1."""
        return self._next_line_of_same_header[index] - 1 if 0 <= index < self.header_count else -1

    def has(self, header_id: int) -> bool:
        """Return True if the message has a header with this ID."""
        return 0 <= header_id < 64 and self._first_line_by_header_id[header_id] != 0

    def value(self, index: int) -> bytes:
        """Return the trimmed and unfolded value of header line `index` (RFC 3261 §7.3.1)."""
        if not 0 <= index < self.header_count:
            raise IndexError(index)
        text = slice_bytes(self.data, self.value_start[index], self.value_end[index])
        return LINE_FOLD_PATTERN.sub(b" ", text) if contains_text(text, b"\r") else text

    def header_line_offsets(self, index: int) -> tuple[int, int, int, int, int]:
        """Return header line `index` as (ID, name start, value start, value end, line end)."""
        if not 0 <= index < self.header_count:
            raise IndexError(index)
        return (
            self.header_id[index],
            self.name_start[index],
            self.value_start[index],
            self.value_end[index],
            self.name_start[index + 1],
        )

    def header(self, header_id: int) -> bytes | None:
        """Return the value of the first header with this ID, or None if there is none."""
        index = self.first_header_index(header_id)
        return self.value(index) if index >= 0 else None

    def headers(self, header_id: int) -> list[bytes]:
        """Return the value of each line with this header ID."""
        values = []
        index = self.first_header_index(header_id)
        while index >= 0:
            values.append(self.value(index))
            index = self._next_line_of_same_header[index] - 1
        return values

    def values(self, header_id: int) -> list[bytes]:
        """Return the values of all lines with this header ID, split at commas."""
        return [value for line in self.headers(header_id) for value in split_commas(line)]

    def named(self, name: bytes) -> list[bytes]:
        """Return the value of each header line with this name, ignoring case."""
        return [self.value(index) for index in self.header_indexes_by_name(name)]

    def header_indexes_by_name(self, name: bytes) -> list[int]:
        """Return the index of each header line with this name, ignoring case."""
        known_id = header_id_at(name, 0, len(name), len(name)) if name else 0
        indexes = []
        index = self._first_line_by_header_id[known_id] - 1 if known_id else -1
        while index >= 0:
            indexes.append(index)
            index = self._next_line_of_same_header[index] - 1
        for index in range(0 if known_id else self.header_count):  # unknown headers share ID 0
            if self.header_id[index]:
                continue
            start = self.name_start[index]
            end = start + len(name)
            if end >= self.value_start[index] or TOKEN_CHARS[self.data[end]]:
                continue
            if TOKEN_CHARS[self.data[end - 1]] and equals_ignore_case(self.data, start, end, name.lower()):
                indexes.append(index)
        return indexes

    @property
    def body(self) -> bytes:
        """The message body: Content-Length bytes, or the rest of the datagram (RFC 3261 §18.3)."""
        return slice_bytes(self.data, self.body_start, self.body_end)

    @property
    def reason(self) -> bytes:
        """The reason phrase of a response."""
        return b"" if self.is_request else slice_bytes(self.data, self.start + 12, self.first_line_end - 2)

    @property
    def via(self) -> Via:
        """The topmost Via value."""
        if self._via is None:
            self._via = parse_via(slice_bytes(self.data, self.via_offsets[14], self.via_offsets[13]))
        return self._via

    def sent_by(self) -> bytes:
        """Return the sent-by (host and port) of the topmost Via as received."""
        return slice_bytes(self.data, self.via_offsets[2], self.via_offsets[12])

    def sent_by_and_branch(self) -> bytes:
        """Return the sent-by and the branch of the topmost Via as one "sent-by;branch=..." string,
        for transaction matching (RFC 3261 §17.2.3).
        """
        offset = self.via_offsets[5]
        sent_by_end = self.via_offsets[12]
        if offset == sent_by_end + 8 and word_at(self.data, sent_by_end) == _BRANCH_PARAM_PREFIX:
            return slice_bytes(self.data, self.via_offsets[2], self.via_offsets[6])
        return self.sent_by() + b";branch=" + self.branch

    def sent_by_host(self) -> bytes:
        """Return the host of the topmost Via, in lower case and without brackets."""
        host = slice_bytes(self.data, self.via_offsets[2], self.via_offsets[3])
        # Only an IPv6 reference needs the slower parser, which normalizes it.
        return self.via.host if host.startswith(b"[") else host.lower()

    def sent_by_port(self) -> int:
        """Return the port of the topmost Via, or 0 if it has none."""
        return self.via_offsets[4]

    def wants_rport(self) -> bool:
        """Return True if the topmost Via has the rport parameter (RFC 3581 §3)."""
        return self.via_offsets[9] >= 0

    def force_rport(self) -> None:
        """Treat the topmost Via as if it had the rport parameter. `data` is not changed."""
        # Offsets that differ make `top_via_with_received` rebuild the parameters.
        self.via_offsets[9] = self.via_offsets[10] = 0
        self.via_offsets[11] = -1

    @property
    def via_span(self) -> tuple[int, int]:
        """The start and end offsets of the topmost Via value in `data`."""
        return self.via_offsets[14], self.via_offsets[13]

    @property
    def uri(self) -> Uri:
        """The Request-URI."""
        if self._parsed_request_uri is None:
            self._parsed_request_uri = parse_uri(self.request_uri)
        return self._parsed_request_uri

    @property
    def from_uri(self) -> bytes:
        """The URI of the From header."""
        return slice_bytes(self.data, self.from_offsets[2], self.from_offsets[3])

    @property
    def to_uri(self) -> bytes:
        """The URI of the To header."""
        return slice_bytes(self.data, self.to_offsets[2], self.to_offsets[3])

    @property
    def from_addr(self) -> NameAddr:
        """The parsed From header."""
        return parse_name_addr(self.value(self._first_line_by_header_id[FROM] - 1))

    @property
    def to_addr(self) -> NameAddr:
        """The parsed To header."""
        return parse_name_addr(self.value(self._first_line_by_header_id[TO] - 1))

    def __repr__(self) -> str:
        line = slice_bytes(self.data, self.start, self.first_line_end - 2)
        return f"Message({line!r}, Call-ID {self.call_id!r})"


def parse(data: bytes) -> Message:
    """Parse a SIP message; raise BadMessage if it violates RFC 3261 or a size limit."""
    message = Message.__new__(Message)
    message._init_fields(data)
    p = data
    if not cython.compiled:
        p = data + b"\0"
    end = len(data)
    if end > _MAX_DATAGRAM_BYTES:
        raise BadMessage("The message is too large", 513)
    i = 0
    while p[i] == ord("\r") and p[i + 1] == ord("\n"):  # RFC 3261 §7.5
        i += 2
    message.start = i
    if p[i] | 32 == ord("s") and equals_ignore_case(p, i, min(i + 4, end), b"sip/"):
        message.is_request = False
        i = skip_status_line(p, i, end)
        message.status = scan_number(p, message.start + 8, message.start + 11, 699)
    else:
        i = _read_request_line(message, p, i, end)
    message.first_line_end = i
    if i >= 0:
        i = _read_headers(message, p, i, end)
    if i < 0:
        return parse(normalize_message(data, message.start))
    message.headers_end = i
    message.body_start = i + 2
    message.body_end = end
    _read_required_headers(message, p)
    _read_numeric_headers(message, p)
    if message.content_length < 0 and b"Content-Length:" in data:
        # "Content-Length:" occurs only in the body or in another header name. Add a real one, so
        # that `ensure_content_length` is not misled on a stream.
        return parse(b"%bContent-Length: %d\r\n%b" % (data[:i], end - i - 2, data[i:]))
    return message


def _read_request_line(message: Message, data: bytes, start: int, end: int) -> int:
    """Parse the request line (RFC 3261 §7.1) and return the index after it.

    Return -1 if the message must first be rewritten by `normalize_message`.
    """
    i = start
    while TOKEN_CHARS[data[i]]:
        i += 1
    if i == start or i - start > _MAX_METHOD_BYTES or data[i] != ord(" "):
        raise BadMessage("The first line has no method")
    message.is_request = True
    message.method = decode_method_name(data, start, i, message.data)
    i += 1
    uri_start = i
    i = skip_request_uri(data, i, end)
    message.request_uri = slice_bytes(message.data, uri_start, request_uri_end(data, uri_start, i))
    i = skip_sip_version(data, i + 1, end)
    if data[i] == ord("\n") or data[i] == ord(" "):
        return -1
    if data[i] != ord("\r") or data[i + 1] != ord("\n"):
        raise BadMessage("The first line does not end in SIP/2.0 CRLF")
    return i + 2


def _read_headers(message: Message, data: bytes, pos: int, end: int) -> int:
    """Record the offsets of all header lines and return the offset of the blank line.

    Return -1 if the message must first be rewritten by `normalize_message`.
    """
    count, seen_mask, bit = 0, 0, 1  # `bit` has 64 bits when compiled
    while data[pos] != ord("\r"):
        start = pos
        length = name_length(data, pos, end)
        line_id = header_id_at(data, pos, pos + length, end) if length else 0
        pos += length
        if line_id == 0:
            pos = skip_header_name(data, start, end)
            if pos < 0:
                return -1
            line_id = header_id_at(data, start, pos, end)
        if count == _MAX_HEADER_LINES:
            raise BadMessage("Too many header lines")
        pos += 1
        while data[pos] == 32 or data[pos] == 9:
            pos += 1
        value = pos
        while True:
            pos = span_printable(data, pos, end, PRINTABLE_CHARS)
            is_crlf = data[pos] == ord("\r") and data[pos + 1] == ord("\n")
            if is_crlf and data[pos + 2] != 32 and data[pos + 2] != 9:
                break
            offset = pos
            pos = skip_control_or_non_ascii_byte(data, value, offset, end)
            if pos < 0:
                return -1
            if offset == value and data[offset] == ord("\r"):
                value = pos
        offset = pos
        while data[offset - 1] == 32 or data[offset - 1] == 9:
            offset -= 1
        pos += 2
        message.header_id[count] = line_id
        message.name_start[count] = start
        message.value_start[count] = value
        message.value_end[count] = max(offset, value)
        if pos - start > _MAX_HEADER_LINE_BYTES:
            raise BadMessage("A header line is too long")
        count += 1
        if line_id:
            if message._first_line_by_header_id[line_id]:
                if (SINGLE_VALUE_HEADER_BITS >> line_id) & 1:
                    return -1  # normalisation drops identical duplicates
                previous = message._last_line_by_header_id[line_id] - 1
                message._next_line_of_same_header[previous] = count
            else:
                message._first_line_by_header_id[line_id] = count
                seen_mask |= bit << line_id
            message._last_line_by_header_id[line_id] = count
    message.header_count = count
    message.name_start[count] = pos  # a line ends where the next one starts
    message._present_headers_mask = seen_mask
    if data[pos + 1] != ord("\n"):
        raise BadMessage("A CR without LF")
    return pos


def _read_required_headers(message: Message, data: bytes) -> int:
    """Validate and parse Via, From, To, Call-ID and CSeq (RFC 3261 §8.1.1)."""
    if message._present_headers_mask & REQUIRED_HEADER_BITS != REQUIRED_HEADER_BITS:
        for number in REQUIRED_HEADERS:
            if message._first_line_by_header_id[number] == 0:
                raise BadMessage(f"{HEADER_NAMES[number].decode('ascii')} is missing")
    start, end = message.value_start, message.value_end
    index = message._first_line_by_header_id[CALL_ID] - 1
    message.call_id = slice_bytes(message.data, start[index], end[index])
    raise_if_call_id_is_invalid(data, start[index], end[index])
    _read_vias(message, data)
    offset = message._first_line_by_header_id[FROM] - 1
    to_index = message._first_line_by_header_id[TO] - 1
    scan_from_and_to(
        data, start[offset], end[offset], message.from_offsets, start[to_index], end[to_index], message.to_offsets
    )
    message.from_tag = slice_bytes(message.data, message.from_offsets[6], message.from_offsets[7])
    message.to_tag = slice_bytes(message.data, message.to_offsets[6], message.to_offsets[7])
    return _read_cseq(message, data)


def _read_vias(message: Message, data: bytes) -> int:
    """Parse the topmost Via of a message, and validate and count its other Via values.

    The offsets of the topmost Via's parts are stored in `Message.via_offsets`.
    """
    if not cython.compiled:
        offsets = [0] * 24
    index = message._first_line_by_header_id[VIA] - 1
    end = message.value_end[index]
    i = scan_via(data, message.value_start[index], end, message.via_offsets)
    if message.via_offsets[5] >= 0:
        message.branch = slice_bytes(message.data, message.via_offsets[5], message.via_offsets[6])
    count = 1
    while True:
        while i < end:
            i = scan_via(data, i + 1, end, offsets)
            count += 1
        index = message._next_line_of_same_header[index] - 1
        if index < 0:
            break
        end = message.value_end[index]
        i = message.value_start[index] - 1
    # More hops than Max-Forwards allows indicate a loop, real or forged.
    message.via_count = count
    if count > _MAX_VIA_HOPS:
        raise BadMessage("Too many Via", 483)
    return 0


def _read_cseq(message: Message, data: bytes) -> int:
    index = message._first_line_by_header_id[CSEQ] - 1
    if not cython.compiled:
        offsets = [0] * 24
    scan_cseq(data, message.value_start[index], message.value_end[index], offsets)
    message.cseq = offsets[0]
    if offsets[2] - offsets[1] > _MAX_METHOD_BYTES:
        raise BadMessage("CSeq: the method is too long")
    message.cseq_method = decode_method_name(data, offsets[1], offsets[2], message.data)
    if not message.is_request:
        message.method = message.cseq_method
    elif message.method != message.cseq_method:  # §8.1.1.5
        raise BadMessage("CSeq: method does not match the request")
    return 0


def _read_numeric_headers(message: Message, data: bytes) -> int:
    index = message._first_line_by_header_id[MAX_FORWARDS] - 1
    if index >= 0:
        number = scan_number(data, message.value_start[index], message.value_end[index], _MAX_FORWARDS_LIMIT)
        if number < 0:
            raise BadMessage("Max-Forwards: not 0 to 255")
        message.max_forwards = number
    index = message._first_line_by_header_id[CONTENT_LENGTH] - 1
    if index >= 0:
        number = scan_number(data, message.value_start[index], message.value_end[index], _MAX_DATAGRAM_BYTES)
        # §18.3: if the body is shorter than declared, reject a request and drop a response.
        if number < 0 or number > message.body_end - message.body_start:
            raise BadMessage("Content-Length: not a number, or larger than the body")
        message.content_length = number
        message.body_end = message.body_start + number
    return 0
