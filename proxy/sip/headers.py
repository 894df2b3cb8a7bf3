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
_MAX_CONTACTS = bounds.CONTACTS_PER_REGISTER
_MAX_ROUTES = bounds.MAX_ROUTES
EXPIRES_IF_MALFORMED = 3600  # RFC 3261 §20.19, and §20.10 for the parameter


def find_param(params: bytes, name: bytes) -> bytes | None:
    """Return a header parameter's unquoted value; None if absent, b"" if it has no value."""
    p = params
    if not cython.compiled:
        p = params + b"\0"
        out = [0] * 24
    end = len(params)
    wanted = name.lower()
    i = 0
    while i < end:
        i = scan_param(p, i, end, out)
        if equals_ignore_case(p, out[20], out[21], wanted):
            return b"" if out[22] < 0 else unquote(params[out[22] : out[23]])
        i += 1
    return None


def unquote(text: bytes) -> bytes:
    """Unquote and unescape a quoted-string (RFC 3261 §25.1); return other text unchanged."""
    if text[:1] != b'"':
        return text
    text = text[1:-1]
    if b"\\" not in text:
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
    return b'"' + text.replace(b"\\", b"\\\\").replace(b'"', b'\\"') + b'"'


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
        out = [0] * 24
    if scan_via(p, 0, len(value), out) != len(value):
        raise BadMessage("Via: more than one value")
    return _via_from_offsets(value, out)


def _via_from_offsets(data: bytes, out: list[int]) -> Via:
    """Build a `Via` from the offsets that `scan_via` found in `data`."""
    made = Via.__new__(Via)
    made.raw = slice_bytes(data, out[14], out[13])
    made.protocol = b"SIP/2.0"
    transport = slice_bytes(data, out[0], out[1])
    made.transport = b"UDP" if transport == b"UDP" else transport.upper()
    made.host_is_v6 = data[out[2]] == ord("[")
    host = (
        slice_bytes(data, out[2] + 1, out[3] - 1)
        if made.host_is_v6
        else slice_bytes(data, out[2], out[3])
    )
    made.host = host.lower().replace(b":::", b"::") if made.host_is_v6 else host.lower()
    made.port = out[4]
    made.branch = slice_bytes(data, out[5], out[6]) if out[5] >= 0 else b""
    made.received = _normalize_address(slice_bytes(data, out[7], out[8])) if out[7] >= 0 else b""
    made.maddr = _normalize_address(slice_bytes(data, out[15], out[16])) if out[15] >= 0 else b""
    made.params = slice_bytes(data, out[12] + 1, out[13])
    made.rport = _parse_number_param(data, out[9], out[10], 65535, "Via: bad rport")
    made.ttl = _parse_number_param(data, out[17], out[18], 255, "Via: bad ttl")
    return made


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
    def _display(self) -> bytes:
        """The display name as received, including any quotes."""
        return slice_bytes(self._text, self._display_start, self._display_end)

    @property
    def display(self) -> bytes:
        """The unquoted display name, or b"" if there is none."""
        return unquote(self._display.strip())

    def param(self, name: bytes) -> bytes | None:
        """Return a header parameter's value; None if absent, b"" if it has no value."""
        return find_param(self.params, name)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.raw!r})"


def rewrite_name_addr(addr: NameAddr, display: bytes | None, uri: bytes | None) -> bytes:
    """Format a name-addr with a new display name or URI, keeping its parameters.

    None keeps the existing part, and a `display` of b"" removes the display name.
    """
    shown = addr._display.strip() if display is None else quote_string(display) if display else b""
    value = shown + b" " if shown else b""
    value += b"<" + (addr.uri if uri is None else uri) + b">"
    return value + b";" + addr.params if addr.params else value


@cython.no_gc
@cython.cclass
class ContactValue(NameAddr):
    """A parsed Contact value: `*`, or an address with its registrar parameters (§20.10)."""

    __slots__ = ("expires", "instance", "q", "reg_id", "star")

    star: bool
    q: int
    expires: int
    instance: bytes
    reg_id: int


def _fill_name_addr(name_addr: NameAddr, data: bytes, out: list[int]) -> int:
    name_addr._text = data
    name_addr._start = out[9]
    name_addr._end = out[5]
    name_addr._display_start = out[0]
    name_addr._display_end = out[1]
    name_addr._params_start = out[4] + 1
    name_addr._tag_start = out[6]
    name_addr._tag_end = out[7]
    name_addr.uri = slice_bytes(data, out[2], out[3])
    name_addr.bracketed = out[8] != 0
    return 0


def parse_name_addr(value: bytes) -> NameAddr:
    """Parse a single name-addr, as in From or To; raise BadMessage if a second one follows."""
    p = value
    if not cython.compiled:
        p = value + b"\0"
        out = [0] * 24
    scan_single_address(p, 0, len(value), out)
    made = NameAddr.__new__(NameAddr)
    _fill_name_addr(made, value, out)
    return made


