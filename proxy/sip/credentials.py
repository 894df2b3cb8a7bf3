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
    from proxy.sip.grammar import HEX_CHARS, LWS_CHARS, equals_ignore_case, find_byte, scan_param, skip_lws, slice_bytes

_MAX_USERNAME_BYTES = bounds.MAX_AOR_BYTES
_MAX_REALM_BYTES = bounds.MAX_AOR_BYTES
_MAX_NONCE_BYTES = bounds.MAX_NONCE_BYTES
_MAX_URI_BYTES = bounds.MAX_SIP_URI_BYTES
_MAX_PARAMS = bounds.MAX_HEADER_OR_URI_PARAMS
_ALGORITHM_ID_BY_NAME = {name.lower(): number for number, name in ALGORITHM_NAME_BY_ID.items()}
_RESPONSE_HEX_LENGTHS = RESPONSE_HEX_LENGTHS
_QOP_ID_BY_NAME = {b"auth": 1, b"auth-int": 2}

# Indexes in `param_values` of the parameters that are read.
(
    _USERNAME_PARAM_INDEX,
    _REALM_PARAM_INDEX,
    _NONCE_PARAM_INDEX,
    _URI_PARAM_INDEX,
    _RESPONSE_PARAM_INDEX,
    _ALGORITHM_PARAM_INDEX,
) = (0, 1, 2, 3, 4, 5)
(_CNONCE_PARAM_INDEX, _OPAQUE_PARAM_INDEX, _QOP_PARAM_INDEX, _NC_PARAM_INDEX, _USERNAME_STAR_PARAM_INDEX) = (
    6,
    7,
    8,
    9,
    10,
)
_PARAM_NAMES = (
    *(b"username", b"realm", b"nonce", b"uri", b"response", b"algorithm"),
    *(b"cnonce", b"opaque", b"qop", b"nc", b"username*"),
)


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
        offsets = [0] * 24
    end = len(value)
    if not equals_ignore_case(p, 0, min(6, end), b"digest") or (end > 6 and not LWS_CHARS[p[6]]):
        return None
    param_values: list[bytes | None] = [None] * 11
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
        slot = _param_index(p, offsets[20], offsets[21])
        if slot < 0:
            continue
        if param_values[slot] is not None:
            raise BadMessage("Credentials with a duplicate parameter")
        param_values[slot] = _unquote_value(value, p, offsets[22], offsets[23])
    return _build_credentials(param_values)


def _param_index(data: bytes, start: int, end: int) -> int:
    """Return the index in `_PARAM_NAMES` of the Digest parameter named by `data[start:end]`.

    Return -1 for a parameter that is ignored.
    """
    length = end - start
    first_letter = data[start] | 32
    slot = -1
    if length == 8:
        slot = _USERNAME_PARAM_INDEX if first_letter == ord("u") else _RESPONSE_PARAM_INDEX
    elif length == 5:
        slot = _REALM_PARAM_INDEX if first_letter == ord("r") else _NONCE_PARAM_INDEX
    elif length == 3:
        slot = _URI_PARAM_INDEX if first_letter == ord("u") else _QOP_PARAM_INDEX
    elif length == 6:
        slot = _CNONCE_PARAM_INDEX if first_letter == ord("c") else _OPAQUE_PARAM_INDEX
    elif length == 9:
        slot = _ALGORITHM_PARAM_INDEX if first_letter == ord("a") else _USERNAME_STAR_PARAM_INDEX
    elif length == 2:
        slot = _NC_PARAM_INDEX
    return slot if slot >= 0 and equals_ignore_case(data, start, end, _PARAM_NAMES[slot]) else -1


def _unquote_value(value: bytes, data: bytes, start: int, end: int) -> bytes:
    """Return a digest parameter's value without its quotes. Raise BadMessage for a backslash
    escape, because parsers interpret those differently.
    """
    if data[start] == ord('"'):
        text = slice_bytes(value, start + 1, end - 1)
        if find_byte(data, start + 1, end - 1, ord("\\")) >= 0:
            raise BadMessage("Credentials with a backslash")
        return text
    return slice_bytes(value, start, end)


def _build_credentials(param_values: list[bytes | None]) -> Credentials:
    """Validate the collected parameters and build `Credentials` from them."""
    credentials = Credentials.__new__(Credentials)
    # RFC 7616 §3.4; not in SIP (RFC 8760 §2.7)
    if param_values[_USERNAME_STAR_PARAM_INDEX] is not None:
        raise BadMessage("Credentials with a username*")
    credentials.username = _required_param(param_values, _USERNAME_PARAM_INDEX, "username", _MAX_USERNAME_BYTES)
    credentials.realm = _required_param(param_values, _REALM_PARAM_INDEX, "realm", _MAX_REALM_BYTES)
    credentials.nonce = _required_param(param_values, _NONCE_PARAM_INDEX, "nonce", _MAX_NONCE_BYTES)
    credentials.uri = _required_param(param_values, _URI_PARAM_INDEX, "uri", _MAX_URI_BYTES)
    credentials.response = _required_param(param_values, _RESPONSE_PARAM_INDEX, "response", 64).lower()
    if not credentials.username:
        raise BadMessage("Credentials with an empty username")
    _check_username(credentials.username)
    algorithm = param_values[_ALGORITHM_PARAM_INDEX]
    credentials.algorithm = 1 if algorithm is None else _ALGORITHM_ID_BY_NAME.get(algorithm.lower(), 0)
    if credentials.response and credentials.algorithm:
        _check_hex(credentials.response, _RESPONSE_HEX_LENGTHS[credentials.algorithm], "response")
    _read_qop(credentials, param_values)
    return credentials


def _required_param(param_values: list[bytes | None], index: int, name: str, limit: int) -> bytes:
    text = param_values[index]
    if text is None:
        raise BadMessage(f"Credentials without a {name}")
    if len(text) > limit:
        raise BadMessage(f"Credentials with a {name} that is too long")
    return text


def _check_username(username: bytes) -> int:
    """Reject a user name that is not UTF-8 or has control characters.

    A database might interpret such a name differently.
    """
    p = username
    for i in range(len(username)):
        if p[i] < 32 or p[i] == 127:
            raise BadMessage("Credentials with a control character in the username")
    if not username.isascii():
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


def _read_qop(credentials: Credentials, param_values: list[bytes | None]) -> int:
    """Read qop and the nc and cnonce parameters that it requires (RFC 7616 §3.4)."""
    qop = param_values[_QOP_PARAM_INDEX]
    credentials.qop = credentials.nc = 0
    credentials.qop_as_received = credentials.nc_as_received = credentials.cnonce = b""
    if qop is None:
        return 0
    credentials.qop_as_received = qop
    credentials.qop = _QOP_ID_BY_NAME.get(qop.lower(), 0)
    if credentials.qop == 0:
        raise BadMessage("Credentials with a qop that is neither auth nor auth-int")
    credentials.cnonce = _required_param(param_values, _CNONCE_PARAM_INDEX, "cnonce", _MAX_NONCE_BYTES)
    credentials.nc_as_received = _required_param(param_values, _NC_PARAM_INDEX, "nc", 8)
    # RFC 7616 asks for eight digits and a count from 1, but some clients omit the zeros or count from 0.
    _check_hex(credentials.nc_as_received, max(len(credentials.nc_as_received), 1), "nc")
    credentials.nc = int(credentials.nc_as_received, 16)
    return 0
