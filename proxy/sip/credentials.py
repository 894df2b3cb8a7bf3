"""Parser for Authorization and Proxy-Authorization (RFC 3261 §22, RFC 7616, RFC 8760).

The input is untrusted. Ambiguous values are rejected, so that no downstream server or database can
read a different user than the one that was authenticated.
"""

from __future__ import annotations

import cython

from proxy.errors import BadMessage
from proxy.limits import bounds
from proxy.sip.digest_algorithms import DIGEST_NAMES, RESPONSE_HEX_LENGTHS

if not cython.compiled:
    from proxy.sip.grammar import (
        HEX,
        LWS,
        equals_ignore_case,
        find_byte,
        scan_param,
        skip_lws,
        slice_bytes,
    )

_USERNAME_BYTES = bounds.AOR_BYTES
_REALM_BYTES = bounds.AOR_BYTES
_NONCE_BYTES = bounds.NONCE_BYTES
_URI_BYTES = bounds.URI_BYTES
_PARAMS = bounds.MAX_PARAMS
_ALGORITHM_IDS = {name.lower(): number for number, name in DIGEST_NAMES.items()}
_SIZES = RESPONSE_HEX_LENGTHS
_QOPS = {b"auth": 1, b"auth-int": 2}

# Indexes in `found` of the parameters that are read.
_USERNAME, _REALM, _NONCE, _URI, _RESPONSE, _ALGORITHM = 0, 1, 2, 3, 4, 5
_CNONCE, _OPAQUE, _QOP, _NC, _USERNAME_STAR = 6, 7, 8, 9, 10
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
        "nc_text",
        "nonce",
        "qop",
        "qop_text",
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
    qop_text: bytes
    nc: int
    nc_text: bytes
    cnonce: bytes


def parse_credentials(value: bytes) -> Credentials | None:
    """Parse an Authorization header value; return None if the scheme is not Digest."""
    p = value
    if not cython.compiled:
        p = value + b"\0"
        out = [0] * 24
    end = len(value)
    if not equals_ignore_case(p, 0, min(6, end), b"digest") or (end > 6 and not LWS[p[6]]):
        return None
    found: list[bytes | None] = [None] * 11
    count = 0
    i = skip_lws(p, 6, end)
    while i < end:
        if p[i] == ord(","):  # skip empty list elements (RFC 7230 §7)
            i = skip_lws(p, i + 1, end)
            continue
        count += 1
        if count > _PARAMS:
            raise BadMessage("Credentials with too many parameters")
        i = scan_param(p, i, end, out)
        if out[22] < 0 or out[22] == out[23]:
            raise BadMessage("Credentials with a parameter without a value")
        if i < end and p[i] != ord(","):
            raise BadMessage("Credentials with junk between parameters")
        slot = _param_index(p, out[20], out[21])
        if slot < 0:
            continue
        if found[slot] is not None:
            raise BadMessage("Credentials with a duplicate parameter")
        found[slot] = _unquote_value(value, p, out[22], out[23])
    return _build_credentials(found)


def _param_index(p: bytes, start: int, end: int) -> int:
    """Return the index in `_PARAM_NAMES` of the Digest parameter named by `p[start:end]`.

    Return -1 for a parameter that is ignored.
    """
    length = end - start
    first = p[start] | 32
    slot = -1
    if length == 8:
        slot = _USERNAME if first == ord("u") else _RESPONSE
    elif length == 5:
        slot = _REALM if first == ord("r") else _NONCE
    elif length == 3:
        slot = _URI if first == ord("u") else _QOP
    elif length == 6:
        slot = _CNONCE if first == ord("c") else _OPAQUE
    elif length == 9:
        slot = _ALGORITHM if first == ord("a") else _USERNAME_STAR
    elif length == 2:
        slot = _NC
    return slot if slot >= 0 and equals_ignore_case(p, start, end, _PARAM_NAMES[slot]) else -1


def _unquote_value(value: bytes, p: bytes, start: int, end: int) -> bytes:
    """Return a parameter value without quotes. Reject quoted-pairs, which parsers disagree on."""
    if p[start] == ord('"'):
        text = slice_bytes(value, start + 1, end - 1)
        if find_byte(p, start + 1, end - 1, ord("\\")) >= 0:
            raise BadMessage("Credentials with a backslash")
        return text
    return slice_bytes(value, start, end)


def _build_credentials(found: list[bytes | None]) -> Credentials:
    """Validate the collected parameters and build `Credentials` from them."""
    made = Credentials.__new__(Credentials)
    if found[_USERNAME_STAR] is not None:  # RFC 7616 §3.4; not in SIP (RFC 8760 §2.7)
        raise BadMessage("Credentials with a username*")
    made.username = _required_param(found, _USERNAME, "username", _USERNAME_BYTES)
    made.realm = _required_param(found, _REALM, "realm", _REALM_BYTES)
    made.nonce = _required_param(found, _NONCE, "nonce", _NONCE_BYTES)
    made.uri = _required_param(found, _URI, "uri", _URI_BYTES)
    made.response = _required_param(found, _RESPONSE, "response", 64).lower()
    if not made.username:
        raise BadMessage("Credentials with an empty username")
    _check_username(made.username)
    algorithm = found[_ALGORITHM]
    made.algorithm = 1 if algorithm is None else _ALGORITHM_IDS.get(algorithm.lower(), 0)
    if made.response and made.algorithm:
        _check_hex(made.response, _SIZES[made.algorithm], "response")
    _read_qop(made, found)
    return made


def _required_param(found: list[bytes | None], slot: int, name: str, limit: int) -> bytes:
    text = found[slot]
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
        if not HEX[p[i]]:
            raise BadMessage(f"Credentials with a {name} that is not hexadecimal")
    return 0


def _read_qop(made: Credentials, found: list[bytes | None]) -> int:
    """Read qop and the nc and cnonce parameters that it requires (RFC 7616 §3.4)."""
    qop = found[_QOP]
    made.qop = made.nc = 0
    made.qop_text = made.nc_text = made.cnonce = b""
    if qop is None:
        return 0
    made.qop_text = qop
    made.qop = _QOPS.get(qop.lower(), 0)
    if made.qop == 0:
        raise BadMessage("Credentials with a qop that is neither auth nor auth-int")
    made.cnonce = _required_param(found, _CNONCE, "cnonce", _NONCE_BYTES)
    made.nc_text = _required_param(found, _NC, "nc", 8)
    _check_hex(made.nc_text, 8, "nc")
    made.nc = int(made.nc_text, 16)
    if made.nc == 0:
        raise BadMessage("Credentials with an nc of 0")
    return 0
