"""Parser helpers for the start line and for unusual header lines (RFC 3261 §7)."""

from __future__ import annotations

import re

import cython

from proxy.errors import BadMessage
from proxy.limits import bounds
from proxy.sip.header_ids import HEADER_NAMES, SINGLE_VALUE_HEADERS, header_id

if not cython.compiled:
    from proxy.sip.grammar import (
        CALL_ID_CHARS,
        DIGIT_CHARS,
        LWS_CHARS,
        TOKEN_CHARS,
        URI_CHARS,
        equals_ignore_case,
        find_byte,
        ranges_equal,
        scan_number,
        skip_scheme,
        span_call_id,
        span_uri,
        word_at,
    )

_METHODS = (
    "",
    "INVITE",
    "ACK",
    "BYE",
    "CANCEL",
    "REGISTER",
    "OPTIONS",
    "PRACK",
    "UPDATE",
    "INFO",
    "REFER",
    "SUBSCRIBE",
    "NOTIFY",
    "MESSAGE",
    "PUBLISH",
)


def _build_method_tables() -> tuple[bytes, bytes]:
    slots, texts = bytearray(128), bytearray(16 * len(_METHODS))
    for method_index, method in enumerate(_METHODS[1:], 1):
        slots[(len(method) * 10 + ord(method[0])) & 127] = method_index
        texts[method_index * 16 : method_index * 16 + len(method)] = method.encode()
    return bytes(slots), bytes(texts)


_METHOD_INDEX_BY_HASH, _PACKED_METHOD_NAMES = _build_method_tables()
METHOD_INDEX_BY_HASH = _METHOD_INDEX_BY_HASH
PACKED_METHOD_NAMES = _PACKED_METHOD_NAMES
_MAX_CALL_ID_BYTES = bounds.MAX_CALL_ID_BYTES
_MAX_URI_BYTES = bounds.MAX_SIP_URI_BYTES
_MAX_HEADER_NAME_BYTES = bounds.MAX_HEADER_NAME_BYTES
_MAX_REQUEST_LINE_BYTES = bounds.MAX_REQUEST_LINE_BYTES
_SIP_VERSION_AND_SPACE = int.from_bytes(b"SIP/2.0 ", "little")
_SIP_VERSION_AND_CR = int.from_bytes(b"SIP/2.0\r", "little")
_HEADERS_END_PATTERN = re.compile(rb"\r?\n\r?\n")
_LINE_END_PATTERN = re.compile(rb"\r?\n(?![ \t])")
_BARE_LF_PATTERN = re.compile(rb"(?<!\r)\n")


def normalize_message(data: bytes, start: int) -> bytes:
    """Rewrite an irregular but unambiguous message in canonical form.

    White space before a colon is removed (RFC 3261 §7.3.1 allows it, but not every parser does:
    CVE-2020-28361). Identical duplicates of single-valued headers are dropped, and a bare LF
    becomes CRLF. The copy is what gets processed and forwarded, so downstream parsers see the same
    message as we do.
    """
    end = _HEADERS_END_PATTERN.search(data, start)
    if end is None:
        raise BadMessage("The header fields do not end in a blank line")
    if end[0] != b"\r\n\r\n" and data.find(b"\r\n\r\n", start) >= 0:
        raise BadMessage("Ambiguous blank line")
    start_line, *lines = _LINE_END_PATTERN.split(data[start : end.start()])
    normalized = [start_line.rstrip(b" \t")]
    first_values: dict[int, bytes] = {}
    for line in lines:
        name, colon, value = line.partition(b":")
        line_id = header_id(name.rstrip(b" \t"))
        if line_id in SINGLE_VALUE_HEADERS:
            value = value.strip()
            if line_id in first_values:
                if first_values[line_id] != value:
                    raise BadMessage(f"Conflicting {HEADER_NAMES[line_id].decode('ascii')} headers")
                continue
            first_values[line_id] = value
            value = b" " + value
        normalized.append(name.rstrip(b" \t") + colon + _BARE_LF_PATTERN.sub(b"\r\n", value))
    rebuilt = b"\r\n".join([*normalized, b"", data[end.end() :]])
    if rebuilt == data:
        raise BadMessage("Malformed header line")
    return rebuilt


