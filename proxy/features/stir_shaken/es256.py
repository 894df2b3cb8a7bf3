"""ES256 signatures (RFC 7518 §3.4): ECDSA on P-256 with SHA-256, encoded as R and S.

This is the only module of the feature that uses the `cryptography` package.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature, encode_dss_signature
from cryptography.hazmat.primitives.hashes import SHA256

_ECDSA_SHA256: Final = ec.ECDSA(SHA256())
_SIGNATURE_INTEGER_BYTES: Final = 32


def create_signer(key: ec.EllipticCurvePrivateKey) -> Callable[[bytes], bytes]:
    """Return a function that signs its argument with `key`."""

    def sign(data: bytes) -> bytes:
        r, s = decode_dss_signature(key.sign(data, _ECDSA_SHA256))
        return r.to_bytes(_SIGNATURE_INTEGER_BYTES) + s.to_bytes(_SIGNATURE_INTEGER_BYTES)

    return sign


def create_signature_verifier(public_key_point: bytes) -> Callable[[bytes, bytes], bool]:
    """Return a function that checks (data, signature) against a public key in X9.62 form."""
    key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), public_key_point)

    def is_valid(data: bytes, signature: bytes) -> bool:
        if len(signature) != 2 * _SIGNATURE_INTEGER_BYTES:
            return False
        r = int.from_bytes(signature[:_SIGNATURE_INTEGER_BYTES])
        s = int.from_bytes(signature[_SIGNATURE_INTEGER_BYTES:])
        try:
            key.verify(encode_dss_signature(r, s), data, _ECDSA_SHA256)
        except InvalidSignature:
            return False
        return True

    return is_valid