def parse_routes(values: list[bytes]) -> list[NameAddr]:
    """Parse all values of Route, Record-Route or Path lines, in order (RFC 3261 §20.34)."""
    found: list[NameAddr] = []
    for value in values:
        p = value
        if not cython.compiled:
            p = value + b"\0"
            out = [0] * 24
        end = len(value)
        i = 0
        while i <= end:
            i = scan_name_addr(p, i, end, out) + 1
            made = NameAddr.__new__(NameAddr)
            _fill_name_addr(made, value, out)
            # Without <>, it is ambiguous whether ;lr belongs to the URI or to the header.
            if not made.bracketed:
                raise BadMessage("A route that is not in <>")
            if len(found) == _MAX_ROUTES:
                raise BadMessage("Too many routes")
            found.append(made)
    return found


def parse_contacts(values: list[bytes]) -> list[ContactValue]:
    """Parse all values of Contact lines, in order; `*` must be alone (RFC 3261 §10.2.2)."""
    found: list[ContactValue] = []
    star = False
    for value in values:
        p = value
        if not cython.compiled:
            p = value + b"\0"
            out = [0] * 24
        end = len(value)
        i = 0
        while i <= end:
            i = skip_lws(p, i, end)
            if i < end and p[i] == ord("*") and skip_lws(p, i + 1, end) == end:
                star = True
                found.append(_wildcard_contact())
                break
            i = scan_name_addr(p, i, end, out) + 1
            if len(found) == _MAX_CONTACTS:
                raise BadMessage("Contact: too many")
            found.append(_contact_from_offsets(value, p, out))
    if star and len(found) > 1:
        raise BadMessage("Contact: * is not alone")
    return found


def contact_uri(value: bytes) -> bytes:
    """Return the URI of the first value in a Contact line; b"" if it is malformed or `*`."""
    p = value
    if not cython.compiled:
        p = value + b"\0"
        out = [0] * 24
    try:
        scan_name_addr(p, 0, len(value), out)
    except BadMessage:
        return b""
    return slice_bytes(value, out[2], out[3])


def _wildcard_contact() -> ContactValue:
    made = ContactValue.__new__(ContactValue)
    made._text = b"*"
    made._start = made._display_start = made._display_end = made._tag_start = made._tag_end = 0
    made._end = made._params_start = 1
    made.uri = made.instance = b""
    made.star = True
    made.bracketed = False
    made.q = made.expires = made.reg_id = -1
    return made


def _contact_from_offsets(data: bytes, p: bytes, out: list[int]) -> ContactValue:
    made = ContactValue.__new__(ContactValue)
    _fill_name_addr(made, data, out)
    made.star = False
    made.q = _q_value(slice_bytes(data, out[10], out[11])) if out[10] >= 0 else -1
    made.expires = -1
    if out[12] >= 0:
        made.expires = _parse_quoted_number(p, out[12], out[13], _MAX_EXPIRES)
        if made.expires < 0:
            made.expires = EXPIRES_IF_MALFORMED
    made.instance = unquote(slice_bytes(data, out[14], out[15])) if out[14] >= 0 else b""
    # RFC 5626 §9: 1 to 2^31-1; any other value does not identify a flow.
    made.reg_id = _parse_quoted_number(p, out[16], out[17], 2147483647) if out[16] >= 0 else -1
    return made


def _parse_quoted_number(p: bytes, start: int, end: int, limit: int) -> int:
    """Parse a numeric parameter value, which some phones quote; return -1 if invalid."""
    if end - start > 2 and p[start] == ord('"'):
        return scan_number(p, start + 1, end - 1, limit)
    return scan_number(p, start, end, limit)


def _q_value(text: bytes) -> int:
    """Parse a qvalue (§25.1) into thousandths, tolerating `.5` and `"0.5"`; -1 if invalid."""
    whole, _, part = text.strip(b'"').partition(b".")
    if not (whole + part).isdigit() or len(text) > 16:
        return -1
    q = int(whole or b"0") * 1000 + int((part + b"000")[:3])
    return q if q <= 1000 else -1


def parse_expires(value: bytes) -> int:
    """Parse an Expires value in seconds; a malformed one counts as 3600 (RFC 3261 §20.19)."""
    p = value
    number = scan_number(p, 0, len(value), _MAX_EXPIRES)
    return EXPIRES_IF_MALFORMED if number < 0 else number


def split_commas(value: bytes) -> list[bytes]:
    """Split a header line at commas outside quotes and <>, and strip each value."""
    p = value
    end = len(value)
    found: list[bytes] = []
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
            found.append(value[start:i].strip())
            start = i + 1
        i += 1
    found.append(value[start:].strip())
    return [part for part in found if part]
