"""Parses the keys, certificates and revocation lists (CRLs) of STIR/SHAKEN, in PEM or DER.

Each loader raises ValueError with a message that is meant to follow the file name, such as "is
encrypted".
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple, TypeVar, cast

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPublicKeyTypes
from cryptography.hazmat.primitives.serialization import load_der_private_key
from OpenSSL import crypto

from workers.settings.text_files import decode_text_file

ParsedItemT = TypeVar("ParsedItemT")

# `cryptography` parses lazily, and not all of its errors are ValueErrors.
CRYPTOGRAPHY_PARSE_EXCEPTIONS: Final = (
    ValueError,
    TypeError,
    crypto.Error,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
_PEM_BEGIN_PATTERN: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]{1,40})-----")
_ENCRYPTED_KEY_MESSAGE: Final = "is encrypted: remove the password with `openssl pkey -in OLD -out NEW`"
# The AlgorithmIdentifier of ecdsa-with-SHA224 to SHA512 with a NULL parameter. Group 1 is the OID's value and the NULL.
_ECDSA_WITH_NULL_PATTERN: Final = re.compile(rb"\x30\x0c\x06\x08(\x2a\x86\x48\xce\x3d\x04\x03[\x01-\x04]\x05\x00)")


class Certificate(NamedTuple):
    """A certificate as it was signed, for OpenSSL's chain validation, and a copy from which its fields are read."""

    signed: crypto.X509
    fields: x509.Certificate


def read_certificate_fields(certificate: crypto.X509) -> x509.Certificate:
    """Return a certificate for reading its fields. The result must not be used to check its signature.

    Some authorities add a NULL parameter to the ECDSA algorithm, against RFC 5758 §3.2. OpenSSL accepts that, but
    `cryptography` does not. Extending the OID over the NULL makes it an unknown algorithm, and changes no other length.
    """
    der = crypto.dump_certificate(crypto.FILETYPE_ASN1, certificate)
    return x509.load_der_x509_certificate(_ECDSA_WITH_NULL_PATTERN.sub(b"\x30\x0c\x06\x0a\\1", der))


def _load_certificate(der: bytes) -> Certificate:
    signed = crypto.load_certificate(crypto.FILETYPE_ASN1, der)
    return Certificate(signed, read_certificate_fields(signed))


def load_signing_key(data: bytes) -> ec.EllipticCurvePrivateKey:
    """Return the P-256 private key in a file, which may also contain certificates."""
    blocks = _der_blocks(data, "PRIVATE KEY", "private key")
    if len(blocks) > 1:
        raise ValueError(f"contains {len(blocks)} private keys instead of one")
    try:
        key = load_der_private_key(blocks[0], None)
    except TypeError:
        raise ValueError(_ENCRYPTED_KEY_MESSAGE) from None
    except (ValueError, UnsupportedAlgorithm):
        raise ValueError("contains no valid private key in PEM or DER") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ValueError("is not an EC key on the curve P-256 (prime256v1), which SHAKEN requires")
    return key


def load_certificates(data: bytes) -> list[Certificate]:
    """Return the certificates in a file, in their order."""
    return _parse_pem_or_der_items(data, "CERTIFICATE", "certificate", _load_certificate)


def load_authorities(data: bytes) -> tuple[list[Certificate], list[int]]:
    """Return the readable certificates of a trust list, and the positions of the others, counted from 1.

    A truncated file, or one without any readable certificate, raises ValueError.
    """
    readable, unreadable = [], []
    for number, block in enumerate(_der_blocks(data, "CERTIFICATE", "certificate"), 1):
        try:
            readable.append(_load_certificate(block))
        except CRYPTOGRAPHY_PARSE_EXCEPTIONS:
            unreadable.append(number)
    return readable or load_certificates(data), unreadable


def verify_crl_signature(crl: x509.CertificateRevocationList, signers: list[Certificate]) -> bool | None:
    """Return whether one of `signers` has signed a CRL, or None if none of them has the name of its issuer."""
    result = None
    for signer in signers:
        with suppress(*CRYPTOGRAPHY_PARSE_EXCEPTIONS):
            if _comparable_name(signer.fields.subject) == _comparable_name(crl.issuer):
                result = result or crl.is_signature_valid(
                    cast(CertificateIssuerPublicKeyTypes, signer.fields.public_key())
                )
    return result


