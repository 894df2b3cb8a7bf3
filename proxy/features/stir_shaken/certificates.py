"""A worker's access to the certificates of STIR/SHAKEN signers.

A separate process, `lookups`, downloads and validates them, and holds the cache that all workers
share. Each worker also keeps the public keys that it has used, so it can verify a call from a known
signer without asking that process.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

import orjson

from proxy.core.async_operations import AsyncOperation
from proxy.core.proxy_request import ProxyRequest
from proxy.features.lookups.http_lookup import HttpResult
from proxy.features.stir_shaken.verdict import STATUS_BAD_IDENTITY_INFO, STATUS_VERIFIED, VerificationError

CERTIFICATE_LOOKUP_URL_PREFIX: Final = "certificate:"  # prefix of the URL in a request to `lookups`
CERTIFICATE_REFRESH_MARKER: Final = "refresh "  # follows that prefix; no certificate URL contains a space
MAX_CACHED_CERTIFICATES: Final = 4_096

SignatureVerifier = Callable[[bytes, bytes], bool]  # (signed data, signature)


class CertificateResult(NamedTuple):
    """The result of fetching and validating the certificate at one URL."""

    status: int  # STATUS_VERIFIED, or the SIP status of the failure
    expires_at: float  # Unix time until which the result may be cached
    detail: str = ""  # the cause of a failure
    public_key: str = ""  # X9.62 point in hexadecimal
    service_provider_code: str = ""  # service provider code
    trust_settings_id: str = ""  # identifies the settings under which the certificate was accepted

    def encode(self) -> bytes:
        """Encode the result as JSON, for the worker that requested the certificate."""
        return orjson.dumps(tuple(self))


class SignerCertificate(NamedTuple):
    """The validated certificate of a STIR/SHAKEN signer: its public key, service provider code and expiry."""

    signature_verifier: SignatureVerifier
    service_provider_code: str
    expires_at: float


class SignerCertificateCache:
    """One worker's cache of validated STIR/SHAKEN certificates, keyed by URL. When it is full, the
    least recently used certificate is evicted.

    Args:
        start_lookup: Sends a URL to the `lookups` process.
        load_key: Turns a public key into the function that checks signatures.
        trust_id: Identifies the trusted authorities, revocation lists and repositories.
    """

    def __init__(
        self,
        start_lookup: Callable[[str], AsyncOperation],
        load_key: Callable[[bytes], SignatureVerifier],
        trust_id: str,
    ) -> None:
        self._http_lookup_function = start_lookup
        self._load_public_key = load_key
        self._trust_settings_id = trust_id
        self._certificates_by_url: OrderedDict[str, SignerCertificate] = OrderedDict()

    def get_cached_certificate(self, url: str, now: int) -> SignerCertificate | None:
        """Return the cached signer's certificate for `url`, or None if it is not cached or has expired."""
        credential = self._certificates_by_url.get(url)
        if credential is None or credential.expires_at <= now:
            return None
        self._certificates_by_url.move_to_end(url)
        return credential

    def drop(self, url: str) -> None:
        """Remove the certificate at `url` from the cache, or all certificates if `url` is empty."""
        if url:
            self._certificates_by_url.pop(url, None)
        else:
            self._certificates_by_url.clear()

    async def fetch(self, request: ProxyRequest, url: str, refresh: bool = False) -> SignerCertificate:
        """Return the validated certificate of a STIR/SHAKEN signer, fetched from `url`.

        A separate process, `lookups`, downloads and validates it, so that the worker does not
        block. With `refresh`, it bypasses its cache as often as its rate limit allows.
        Raise VerificationError if that fails.
        """
        request.enforce_async_operation_limit()
        marker = CERTIFICATE_REFRESH_MARKER if refresh else ""
        response: HttpResult = await self._http_lookup_function(CERTIFICATE_LOOKUP_URL_PREFIX + marker + url)
        if response.failure:
            detail = f"the certificate cannot be fetched: {response.failure}"
            raise VerificationError(STATUS_BAD_IDENTITY_INFO, detail)
        result = CertificateResult(*orjson.loads(response.body))
        if result.status != STATUS_VERIFIED:
            raise VerificationError(result.status, result.detail)
        check = self._load_public_key(bytes.fromhex(result.public_key))
        credential = SignerCertificate(check, result.service_provider_code, result.expires_at)
        # During a reload, `lookups` may still use the old revocation list for a moment.
        if result.trust_settings_id == self._trust_settings_id:
            self._certificates_by_url[url] = credential
            if len(self._certificates_by_url) > MAX_CACHED_CERTIFICATES:
                self._certificates_by_url.popitem(last=False)
        return credential
