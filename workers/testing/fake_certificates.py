"""STIR/SHAKEN for policy tests: certificates come from the fake web servers."""

from __future__ import annotations

import time

from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.features.lookups.http_lookup import HttpLookup, HttpLookupClient, HttpResult
from proxy.features.stir_shaken.certificates import CERTIFICATE_LOOKUP_URL_PREFIX
from workers.settings.stir import StirSettings
from workers.settings.stir_rules import apply_stir_settings
from workers.testing.fake_worker import SIGNING_SECRET


def enable_stir_shaken(settings: StirSettings, worker: WorkerContext) -> None:
    """Enable STIR/SHAKEN in a simulated worker, with the `[stir]` settings. Certificate validity is
    checked against the real clock, not the simulated one.
    """

    def start_lookup(url: str) -> AsyncOperation:
        from workers.settings.stir_trust import TrustStore  # needs the optional cryptography

        web = worker.features[HttpLookupClient]
        url = url.removeprefix(CERTIFICATE_LOOKUP_URL_PREFIX)
        result = web.start_lookup(url, None, "", settings.timeout_seconds, worker.now).outcome()
        if not result.failure:
            validated = TrustStore(settings).validate_certificate_chain(result.body, time.time())
            result = HttpResult(200, validated.encode())
        lookup = HttpLookup()
        lookup.finish(result)
        return lookup

    apply_stir_settings(settings, worker, SIGNING_SECRET, start_lookup)