def skip_sip_version(data: bytes, pos: int, end: int) -> int:
    """Return the index after `SIP/2.0` in any case (RFC 3261 §7.1); reject other versions with 505."""
    if pos + 8 <= end and (word_at(data, pos) == _SIP_VERSION_AND_SPACE or word_at(data, pos) == _SIP_VERSION_AND_CR):
        return pos + 7
    if (
        equals_ignore_case(data, pos, min(pos + 7, end), b"sip/2.0")
        and not DIGIT_CHARS[data[pos + 7]]
        and data[pos + 7] != 46
    ):
        return pos + 7
    if equals_ignore_case(data, pos, min(pos + 4, end), b"sip/") and pos + 4 < end and DIGIT_CHARS[data[pos + 4]]:
        raise BadMessage("Version Not Supported", 505)
    raise BadMessage("The first line does not end in SIP/2.0")


def skip_request_uri(data: bytes, start: int, end: int) -> int:
    """Return the index of the space after the Request-URI, including any URI headers."""
    i = span_uri(data, start, end, URI_CHARS)
    if i == start or data[i] != ord(" "):
        raise BadMessage("The Request-URI has a character that must be escaped")
    if i - start > _MAX_URI_BYTES:
        raise BadMessage("The Request-URI is too long", 414)
    return i


def request_uri_end(data: bytes, start: int, end: int) -> int:
    """Return the end of a Request-URI, excluding URI headers (forbidden by RFC 3261 §19.1.1)."""
    i = skip_scheme(data, start, end)
    if data[start] | 32 != ord("s") or data[start + 1] | 32 != ord("i") or data[start + 2] | 32 != ord("p"):
        return end
    offset = find_byte(data, i, end, ord("?"))
    while offset >= 0:
        at_sign = find_byte(data, offset, end, ord("@"))
        if at_sign < 0:
            return offset
        offset = find_byte(data, at_sign, end, ord("?"))  # the previous "?" was in the user part
    return end


def skip_status_line(data: bytes, start: int, end: int) -> int:
    """Validate a status line (RFC 3261 §7.2) and return the index after it; -1 if it ends in a bare LF.

    The space after the status code may be missing.
    """
    i = skip_sip_version(data, start, end)
    if data[i] != ord(" "):
        raise BadMessage("The status line has no status")
    status = scan_number(data, i + 1, min(i + 4, end), 699)
    i += 4
    if status < 100 or i >= end or not LWS_CHARS[data[i]]:
        raise BadMessage("The status is not 100 to 699")
    while data[i] >= 32 or data[i] == 9:
        i += 1
    if data[i] == ord("\n"):
        return -1
    if data[i] != ord("\r") or data[i + 1] != ord("\n"):
        raise BadMessage("The status line does not end in CRLF")
    if i - start > _MAX_REQUEST_LINE_BYTES:
        raise BadMessage("The status line is too long")
    return i + 2


def decode_method_name(buffer: bytes, start: int, end: int, data: bytes) -> str:
    """Return the SIP method in `buffer[start:end]` as a string. For a well-known method an existing
    string is reused, so that nothing is allocated. `data` is the same message as `buffer`, as a
    bytes object.
    """
    length = end - start
    method_index = METHOD_INDEX_BY_HASH[(length * 10 + buffer[start]) & 127]
    offset = method_index * 16
    if (
        method_index
        and length < 16
        and PACKED_METHOD_NAMES[offset + length] == 0
        and ranges_equal(buffer, start, PACKED_METHOD_NAMES, offset, length)
    ):
        return _METHODS[method_index]
    return data[start:end].decode("ascii")


def skip_header_name(data: bytes, start: int, end: int) -> int:
    """Scan a header name that the fast lookup did not recognise; return the index of its colon.

    Return -1 if the message must be normalised with `normalize_message`.
    """
    i = start
    while TOKEN_CHARS[data[i]]:
        i += 1
    if data[i] != ord(":") or i == start:
        return _check_header_name_without_colon(data, start, i, end)
    if i - start > _MAX_HEADER_NAME_BYTES:
        raise BadMessage("A header name is too long")
    return i


