"""Encodes and parses PASSporTs in Identity headers (RFC 8224, RFC 8225).

Two PASSporT types are supported: `shaken` (RFC 8588) and `div` for forwarded calls (RFC 8946).
"""

from __future__ import annotations

import binascii
import re
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any, Final

import orjson

from proxy.features.stir_shaken.numbers import canonical_number
from proxy.features.stir_shaken.verdict import (
    STATUS_BAD_IDENTITY_INFO,
    STATUS_INVALID_IDENTITY_HEADER,
    STATUS_UNSUPPORTED_CREDENTIAL,
    VerificationError,
)

PPT_SHAKEN: Final = "shaken"
PPT_DIV: Final = "div"
ATTESTATION_LEVELS: Final = ("A", "B", "C")
# each can cost a certificate download and a signature check
_MAX_IDENTITY_HEADER_VALUES: Final = 10
_CERTIFICATE_URL_PATTERN: Final = re.compile(r"[!#-;=?-~]{1,512}")  # printable ASCII without " < >
ORIGID_PATTERN: Final = re.compile(r"[ -~]{1,128}")

_MAX_CACHED_HEADER_BYTES: Final = 1_024
_IDENTITY_PARAM_PATTERN: Final = re.compile(rb';\s*([\w-]+)\s*=\s*(?:<([^<>]*)>|"([^"]*)"|([^;\s]*))')
# a URL in <> may contain commas
_IDENTITY_VALUE_PATTERN: Final = re.compile(rb"(?:[^,<]|<[^<>]*>|<)+")
_TO_BASE64URL_TABLE: Final = bytes.maketrans(b"+/", b"-_")
_FROM_BASE64URL_TABLE: Final = bytes.maketrans(b"-_+/=", b"+/!!!")  # "!" fails the strict decoder


class Passport:
    """A parsed, well-formed PASSporT whose signature has not been verified. Its telephone numbers
    are in canonical form (RFC 8224 §8.3).
    """

    def __init__(
        self, ppt: str, url: str, iat: float, orig: str, dest: tuple[str, ...], signed_data: bytes, signature: bytes
    ) -> None:
        self.ppt = ppt
        self.certificate_url = url
        self.iat = iat
        self.orig = orig
        self.dest = dest  # numbers, then URIs in lower case
        self.signed_data = signed_data
        self.signature = signature
        self.diverted_number = ""  # the number that was forwarded; empty in a `shaken` PASSporT
        self.attest = ""  # empty in a `div` PASSporT, as is `origid`
        self.origid = ""


class PassportEncoder:
    """An encoder of PASSporTs as signed Identity header values. Its callback `sign` computes the ES256 signature."""

    def __init__(self, certificate_url: str, sign: Callable[[bytes], bytes]) -> None:
        self._sign = sign
        self._header_and_params_by_ppt: dict[str, tuple[bytes, bytes]] = {}
        for ppt in (PPT_SHAKEN, PPT_DIV):
            header = {"alg": "ES256", "ppt": ppt, "typ": "passport", "x5u": certificate_url}
            parameters = f";info=<{certificate_url}>;alg=ES256;ppt={ppt}"
            self._header_and_params_by_ppt[ppt] = _encode_json(header) + b".", parameters.encode()

    def encode(self, ppt: str, claims: dict[str, object]) -> bytes:
        """Sign `claims` as a PASSporT of type `ppt`, and return the Identity header value.

        The value is in full form, which includes the PASSporT's header and claims as well as its
        signature.
        """
        header, parameters = self._header_and_params_by_ppt[ppt]
        signed_data = header + _encode_json(claims)
        return signed_data + b"." + _encode_base64url(self._sign(signed_data)) + parameters


def parse_identity_headers(lines: Iterable[bytes]) -> tuple[list[Passport], list[VerificationError]]:
    """Parse Identity header values. Return a list of the `shaken` and `div` PASSporTs, and a list
    of errors for the malformed ones.

    PASSporTs of other types, such as `rcd`, are skipped.
    """
    passports: list[Passport] = []
    errors: list[VerificationError] = []
    values: list[bytes] = []
    for line in lines:
        values += _IDENTITY_VALUE_PATTERN.findall(line) if b"," in line else (line,)
    for value in values[:_MAX_IDENTITY_HEADER_VALUES]:
        try:
            passport = _parse_identity(value)
        except VerificationError as error:
            # The traceback would form a reference cycle.
            errors.append(VerificationError(error.status, error.detail))
        else:
            if passport is not None:
                passports.append(passport)
    return passports, errors


def _parse_identity(value: bytes) -> Passport | None:
    """Parse one Identity value; return None if its PASSporT type is not supported.

    Raises:
        VerificationError: The value is malformed or uses another algorithm than ES256.
    """
    token = value.partition(b";")[0]
    parts = token.strip().split(b".")
    is_cacheable = len(parts[0]) + len(value) - len(token) <= _MAX_CACHED_HEADER_BYTES
    read_header = _parse_passport_header_cached if is_cacheable else _parse_passport_header
    ppt, url = read_header(parts[0], value[len(token) :])
    if not ppt:
        return None
    if len(parts) != 3:
        raise _invalid_identity_error("the Identity header has no PASSporT")
    header, payload, signature = parts
    claims = _decode_json(payload)
    return _passport_from_claims(ppt, url, claims, header + b"." + payload, _decode_base64url(signature))


