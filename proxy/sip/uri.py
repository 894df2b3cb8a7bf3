"""Parsing and comparison of SIP URIs (RFC 3261 §19.1). Other schemes are opaque text."""

from __future__ import annotations

from ipaddress import IPv6Address

import cython

from proxy.errors import BadMessage, BadUri
from proxy.limits import bounds
from proxy.sip.bytes_builder import BytesBuilder

if not cython.compiled:
    from proxy.sip.grammar import (
        HEX_CHARS,
        LOWERCASE_BY_BYTE,
        URI_CHARS,
        contains_text,
        equals_ignore_case,
        find_byte,
        parse_port,
        scan_host,
        skip_digits,
        skip_scheme,
        slice_bytes,
        slice_equals,
        span_uri,
    )

_MAX_URI_BYTES = bounds.MAX_SIP_URI_BYTES
_MAX_PARAMS = bounds.MAX_HEADER_OR_URI_PARAMS
_MAX_AOR_BYTES = bounds.MAX_AOR_BYTES
_DEFAULT_PORTS = {b"sip": 5060, b"sips": 5061}
# An escaped character equals its literal form (§19.1.4), with these exceptions. The first set would
# move the end of the user part; the second has special meaning in parameters and headers (RFC 2396
# §2.2).
_CHARS_KEPT_ESCAPED_IN_USER = frozenset(b':@%"<>\\')
_RESERVED_CHARACTERS = frozenset(b";/?&=+$,") | _CHARS_KEPT_ESCAPED_IN_USER
_UNESCAPED_USER_CHARS = frozenset(b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_.!~*'()&=+$,;?/")
_uri_buffer = BytesBuilder()
_MUST_MATCH_PARAMS = (b"user", b"ttl", b"method", b"maddr", b"transport")


@cython.no_gc
@cython.freelist(64)
@cython.cclass
class Uri:
    """A parsed URI. `params` and `headers` are the raw text after the first ';' and '?'."""

    __slots__ = (
        "headers",
        "host",
        "host_is_v6",
        "is_sip",
        "lr",
        "maddr",
        "params",
        "password",
        "port",
        "raw",
        "scheme",
        "transport",
        "user",
    )

    raw: bytes
    scheme: bytes
    is_sip: bool
    user: bytes
    password: bytes
    host: bytes
    host_is_v6: bool
    port: int
    params: bytes
    headers: bytes
    transport: bytes
    maddr: bytes
    lr: bool

    def param(self, name: bytes) -> bytes | None:
        """Return a URI parameter's value; None if absent, b"" if it has no value."""
        return find_uri_param(self.params, name.lower())

    @property
    def hostport(self) -> bytes:
        """The host, in brackets if IPv6, with the port if there is one."""
        host = b"[" + self.host + b"]" if self.host_is_v6 else self.host
        return b"%b:%d" % (host, self.port) if self.port else host

    def __repr__(self) -> str:
        return f"Uri({self.raw!r})"


def find_uri_param(params: bytes, lower_name: bytes) -> bytes | None:
    """Return a value from a URI's parameters, such as b"lr;k=1"; None if absent, b"" if it has no value."""
    p = params
    start, end = 0, len(params)
    while start < end:
        param_end = find_byte(p, start, end, ord(";"))
        if param_end < 0:
            param_end = end
        name_end = start + len(lower_name)
        is_name_end = name_end == param_end or (name_end < param_end and p[name_end] == ord("="))
        if is_name_end and equals_ignore_case(p, start, name_end, lower_name):
            return slice_bytes(params, name_end + 1, param_end)
        start = param_end + 1
    return None


def parse_uri(raw: bytes) -> Uri:
    """Parse a URI; raise BadMessage if it is malformed."""
    p = raw
    if not cython.compiled:
        p = raw + b"\0"
    end = len(raw)
    if end > _MAX_URI_BYTES:
        raise BadUri("A URI is too long", 414)
    at_sign = _check_characters(p, end)
    start = skip_scheme(p, 0, end)
    uri = Uri.__new__(Uri)
    uri.raw = raw
    uri.user = uri.password = uri.host = uri.params = uri.headers = b""
    uri.transport = uri.maddr = b""
    uri.host_is_v6 = uri.lr = False
    uri.port = 0
    uri.is_sip = True
    if start == 4 and p[0] | 32 == ord("s") and p[1] | 32 == ord("i") and p[2] | 32 == ord("p"):
        uri.scheme = b"sip"
    elif start == 5 and equals_ignore_case(p, 0, 4, b"sips"):
        uri.scheme = b"sips"
    else:
        uri.scheme = raw[: start - 1].lower()
        uri.is_sip = False
        uri.user = slice_bytes(raw, start, end)
        return uri
    if at_sign >= 0:
        _read_userinfo(uri, p, start, at_sign)
        start = at_sign + 1
    _read_host_and_params(uri, p, start, end)
    return uri


def uri_has_host(value: bytes, host: bytes) -> bool:
    """Return True if a URI or Contact value appears to have the host `host` or a subdomain of it.
    This is a quick check that does not parse the value, so it is not exact.
    """
    data = value
    start, end = 1 if value and data[0] == ord("<") else 0, len(value)
    size = len(host)
    offset = find_byte(data, start, end, ord("@")) + 1
    if offset == 0:
        offset = start + 4  # skip "sip:"
    if offset < end and data[offset] == ord("["):
        offset += 1
    host_end = offset + size
    if (
        host_end <= end
        and slice_equals(data, offset, host_end, host)
        and (host_end == end or data[host_end] in b":;>]")
    ):
        return True
    host_end = offset
    while host_end < end and data[host_end] not in b":;>]":
        host_end += 1
    return (
        host_end - offset > size
        and data[host_end - size - 1] == ord(".")
        and slice_equals(data, host_end - size, host_end, host)
    )


def _check_characters(data: bytes, end: int) -> int:
    """Validate a URI's characters and escapes; return the index of its '@', or -1."""
    if span_uri(data, 0, end, URI_CHARS) < end:
        raise BadUri("A URI with a character that must be escaped")
    i = find_byte(data, 0, end, ord("%"))
    while i >= 0:
        if i + 2 >= end or not HEX_CHARS[data[i + 1]] or not HEX_CHARS[data[i + 2]]:
            raise BadUri("A URI with a bad escape")
        i = find_byte(data, i + 1, end, ord("%"))
    at_sign = find_byte(data, 0, end, ord("@"))
    # Any other "@" must be escaped (§25.1); with two, parsers could disagree on the host.
    if at_sign >= 0 and find_byte(data, at_sign + 1, end, ord("@")) >= 0:
        raise BadUri("A URI with two @")
    return at_sign


def _read_userinfo(uri: Uri, data: bytes, start: int, at_sign: int) -> int:
    i = find_byte(data, start, at_sign, ord(":"))
    if i < 0:
        i = at_sign
    if i == start and i < at_sign:
        raise BadUri("A URI with a password and no user")
    uri.user = slice_bytes(uri.raw, start, i)
    if i < at_sign:
        uri.password = slice_bytes(uri.raw, i + 1, at_sign)
        if contains_text(uri.password, b":"):
            raise BadUri("A URI with a colon in its password")
    return 0


def _read_host_and_params(uri: Uri, data: bytes, start: int, end: int) -> int:
    i = scan_host(data, start, end)
    if data[start] == ord("["):
        uri.host_is_v6 = True
        uri.host = _lowercase_slice(uri.raw, data, start + 1, i - 1).replace(b":::", b"::")
    else:
        uri.host = _lowercase_slice(uri.raw, data, start, i)
    if i < end and data[i] == ord(":"):
        part_start = i + 1
        i = skip_digits(data, part_start, end)
        uri.port = parse_port(data, part_start, i)
    if i < end and data[i] == ord(";"):
        part_start = i + 1
        i = _read_params(uri, data, part_start, end)
        uri.params = slice_bytes(uri.raw, part_start, i)
    if i < end and data[i] == ord("?"):
        uri.headers = slice_bytes(uri.raw, i + 1, end)
    elif i < end:
        raise BadUri("A URI with a bad host or port")
    return 0


def _lowercase_slice(raw: bytes, data: bytes, start: int, end: int) -> bytes:
    for i in range(start, end):
        if LOWERCASE_BY_BYTE[data[i]] != data[i]:
            return slice_bytes(raw, start, end).lower()
    return slice_bytes(raw, start, end)


def _read_params(uri: Uri, data: bytes, pos: int, end: int) -> int:
    """Parse the URI parameters from index `pos` into `uri`; return the index at which they end.
    Only `lr`, `transport` and `maddr` are stored.
    """
    count = 0
    while True:
        count += 1
        if count > _MAX_PARAMS:
            raise BadUri("A URI with too many parameters")
        offset = pos
        while pos < end and data[pos] != ord("=") and data[pos] != ord(";") and data[pos] != ord("?"):
            pos += 1
        name_end = pos
        if pos < end and data[pos] == ord("="):
            pos += 1
        value = pos
        while pos < end and data[pos] != ord(";") and data[pos] != ord("?"):
            pos += 1
        if offset == name_end:
            if pos > offset:
                raise BadUri("A URI with a parameter that has no name")
            # tolerate ";;", which some phones send
        elif equals_ignore_case(data, offset, name_end, b"lr"):
            uri.lr = True
        elif equals_ignore_case(data, offset, name_end, b"transport"):
            uri.transport = _reject_conflicting_param_value(
                uri.transport, _lowercase_slice(uri.raw, data, value, pos), "transport"
            )
        elif equals_ignore_case(data, offset, name_end, b"maddr"):
            uri.maddr = _reject_conflicting_param_value(uri.maddr, _lowercase_slice(uri.raw, data, value, pos), "maddr")
        if pos == end or data[pos] == ord("?"):
            return pos
        pos += 1


def _reject_conflicting_param_value(earlier_value: bytes, value: bytes, name: str) -> bytes:
    """Return the value of the URI parameter `name`, checking that a repeat does not contradict it.

    `earlier_value` is the value of an earlier occurrence in the same URI, if any. Raise BadUri if
    the two differ.
    """
    if earlier_value and value != earlier_value:
        raise BadUri(f"A URI with two different {name} parameters")
    return value


def unescape_user(user: bytes) -> bytes:
    """Return the canonical form of a user part: %2B49 becomes +49 (RFC 3261 §10.3 step 5)."""
    return _decode_percent_escapes(user, _CHARS_KEPT_ESCAPED_IN_USER) if contains_text(user, b"%") else user


def _decode_percent_escapes(text: bytes, keep_escaped: frozenset[int]) -> bytes:
    """Decode the percent-escapes of printable characters, except those in `keep_escaped`."""
    head, *rest = text.split(b"%")
    pieces = [head]
    for part in rest:
        value = int(part[:2], 16)
        # Keep %00 escaped, because it would truncate a C string (RFC 4475 §3.1.1.5).
        if 0x20 < value < 0x7F and value not in keep_escaped:
            pieces.append(bytes((value,)) + part[2:])
        else:
            pieces.append(b"%" + part[:2].upper() + part[2:])
    return b"".join(pieces)


def escape_user(text: bytes) -> bytes:
    """Percent-escape arbitrary bytes for use as the user part of a URI (RFC 3261 §25.1)."""
    return b"".join(bytes((byte,)) if byte in _UNESCAPED_USER_CHARS else b"%%%02X" % byte for byte in text)


def uri_with(uri: Uri, user: bytes | None, host: bytes | None, port: int | None) -> bytes:
    """Return a SIP URI with a new user, host or port; raise ValueError if one is invalid.

    None keeps a part unchanged. Port 0 removes the port, and a new host drops the old port.
    """
    if not uri.is_sip:
        raise ValueError(f"only sip and sips URIs have parts to change, not {uri.raw!r}")
    raw = uri.raw
    user_at = cython.declare(cython.int, len(uri.scheme) + 1)
    host_at = cython.declare(cython.int, find_byte(raw, 0, len(raw), ord("@")) + 1 or user_at)
    draft = _uri_buffer
    draft.reset()
    draft.add_slice(raw, 0, host_at if user is None else user_at)
    if user:
        draft.add(user)
        draft.add(b"@")
    if host is not None or port is not None:
        old_host = b"[" + uri.host + b"]" if uri.host_is_v6 else uri.host
        new_port = (0 if host is not None else uri.port) if port is None else port
        draft.add((old_host if host is None else host) + (b":%d" % new_port if new_port else b""))
        while host_at < len(raw) and raw[host_at] != ord(";") and raw[host_at] != ord("?"):
            host_at += 1
    draft.add_slice(raw, host_at, len(raw))
    result = draft.to_bytes()
    try:
        parsed = parse_uri(result)
    except BadMessage as error:
        raise ValueError(f"{result!r} is not a valid URI: {error.reason}") from None
    bare_host = None if host is None else host.lower().strip(b"[]")
    if (user is not None and parsed.user != user) or (bare_host is not None and parsed.host != bare_host):
        raise ValueError(f"{user or host!r} is not a valid user or host for {result!r}")
    return result


def canonical_ipv6(host: bytes) -> bytes:
    """Return the canonical text form of an IPv6 address, without brackets."""
    return IPv6Address(host.decode("ascii")).compressed.encode("ascii")


def _canonical_host(uri: Uri) -> bytes:
    return b"[" + canonical_ipv6(uri.host) + b"]" if uri.host_is_v6 else uri.host


def _is_canonical_aor(uri: Uri) -> bool:
    """Return True if the URI is just scheme:user@host, already in canonical AoR form."""
    size = len(uri.raw)
    offset = size - len(uri.host)
    return (
        len(uri.scheme) + len(uri.user) + 2 == offset
        and size <= _MAX_AOR_BYTES
        and slice_equals(uri.raw, offset, size, uri.host)
        and not contains_text(uri.user, b"%")
    )


def aor_key(uri: Uri, domain: bytes = b"") -> bytes:
    """Return the canonical `user@host` key of a location record (RFC 3261 §10.3 step 5).

    If `domain` is given, it replaces the URI's host as the domain. The port is omitted because it
    does not identify the user.
    """
    if not uri.is_sip:
        key = uri.scheme + b":" + uri.user
    elif uri.user:
        if _is_canonical_aor(uri) and (not domain or domain == uri.host):
            return slice_bytes(uri.raw, len(uri.scheme) + 1, len(uri.raw))
        draft = _uri_buffer
        draft.reset()
        draft.add(unescape_user(uri.user))
        draft.add(b"@")
        draft.add(domain or _canonical_host(uri))
        key = draft.to_bytes()
    else:
        key = domain or _canonical_host(uri)
    if len(key) > _MAX_AOR_BYTES:
        raise BadMessage("An address-of-record is too long")
    return key


def _parse_params_to_dict(text: bytes, separator: bytes) -> dict[bytes, bytes]:
    params = {}
    for part in text.split(separator) if text else ():
        name, _, value = _decode_percent_escapes(part, _RESERVED_CHARACTERS).partition(b"=")
        params[name.lower()] = value.lower()
    return params


def uri_equal(first: Uri, second: Uri) -> bool:
    """Return True if two URIs are equivalent (RFC 3261 §19.1.4)."""
    if first.raw == second.raw:
        return True
    if first.scheme != second.scheme or first.port != second.port or first.is_sip != second.is_sip:
        return False
    if unescape_user(first.user) != unescape_user(second.user):
        return False
    if unescape_user(first.password) != unescape_user(second.password):
        return False
    if not first.is_sip:
        return True
    if _canonical_host(first) != _canonical_host(second):
        return False
    first_params = _parse_params_to_dict(first.params, b";")
    second_params = _parse_params_to_dict(second.params, b";")
    for name in _MUST_MATCH_PARAMS:
        if (name in first_params) != (name in second_params):
            return False
    for name, value in first_params.items():
        if name in second_params and second_params[name] != value:
            return False
    # "any present header component MUST be present in both": never ignored.
    return _parse_params_to_dict(first.headers, b"&") == _parse_params_to_dict(second.headers, b"&")
