"""A light scan of SIP headers for stream transports: size, Call-ID hash and Via branch.

Everything else is left to the parser. If this scan and the parser could disagree on a message's
length, the connection is closed (RFC 3261 §18.3), because that would allow message smuggling.
"""

from __future__ import annotations

from typing import Final

import cython

from proxy.limits.bounds import MAX_DATAGRAM_BYTES

if not cython.compiled:
    from proxy.sip.grammar import (
        PARAM_CHARS,
        TOKEN_CHARS,
        equals_ignore_case,
        find_byte,
        scan_number,
        skip_lws,
        span_param,
        word_at,
    )
    from proxy.sip.scanner import hash_call_id_in_header

CONTENT_LENGTH_MISSING: Final = -1  # error codes returned in place of a size
CONTENT_LENGTH_INVALID: Final = -2
CONTENT_LENGTH_TOO_LARGE: Final = -3
_MAX_MESSAGE_BYTES = MAX_DATAGRAM_BYTES
_CONTENT_LENGTH_MISSING = CONTENT_LENGTH_MISSING
_CONTENT_LENGTH_INVALID = CONTENT_LENGTH_INVALID
_CONTENT_LENGTH_TOO_LARGE = CONTENT_LENGTH_TOO_LARGE
# Common spellings of header names, with the space after the colon if it fits in the word.
_BRANCH_PARAM_PREFIX = int.from_bytes(b";branch=", "little")
_CALL_ID_HEADER_PREFIX = int.from_bytes(b"Call-ID:", "little")
_CONTENT_LENGTH_PREFIX = int.from_bytes(b"Content-", "little")
_CONTENT_LENGTH_NAME_SUFFIX = int.from_bytes(b"-Length:", "little")
_CSEQ_HEADER_PREFIX = int.from_bytes(b"CSeq: ", "little")
_VIA_HEADER_PREFIX = int.from_bytes(b"Via: ", "little")
_ZERO_CONTENT_LENGTH_LINE = b"Content-Length: 0\r\n\r\n"
_FIVE_BYTE_MASK = 0xFFFFFFFFFF  # mask for five bytes of a word
_SIX_BYTE_MASK = 0xFFFFFFFFFFFF


