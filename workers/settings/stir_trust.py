"""Validates a signer's certificate: its chain, revocation, key and service provider code."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509 import verification
from cryptography.x509.verification import Criticality, ExtensionPolicy

from proxy.features.stir_shaken.certificates import CertificateResult
from proxy.features.stir_shaken.verdict import STATUS_BAD_IDENTITY_INFO, STATUS_UNSUPPORTED_CREDENTIAL, STATUS_VERIFIED
from workers.settings.stir import StirSettings
from workers.settings.stir_files import (
    CRYPTOGRAPHY_PARSE_EXCEPTIONS,
    certificate_id,
    load_certificates,
    load_crls,
    revoked_certificate_ids,
)

_VALID_CERTIFICATE_CACHE_S: Final = 86_400
_FAILED_CERTIFICATE_CACHE_S: Final = 10
MAX_CHAIN_LENGTH: Final = 6
_TN_AUTH_LIST_OID: Final = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.26")  # RFC 8226 §9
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
    """

    def __init__(self, settings: StirSettings) -> None:
        contents = settings.file_contents_by_setting
        self.trust_settings_id = settings.trust_store_hash
        self._authorities = verification.Store(load_certificates(contents["authorities"]))
        crls = load_crls(contents["revoked"]) if "revoked" in contents else []
        self._revoked_certificate_ids = {item for crl in crls for item in revoked_certificate_ids(crl)}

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
            public_key, provider = _public_key_of(leaf), _service_provider_code(leaf)
        except _CertificateRejected as error:
            return failed_certificate_result(STATUS_UNSUPPORTED_CREDENTIAL, f"the certificate {error}", now)
        except CRYPTOGRAPHY_PARSE_EXCEPTIONS:
            return failed_certificate_result(STATUS_UNSUPPORTED_CREDENTIAL, "the certificate is malformed", now)
        expiry_times = [item.not_valid_after_utc.timestamp() for item in chain]
        expires_at = min(now + _VALID_CERTIFICATE_CACHE_S, *expiry_times)
        return CertificateResult(STATUS_VERIFIED, expires_at, "", public_key, provider, self.trust_settings_id)

    def _build_chain(
        self, leaf: x509.Certificate, intermediates: list[x509.Certificate], now: float
    ) -> list[x509.Certificate]:
        """Return the certificate chain from `leaf` to a trusted authority. Raise
        `_CertificateRejected` if there is none.
        """
        time = datetime.fromtimestamp(now, UTC)
        if time > leaf.not_valid_after_utc:
            raise _CertificateRejected("has expired")
        if time < leaf.not_valid_before_utc:
            raise _CertificateRejected("is not valid yet")
        verifier = (
            verification.PolicyBuilder()
            .store(self._authorities)
            .time(time)
            .max_chain_depth(MAX_CHAIN_LENGTH)
            .extension_policies(ca_policy=_CA_EXTENSION_POLICY, ee_policy=_LEAF_EXTENSION_POLICY)
            .build_client_verifier()
        )
        try:
            chain = verifier.verify(leaf, intermediates).chain
        except verification.VerificationError:
            raise _CertificateRejected("has no valid chain to a trusted authority") from None
        if any(certificate_id(item.issuer, item.serial_number) in self._revoked_certificate_ids for item in chain):
            raise _CertificateRejected("or one of its issuers is revoked")
        return chain


def _public_key_of(leaf: x509.Certificate) -> str:
    key = leaf.public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise _CertificateRejected("has no P-256 key")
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


def _require_ca(policy: object, certificate: object, value: x509.BasicConstraints) -> None:
    if not value.ca:
        raise ValueError("the issuer is not a certificate authority")


def _require_key_cert_sign_usage(policy: object, certificate: object, value: x509.KeyUsage | None) -> None:
    if value is not None and not value.key_cert_sign:
        raise ValueError("the issuer may not sign certificates")


def _require_digital_signature_usage(policy: object, certificate: object, value: x509.KeyUsage | None) -> None:
    if value is not None and not value.digital_signature:
        raise ValueError("the key may not be used for signatures")


# The default policies are those of the web PKI. SHAKEN certificates have no subjectAltName, and
# some mark certificatePolicies as critical.
_COMMON_EXTENSION_POLICY: Final = ExtensionPolicy.permit_all().may_be_present(
    x509.CertificatePolicies, Criticality.AGNOSTIC, None
)
_CA_EXTENSION_POLICY: Final = _COMMON_EXTENSION_POLICY.require_present(
    x509.BasicConstraints, Criticality.AGNOSTIC, _require_ca
).may_be_present(x509.KeyUsage, Criticality.AGNOSTIC, _require_key_cert_sign_usage)
_LEAF_EXTENSION_POLICY: Final = _COMMON_EXTENSION_POLICY.may_be_present(
    x509.KeyUsage, Criticality.AGNOSTIC, _require_digital_signature_usage
)
