"""Scanners that locate the parts of Via, name-addr and CSeq values (RFC 3261 §20).

They follow the conventions of the `grammar` module and copy nothing. Each scanner writes its
results into `offsets`, an array of 24 integers. The last four elements hold the position of the
header parameter that is being scanned.
"""

from __future__ import annotations

import cython

from proxy.errors import BadMessage, BadUri
from proxy.limits import bounds

if not cython.compiled:
    from proxy.sip.grammar import (
        DISPLAY_NAME_CHARS,
        LWS_CHARS,
        TOKEN_CHARS,
        URI_CHARS,
        equals_ignore_case,
        packed_name_at,
        scan_host,
        scan_param,
        skip_lws,
        skip_quoted,
        skip_scheme,
        span_uri,
        word_at,
    )

_MAX_CSEQ = bounds.MAX_CSEQ
_MAX_TAG_BYTES = bounds.MAX_FROM_TO_TAG_BYTES
_VIA_PROTOCOL_PREFIX = int.from_bytes(b"SIP/2.0/", "little")
_BRANCH_PARAM = int.from_bytes(b"branch", "little")
_RPORT_PARAM = int.from_bytes(b"rport", "little")
_RECEIVED_PARAM = int.from_bytes(b"received", "little")
_MADDR_PARAM = int.from_bytes(b"maddr", "little")
_TTL_PARAM = int.from_bytes(b"ttl", "little")
_TAG_PARAM = int.from_bytes(b"tag", "little")
_Q_PARAM = int.from_bytes(b"q", "little")
_EXPIRES_PARAM = int.from_bytes(b"expires", "little")
_REG_ID_PARAM = int.from_bytes(b"reg-id", "little")


def _skip_via_protocol_and_version(data: bytes, pos: int, end: int) -> int:
    """Return the index after `SIP / 2.0 /` and white space (RFC 3261 §25.1 sent-protocol)."""
    if pos + 8 < end and word_at(data, pos) == _VIA_PROTOCOL_PREFIX and TOKEN_CHARS[data[pos + 8]]:
        return pos + 8
    if not equals_ignore_case(data, pos, min(pos + 3, end), b"sip"):
        raise BadMessage("Via: the protocol is not SIP")
    pos = skip_lws(data, pos + 3, end)
    if pos >= end or data[pos] != ord("/"):
        raise BadMessage("Via: bad sent-protocol")
    pos = skip_lws(data, pos + 1, end)
    if pos + 3 > end or data[pos] != ord("2") or data[pos + 1] != ord(".") or data[pos + 2] != ord("0"):
        raise BadMessage("Via: the version is not 2.0")
    pos = skip_lws(data, pos + 3, end)
    if pos >= end or data[pos] != ord("/"):
        raise BadMessage("Via: bad sent-protocol")
    return skip_lws(data, pos + 1, end)


def scan_via(data: bytes, start: int, end: int, offsets: list[int]) -> int:
    """Scan one Via value into `offsets`; return the index of the following comma, or `end`.

    The elements of `offsets` are listed below. A pair is a start and an end index in `data`, and a
    start of -1 means that the part is absent.

    - 0-1: transport; 2-3: host, with brackets; 4: port number, or 0 for none
    - 5-6: branch; 7-8: received; 9-10: rport value; 15-16: maddr; 17-18: ttl
    - 11: end of the name `rport`; 19: start of the name `received`
    - 12: the first ';', or the end of the Via value if it has no parameters
    - 13: end of the Via value; 14: start of the Via value

    If rport has no value, elements 9 and 10 are equal. If it has no "=" either, element 11 equals
    them too.
    """
    i = skip_lws(data, start, end)
    offsets[14] = i
    i = _skip_via_protocol_and_version(data, i, end)
    offsets[0] = i
    while i < end and TOKEN_CHARS[data[i]]:
        i += 1
    offsets[1] = i
    # LWS must separate the transport from sent-by (via-parm in §25.1).
    if i == offsets[0] or i == end or not LWS_CHARS[data[i]]:
        raise BadMessage("Via: bad transport")
    i = skip_lws(data, i, end)
    offsets[2] = i
    i = scan_host(data, i, end)
    offsets[3] = i
    offsets[4] = 0
    offsets[13] = i
    i = skip_lws(data, i, end)
    if i < end and data[i] == ord(":"):
        offset = i = skip_lws(data, i + 1, end)
        port = 0
        limit = min(end, i + 11)
        while i < limit and 48 <= data[i] <= 57:
            port = port * 10 + (data[i] - 48)
            i += 1
        if not port < 65536 or i - offset > 10:
            raise BadMessage("A bad port")
        offsets[4] = port
        offsets[13] = i
        i = skip_lws(data, i, end)
    offsets[12] = offsets[13]
    offsets[5] = offsets[7] = offsets[9] = offsets[15] = offsets[17] = -1
    if i < end and data[i] == ord(";"):
        offsets[12] = i
        i = _scan_via_params(data, i, end, offsets)
    if i < end and data[i] != ord(","):
        raise BadMessage("Via: bad parameters")
    return i


