"""Scanners for the RFC 3261 §25.1 grammar that locate the parts of a value without copying.

Every scanner takes the bytes `data` and a start and end index within a header value or URI. The
calling code has checked that CR and LF occur only in line folds, so the scanners treat both as
white space.

When compiled with Cython, `data` is a raw pointer without bounds checks. Each loop stops at `end`
or at the NUL that terminates every bytes object. In pure Python, the calling code appends that NUL,
and reading beyond it raises IndexError.
"""

from __future__ import annotations

import cython

from proxy.errors import BadMessage, BadUri
from proxy.sip.header_ids import HEADER_NAMES, ID_BY_COMPACT_NAME, header_id

_ALNUM = b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
_PRINTABLE_BYTES = bytes(range(0x21, 0x7F))


def _byte_class_table(member_bytes: bytes) -> bytes:
    """Build a 256-byte lookup table with 1 for each byte in `member_bytes`."""
    return bytes(1 if value in member_bytes else 0 for value in range(256))


def _bytes_without(members: bytes, excluded: bytes) -> bytes:
    return bytes(value for value in members if value not in excluded)


_TOKEN_CHAR_TABLE = _byte_class_table(_ALNUM + b"-.!%*_+`'~")
_LWS_TABLE = _byte_class_table(b" \t\r\n")
_DIGIT_TABLE = _byte_class_table(b"0123456789")
_HEX_TABLE = _byte_class_table(b"0123456789abcdefABCDEF")
# A hostname has alphanumerics, "-" and ".". Underscores are too common in real networks to reject.
_HOST_CHAR_TABLE = _byte_class_table(_ALNUM + b"-._")
# An unquoted generic-param is a token or host. We also allow base64 and URIs, but no separators.
_PARAM_CHAR_TABLE = _byte_class_table(_bytes_without(_PRINTABLE_BYTES, b'",;<>\\'))
# "word" of RFC 3261 §25.1, plus characters that phones use. "," and ";" would be ambiguous.
_CALL_ID_CHAR_TABLE = _byte_class_table(_bytes_without(_PRINTABLE_BYTES, b",;"))
# Characters of a Request-URI or a URI in <>: no quotes, angle brackets, spaces or 8-bit bytes.
_URI_CHAR_TABLE = _byte_class_table(_bytes_without(_PRINTABLE_BYTES, b'<>"'))
# An unquoted display name is *(token LWS); we also allow 8-bit text and punctuation seen in the
# field. "," and ";" are excluded because they could end a URI that is not in <>.
_DISPLAY_NAME_CHAR_TABLE = _byte_class_table(_ALNUM + b"-.!%*_+`'~ \t\r\n@()/&#$=:[]{}|^?" + bytes(range(0x80, 0x100)))
_PRINTABLE_TABLE = _byte_class_table(b" " + _PRINTABLE_BYTES)
_LOWERCASE_BY_BYTE_TABLE = bytes(value + 32 if 65 <= value <= 90 else value for value in range(256))

TOKEN_CHARS = _TOKEN_CHAR_TABLE
LWS_CHARS = _LWS_TABLE
DIGIT_CHARS = _DIGIT_TABLE
HEX_CHARS = _HEX_TABLE
HOST_CHARS = _HOST_CHAR_TABLE
PARAM_CHARS = _PARAM_CHAR_TABLE
CALL_ID_CHARS = _CALL_ID_CHAR_TABLE
URI_CHARS = _URI_CHAR_TABLE
DISPLAY_NAME_CHARS = _DISPLAY_NAME_CHAR_TABLE
PRINTABLE_CHARS = _PRINTABLE_TABLE
LOWERCASE_BY_BYTE = _LOWERCASE_BY_BYTE_TABLE

# Cython would compile a literal over 31 bits to a Python int.
_MASK_TO_LOWERCASE_8_BYTES = 0x2020202020202020
_SIP_SCHEME_AS_INTEGER = int.from_bytes(b"sip:", "little")
_MASK_TO_LOWERCASE_SIP_SCHEME = 0x202020  # case bits of the letters in "sip:"
_SIP_SCHEME_MASK = 0xFFFFFFFF

