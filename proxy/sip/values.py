"""Scanners that locate the parts of Via, name-addr and CSeq values (RFC 3261 §20).

They follow the conventions of `grammar` and copy nothing. `offsets` is an array of 24; the last
four describe the current parameter.
"""

from __future__ import annotations

import cython

from proxy.errors import BadMessage, BadUri
from proxy.limits import bounds

if not cython.compiled:
    from proxy.sip.grammar import (
        DISPLAY,
        HOST,
        LWS,
        PARAM,
        TOKEN,
        URI,
        equals_ignore_case,
        packed_name_at,
        scan_host,
        scan_param,
        skip_lws,
        skip_quoted,
        skip_scheme,
        span_host,
        span_param,
        span_uri,
        word_at,
    )

_MAX_CSEQ = bounds.MAX_CSEQ
_MAX_TAG_BYTES = bounds.TAG_BYTES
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
# Common spellings, including the preceding delimiter, to be compared as one 64-bit word.
_BRANCH_PREFIX = int.from_bytes(b";branch=", "little")
_RPORT_PREFIX = int.from_bytes(b";rport", "little")
_RECEIVED_PREFIX = int.from_bytes(b";receive", "little")
_TAG_PREFIX = int.from_bytes(b";tag=", "little")
_SIP_URI = int.from_bytes(b"<sip:", "little")
_FIVE_BYTE_MASK = 0xFFFFFFFFFF  # mask for five bytes of a word


def _scan_protocol(p: bytes, i: int, end: int) -> int:
    """Return the index after `SIP / 2.0 /` and white space (RFC 3261 §25.1 sent-protocol)."""
    if i + 8 < end and word_at(p, i) == _VIA_PROTOCOL_PREFIX and TOKEN[p[i + 8]]:
        return i + 8
    if not equals_ignore_case(p, i, min(i + 3, end), b"sip"):
        raise BadMessage("Via: the protocol is not SIP")
    i = skip_lws(p, i + 3, end)
    if i >= end or p[i] != ord("/"):
        raise BadMessage("Via: bad sent-protocol")
    i = skip_lws(p, i + 1, end)
    if i + 3 > end or p[i] != ord("2") or p[i + 1] != ord(".") or p[i + 2] != ord("0"):
        raise BadMessage("Via: the version is not 2.0")
    i = skip_lws(p, i + 3, end)
    if i >= end or p[i] != ord("/"):
        raise BadMessage("Via: bad sent-protocol")
    return skip_lws(p, i + 1, end)


def scan_via(p: bytes, start: int, end: int, offsets: list[int]) -> int:
    """Scan one Via value into `offsets`; return the index of the following comma, or `end`.

    Indexes of `offsets`: 0-1 transport, 2-3 host (with brackets), 4 port (0: none), 5-6 branch, 7-8
    received, 9-10 rport value, 11 end of the rport name, 12 the first ';' (or the end of the
    value), 13 end of the value, 14 its start, 15-16 maddr, 17-18 ttl, 19 start of the received
    name. A start of -1 means absent. For rport without a value, 9 equals 10; without "=", 11 is
    equal too.
    """
    i = skip_lws(p, start, end)
    offsets[14] = i
    after = _scan_via_fast(p, i, end, offsets)
    if after >= 0:
        return after
    i = _scan_protocol(p, i, end)
    offsets[0] = i
    while i < end and TOKEN[p[i]]:
        i += 1
    offsets[1] = i
    # LWS must separate the transport from sent-by (via-parm in §25.1).
    if i == offsets[0] or i == end or not LWS[p[i]]:
        raise BadMessage("Via: bad transport")
    i = skip_lws(p, i, end)
    offsets[2] = i
    i = scan_host(p, i, end)
    offsets[3] = i
    offsets[4] = 0
    offsets[13] = i
    i = skip_lws(p, i, end)
    if i < end and p[i] == ord(":"):
        offset = i = skip_lws(p, i + 1, end)
        port = 0
        last = min(end, i + 11)
        while i < last and 48 <= p[i] <= 57:
            port = port * 10 + (p[i] - 48)
            i += 1
        if not port < 65536 or i - offset > 10:
            raise BadMessage("A bad port")
        offsets[4] = port
        offsets[13] = i
        i = skip_lws(p, i, end)
    offsets[12] = offsets[13]
    offsets[5] = offsets[7] = offsets[9] = offsets[15] = offsets[17] = -1
    if i < end and p[i] == ord(";"):
        offsets[12] = i
        i = _scan_via_params(p, i, end, offsets)
    if i < end and p[i] != ord(","):
        raise BadMessage("Via: bad parameters")
    return i