def _scan_via_params(data: bytes, pos: int, end: int, offsets: list[int]) -> int:
    while pos < end and data[pos] == ord(";"):
        pos = scan_param(data, pos + 1, end, offsets)
        if offsets[20] == offsets[21]:
            continue
        name = packed_name_at(data, offsets[20], offsets[21], end)
        offsets[13] = offsets[21] if offsets[22] < 0 else offsets[23]
        slot = 0
        if name == _BRANCH_PARAM:
            slot = 5
        elif name == _RPORT_PARAM:
            slot = 9
            offsets[11] = offsets[21]
        elif name == _RECEIVED_PARAM:
            slot = 7
            offsets[19] = offsets[20]
        elif name == _MADDR_PARAM:
            slot = 15
        elif name == _TTL_PARAM:
            slot = 17
        if slot == 0:
            continue
        # A parameter that affects routing may appear only once and must have a value.
        if offsets[slot] >= 0:
            raise BadMessage("Via: a parameter twice")
        if offsets[22] >= 0 and offsets[22] < offsets[23]:
            offsets[slot] = offsets[22]
            offsets[slot + 1] = offsets[23]
        elif slot == 9:
            # RFC 3581 §3: rport without a value; some phones add "="
            offsets[9] = offsets[10] = offsets[21] if offsets[22] < 0 else offsets[23]
        elif slot != 5:  # an empty branch counts as absent, as before RFC 3261
            raise BadMessage("Via: a parameter without its value")
    return pos


def _scan_display_name(data: bytes, pos: int, end: int, offsets: list[int]) -> int:
    """Scan an optional display name; return the index of the '<' or of the addr-spec."""
    if data[pos] == ord('"'):
        offsets[1] = skip_quoted(data, pos, end)
        pos = skip_lws(data, offsets[1], end)
        if pos >= end or data[pos] != ord("<"):
            raise BadMessage("No <URI> after a display name")
        return pos
    offset = pos
    while offset < end and DISPLAY_NAME_CHARS[data[offset]]:
        offset += 1
    if offset < end and data[offset] == ord("<"):
        offsets[1] = offset
        return offset
    return pos


def scan_name_addr(data: bytes, start: int, end: int, offsets: list[int]) -> int:
    """Scan a name-addr or addr-spec and its parameters; return the next comma's index or `end`.

    The results are written to the elements of `offsets` listed below. A pair is a start and an end
    index in `data`. A start of -1 means that the part is absent; for an absent tag, the end is -1
    too.

    - 0-1: raw display name; 2-3: URI; 6-7: tag
    - 4: the first ';', or the end of the value if it has no parameters
    - 5: end of the value; 9: start of the value
    - 8: true if the URI is enclosed in <>
    - Contact only: 10-11: q; 12-13: expires; 14-15: +sip.instance; 16-17: reg-id
    """
    i = skip_lws(data, start, end)
    if i >= end:
        raise BadMessage("An address is missing")
    offsets[9] = i
    offsets[0] = offsets[1] = i
    if data[i] != ord("<"):
        i = _scan_display_name(data, i, end, offsets)
    offsets[8] = data[i] == ord("<")
    if offsets[8]:
        i += 1
    offsets[2] = i
    if offsets[8]:
        i = span_uri(data, i, end, URI_CHARS)
        offsets[3] = i
        if i >= end or data[i] != ord(">"):
            raise BadUri("Missing > after URI")
        i += 1
    else:
        # RFC 3261 §20: with a comma, question mark or semicolon in it, a URI must be in <>.
        while i < end and URI_CHARS[data[i]] and data[i] != ord(";") and data[i] != ord(","):
            if data[i] == ord("?"):
                raise BadUri("A URI with a question mark outside <>")
            i += 1
        offsets[3] = i
    skip_scheme(data, offsets[2], offsets[3])
    offsets[4] = offsets[5] = i
    offsets[6] = offsets[7] = offsets[10] = offsets[12] = offsets[14] = offsets[16] = -1
    i = skip_lws(data, i, end)
    if i < end and data[i] == ord(";"):
        offsets[4] = i
        i = _scan_address_params(data, i, end, offsets)
    if i < end and data[i] != ord(","):
        raise BadMessage("Unexpected text after an address")
    return i