# Header names: a perfect hash over length, first and last letter (a test proves it perfect).
_HEADER_NAME_SLOT_BYTES = 32


def _build_header_name_tables() -> tuple[bytes, bytes, bytes, bytes, bytes]:
    slots, compact, lengths = bytearray(256), bytearray(256), bytearray(64)
    texts = bytearray(64 * _HEADER_NAME_SLOT_BYTES)
    case_masks = bytearray(64 * _HEADER_NAME_SLOT_BYTES)
    for number, name in HEADER_NAMES.items():
        lower = name.lower()
        slots[(len(lower) * 2 + lower[0] * 43 + lower[-1] * 62) & 255] = number
        lengths[number] = len(lower)
        offset = number * _HEADER_NAME_SLOT_BYTES
        texts[offset : offset + len(lower)] = lower
        case_masks[offset : offset + len(lower)] = bytes(32 if letter > 64 else 0 for letter in lower)
    for letter, number in ID_BY_COMPACT_NAME.items():
        compact[letter[0]] = compact[letter.upper()[0]] = number
    return bytes(slots), bytes(lengths), bytes(texts), bytes(case_masks), bytes(compact)


(
    _HEADER_ID_BY_HASH_TABLE,
    _HEADER_NAME_LENGTH_TABLE,
    _LOWERCASE_HEADER_NAME_TABLE,
    _HEADER_NAME_CASE_MASK_TABLE,
    _ID_BY_COMPACT_NAME_TABLE,
) = _build_header_name_tables()
HEADER_ID_BY_HASH = _HEADER_ID_BY_HASH_TABLE
HEADER_NAME_LENGTHS = _HEADER_NAME_LENGTH_TABLE
LOWERCASE_HEADER_NAMES_BY_ID = _LOWERCASE_HEADER_NAME_TABLE
MASKS_TO_LOWERCASE_HEADER_NAMES = _HEADER_NAME_CASE_MASK_TABLE
HEADER_ID_BY_COMPACT_NAME = _ID_BY_COMPACT_NAME_TABLE


if not cython.compiled:

    def find_byte(p: bytes, start: int, end: int, byte: int) -> int:
        """Return the index of a byte in p[start:end], or -1."""
        return p.find(byte, start, end)

    def slice_equals(p: bytes, start: int, end: int, text: bytes) -> bool:
        """Return True if p[start:end] equals `text`."""
        return p[start:end] == text

    def ranges_equal(p: bytes, i: int, other: bytes, offset: int, length: int) -> bool:
        """Return True if p[i:i + length] equals other[offset:offset + length]."""
        return p[i : i + length] == other[offset : offset + length]

    def find_text(text: bytes, part: bytes) -> int:
        """Return the index of the first occurrence of the non-empty `part` in `text`, or -1."""
        return text.find(part)

    def contains_text(text: bytes, part: bytes) -> bool:
        """Return True if the non-empty `part` occurs in `text`."""
        return part in text

    def word_at(p: bytes, i: int) -> int:
        """Return the eight bytes at index `i` as a little-endian integer."""
        return int.from_bytes(p[i : i + 8], "little")

    def packed_name_at(p: bytes, start: int, end: int, limit: int) -> int:
        """Pack the lower-cased token in `p[start:end]` into an integer for fast comparison.

        Return 0 if it is longer than eight characters.
        """
        return 0 if end - start > 8 else int.from_bytes(p[start:end].lower(), "little")

    def name_length(p: bytes, i: int, end: int) -> int:
        """Return the length of the header name at p[i] if a colon follows in 16 bytes, else 0."""
        return max(p.find(b":", i, min(i + 16, end)) - i, 0)

    def span(p: bytes, i: int, end: int, members: bytes) -> int:
        """Skip the bytes of one character class from index `i` on, and return the index after them.

        `members` is a 256-byte table that is nonzero for each byte of the class. The result is at
        most `end`.
        """
        while i < end and members[p[i]]:
            i += 1
        return i

    def header_id_at(p: bytes, start: int, end: int, limit: int) -> int:
        """Return the ID of the header name p[start:end], or 0; `limit` is the message end."""
        return header_id(p[start:end])

    span_printable = span_uri = span_call_id = span_param = span_host = span

    def skip_lws(p: bytes, i: int, end: int) -> int:
        """Return the first index from `i` that is not linear white space."""
        while i < end and LWS_CHARS[p[i]]:
            i += 1
        return i


