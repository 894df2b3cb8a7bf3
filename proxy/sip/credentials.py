"""Parser for Authorization and Proxy-Authorization (RFC 3261 §22, RFC 7616, RFC 8760).

The input is untrusted. Ambiguous values are rejected, so that no downstream server or database can
read a different user than the one that was authenticated.
"""

from __future__ import annotations

import cython

from proxy.errors import BadMessage
from proxy.limits import bounds
from proxy.sip.digest_algorithms import ALGORITHM_NAME_BY_ID, RESPONSE_HEX_LENGTHS

if not cython.compiled:
    from proxy.sip.grammar import (
        HEX_CHARS,
        LWS_CHARS,
        equals_ignore_case,
        find_byte,
        parse_hex,
        scan_param,
        skip_lws,
        slice_bytes,
    )

_MAX_USERNAME_BYTES = bounds.MAX_AOR_BYTES
_MAX_REALM_BYTES = bounds.MAX_AOR_BYTES
_MAX_NONCE_BYTES = bounds.MAX_NONCE_BYTES
_MAX_URI_BYTES = bounds.MAX_SIP_URI_BYTES
_MAX_PARAMS = bounds.MAX_HEADER_OR_URI_PARAMS
_ALGORITHM_ID_BY_NAME = {name.lower(): number for number, name in ALGORITHM_NAME_BY_ID.items()}
_RESPONSE_HEX_LENGTHS = RESPONSE_HEX_LENGTHS

# The parameters that are read. `spans` has the start and the end of each one's value, at its index times two.
_PARAM_NAMES = (
    *(b"username", b"realm", b"nonce", b"uri", b"response", b"algorithm"),
    *(b"cnonce", b"opaque", b"qop", b"nc", b"username*"),
)
_USERNAME, _REALM, _NONCE, _URI, _RESPONSE, _ALGORITHM = 0, 1, 2, 3, 4, 5
_CNONCE, _OPAQUE, _QOP, _NC, _EXTENDED_USERNAME = 6, 7, 8, 9, 10


@cython.no_gc
@cython.freelist(16)
@cython.cclass
class Credentials:
    """Parsed Digest credentials, with values unquoted and `response` in lower case."""

    __slots__ = (
        "algorithm",
        "cnonce",
        "nc",
        "nc_as_received",
        "nonce",
        "qop",
        "qop_as_received",
        "realm",
        "response",
        "uri",
        "username",
    )

    username: bytes
    realm: bytes
    nonce: bytes
    uri: bytes
    response: bytes  # empty in the first REGISTER of an IMS phone (3GPP TS 24.229 §5.1.1.2)
    algorithm: int  # 0: unknown algorithm
    qop: int  # 0 none (RFC 2069), 1 auth, 2 auth-int
    qop_as_received: bytes
    nc: int
    nc_as_received: bytes
    cnonce: bytes


def parse_credentials(value: bytes) -> Credentials | None:
    """Parse an Authorization header value; return None if the scheme is not Digest."""
    p = value
    if not cython.compiled:
        p = value + b"\0"
        offsets, spans = [0] * 24, [0] * 22
    end = len(value)
    if not equals_ignore_case(p, 0, min(6, end), b"digest") or (end > 6 and not LWS_CHARS[p[6]]):
        return None
    has_backslash = find_byte(p, 0, end, ord("\\")) >= 0
    for i in range(22):
        spans[i] = 0
    count = 0
    i = skip_lws(p, 6, end)
    while i < end:
        if p[i] == ord(","):  # skip empty list elements (RFC 7230 §7)
            i = skip_lws(p, i + 1, end)
            continue
        count += 1
        if count > _MAX_PARAMS:
            raise BadMessage("Credentials with too many parameters")
        i = scan_param(p, i, end, offsets)
        if offsets[22] < 0 or offsets[22] == offsets[23]:
            raise BadMessage("Credentials with a parameter without a value")
        if i < end and p[i] != ord(","):
            raise BadMessage("Credentials with junk between parameters")
        slot = 2 * _param_index(p, offsets[20], offsets[21])
        if slot < 0:
            continue
        if spans[slot]:
            raise BadMessage("Credentials with a duplicate parameter")
        quote_bytes = 1 if p[offsets[22]] == ord('"') else 0
        spans[slot], spans[slot + 1] = offsets[22] + quote_bytes, offsets[23] - quote_bytes
        if has_backslash and quote_bytes and find_byte(p, spans[slot], spans[slot + 1], ord("\\")) >= 0:
            raise BadMessage("Credentials with a backslash")  # parsers interpret escapes differently
    return _build_credentials(value, spans)