class HeaderScanner:
    """The result of a quick header scan of a SIP message: its Call-ID hash, Via branch and method.

    `branch_start` is the offset of the topmost Via's branch (0: none). `ack_or_cancel_marker` is
    ord("A") for ACK, ord("C") for a CANCEL or its response, 1 for other methods, and 0 if not
    determined. `call_id_hash` is the Call-ID hash. `has_invite_cseq` is True if the CSeq was read and names INVITE.
    """

    def __init__(self) -> None:
        self.data = b""
        self.branch_start = self.branch_end = 0
        self.ack_or_cancel_marker = 0
        self.call_id_hash = 0
        self.has_invite_cseq = False

    def scan_message(self, data: bytes, start: int, end: int) -> int:
        """Scan the SIP message at `start` and return its size, or 0 if its headers are incomplete.

        For an unusable Content-Length, return `CONTENT_LENGTH_MISSING`, `CONTENT_LENGTH_INVALID`
        (not a number, or two different values) or `CONTENT_LENGTH_TOO_LARGE`.
        """
        p = data
        length = _CONTENT_LENGTH_MISSING
        offset = -1  # offset after the colon of a Content-Length
        has_call_id = False
        self.data = b""
        self.reset(p, start, end)
        i = find_byte(p, start, end, 10) + 1
        while i > 0 and i + 1 < end:
            # otherwise this line continues the previous one
            if offset >= 0 and p[i] != 32 and p[i] != 9:
                content_length = _parse_content_length(p, offset, i)
                if content_length == _CONTENT_LENGTH_INVALID or (
                    length != _CONTENT_LENGTH_MISSING and length != content_length
                ):
                    length = _CONTENT_LENGTH_INVALID
                else:
                    length = content_length
                offset = -1
            first_letter = p[i] | 32
            if p[i] == ord("\r"):
                if p[i + 1] == 10 and i - 2 > start and p[i - 2] == ord("\r"):
                    return i + 2 - start + length if length >= 0 else length
            elif first_letter == ord("c"):
                if i + 16 <= end and word_at(p, i) == _CONTENT_LENGTH_PREFIX:
                    if word_at(p, i + 7) == _CONTENT_LENGTH_NAME_SUFFIX:
                        offset = i + 15
                    elif p[i + 8] | 32 == ord("l"):
                        offset = _skip_header_name(p, i, end, b"content-length")
                elif i + 8 <= end and word_at(p, i) == _CALL_ID_HEADER_PREFIX:
                    if not has_call_id:
                        self.call_id_hash = hash_call_id_in_header(p, i + 8, end)
                        has_call_id = True
                elif self.ack_or_cancel_marker == 0 and self._read_cseq_method(p, i, end):
                    pass
                elif p[i + 1] | 32 == ord("o"):
                    offset = _skip_header_name(p, i, end, b"content-length")
                elif not has_call_id and p[i + 1] | 32 == ord("a"):
                    value = _skip_header_name(p, i, end, b"call-id")
                    if value >= 0:
                        self.call_id_hash = hash_call_id_in_header(p, value, end)
                        has_call_id = True
            elif first_letter == ord("v"):
                if self.branch_start == 0:
                    self._find_branch(p, i, end)
            elif first_letter == ord("l"):
                offset = _skip_header_name(p, i, end, b"l")
            elif first_letter == ord("i") and not has_call_id:
                value = _skip_header_name(p, i, end, b"i")
                if value >= 0:
                    self.call_id_hash = hash_call_id_in_header(p, value, end)
                    has_call_id = True
            i = find_byte(p, i, end, 10) + 1
        return 0

    def scan_transaction_id(self, data: bytes, with_method: bool) -> None:
        """Find a message's top Via branch, which is needed to match responses to requests.

        A response's CSeq method is also found if `with_method` is True.
        """
        p = data
        end = len(data)
        self.reset(p, 0, end)
        i = find_byte(p, 0, end, 10) + 1
        while 0 < i < end and p[i] != ord("\r"):
            if p[i] | 32 == ord("v"):
                if self.branch_start == 0:
                    self._find_branch(p, i, end)
            elif p[i] | 32 == ord("c"):
                self._read_cseq_method(p, i, end)
            if self.branch_start > 0 and (self.ack_or_cancel_marker > 0 or not with_method):
                return
            i = find_byte(p, i, end, 10) + 1

    def reset(self, data: bytes, start: int, end: int) -> int:
        """Clear the result of the previous header scan, and classify the method if the message is a request."""
        self.branch_start = self.branch_end = 0
        self.call_id_hash = 0
        self.has_invite_cseq = False
        self.ack_or_cancel_marker = (
            0 if end - start > 3 and data[start + 3] == ord("/") else _classify_method(data, start, end)
        )
        return 0

    def _read_cseq_method(self, data: bytes, position: int, end: int) -> bool:
        """If the line at `position` is the CSeq, classify its method and return True."""
        if position + 8 <= end and word_at(data, position) & _SIX_BYTE_MASK == _CSEQ_HEADER_PREFIX:
            position += 6
        else:
            position = _skip_header_name(data, position, end, b"cseq")
            if position < 0:
                return False
        end = _next_header_offset(data, position, end)
        position = _find_method(data, position, end)
        self.ack_or_cancel_marker = _classify_method(data, position, end)
        self.has_invite_cseq = position + 6 <= end and equals_ignore_case(data, position, position + 6, b"invite")
        return True

    def _find_branch(self, data: bytes, position: int, end: int) -> int:
        """If the line at `position` is a Via, store the offsets of its first value's branch."""
        if position + 8 <= end and word_at(data, position) & _FIVE_BYTE_MASK == _VIA_HEADER_PREFIX:
            offset = position + 5
        else:
            offset = _skip_header_name(data, position, end, b"via")
            if offset < 0:
                offset = _skip_header_name(data, position, end, b"v")
            if offset < 0:
                return 0
        header_end = _next_header_offset(data, offset, end)
        offset = _find_branch_value(data, offset, header_end)
        if offset > 0:
            self.branch_start = offset
            self.branch_end = span_param(data, offset, header_end, PARAM_CHARS)
        return 0


_cached_header_scan = HeaderScanner()


def message_size(data: bytes, start: int, end: int) -> int:
    """Return the size of the SIP message at offset `start`, or 0 if its headers are incomplete.

    An unusable Content-Length gives one of the error codes of `HeaderScanner.scan_message`.
    """
    return _cached_header_scan.scan_message(data, start, end)


def cache_header_scan_result(message: bytes, start: int) -> None:
    """Remember that the latest header scan belongs to `message`, to avoid scanning it again.

    Call this after `message_size` has scanned a buffer and `message` has been cut out of it.
    `start` is the offset at which the message began in that buffer.
    """
    _cached_header_scan.data = message
    if _cached_header_scan.branch_start > 0:
        _cached_header_scan.branch_start -= start
        _cached_header_scan.branch_end -= start


def scan_headers(message: bytes) -> HeaderScanner:
    """Quickly scan the headers of a complete SIP message for its Call-ID hash, Via branch and
    method. The returned object is reused, so it is valid only until the next scan.
    """
    if _cached_header_scan.data is not message:
        _cached_header_scan.scan_message(message, 0, len(message))
    return _cached_header_scan


