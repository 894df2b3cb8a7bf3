"""Parses the keys, certificates and revocation lists (CRLs) of STIR/SHAKEN, in PEM or DER.

Each loader raises ValueError with a message that is meant to follow the file name, such as "is
encrypted".
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Callable
from typing import Final, TypeVar

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_der_private_key

from workers.settings.text_files import decode_text_file

ParsedItemT = TypeVar("ParsedItemT")

# `cryptography` parses lazily, and not all of its errors are ValueErrors.
CRYPTOGRAPHY_PARSE_EXCEPTIONS: Final = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
_PEM_BEGIN_PATTERN: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]{1,40})-----")
_ENCRYPTED_KEY_MESSAGE: Final = "is encrypted: remove the password with `openssl pkey -in OLD -out NEW`"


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


def load_certificates(data: bytes) -> list[x509.Certificate]:
    """Return the certificates in a file, in their order."""
    return _parse_pem_or_der_items(data, "CERTIFICATE", "certificate", x509.load_der_x509_certificate)


def load_crls(data: bytes) -> list[x509.CertificateRevocationList]:
    """Return the revocation lists in a file."""
    return _parse_pem_or_der_items(data, "CRL", "revocation list", _load_crl)


def _load_crl(der: bytes) -> x509.CertificateRevocationList:
    crl = x509.load_der_x509_crl(der)
    revoked_certificate_ids(crl)  # finds malformed entries now
    return crl


LOADERS_BY_SETTING: Final[dict[str, Callable[[bytes], object]]] = {
    "key": load_signing_key,
    "authorities": load_certificates,
    "revoked": load_crls,
}

CertificateId = tuple[frozenset[tuple[str, str]], int]


def certificate_id(issuer: x509.Name, serial_number: int) -> CertificateId:
    """Return a key that identifies a certificate by its issuer and serial number. The order, case
    and spacing of the issuer's attributes do not affect the key.
    """
    name = frozenset((item.oid.dotted_string, " ".join(str(item.value).casefold().split())) for item in issuer)
    return name, serial_number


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
    file's encoding do not matter. A damaged block raises ValueError, because skipping it would
    silently drop an authority or a revocation. `description` is what error messages call such a
    block.
    """
    try:
        text = decode_text_file(data)
    except UnicodeError:
        text = data.decode("latin-1")
    _, *parts = _PEM_BEGIN_PATTERN.split(text)
    if not parts:
        return [data]
    labels = parts[::2]
    blocks = []
    for name, rest in zip(labels, parts[1::2], strict=True):
        if not name.endswith(label):
            continue
        body, end, _ = rest.partition(f"-----END {name}-----")
        if "Proc-Type:" in body:
            raise ValueError(_ENCRYPTED_KEY_MESSAGE)
        try:
            blocks.append(base64.b64decode("".join(body.split()) if end else "?", validate=True))
        except (binascii.Error, ValueError):
            raise ValueError(f"has a damaged {description}: number {len(blocks) + 1}") from None
    if not blocks:
        raise ValueError(f"contains no {description}, only {', '.join(sorted(set(labels)))}")
    if len(re.findall(rf"END [A-Z0-9 ]{{0,40}}{label}", text)) > len(blocks):
        raise ValueError(f"has a {description} whose BEGIN line is missing or damaged")
    return blocks