def _scan_via_fast(p: bytes, i: int, end: int, offsets: list[int]) -> int:
    """Fast path of `scan_via` for a typical Via; return -1 if the full scan is needed."""
    if i + 16 > end or word_at(p, i) != _VIA_PROTOCOL_PREFIX or p[i + 11] != ord(" "):
        return -1
    if not (TOKEN[p[i + 8]] and TOKEN[p[i + 9]] and TOKEN[p[i + 10]]):
        return -1
    offsets[0] = i + 8
    offsets[1] = i + 11
    offsets[2] = i + 12
    i = span_host(p, i + 12, end, HOST)
    if i == offsets[2]:
        return -1
    offsets[3] = i
    port = 0
    if i < end and p[i] == ord(":"):
        offset = i = i + 1
        while i < end and 48 <= p[i] <= 57 and i - offset < 5:
            port = port * 10 + (p[i] - 48)
            i += 1
        if i == offset or port > 65535:
            return -1
    offsets[4] = port
    offsets[12] = i
    offsets[5] = offsets[7] = offsets[9] = offsets[15] = offsets[17] = -1
    while 0 <= i < end and p[i] == ord(";"):
        i = _scan_via_param_fast(p, i, end, offsets)
    if i < 0 or (i < end and p[i] != ord(",")):
        return -1
    offsets[13] = i
    return i


def _scan_via_param_fast(p: bytes, i: int, end: int, offsets: list[int]) -> int:
    """Fast path for scanning a Via parameter that starts with `;branch=`, `;rport` or `;received=`.

    Return the index after the parameter. Return -1 if the full scan is needed, because the
    parameter has another name or spelling or is a repeat.
    """
    if i + 8 <= end and word_at(p, i) == _BRANCH_PREFIX:
        slot = 5
        offset = i + 8
    elif i + 6 <= end and word_at(p, i - 2) >> 16 == _RPORT_PREFIX:
        slot = 9
        offset = i + 6
        offsets[11] = offset
        if offset == end or p[offset] == ord(";") or p[offset] == ord(","):
            if offsets[9] >= 0:
                return -1
            offsets[9] = offsets[10] = offset
            return offset
        if p[offset] != ord("="):
            return -1
        offset += 1
    elif i + 10 <= end and word_at(p, i) == _RECEIVED_PREFIX and p[i + 8] == ord("d"):
        if p[i + 9] != ord("="):
            return -1
        slot = 7
        offsets[19] = i + 1
        offset = i + 10
    else:
        return -1
    after = span_param(p, offset, end, PARAM)
    if after == offset or offsets[slot] >= 0:
        return -1
    offsets[slot] = offset
    offsets[slot + 1] = after
    return after


def _scan_via_params(p: bytes, i: int, end: int, offsets: list[int]) -> int:
    while i < end and p[i] == ord(";"):
        i = scan_param(p, i + 1, end, offsets)
        if offsets[20] == offsets[21]:
            continue
        name = packed_name_at(p, offsets[20], offsets[21], end)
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
    return i


def _scan_display(p: bytes, i: int, end: int, offsets: list[int]) -> int:
    """Scan an optional display name; return the index of the '<' or of the addr-spec."""
    if p[i] == ord('"'):
        offsets[1] = skip_quoted(p, i, end)
        i = skip_lws(p, offsets[1], end)
        if i >= end or p[i] != ord("<"):
            raise BadMessage("No <URI> after a display name")
        return i
    offset = i
    while offset < end and DISPLAY[p[offset]]:
        offset += 1
    if offset < end and p[offset] == ord("<"):
        offsets[1] = offset
        return offset
    return i


