"""STIR/SHAKEN for policy tests: certificates come from the fake web servers."""

from __future__ import annotations

import time
from collections.abc import Callable

from proxy.core.async_operations import AsyncOperation
from proxy.features.lookups.http_lookup import HttpLookup, HttpLookupClient, HttpResult
from proxy.features.stir_shaken.certificates import CERTIFICATE_LOOKUP_URL_PREFIX, CERTIFICATE_REFRESH_MARKER
from workers.settings.stir import StirSettings


def fake_certificate_download(settings: StirSettings, web: HttpLookupClient) -> Callable[[str], AsyncOperation]:
    """Return a function that downloads a certificate from the fake web servers and validates it.

    Validity is checked against the real clock, not the simulated one.
    """

    def start_lookup(url: str) -> AsyncOperation:
        from workers.settings.stir_trust import TrustStore  # needs the optional pyOpenSSL

        url = url.removeprefix(CERTIFICATE_LOOKUP_URL_PREFIX).removeprefix(CERTIFICATE_REFRESH_MARKER)
        result = web.start_lookup(url, None, "", settings.timeout_seconds, 0.0).outcome()
        if not result.failure:
            validated = TrustStore(settings).validate_certificate_chain(result.body, time.time())
            result = HttpResult(200, validated.encode())
        lookup = HttpLookup()
        lookup.finish(result)
        return lookup

    return start_lookup