def scan_transaction_key(message: bytes, read_cseq_method: bool) -> HeaderScanner:
    """Find only the top Via branch and the method of a message, for transaction matching.

    The method of a response is in its CSeq header and is read only if `read_cseq_method` is True.
    The returned object is reused, so it is valid only until the next scan.
    """
    _cached_header_scan.data = b""
    _cached_header_scan.scan_transaction_id(message, read_cseq_method)
    return _cached_header_scan


def ensure_content_length(message: bytes) -> bytes:
    """Add Content-Length if it is missing, because streams require it (RFC 3261 §20.14).

    UDP and WebSocket senders may omit the header. To skip the header scan, a message that ends in a
    Content-Length line is returned unchanged. This is safe even if that text is really the end of
    the body, because the parser has then already added a real header.
    """
    p = message
    end = len(message)
    offset = end - len(_ZERO_CONTENT_LENGTH_LINE)
    if (
        offset > 0
        and word_at(p, offset) == _CONTENT_LENGTH_PREFIX
        and word_at(p, offset + 7) == _CONTENT_LENGTH_NAME_SUFFIX
    ):
        return message
    i = find_byte(p, 0, end, 10) + 1
    while i > 0 and i + 1 < end:
        first_letter = p[i] | 32
        if p[i] == ord("\r"):
            line = b"Content-Length: %d\r\n" % (end - i - 2)
            return message[:i] + line + message[i:]
        if first_letter == ord("c") and _skip_header_name(p, i, end, b"content-length") >= 0:
            return message
        if first_letter == ord("l") and _skip_header_name(p, i, end, b"l") >= 0:
            return message
        i = find_byte(p, i, end, 10) + 1
    return message


def is_response(data: bytes) -> bool:
    """Return True if a message is a SIP response, that is, if it starts with "SIP/". A request
    cannot, because a method never contains a slash.
    """
    p = data
    return len(data) > 3 and p[3] == ord("/")


def _skip_header_name(data: bytes, position: int, end: int, name: bytes) -> int:
    """Return the index after the colon if the line at `position` has this header name, else -1."""
    offset = position + len(name)
    if (
        offset >= end
        or (data[offset] != ord(":") and data[offset] > 32)
        or not equals_ignore_case(data, position, offset, name)
    ):
        return -1
    while offset < end and (data[offset] == 32 or data[offset] == 9):
        offset += 1
    return offset + 1 if offset < end and data[offset] == ord(":") else -1


def _next_header_offset(data: bytes, position: int, end: int) -> int:
    """Return the offset of the next header, skipping continuation lines."""
    while True:
        position = find_byte(data, position, end, 10) + 1
        if position == 0:
            return end
        if position >= end or (data[position] != 32 and data[position] != 9):
            return position


def _parse_content_length(data: bytes, position: int, end: int) -> int:
    position = skip_lws(data, position, end)
    offset = position
    while offset < end and 48 <= data[offset] <= 57:
        offset += 1
    if offset == position or skip_lws(data, offset, end) != end:
        return _CONTENT_LENGTH_INVALID
    while position < offset - 1 and data[position] == 48:
        position += 1
    number = scan_number(data, position, offset, _MAX_MESSAGE_BYTES)
    return number if number >= 0 else _CONTENT_LENGTH_TOO_LARGE


def _find_branch_value(data: bytes, position: int, end: int) -> int:
    """Return the offset of the branch parameter's value in the first Via value of
    `data[position:end]`; 0 if it has none.
    """
    comma = find_byte(data, position, end, ord(","))
    if comma >= 0:
        end = comma
    position = find_byte(data, position, end, ord(";"))
    while position >= 0:
        if position + 8 <= end and word_at(data, position) == _BRANCH_PARAM_PREFIX:
            return position + 8
        start = position = skip_lws(data, position + 1, end)
        while position < end and TOKEN_CHARS[data[position]]:
            position += 1
        if equals_ignore_case(data, start, position, b"branch"):
            position = skip_lws(data, position, end)
            if position < end and data[position] == ord("="):
                return skip_lws(data, position + 1, end)
        position = find_byte(data, position, end, ord(";"))
    return 0


def _find_method(data: bytes, position: int, end: int) -> int:
    """Return the offset of the first capital letter in `data[position:end]`, or `end`."""
    while position < end and not (65 <= data[position] <= 90):
        position += 1
    return position


def _classify_method(data: bytes, position: int, end: int) -> int:
    """Classify the SIP method in `data[position:end]`. Return ord("A") for ACK, ord("C") for
    CANCEL, and 1 for any other method.
    """
    position = _find_method(data, position, end)
    if position + 2 < end and data[position] == ord("A") and data[position + 1] == ord("C"):
        return ord("A")
    return ord("C") if position + 2 < end and data[position] == ord("C") and data[position + 1] == ord("A") else 1