def slice_bytes(data: bytes, start: int, end: int) -> bytes:
    """Return data[start:end]. When compiled, this avoids creating a slice object."""
    p = data
    return p[start:end] if start < end else b""


def scan_number(data: bytes, start: int, end: int, limit: int) -> int:
    """Parse `data[start:end]` as 1 to 10 decimal digits; return -1 if invalid or above `limit`."""
    if start == end or end - start > 10:
        return -1
    value = 0
    for i in range(start, end):
        digit = data[i] - 48
        if not 0 <= digit <= 9:
            return -1
        value = value * 10 + digit
    return value if value <= limit else -1


def parse_hex(data: bytes, start: int, end: int) -> int:
    """Return the value of up to sixteen hex digits, which the caller has validated."""
    value = 0
    for i in range(start, end):
        digit = (data[i] & 15) + (data[i] >> 6) * 9  # only a letter has bit 6
        value = value << 4 | digit
    return value


def skip_quoted(data: bytes, pos: int, end: int) -> int:
    """Return the index after the quoted-string that starts at `pos` (RFC 3261 §25.1)."""
    pos += 1
    if find_byte(data, pos, end, ord("\\")) < 0:  # fast path: no escapes up to `end`
        pos = find_byte(data, pos, end, ord('"'))
        if pos >= 0:
            return pos + 1
        pos = end
    while pos < end:
        if data[pos] == ord('"'):
            return pos + 1
        pos += 2 if data[pos] == ord("\\") else 1
    raise BadMessage("Unterminated quoted string")


def scan_param(data: bytes, pos: int, end: int, offsets: list[int]) -> int:
    """Scan the header parameter that follows a ';' and return the index after it. Its position is
    written into the calling code's array `offsets`.

    Trailing white space is skipped too. `offsets[20:24]` receives the offsets of the name start,
    name end, value start (-1 if there is no value) and value end. The name is empty if nothing
    follows the ';', because some devices send an extra one.
    """
    start = pos = skip_lws(data, pos, end)
    while TOKEN_CHARS[data[pos]]:  # stops at the terminating NUL at the latest
        pos += 1
    pos = min(pos, end)
    if pos == start and pos < end and data[pos] != ord(";") and data[pos] != ord(","):
        raise BadMessage("A parameter without a name")
    offsets[20] = start
    offsets[21] = pos
    offsets[22] = offsets[23] = -1
    pos = skip_lws(data, pos, end)
    if pos < end and data[pos] == ord("="):
        pos = skip_lws(data, pos + 1, end)
        offsets[22] = pos
        quoted = pos < end and data[pos] == ord('"')
        pos = skip_quoted(data, pos, end) if quoted else span_param(data, pos, end, PARAM_CHARS)
        offsets[23] = pos
        pos = skip_lws(data, pos, end)
    return pos


def equals_ignore_case(data: bytes, start: int, end: int, name: bytes) -> bool:
    """Return True if `data[start:end]` equals the lower-case `name`, ignoring case."""
    if end - start != len(name):
        return False
    name_bytes = name
    index = 0
    while start + index < end and LOWERCASE_BY_BYTE[data[start + index]] == name_bytes[index]:
        index += 1
    return start + index == end