def scan_name_addr(p: bytes, start: int, end: int, offsets: list[int]) -> int:
    """Scan a name-addr or addr-spec and its parameters; return the next comma's index or `end`.

    Indexes of `offsets`: 0-1 raw display name, 2-3 URI, 4 the first ';' (or the end of the value),
    5 end of the value, 6-7 tag, 8 true if in <>, 9 start of the value. For a Contact: 10-11 q,
    12-13 expires, 14-15 +sip.instance, 16-17 reg-id. A start of -1 means absent; an absent tag also
    ends at -1.
    """
    i = skip_lws(p, start, end)
    if i >= end:
        raise BadMessage("An address is missing")
    if _scan_name_addr_fast(p, i, end, offsets):
        return end
    offsets[9] = i
    offsets[0] = offsets[1] = i
    if p[i] != ord("<"):
        i = _scan_display(p, i, end, offsets)
    offsets[8] = p[i] == ord("<")
    if offsets[8]:
        i += 1
    offsets[2] = i
    if offsets[8]:
        i = span_uri(p, i, end, URI)
        offsets[3] = i
        if i >= end or p[i] != ord(">"):
            raise BadUri("Missing > after URI")
        i += 1
    else:
        # RFC 3261 §20: with a comma, question mark or semicolon in it, a URI must be in <>.
        while i < end and URI[p[i]] and p[i] != ord(";") and p[i] != ord(","):
            if p[i] == ord("?"):
                raise BadUri("A URI with a question mark outside <>")
            i += 1
        offsets[3] = i
    skip_scheme(p, offsets[2], offsets[3])
    offsets[4] = offsets[5] = i
    offsets[6] = offsets[7] = offsets[10] = offsets[12] = offsets[14] = offsets[16] = -1
    i = skip_lws(p, i, end)
    if i < end and p[i] == ord(";"):
        offsets[4] = i
        i = _scan_address_params(p, i, end, offsets)
    if i < end and p[i] != ord(","):
        raise BadMessage("Unexpected text after an address")
    return i


def _scan_name_addr_fast(p: bytes, i: int, end: int, offsets: list[int]) -> bool:
    """Fast path of `scan_name_addr` for `"Name" <sip:URI>;tag=...`; False if it does not apply.

    The display name and the tag are optional.
    """
    offsets[9] = offsets[0] = offsets[1] = i
    if p[i] == ord('"'):
        offset = i + 1
        while offset < end and p[offset] != ord('"') and p[offset] != ord("\\"):
            offset += 1
        if offset == end or p[offset] != ord('"'):
            return False
        offsets[1] = i = offset + 1
        if i < end and p[i] == ord(" "):
            i += 1
    if i + 8 > end or word_at(p, i) & _FIVE_BYTE_MASK != _SIP_URI:
        return False
    offsets[8] = True
    offsets[2] = i + 1
    i = span_uri(p, i + 5, end, URI)
    if i == end or p[i] != ord(">") or i == offsets[2] + 4:
        return False
    offsets[3] = i
    i += 1
    offsets[4] = offsets[5] = i
    offsets[6] = offsets[7] = offsets[10] = offsets[12] = offsets[14] = offsets[16] = -1
    if i == end:
        return True
    if i + 6 > end or word_at(p, i - 3) >> 24 != _TAG_PREFIX:
        return False
    offsets[6] = i + 5
    i = span_param(p, i + 5, end, PARAM)
    offsets[5] = offsets[7] = i
    return i == end


def _scan_address_params(p: bytes, i: int, end: int, offsets: list[int]) -> int:
    while i < end and p[i] == ord(";"):
        i = scan_param(p, i + 1, end, offsets)
        offset = offsets[20]
        if offset == offsets[21]:
            continue
        name = packed_name_at(p, offset, offsets[21], end)
        offsets[5] = offsets[21] if offsets[22] < 0 else offsets[23]
        slot = 0
        if name == _TAG_PARAM:
            slot = 6
            # CVE-2018-14767: a tag without a value.
            if offsets[22] < 0 or offsets[22] == offsets[23] or p[offsets[22]] == ord('"'):
                raise BadMessage("A tag without a value")
        elif name == _Q_PARAM:
            slot = 10
        elif name == _EXPIRES_PARAM:
            slot = 12
        elif name == 0 and equals_ignore_case(p, offset, offsets[21], b"+sip.instance"):
            slot = 14
        elif name == _REG_ID_PARAM:
            slot = 16
        if slot:
            if offsets[slot] >= 0:
                if slot == 6 and _is_duplicate_tag(p, offsets):
                    continue
                raise BadMessage("A parameter twice")
            offsets[slot] = offset if offsets[22] < 0 else offsets[22]
            offsets[slot + 1] = offset if offsets[22] < 0 else offsets[23]
    return i


