"""Parsers and classes for Via, name-addr, Contact and Route values (RFC 3261 §20)."""

from __future__ import annotations

import cython

from proxy.errors import BadMessage
from proxy.limits import bounds

if not cython.compiled:
    from proxy.sip.grammar import (
        equals_ignore_case,
        find_byte,
        scan_number,
        scan_param,
        skip_lws,
        skip_quoted,
        slice_bytes,
    )
    from proxy.sip.values import scan_name_addr, scan_single_address, scan_via

_MAX_EXPIRES = bounds.MAX_EXPIRES_SECONDS
_MAX_CONTACTS = bounds.MAX_CONTACTS_PER_REGISTER
_MAX_ROUTES = bounds.MAX_ROUTE_HEADER_VALUES
_EXPIRES_IF_MALFORMED = 3600  # RFC 3261 §20.19, and §20.10 for the parameter


def find_param(params: bytes, name: bytes) -> bytes | None:
    """Return a header parameter's unquoted value; None if absent, b"" if it has no value."""
    p = params
    if not cython.compiled:
        p = params + b"\0"
        offsets = [0] * 24
    end = len(params)
    lower_name = name.lower()
    i = 0
    while i < end:
        i = scan_param(p, i, end, offsets)
        if equals_ignore_case(p, offsets[20], offsets[21], lower_name):
            return b"" if offsets[22] < 0 else unquote(params[offsets[22] : offsets[23]])
        i += 1
    return None


def unquote(text: bytes) -> bytes:
    """Unquote and unescape a quoted-string (RFC 3261 §25.1); return other text unchanged."""
    if len(text) == 0 or text[0] != ord('"'):
        return text
    text = text[1:-1]
    if find_byte(text, 0, len(text), ord("\\")) < 0:
        return text
    pieces = []
    i = 0
    while i < len(text):
        if text[i] == ord("\\"):
            i += 1
        pieces.append(text[i : i + 1])
        i += 1
    return b"".join(pieces)


def quote_string(text: bytes) -> bytes:
    """Return `text` as a quoted-string (RFC 3261 §25.1)."""
    if find_byte(text, 0, len(text), ord("\\")) >= 0 or find_byte(text, 0, len(text), ord('"')) >= 0:
        text = text.replace(b"\\", b"\\\\").replace(b'"', b'\\"')
    return b'"' + text + b'"'


@cython.no_gc
@cython.freelist(64)
@cython.cclass
class Via:
    """A parsed Via header value (RFC 3261 §20.42, RFC 3581)."""

    __slots__ = (
        "branch",
        "host",
        "host_is_v6",
        "maddr",
        "params",
        "port",
        "protocol",
        "raw",
        "received",
        "rport",
        "transport",
        "ttl",
    )

    raw: bytes
    protocol: bytes
    transport: bytes
    host: bytes
    host_is_v6: bool
    port: int
    branch: bytes
    received: bytes
    rport: int
    maddr: bytes
    ttl: int
    params: bytes

    def param(self, name: bytes) -> bytes | None:
        """Return a Via parameter's value; None if absent, b"" if it has no value."""
        return find_param(self.params, name)

    @property
    def hostport(self) -> bytes:
        """The sent-by value: the host, in brackets if IPv6, with the port if there is one."""
        host = b"[" + self.host + b"]" if self.host_is_v6 else self.host
        return b"%b:%d" % (host, self.port) if self.port else host

    def __repr__(self) -> str:
        return f"Via({self.raw!r})"


def parse_via(value: bytes) -> Via:
    """Parse exactly one Via value; raise BadMessage if it is missing, repeated or malformed."""
    p = value
    if not cython.compiled:
        p = value + b"\0"
        offsets = [0] * 24
    if scan_via(p, 0, len(value), offsets) != len(value):
        raise BadMessage("Via: more than one value")
    return _via_from_offsets(value, offsets)


def _via_from_offsets(data: bytes, offsets: list[int]) -> Via:
    """Build a `Via` from the offsets that `scan_via` found in `data`."""
    via = Via.__new__(Via)
    via.raw = slice_bytes(data, offsets[14], offsets[13])
    via.protocol = b"SIP/2.0"
    transport = slice_bytes(data, offsets[0], offsets[1])
    via.transport = b"UDP" if transport == b"UDP" else transport.upper()
    via.host_is_v6 = data[offsets[2]] == ord("[")
    host = (
        slice_bytes(data, offsets[2] + 1, offsets[3] - 1)
        if via.host_is_v6
        else slice_bytes(data, offsets[2], offsets[3])
    )
    via.host = host.lower().replace(b":::", b"::") if via.host_is_v6 else host.lower()
    via.port = offsets[4]
    via.branch = slice_bytes(data, offsets[5], offsets[6]) if offsets[5] >= 0 else b""
    via.received = _normalize_address(slice_bytes(data, offsets[7], offsets[8])) if offsets[7] >= 0 else b""
    via.maddr = _normalize_address(slice_bytes(data, offsets[15], offsets[16])) if offsets[15] >= 0 else b""
    via.params = slice_bytes(data, offsets[12] + 1, offsets[13])
    via.rport = _parse_number_param(data, offsets[9], offsets[10], 65535, "Via: bad rport")
    via.ttl = _parse_number_param(data, offsets[17], offsets[18], 255, "Via: bad ttl")
    return via