def _is_valid_ipv4(data: bytes, start: int, end: int) -> bool:
    """Return True if `data[start:end]` is a dotted-decimal IPv4 address without leading zeros.

    Leading zeros are rejected because some parsers read 010 as eight and others as ten.
    """
    i = start
    for octet in range(4):
        if octet:
            if i >= end or data[i] != ord("."):
                return False
            i += 1
        part_start = i
        value = 0
        while i < end and i - part_start < 3 and DIGIT_CHARS[data[i]]:
            value = value * 10 + (data[i] - 48)
            i += 1
        if i == part_start or value > 255 or (data[part_start] == ord("0") and i - part_start > 1):
            return False
    return i == end


def _is_valid_ipv6(data: bytes, start: int, end: int) -> bool:
    """Return True if `data[start:end]` is an IPv6 address without brackets (RFC 4291 §2.2).

    A zone ID is rejected because it is meaningless on another host. A third colon before an
    embedded IPv4 address is tolerated (RFC 5118 §4.10).
    """
    groups = 0
    compressed = False
    i = start
    if end - start >= 2 and data[i] == ord(":") and data[i + 1] == ord(":"):
        compressed = True
        i += 2
    while i < end:
        if compressed and data[i] == ord(":") and data[i - 1] == ord(":"):
            return groups < 6 and _is_valid_ipv4(data, i + 1, end)
        group_start = i
        while i < end and HEX_CHARS[data[i]]:
            i += 1
        if i < end and data[i] == ord("."):
            return _is_valid_ipv4(data, group_start, end) and (groups < 6 if compressed else groups == 6)
        if i == group_start or i - group_start > 4:
            return False
        groups += 1
        if i == end:
            break
        if data[i] != ord(":") or i + 1 == end:
            return False
        i += 1
        if data[i] == ord(":"):
            if compressed:
                return False
            compressed = True
            i += 1
    return groups < 8 if compressed else groups == 8


def scan_host(data: bytes, pos: int, end: int) -> int:
    """Return the index after a host name, IPv4 address or [IPv6 address] (RFC 3261 §25.1)."""
    start = pos
    if pos < end and data[pos] == ord("["):
        while pos < end and data[pos] != ord("]"):
            pos += 1
        if pos == end or not _is_valid_ipv6(data, start + 1, pos):
            raise BadMessage("A bad IPv6 address")
        return pos + 1
    pos = span_host(data, pos, end, HOST_CHARS)
    if pos == start:
        raise BadMessage("A host is missing")
    return pos


def skip_digits(data: bytes, pos: int, end: int) -> int:
    """Return the index of the first byte at or after `pos` that is not a digit."""
    while pos < end and DIGIT_CHARS[data[pos]]:
        pos += 1
    return pos


def parse_port(data: bytes, start: int, end: int) -> int:
    """Parse the port in `data[start:end]`; return 0 if it is empty, or raise BadMessage."""
    port = 0 if start == end else scan_number(data, start, end, 65535)
    if port < 0:
        raise BadMessage("A bad port")
    return port


def skip_scheme(data: bytes, start: int, end: int) -> int:
    """Return the index after a URI's `scheme:`; raise BadUri if there is no scheme."""
    i = start
    if (
        start + 8 <= end
        and (word_at(data, start) | _MASK_TO_LOWERCASE_SIP_SCHEME) & _SIP_SCHEME_MASK == _SIP_SCHEME_AS_INTEGER
    ):
        return start + 4
    while i < end and TOKEN_CHARS[data[i]]:
        i += 1
    if i == start or i + 1 >= end or data[i] != ord(":"):
        raise BadUri("A URI without a scheme")
    return i + 1


def as_bytes(text: str | bytes) -> bytes:
    """Encode a str as UTF-8 and leave bytes unchanged, because policies may pass either."""
    if isinstance(text, str):
        encoded: bytes = cython.cast(str, text).encode("utf-8", "surrogateescape")
        return encoded
    return text


def ensure_str(text: str | bytes) -> str:
    """Decode bytes as UTF-8, or return a str unchanged.

    Invalid bytes are preserved as surrogates, so that `as_bytes` restores them exactly.
    """
    if isinstance(text, bytes):
        decoded: str = cython.cast(bytes, text).decode("utf-8", "surrogateescape")
        return decoded
    return text
