"""Builds a worker's STIR/SHAKEN services from the `[stir]` settings."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.features.lookups.http_lookup import HttpLookupClient
from proxy.features.stir_shaken.certificates import SignerCertificateCache
from proxy.features.stir_shaken.feature import StirShaken
from proxy.features.stir_shaken.passport import PassportEncoder
from proxy.features.stir_shaken.signing import AuthenticationService
from proxy.features.stir_shaken.verification import VerificationService
from workers.settings.stir import StirSettings


def apply_stir_settings(
    settings: StirSettings,
    worker: WorkerContext,
    origid_key: bytes,
    start_certificate_download: Callable[[str], AsyncOperation] | None = None,
) -> None:
    """Set up STIR/SHAKEN signing and verification in a worker according to `[stir]`, or turn them
    off if they are not configured.

    Args:
        origid_key: The key for deriving the `origid` of each signed call.
        start_certificate_download: A function that starts the download of a certificate URL. Policy
            tests pass a fake; by default, the server's HTTP client process does the download.
    """
    if not settings.signing_keys and settings.authorities is None:
        worker.features[StirShaken] = None
        return
    # pyOpenSSL is optional, and slow to import
    from proxy.features.stir_shaken import es256
    from workers.settings.stir_files import load_signing_key

    feature = worker.features.get(StirShaken) or StirShaken()
    feature.signers, feature.verifier = {}, None
    feature.prefers_from = settings.profile == "france"
    for key in settings.signing_keys:
        sign = es256.create_signer(load_signing_key(settings.file_contents_by_setting[key.setting]))
        encoder = PassportEncoder(key.certificate_url, sign)
        feature.signers[key.name] = AuthenticationService(
            encoder, origid_key, settings.fresh_seconds, feature.prefers_from
        )
    if settings.authorities is not None:
        start_certificate_download = start_certificate_download or partial(
            _start_certificate_download, worker, settings.timeout_seconds
        )
        certificates = SignerCertificateCache(
            start_certificate_download, es256.create_signature_verifier, settings.trust_store_hash
        )
        feature.verifier = VerificationService(certificates, settings.fresh_seconds)
    worker.features[StirShaken] = feature


def _start_certificate_download(worker: WorkerContext, timeout_s: float, url: str) -> AsyncOperation:
    return worker.features[HttpLookupClient].start_lookup(url, None, "", timeout_s, worker.now)