def _parse_number_param(data: bytes, start: int, end: int, limit: int, error_text: str) -> int:
    if start < 0:
        return -1
    if start == end:
        return 0
    p = data
    if not cython.compiled:
        p = data + b"\0"
    number = scan_number(p, start, end, limit)
    if number < 0:
        raise BadMessage(error_text)
    return number


def _normalize_address(text: bytes) -> bytes:
    """Normalise a `received` or `maddr` value, whose IPv6 brackets are optional (RFC 5118 §4.5)."""
    if text[:1] == b"[" and text[-1:] == b"]":
        text = text[1:-1]
    return text.lower().replace(b":::", b"::")


@cython.no_gc
@cython.freelist(64)
@cython.cclass
class NameAddr:
    """A parsed From, To or Route value: display name, URI and parameters (RFC 3261 §20.10)."""

    __slots__ = (
        "_display_end",
        "_display_start",
        "_end",
        "_params_start",
        "_start",
        "_tag_end",
        "_tag_start",
        "_text",
        "bracketed",
        "uri",
    )

    uri: bytes
    bracketed: bool
    _text: bytes  # the header value; the following fields are offsets into it
    _start: int
    _end: int
    _display_start: int
    _display_end: int
    _params_start: int
    _tag_start: int
    _tag_end: int

    @property
    def raw(self) -> bytes:
        """The complete value as received, including parameters."""
        return slice_bytes(self._text, self._start, self._end)

    @property
    def params(self) -> bytes:
        """The header parameters: the text after the first ';' that follows the URI."""
        return slice_bytes(self._text, self._params_start, self._end)

    @property
    def tag(self) -> bytes:
        """The tag parameter, or b"" if there is none."""
        return slice_bytes(self._text, self._tag_start, self._tag_end)

    @property
    def _raw_display_name(self) -> bytes:
        """The display name as received, including any quotes."""
        return slice_bytes(self._text, self._display_start, self._display_end)

    @property
    def display(self) -> bytes:
        """The unquoted display name, or b"" if there is none."""
        if self._display_start >= self._display_end:
            return b""
        return unquote(slice_bytes(self._text, self._display_start, self._display_end).strip())

    def param(self, name: bytes) -> bytes | None:
        """Return the value of a header parameter such as `tag`. The result is None if the parameter
        is absent, and b"" if it has no value.
        """
        return find_param(self.params, name)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.raw!r})"


def rewrite_name_addr(addr: NameAddr, display: bytes | None, uri: bytes | None) -> bytes:
    """Format a name-addr with a new display name or URI, keeping its parameters.

    None keeps the existing part, and a `display` of b"" removes the display name.
    """
    display_name = addr._raw_display_name.strip() if display is None else quote_string(display) if display else b""
    value = display_name + b" " if display_name else b""
    value += b"<" + (addr.uri if uri is None else uri) + b">"
    return value + b";" + addr.params if addr.params else value


@cython.no_gc
@cython.cclass
class ContactValue(NameAddr):
    """A parsed Contact value: `*`, or an address with its registrar parameters (RFC 3261 §20.10)."""

    __slots__ = ("expires", "instance", "is_wildcard", "q", "reg_id")

    is_wildcard: bool
    q: int
    expires: int
    instance: bytes
    reg_id: int


def _fill_name_addr(name_addr: NameAddr, data: bytes, offsets: list[int]) -> int:
    name_addr._text = data
    name_addr._start = offsets[9]
    name_addr._end = offsets[5]
    name_addr._display_start = offsets[0]
    name_addr._display_end = offsets[1]
    name_addr._params_start = offsets[4] + 1
    name_addr._tag_start = offsets[6]
    name_addr._tag_end = offsets[7]
    name_addr.uri = slice_bytes(data, offsets[2], offsets[3])
    name_addr.bracketed = offsets[8] != 0
    return 0


def parse_name_addr(value: bytes) -> NameAddr:
    """Parse a single name-addr, as in From or To; raise BadMessage if a second one follows."""
    p = value
    if not cython.compiled:
        p = value + b"\0"
        offsets = [0] * 24
    scan_single_address(p, 0, len(value), offsets)
    name_addr = NameAddr.__new__(NameAddr)
    _fill_name_addr(name_addr, value, offsets)
    return name_addr


def parse_routes(values: list[bytes]) -> list[NameAddr]:
    """Parse all values of Route, Record-Route or Path lines, in order (RFC 3261 §20.34)."""
    name_addrs: list[NameAddr] = []
    for value in values:
        p = value
        if not cython.compiled:
            p = value + b"\0"
            offsets = [0] * 24
        end = len(value)
        i = 0
        while i <= end:
            i = scan_name_addr(p, i, end, offsets) + 1
            name_addr = NameAddr.__new__(NameAddr)
            _fill_name_addr(name_addr, value, offsets)
            # Without <>, it is ambiguous whether ;lr belongs to the URI or to the header.
            if not name_addr.bracketed:
                raise BadMessage("A route that is not in <>")
            if len(name_addrs) == _MAX_ROUTES:
                raise BadMessage("Too many routes")
            name_addrs.append(name_addr)
    return name_addrs