def _param_index(data: bytes, start: int, end: int) -> int:
    """Return the index in `_PARAM_NAMES` of the Digest parameter named by `data[start:end]`.

    Return -1 for a parameter that is ignored.
    """
    length = end - start
    first_letter = data[start] | 32
    slot = -1
    if length == 8:
        slot = _USERNAME if first_letter == ord("u") else _RESPONSE
    elif length == 5:
        slot = _REALM if first_letter == ord("r") else _NONCE
    elif length == 3:
        slot = _URI if first_letter == ord("u") else _QOP
    elif length == 6:
        slot = _CNONCE if first_letter == ord("c") else _OPAQUE
    elif length == 9:
        slot = _ALGORITHM if first_letter == ord("a") else _EXTENDED_USERNAME
    elif length == 2:
        slot = _NC
    return slot if slot >= 0 and equals_ignore_case(data, start, end, _PARAM_NAMES[slot]) else -1


def _build_credentials(value: bytes, spans: list[int]) -> Credentials:
    """Validate the parameters that were found in `value`, and build `Credentials` from them."""
    credentials = Credentials.__new__(Credentials)
    if spans[2 * _EXTENDED_USERNAME]:  # RFC 7616 §3.4; not in SIP (RFC 8760 §2.7)
        raise BadMessage("Credentials with a username*")
    credentials.username = _required_param(value, spans, _USERNAME, _MAX_USERNAME_BYTES)
    credentials.realm = _required_param(value, spans, _REALM, _MAX_REALM_BYTES)
    credentials.nonce = _required_param(value, spans, _NONCE, _MAX_NONCE_BYTES)
    credentials.uri = _required_param(value, spans, _URI, _MAX_URI_BYTES)
    credentials.response = _required_param(value, spans, _RESPONSE, 64).lower()
    if not credentials.username:
        raise BadMessage("Credentials with an empty username")
    _check_username(credentials.username)
    start, end = spans[2 * _ALGORITHM], spans[2 * _ALGORITHM + 1]
    if start == 0 or equals_ignore_case(value, start, end, b"md5"):
        credentials.algorithm = 1
    else:
        credentials.algorithm = _ALGORITHM_ID_BY_NAME.get(slice_bytes(value, start, end).lower(), 0)
    if credentials.response and credentials.algorithm:
        _check_hex(credentials.response, _RESPONSE_HEX_LENGTHS[credentials.algorithm], "response")
    _read_qop(credentials, value, spans)
    return credentials


def _required_param(value: bytes, spans: list[int], index: int, limit: int) -> bytes:
    start, end = spans[2 * index], spans[2 * index + 1]
    if start == 0:
        raise BadMessage(f"Credentials without a {_PARAM_NAMES[index].decode()}")
    if end - start > limit:
        raise BadMessage(f"Credentials with a {_PARAM_NAMES[index].decode()} that is too long")
    return slice_bytes(value, start, end)


def _check_username(username: bytes) -> int:
    """Reject a user name that is not UTF-8 or has control characters.

    A database might interpret such a name differently.
    """
    p = username
    all_bits = 0
    for i in range(len(username)):
        if p[i] < 32 or p[i] == 127:
            raise BadMessage("Credentials with a control character in the username")
        all_bits |= p[i]
    if all_bits > 127:
        try:
            username.decode()
        except UnicodeDecodeError:
            raise BadMessage("Credentials with a username that is not UTF-8") from None
    return 0


def _check_hex(text: bytes, size: int, name: str) -> int:
    p = text
    if len(text) != size:
        raise BadMessage(f"Credentials with a {name} of the wrong length")
    for i in range(size):
        if not HEX_CHARS[p[i]]:
            raise BadMessage(f"Credentials with a {name} that is not hexadecimal")
    return 0


def _read_qop(credentials: Credentials, value: bytes, spans: list[int]) -> int:
    """Read qop and the nc and cnonce parameters that it requires (RFC 7616 §3.4)."""
    start, end = spans[2 * _QOP], spans[2 * _QOP + 1]
    credentials.qop = credentials.nc = 0
    credentials.qop_as_received = credentials.nc_as_received = credentials.cnonce = b""
    if start == 0:
        return 0
    if equals_ignore_case(value, start, end, b"auth"):
        credentials.qop = 1
    elif equals_ignore_case(value, start, end, b"auth-int"):
        credentials.qop = 2
    else:
        raise BadMessage("Credentials with a qop that is neither auth nor auth-int")
    credentials.qop_as_received = slice_bytes(value, start, end)
    credentials.cnonce = _required_param(value, spans, _CNONCE, _MAX_NONCE_BYTES)
    nc = _required_param(value, spans, _NC, 8)
    # RFC 7616 asks for eight digits and a count from 1, but some clients omit the zeros or count from 0.
    _check_hex(nc, max(len(nc), 1), "nc")
    credentials.nc_as_received = nc
    credentials.nc = parse_hex(nc, 0, len(nc))
    return 0