def _scan_address_params(data: bytes, pos: int, end: int, offsets: list[int]) -> int:
    while pos < end and data[pos] == ord(";"):
        pos = scan_param(data, pos + 1, end, offsets)
        offset = offsets[20]
        if offset == offsets[21]:
            continue
        name = packed_name_at(data, offset, offsets[21], end)
        offsets[5] = offsets[21] if offsets[22] < 0 else offsets[23]
        slot = 0
        if name == _TAG_PARAM:
            slot = 6
            # CVE-2018-14767: a tag without a value.
            if offsets[22] < 0 or offsets[22] == offsets[23] or data[offsets[22]] == ord('"'):
                raise BadMessage("A tag without a value")
        elif name == _Q_PARAM:
            slot = 10
        elif name == _EXPIRES_PARAM:
            slot = 12
        elif name == 0 and equals_ignore_case(data, offset, offsets[21], b"+sip.instance"):
            slot = 14
        elif name == _REG_ID_PARAM:
            slot = 16
        if slot:
            if offsets[slot] >= 0:
                if slot == 6 and _second_tag_equals_first(data, offsets):
                    continue
                raise BadMessage("A parameter twice")
            offsets[slot] = offset if offsets[22] < 0 else offsets[22]
            offsets[slot + 1] = offset if offsets[22] < 0 else offsets[23]
    return pos


def _second_tag_equals_first(data: bytes, offsets: list[int]) -> bool:
    """Return True if a second `tag` parameter equals the first; some UAs, such as SIPp, repeat it."""
    length = offsets[7] - offsets[6]
    if offsets[23] - offsets[22] != length:
        return False
    i = 0
    while i < length and data[offsets[6] + i] == data[offsets[22] + i]:
        i += 1
    return i == length


def scan_cseq(data: bytes, start: int, end: int, offsets: list[int]) -> int:
    """Scan a CSeq value (RFC 3261 §20.16) into `offsets`. Index 0 gets the sequence number, and
    indexes 1 and 2 the start and end of the method.
    """
    digits_end = start
    number = 0
    while digits_end < end and 48 <= data[digits_end] <= 57 and digits_end - start < 10:
        number = number * 10 + (data[digits_end] - 48)
        digits_end += 1
    method_start = i = skip_lws(data, digits_end, end)
    while i < end and TOKEN_CHARS[data[i]]:
        i += 1
    if digits_end == start or number > _MAX_CSEQ or method_start == digits_end or i == method_start or i != end:
        raise BadMessage("CSeq: not a number below 2^31 and a method")
    offsets[0] = number
    offsets[1] = method_start
    offsets[2] = i
    return 0


def scan_single_address(data: bytes, start: int, end: int, offsets: list[int]) -> int:
    """Scan a value that must hold exactly one address, as in From and To; return `end`."""
    try:
        if scan_name_addr(data, start, end, offsets) == end:
            return end
    except BadMessage:
        if _scan_display_name_with_comma(data, start, end, offsets):
            return end
        raise
    raise BadMessage("more than one address")


def _scan_display_name_with_comma(data: bytes, start: int, end: int, offsets: list[int]) -> bool:
    """Scan `Smith, John <URI>`, whose unquoted display name has a comma; True on success."""
    i = start
    while i < end and data[i] != ord("<"):
        if data[i] == ord('"') or data[i] == ord("@"):
            return False
        i += 1
    if i == end or scan_name_addr(data, i, end, offsets) != end:
        return False
    offsets[0] = offsets[9] = start
    offsets[1] = i
    return True


def _scan_from_or_to(data: bytes, start: int, end: int, offsets: list[int]) -> int:
    """Scan a From or To value, and check that it has one address and a short enough tag."""
    if scan_name_addr(data, start, end, offsets) != end:
        raise BadMessage("more than one address")
    return _check_tag_length(offsets)


def _check_tag_length(offsets: list[int]) -> int:
    if offsets[6] >= 0 and offsets[7] - offsets[6] > _MAX_TAG_BYTES:
        raise BadMessage("the tag is too long")
    return 0


def scan_from_and_to(
    data: bytes,
    from_start: int,
    from_end: int,
    from_offsets: list[int],
    to_start: int,
    to_end: int,
    to_offsets: list[int],
) -> int:
    """Scan the From and To values into `from_offsets` and `to_offsets`, as `scan_name_addr` does."""
    try:
        _scan_from_or_to(data, from_start, from_end, from_offsets)
        _scan_from_or_to(data, to_start, to_end, to_offsets)
    except BadMessage:
        _scan_from_or_to_lenient(data, from_start, from_end, from_offsets, "From")
        _scan_from_or_to_lenient(data, to_start, to_end, to_offsets, "To")
    return 0


def _scan_from_or_to_lenient(data: bytes, start: int, end: int, offsets: list[int], name: str) -> int:
    """Scan a From or To value, also accepting an unquoted display name that contains a comma.

    If the value is invalid, the BadMessage error starts with the header name `name`.
    """
    try:
        scan_single_address(data, start, end, offsets)
        _check_tag_length(offsets)
    except BadMessage as error:
        raise BadMessage(f"{name}: {error.reason}", error.status) from None
    return 0
