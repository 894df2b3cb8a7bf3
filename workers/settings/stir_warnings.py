"""Warnings about `[stir]`: the trust list, the revocation lists, and the certificates of our own keys.

pyOpenSSL is optional and slow to import, so the modules that need it are imported on demand.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Final
from urllib.parse import urlsplit

from workers.settings.stir import SigningKey, StirSettings

_EXPIRY_WARNING_S: Final = 14 * 86_400
_DOWNLOAD_TIMEOUT_S: Final = 3.0
_MAX_DOWNLOAD_BYTES: Final = 65_536
_MAX_CONCURRENT_DOWNLOADS: Final = 32


def find_stir_config_warnings(settings: StirSettings, now: float) -> Iterator[str]:
    """Yield the warnings about a valid `[stir]` section and its files."""
    if any(key.certificate_url.startswith("http:") for key in settings.signing_keys):
        yield "[stir] certificate_url is not https, so other providers will not fetch it"
    if settings.authorities is None:
        return
    from workers.settings.stir_trust import TrustStore

    store = TrustStore(settings)
    for number in store.unreadable_authorities:
        yield f"[stir] authorities: certificate number {number} is unreadable and ignored: download the list again"
    for crl, is_signed in store.crls:
        issuer, due_at = repr(crl.issuer.rfc4514_string()), crl.next_update_utc
        if is_signed is None:
            yield f"[stir] revoked has a list whose signature cannot be verified: add {issuer} to [stir] crl_signers"
        elif not is_signed:
            yield f"[stir] revoked has a list of {issuer} with a wrong signature, which is ignored: download it again"
        if due_at is not None and due_at.timestamp() < now:
            yield f"[stir] revoked has a list whose next update was due on {due_at:%Y-%m-%d}"


def _download(url: str) -> bytes:
    """Return the file at a configured URL, or raise OSError. Like a verifier, follow no redirect."""
    from http.client import HTTPConnection, HTTPException, HTTPSConnection

    from workers.system.tls_client import create_client_context

    try:
        parts = urlsplit(url)
        connection = (
            HTTPSConnection(parts.netloc, timeout=_DOWNLOAD_TIMEOUT_S, context=create_client_context())
            if parts.scheme == "https"
            else HTTPConnection(parts.netloc, timeout=_DOWNLOAD_TIMEOUT_S)
        )
        with closing(connection):
            connection.request("GET", parts.path, headers={"User-Agent": "sipherd"})
            with connection.getresponse() as response:
                if response.status != 200:
                    raise OSError(f"HTTP status {response.status}")
                return response.read(_MAX_DOWNLOAD_BYTES)
    except (HTTPException, ValueError) as error:
        raise OSError(type(error).__name__) from None


def find_signing_certificate_warnings(
    settings: StirSettings, now: float, download: Callable[[str], bytes] = _download
) -> Iterator[str]:
    """Download the certificate of each signing key, and yield why other providers would reject it. This blocks."""
    if not settings.signing_keys:
        return
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(_MAX_CONCURRENT_DOWNLOADS) as threads:
        downloads = [(key, threads.submit(download, key.certificate_url)) for key in settings.signing_keys]
    for key, result in downloads:
        try:
            problem = _certificate_problem(settings, key, result.result(), now)
        except OSError as error:
            problem = f"cannot be fetched ({error.strerror or error}): check certificate_url"
        if problem:
            yield f"the STIR/SHAKEN signing certificate at {key.certificate_url} {problem}"


def _certificate_problem(settings: StirSettings, key: SigningKey, data: bytes, now: float) -> str:
    """Return what is wrong with the published certificate chain of a key, or ""."""
    from workers.settings.stir_files import CRYPTOGRAPHY_PARSE_EXCEPTIONS, load_certificates, load_signing_key
    from workers.settings.stir_trust import TrustStore

    try:
        certificate = load_certificates(data)[0].fields
        public_key = certificate.public_key()
    except CRYPTOGRAPHY_PARSE_EXCEPTIONS:
        return "is unreadable: check certificate_url"
    if public_key != load_signing_key(settings.file_contents_by_setting[key.setting]).public_key():
        return f"does not match [stir] {key.setting}, so signed calls fail verification: publish that key's certificate"
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if now < start.timestamp():
        return f"is not valid before {start:%Y-%m-%d %H:%M} UTC: use the previous one until then"
    if now > end.timestamp() - _EXPIRY_WARNING_S:
        return f"{'expired' if now > end.timestamp() else 'expires'} on {end:%Y-%m-%d}: renew it"
    if settings.authorities and (detail := TrustStore(settings).validate_certificate_chain(data, now).detail):
        return f"would be rejected ({detail}): publish a valid one with its intermediates"
    return ""