def _check_header_name_without_colon(data: bytes, start: int, pos: int, end: int) -> int:
    """Check whether a header line whose name is not directly followed by a colon is usable.

    The line begins at `start`, and its name ends at `pos`. Return -1 if `normalize_message` can
    repair the line. That is the case if white space precedes the colon, or if the line is blank and
    ends in a bare LF. Otherwise raise BadMessage.
    """
    if pos >= end:
        raise BadMessage("The header fields do not end in a blank line")
    offset = pos
    while data[offset] == 32 or data[offset] == 9:
        offset += 1
    if data[start] == ord("\n") or (pos > start and data[offset] == ord(":")):
        return -1
    raise BadMessage("A header line without a name and a colon")


def skip_control_or_non_ascii_byte(data: bytes, start: int, pos: int, end: int) -> int:
    """Validate a non-printable or non-ASCII byte in a header value and return the next index.

    Return -1 for an LF without a CR, which means that the message must be normalised first.
    """
    byte = data[pos]
    if byte == ord("\r"):
        return _skip_fold(data, pos)
    if pos >= end:
        raise BadMessage("The header fields do not end in a blank line")
    if byte == ord("\n"):
        return -1
    if byte >= 0x80:
        # Overlong UTF-8 can hide ASCII characters from byte comparisons (RFC 3629 §10).
        next_byte = data[pos + 1]
        if 0x80 <= next_byte < 0xC0 and (
            byte == 0xC0 or byte == 0xC1 or (byte == 0xE0 and next_byte < 0xA0) or (byte == 0xF0 and next_byte < 0x90)
        ):
            raise BadMessage("Overlong UTF-8")
    elif byte != 9:
        return _skip_quoted_pairs(data, start, end)
    return pos + 1


def _skip_fold(data: bytes, pos: int) -> int:
    """Return the index of the text after a line fold (RFC 3261 §7.3.1)."""
    if data[pos + 1] != ord("\n"):
        raise BadMessage("A CR without LF")
    offset = pos + 2
    while data[offset] == 32 or data[offset] == 9:
        offset += 1
    # Some parsers treat a continuation line of only white space as the end of the headers.
    if data[offset] == ord("\r") or data[offset] == ord("\n"):
        raise BadMessage("A folded line without text")
    return offset


def _skip_quoted_pairs(data: bytes, start: int, end: int) -> int:
    """Validate a header line that contains control characters and return the index of its end.

    Control characters are allowed only when escaped in a quoted-pair (RFC 3261 §25.1). Return -1 if
    the line has an LF without a CR, so that the message must be normalised.
    """
    quoted = False
    i = start
    while data[i] != ord("\r") or data[i + 1] != ord("\n") or data[i + 2] == 32 or data[i + 2] == 9:
        byte = data[i]
        if i >= end or byte >= 0x80 or byte == ord("\r") or byte == ord("\n"):
            i = skip_control_or_non_ascii_byte(data, start, i, end)
            if i < 0:
                return -1
            continue
        if byte == ord('"'):
            quoted = not quoted
        elif byte == ord("\\") and quoted:
            escaped = data[i + 1]
            i += escaped < 0x80 and escaped != ord("\r") and escaped != ord("\n") and i + 1 < end
        elif byte == 0x7F or (byte < 32 and byte != 9):
            raise BadMessage("A control character")
        i += 1
    return i


def raise_if_call_id_is_invalid(data: bytes, start: int, end: int) -> int:
    """Validate the Call-ID in `data[start:end]`; raise BadMessage unless it is one word of an
    allowed length. The check is more lenient than RFC 3261 §25.1.
    """
    if start == end or end - start > _MAX_CALL_ID_BYTES:
        raise BadMessage("Call-ID: empty or too long")
    if span_call_id(data, start, end, CALL_ID_CHARS) < end:
        raise BadMessage("Call-ID: invalid character")
    return 0