def _parse_passport_header(encoded_header: bytes, parameter_text: bytes) -> tuple[str, str]:
    """Validate a PASSporT's header against the Identity header's parameters, and return the
    PASSporT type and the certificate URL.

    Both are empty for an unsupported type. Raise VerificationError if the header is invalid.
    """
    parameters = {
        name.lower(): (bracketed or quoted or plain).decode("latin-1")
        for name, bracketed, quoted, plain in _IDENTITY_PARAM_PATTERN.findall(parameter_text)
    }
    ppt = parameters.get(b"ppt")
    if ppt not in (PPT_SHAKEN, PPT_DIV, None):
        return "", ""
    if not encoded_header:
        raise _invalid_identity_error("the PASSporT is not in full form")
    header = _decode_json(encoded_header)
    if ppt is None and header.get("ppt") not in (PPT_SHAKEN, PPT_DIV):
        return "", ""
    if ppt is None or header.get("ppt") != ppt:
        raise _invalid_identity_error("the ppt parameter does not match the PASSporT")
    if header.get("alg") != "ES256" or parameters.get(b"alg", "ES256") != "ES256":
        raise VerificationError(STATUS_UNSUPPORTED_CREDENTIAL, "the algorithm is not ES256")
    if header.get("typ") != "passport" or "crit" in header:
        raise _invalid_identity_error("the token is not a plain PASSporT")
    url = parameters.get(b"info", "")
    if not _CERTIFICATE_URL_PATTERN.fullmatch(url):
        raise VerificationError(STATUS_BAD_IDENTITY_INFO, "the info parameter is missing or malformed")
    if header.get("x5u") != url:
        raise VerificationError(STATUS_BAD_IDENTITY_INFO, "x5u does not match the info parameter")
    return ppt, url


# The header and the parameters are the same in all calls that one provider signs.
_parse_passport_header_cached: Final = lru_cache(1_024)(_parse_passport_header)


def _passport_from_claims(ppt: str, url: str, claims: dict[str, Any], signed_data: bytes, signature: bytes) -> Passport:
    """Validate the required claims of a PASSporT's JSON payload, and return them as a `Passport`."""
    iat = claims.get("iat")
    if isinstance(iat, bool) or not isinstance(iat, (int, float)):
        raise _invalid_identity_error("the iat claim is not a number")
    orig = _canonical_claim_number(_telephone_number_of_claim(claims, "orig"), "orig")
    passport = Passport(ppt, url, iat, orig, _parse_dest_claim(claims.get("dest")), signed_data, signature)
    if ppt == PPT_DIV:
        passport.diverted_number = _canonical_claim_number(_telephone_number_of_claim(claims, "div"), "div")
        return passport
    attest, origid = claims.get("attest"), claims.get("origid")
    if not isinstance(attest, str) or attest not in ATTESTATION_LEVELS:
        raise _invalid_identity_error("the attest claim is not A, B or C")
    if not isinstance(origid, str) or not ORIGID_PATTERN.fullmatch(origid):
        raise _invalid_identity_error("the origid claim is missing or malformed")
    passport.attest = attest
    passport.origid = origid
    return passport


def _parse_dest_claim(claim: object) -> tuple[str, ...]:
    """Return the numbers and URIs of a `dest` claim, which may have both (RFC 8225 §5.2.1)."""
    members = claim if isinstance(claim, dict) else {}
    destinations = [_canonical_claim_number(item, "dest") for item in _as_list(members.get("tn", []))]
    destinations += [item.lower() for item in _as_list(members.get("uri", [])) if isinstance(item, str) and ":" in item]
    if not destinations:
        raise _invalid_identity_error("the dest claim has no telephone number or URI")
    return tuple(destinations)


def _as_list(value: object) -> list[object]:
    return value if isinstance(value, list) else [value]


def _telephone_number_of_claim(claims: dict[str, Any], name: str) -> object:
    claim = claims.get(name)
    return claim.get("tn") if isinstance(claim, dict) else None


def _canonical_claim_number(value: object, claim: str) -> str:
    number = canonical_number(value) if isinstance(value, str) else ""
    if not number:
        raise _invalid_identity_error(f"the {claim} claim is not a telephone number")
    return number


def _invalid_identity_error(detail: str) -> VerificationError:
    return VerificationError(STATUS_INVALID_IDENTITY_HEADER, detail)


def _encode_json(value: object) -> bytes:
    # RFC 8225 §9: sorted keys and no white space
    return _encode_base64url(orjson.dumps(value, option=orjson.OPT_SORT_KEYS))


def _decode_json(text: bytes) -> dict[str, Any]:
    try:
        value = orjson.loads(_decode_base64url(text))
    except orjson.JSONDecodeError:
        value = None
    if not isinstance(value, dict):
        raise _invalid_identity_error("a part of the PASSporT is not a JSON object")
    return value


def _encode_base64url(data: bytes) -> bytes:
    return binascii.b2a_base64(data).translate(_TO_BASE64URL_TABLE, b"=\n")


def _decode_base64url(text: bytes) -> bytes:
    padded = text.translate(_FROM_BASE64URL_TABLE) + b"=" * (-len(text) % 4)
    try:
        return binascii.a2b_base64(padded, strict_mode=True)
    except binascii.Error:
        raise _invalid_identity_error("a part of the PASSporT is not base64url") from None