def load_crls(data: bytes) -> list[x509.CertificateRevocationList]:
    """Return the revocation lists in a file."""
    return _parse_pem_or_der_items(data, "CRL", "revocation list", _load_crl)


def _load_crl(der: bytes) -> x509.CertificateRevocationList:
    crl = x509.load_der_x509_crl(der)
    revoked_certificate_ids(crl)  # finds malformed entries now
    return crl


LOADERS_BY_SETTING: Final[dict[str, Callable[[bytes], object]]] = {
    "key": load_signing_key,
    "keys": load_signing_key,
    "authorities": load_authorities,
    "crl_signers": load_certificates,
    "revoked": load_crls,
}

CertificateId = tuple[frozenset[tuple[str, str]], int]


def certificate_id(issuer: x509.Name, serial_number: int) -> CertificateId:
    """Return a key that identifies a certificate by its issuer and serial number. The order, case
    and spacing of the issuer's attributes do not affect the key.
    """
    return _comparable_name(issuer), serial_number


def _comparable_name(name: x509.Name) -> frozenset[tuple[str, str]]:
    return frozenset((item.oid.dotted_string, " ".join(str(item.value).casefold().split())) for item in name)


def revoked_certificate_ids(crl: x509.CertificateRevocationList) -> set[CertificateId]:
    """Return the certificates that a CRL revokes.

    In an indirect CRL, an entry's certificateIssuer also applies to the entries after it
    (RFC 5280 §5.3.3).
    """
    revoked: set[CertificateId] = set()
    issuers = [crl.issuer]
    for entry in crl:
        for extension in entry.extensions:
            if isinstance(extension.value, x509.CertificateIssuer):
                issuers = extension.value.get_values_for_type(x509.DirectoryName)
        revoked.update(certificate_id(issuer, entry.serial_number) for issuer in issuers)
    return revoked


def _parse_pem_or_der_items(
    data: bytes, label: str, description: str, load: Callable[[bytes], ParsedItemT]
) -> list[ParsedItemT]:
    blocks = _der_blocks(data, label, description)
    loaded = []
    for number, block in enumerate(blocks, 1):
        try:
            loaded.append(load(block))
        except CRYPTOGRAPHY_PARSE_EXCEPTIONS:
            if block is data:
                raise ValueError(f"contains no {description} in PEM or DER") from None
            raise ValueError(f"has a damaged {description}: number {number} of {len(blocks)}") from None
    return loaded


def _der_blocks(data: bytes, label: str, description: str) -> list[bytes]:
    """Return the DER data of each PEM block whose label ends in `label`, such as "CERTIFICATE".

    Return `[data]` if `data` is not PEM. Text around the blocks, white space in them, and the
    file's encoding do not matter. A block that is not base64 is returned as empty, and one without
    its BEGIN or END line raises ValueError. `description` is what error messages call a block.
    """
    try:
        text = decode_text_file(data)
    except UnicodeError:
        text = data.decode("latin-1")
    _, *parts = _PEM_BEGIN_PATTERN.split(text)
    if not parts:
        return [data]
    labels = parts[::2]
    blocks: list[bytes] = []
    for name, rest in zip(labels, parts[1::2], strict=True):
        if not name.endswith(label):
            continue
        body, end, _ = rest.partition(f"-----END {name}-----")
        if "Proc-Type:" in body:
            raise ValueError(_ENCRYPTED_KEY_MESSAGE)
        if not end:
            raise ValueError(f"has a damaged {description}: number {len(blocks) + 1}")
        try:
            blocks.append(base64.b64decode("".join(body.split()), validate=True))
        except ValueError:
            blocks.append(b"")
    if not blocks:
        raise ValueError(f"contains no {description}, only {', '.join(sorted(set(labels)))}")
    if len(re.findall(rf"END [A-Z0-9 ]{{0,40}}{label}", text)) > len(blocks):
        raise ValueError(f"has a {description} whose BEGIN line is missing or damaged")
    return blocks