def _is_duplicate_tag(p: bytes, offsets: list[int]) -> bool:
    """Return True if a second `tag` parameter equals the first; some UAs, such as SIPp, repeat
    it.
    """
    length = offsets[7] - offsets[6]
    if offsets[23] - offsets[22] != length:
        return False
    i = 0
    while i < length and p[offsets[6] + i] == p[offsets[22] + i]:
        i += 1
    return i == length


def scan_cseq(p: bytes, start: int, end: int, offsets: list[int]) -> int:
    """Scan a CSeq value (RFC 3261 §20.16) into `offsets`. Index 0 gets the sequence number, and
    indexes 1 and 2 the start and end of the method.
    """
    after = start
    number = 0
    while after < end and 48 <= p[after] <= 57 and after - start < 10:
        number = number * 10 + (p[after] - 48)
        after += 1
    method = i = skip_lws(p, after, end)
    while i < end and TOKEN[p[i]]:
        i += 1
    if after == start or number > _MAX_CSEQ or method == after or i == method or i != end:
        raise BadMessage("CSeq: not a number below 2^31 and a method")
    offsets[0] = number
    offsets[1] = method
    offsets[2] = i
    return 0


def scan_single_address(p: bytes, start: int, end: int, offsets: list[int]) -> int:
    """Scan a value that must hold exactly one address, as in From and To; return `end`."""
    try:
        if scan_name_addr(p, start, end, offsets) == end:
            return end
    except BadMessage:
        if _scan_comma_display_name(p, start, end, offsets):
            return end
        raise
    raise BadMessage("more than one address")


def _scan_comma_display_name(p: bytes, start: int, end: int, offsets: list[int]) -> bool:
    """Scan `Smith, John <URI>`, whose unquoted display name has a comma; True on success."""
    i = start
    while i < end and p[i] != ord("<"):
        if p[i] == ord('"') or p[i] == ord("@"):
            return False
        i += 1
    if i == end or scan_name_addr(p, i, end, offsets) != end:
        return False
    offsets[0] = offsets[9] = start
    offsets[1] = i
    return True


def _scan_from_or_to(p: bytes, start: int, end: int, offsets: list[int]) -> int:
    """Scan a From or To value, and check that it has one address and a short enough tag."""
    if scan_name_addr(p, start, end, offsets) != end:
        raise BadMessage("more than one address")
    return _check_tag(offsets)


def _check_tag(offsets: list[int]) -> int:
    if offsets[6] >= 0 and offsets[7] - offsets[6] > _MAX_TAG_BYTES:
        raise BadMessage("the tag is too long")
    return 0


def scan_from_and_to(
    p: bytes,
    from_start: int,
    from_end: int,
    from_offsets: list[int],
    to_start: int,
    to_end: int,
    to_offsets: list[int],
) -> int:
    """Scan the From and To values into `from_offsets` and `to_offsets`, as `scan_name_addr`
    does.
    """
    try:
        _scan_from_or_to(p, from_start, from_end, from_offsets)
        _scan_from_or_to(p, to_start, to_end, to_offsets)
    except BadMessage:
        _scan_from_or_to_lenient(p, from_start, from_end, from_offsets, "From")
        _scan_from_or_to_lenient(p, to_start, to_end, to_offsets, "To")
    return 0


def _scan_from_or_to_lenient(p: bytes, start: int, end: int, offsets: list[int], name: str) -> int:
    """Scan a From or To value, also accepting an unquoted display name that contains a comma.

    If the value is invalid, the BadMessage error starts with the header name `name`.
    """
    try:
        scan_single_address(p, start, end, offsets)
        _check_tag(offsets)
    except BadMessage as error:
        raise BadMessage(f"{name}: {error.reason}", error.status) from None
    return 0
