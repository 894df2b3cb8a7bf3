"""Validates a signer's certificate: its chain, revocation, key and service provider code."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from OpenSSL import crypto

from proxy.features.stir_shaken.certificates import CertificateResult
from proxy.features.stir_shaken.verdict import STATUS_BAD_IDENTITY_INFO, STATUS_UNSUPPORTED_CREDENTIAL, STATUS_VERIFIED
from workers.settings.stir_files import (
    CRYPTOGRAPHY_PARSE_EXCEPTIONS,
    Certificate,
    certificate_id,
    load_authorities,
    load_certificates,
    load_crls,
    read_certificate_fields,
    revoked_certificate_ids,
    verify_crl_signature,
)

if TYPE_CHECKING:
    from workers.settings.stir import StirSettings

_VALID_CERTIFICATE_CACHE_S: Final = 86_400
_FAILED_CERTIFICATE_CACHE_S: Final = 10
MAX_CHAIN_LENGTH: Final = 6
_TN_AUTH_LIST_OID: Final = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.26")  # RFC 8226 §9
_WEAK_HASH_PATTERN: Final = re.compile(rb"(?i)md[245]|sha1")
_PROVIDER_CODE_PATTERN: Final = re.compile(rb"[ -~]{1,64}")


class _CertificateRejected(Exception):
    """A certificate cannot be used; the argument says why."""


def failed_certificate_result(status: int, detail: str, now: float) -> CertificateResult:
    """Return the `CertificateResult` for a STIR/SHAKEN certificate that cannot be fetched or used.
    It expires after `_FAILED_CERTIFICATE_CACHE_S` seconds, so that the download is tried again.
    """
    return CertificateResult(status, now + _FAILED_CERTIFICATE_CACHE_S, detail)


class TrustStore:
    """Validates STIR/SHAKEN signer certificates against the certificate authorities and revocation
    lists in the `[stir]` settings.

    Attributes:
        unreadable_authorities: The positions of the ignored certificates in `authorities`.
        crls: Each revocation list with the result of `verify_crl_signature`. One with a wrong signature is ignored.
    """

    def __init__(self, settings: StirSettings) -> None:
        contents = settings.file_contents_by_setting
        self.trust_settings_id = settings.trust_store_hash
        authorities, self.unreadable_authorities = load_authorities(contents["authorities"])
        self._authorities = [item.signed for item in authorities]
        signers = authorities + (load_certificates(contents["crl_signers"]) if "crl_signers" in contents else [])
        crls = load_crls(contents["revoked"]) if "revoked" in contents else []
        self.crls = [(crl, verify_crl_signature(crl, signers)) for crl in crls]
        self._revoked_certificate_ids = {
            item for crl, is_valid in self.crls if is_valid is not False for item in revoked_certificate_ids(crl)
        }

    def validate_certificate_chain(self, encoded_chain: bytes, now: float) -> CertificateResult:
        """Validate a STIR/SHAKEN signer's certificate at the Unix time `now`.

        `encoded_chain` is the downloaded file: the certificate, followed by its intermediate
        certificates. The result holds either the public key and service provider code, or the
        reason for the failure.
        """
        try:
            leaf, *intermediates = load_certificates(encoded_chain)
        except ValueError as error:
            return failed_certificate_result(STATUS_BAD_IDENTITY_INFO, f"the file at the URL {error}", now)
        try:
            chain = self._build_chain(leaf, intermediates[:MAX_CHAIN_LENGTH], now)
            public_key, provider = _public_key_of(leaf.fields), _service_provider_code(leaf.fields)
        except _CertificateRejected as error:
            return failed_certificate_result(STATUS_UNSUPPORTED_CREDENTIAL, f"the certificate {error}", now)
        except CRYPTOGRAPHY_PARSE_EXCEPTIONS:
            return failed_certificate_result(STATUS_UNSUPPORTED_CREDENTIAL, "the certificate is malformed", now)
        expiry_times = [item.not_valid_after_utc.timestamp() for item in chain]
        expires_at = min(now + _VALID_CERTIFICATE_CACHE_S, *expiry_times)
        return CertificateResult(STATUS_VERIFIED, expires_at, "", public_key, provider, self.trust_settings_id)

    def _build_chain(self, leaf: Certificate, intermediates: list[Certificate], now: float) -> list[x509.Certificate]:
        """Return the certificate chain from `leaf` to a trusted authority. Raise
        `_CertificateRejected` if there is none.
        """
        time = datetime.fromtimestamp(now, UTC)
        if time > leaf.fields.not_valid_after_utc:
            raise _CertificateRejected("has expired")
        if time < leaf.fields.not_valid_before_utc:
            raise _CertificateRejected("is not valid yet")
        store = crypto.X509Store()  # not reused, because its time can be set only once
        store.set_time(time)
        store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)  # a listed authority need not be self-signed
        for authority in self._authorities:
            store.add_cert(authority)
        context = crypto.X509StoreContext(store, leaf.signed, [item.signed for item in intermediates])
        try:
            verified = context.get_verified_chain()
        except crypto.X509StoreContextError as error:
            raise _CertificateRejected(f"has no valid chain to a trusted authority: {error}") from None
        if any(_WEAK_HASH_PATTERN.search(item.get_signature_algorithm()) for item in verified[:-1]):
            raise _CertificateRejected("or one of its issuers is signed with a weak hash")
        chain = [read_certificate_fields(item) for item in verified]
        if any(certificate_id(item.issuer, item.serial_number) in self._revoked_certificate_ids for item in chain):
            raise _CertificateRejected("or one of its issuers is revoked")
        return chain


def _public_key_of(leaf: x509.Certificate) -> str:
    key = leaf.public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise _CertificateRejected("has no P-256 key")
    if any(isinstance(item.value, x509.KeyUsage) and not item.value.digital_signature for item in leaf.extensions):
        raise _CertificateRejected("has a key that may not be used for signatures")
    return key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint).hex()


def _service_provider_code(leaf: x509.Certificate) -> str:
    """Return the service provider code (SPC) from the TNAuthList extension (RFC 8226) of a
    STIR/SHAKEN signer's certificate.

    Raise `_CertificateRejected` unless the SPC is the only entry in that list.
    """
    try:
        der = leaf.extensions.get_extension_for_oid(_TN_AUTH_LIST_OID).value.public_bytes()
    except x509.ExtensionNotFound:
        raise _CertificateRejected("has no TNAuthList") from None
    code = der[6:]
    size = len(code)
    # SEQUENCE { [0] { IA5String } }
    if not _PROVIDER_CODE_PATTERN.fullmatch(code) or list(der[:6]) != [48, size + 4, 160, size + 2, 22, size]:
        raise _CertificateRejected("does not have exactly one service provider code")
    return code.decode()