def parse_contacts(values: list[bytes]) -> list[ContactValue]:
    """Parse all values of Contact lines, in order; `*` must be alone (RFC 3261 §10.2.2)."""
    contact_values: list[ContactValue] = []
    has_wildcard = False
    for value in values:
        p = value
        if not cython.compiled:
            p = value + b"\0"
            offsets = [0] * 24
        end = len(value)
        i = 0
        while i <= end:
            i = skip_lws(p, i, end)
            if i < end and p[i] == ord("*") and skip_lws(p, i + 1, end) == end:
                has_wildcard = True
                contact_values.append(_wildcard_contact())
                break
            i = scan_name_addr(p, i, end, offsets) + 1
            if len(contact_values) == _MAX_CONTACTS:
                raise BadMessage("Contact: too many")
            contact_values.append(_contact_from_offsets(value, p, offsets))
    if has_wildcard and len(contact_values) > 1:
        raise BadMessage("Contact: * is not alone")
    return contact_values


def contact_uri(value: bytes) -> bytes:
    """Return the URI of the first value in a Contact line; b"" if it is malformed or `*`."""
    p = value
    if not cython.compiled:
        p = value + b"\0"
        offsets = [0] * 24
    try:
        scan_name_addr(p, 0, len(value), offsets)
    except BadMessage:
        return b""
    return slice_bytes(value, offsets[2], offsets[3])


def _wildcard_contact() -> ContactValue:
    contact_value = ContactValue.__new__(ContactValue)
    contact_value._text = b"*"
    contact_value._start = contact_value._display_start = contact_value._display_end = contact_value._tag_start = (
        contact_value._tag_end
    ) = 0
    contact_value._end = contact_value._params_start = 1
    contact_value.uri = contact_value.instance = b""
    contact_value.is_wildcard = True
    contact_value.bracketed = False
    contact_value.q = contact_value.expires = contact_value.reg_id = -1
    return contact_value


def _contact_from_offsets(data: bytes, buffer: bytes, offsets: list[int]) -> ContactValue:
    contact_value = ContactValue.__new__(ContactValue)
    _fill_name_addr(contact_value, data, offsets)
    contact_value.is_wildcard = False
    contact_value.q = _parse_q_value(slice_bytes(data, offsets[10], offsets[11])) if offsets[10] >= 0 else -1
    contact_value.expires = -1
    if offsets[12] >= 0:
        contact_value.expires = _parse_quoted_number(buffer, offsets[12], offsets[13], _MAX_EXPIRES)
        if contact_value.expires < 0:
            contact_value.expires = _EXPIRES_IF_MALFORMED
    contact_value.instance = unquote(slice_bytes(data, offsets[14], offsets[15])) if offsets[14] >= 0 else b""
    # RFC 5626 §9: 1 to 2^31-1; any other value does not identify a flow.
    contact_value.reg_id = (
        _parse_quoted_number(buffer, offsets[16], offsets[17], 2147483647) if offsets[16] >= 0 else -1
    )
    return contact_value


def _parse_quoted_number(data: bytes, start: int, end: int, limit: int) -> int:
    """Parse a numeric parameter value, which some phones quote; return -1 if invalid."""
    if end - start > 2 and data[start] == ord('"'):
        return scan_number(data, start + 1, end - 1, limit)
    return scan_number(data, start, end, limit)


def _parse_q_value(text: bytes) -> int:
    """Parse a qvalue (RFC 3261 §25.1) into thousandths, tolerating `.5` and `"0.5"`; -1 if invalid."""
    integer, _, fraction = text.strip(b'"').partition(b".")
    if not (integer + fraction).isdigit() or len(text) > 16:
        return -1
    q = int(integer or b"0") * 1000 + int((fraction + b"000")[:3])
    return q if q <= 1000 else -1


def parse_expires(value: bytes) -> int:
    """Parse an Expires value in seconds; a malformed one counts as 3600 (RFC 3261 §20.19)."""
    p = value
    number = scan_number(p, 0, len(value), _MAX_EXPIRES)
    return _EXPIRES_IF_MALFORMED if number < 0 else number


def split_commas(value: bytes) -> list[bytes]:
    """Split a header line at commas outside quotes and <>, and strip each value."""
    p = value
    end = len(value)
    values: list[bytes] = []
    start = i = 0
    in_brackets = False
    if find_byte(p, 0, end, ord(",")) < 0 and find_byte(p, 0, end, ord('"')) < 0:
        value = value.strip()  # fast path: a single value
        return [value] if value else []
    while i < end:
        if p[i] == ord('"') and not in_brackets:
            i = skip_quoted(p, i, end)
            continue
        if p[i] == ord("<"):
            in_brackets = True
        elif p[i] == ord(">"):
            in_brackets = False
        elif p[i] == ord(",") and not in_brackets:
            values.append(value[start:i].strip())
            start = i + 1
        i += 1
    values.append(value[start:].strip())
    return [part for part in values if part]
