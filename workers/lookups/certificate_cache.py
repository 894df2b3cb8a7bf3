"""The cache of STIR/SHAKEN signer certificates.

A node has only one, in the process that makes HTTP requests for all workers.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from proxy.core.context import EventLog
from proxy.features.stir_shaken.certificates import MAX_CACHED_CERTIFICATES, CertificateResult
from proxy.features.stir_shaken.verdict import STATUS_BAD_IDENTITY_INFO, STATUS_VERIFIED
from proxy.limits.counters import STIR_CERTIFICATE_FAILURES, STIR_CERTIFICATE_FETCHES
from proxy.shm.process_table import Counters
from workers.lookups.certificate_urls import FetchError
from workers.settings.stir import StirSettings
from workers.settings.stir_trust import TrustStore, failed_certificate_result

MAX_CONCURRENT_DOWNLOADS: Final = 256
_MAX_WAITERS_PER_DOWNLOAD: Final = 10_000
# Longer than a call waits by default, so that later calls benefit from a slow download.
DOWNLOAD_TIMEOUT_S: Final = 5.0
MIN_REFRESH_INTERVAL_S: Final = 10.0  # per URL, because any caller can send a wrong signature

CertificateDownloader = Callable[[str, Collection[str]], Awaitable[bytes]]  # (URL, exempt repositories)
CertificateCallback = Callable[[CertificateResult], None]


class CertificateCache:
    """A cache of STIR/SHAKEN signer certificates, which downloads and validates missing ones.

    Concurrent calls that need the same certificate URL share one download. `on_dropped` is called with
    the URL of a certificate that the workers must stop using, or with "" for all.
    """

    def __init__(
        self,
        settings: StirSettings,
        download: CertificateDownloader,
        counters: Counters,
        log: EventLog,
        on_dropped: Callable[[str], None] = lambda url: None,
    ) -> None:
        self._on_dropped = on_dropped
        self._refreshed_at_by_url: OrderedDict[str, float] = OrderedDict()
        self._settings = settings
        self._trust_store = TrustStore(settings)
        self._certificate_downloader = download
        self._counters = counters
        self._log = log
        # Failures have their own cache, so that invented URLs cannot evict valid certificates.
        self._valid_results_by_url: OrderedDict[str, CertificateResult] = OrderedDict()
        self._failed_results_by_url: OrderedDict[str, CertificateResult] = OrderedDict()
        self._waiters_by_url: dict[str, list[CertificateCallback]] = {}
        self.download_tasks: set[asyncio.Task[None]] = set()

    def use_settings(self, settings: StirSettings) -> None:
        """Apply the current `[stir]` settings. Cached failures are discarded whenever the settings
        are replaced. Valid certificates are discarded only if the trusted authorities, revocation
        lists or repositories have changed.
        """
        if settings is self._settings:
            return
        self._settings = settings
        self._failed_results_by_url.clear()
        if settings.trust_store_hash != self._trust_store.trust_settings_id:
            self._trust_store = TrustStore(settings)
            self._valid_results_by_url.clear()

    def list_results(self, now: float) -> dict[str, CertificateResult]:
        """Return the cached certificates and failures that have not expired, by URL."""
        caches = self._failed_results_by_url, self._valid_results_by_url
        return {url: result for cache in caches for url, result in cache.items() if result.expires_at > now}

    def drop(self, url: str) -> None:
        """Remove the result for `url` here and in the workers, or all results if `url` is empty."""
        for cache in (self._valid_results_by_url, self._failed_results_by_url):
            if url:
                cache.pop(url, None)
            else:
                cache.clear()
        self._on_dropped(url)

    def get(self, url: str, waiter: CertificateCallback, refresh: bool = False) -> None:
        """Get the STIR/SHAKEN certificate at `url` and pass the result to the callback `waiter`.

        The callback runs at once if the result is cached, and otherwise when the download has
        ended. If too many downloads are in progress, it gets a failure at once.

        `refresh` bypasses the cache, at a limited rate. A valid certificate stays cached if that download fails.
        """
        now = time.time()
        bypasses_cache = refresh and (url in self._waiters_by_url or self._admit_refresh(url))
        for cache in () if bypasses_cache else (self._valid_results_by_url, self._failed_results_by_url):
            result = cache.get(url)
            if result is not None and result.expires_at > now:
                cache.move_to_end(url)
                waiter(result)
                return
        if url not in self._waiters_by_url and len(self._waiters_by_url) < MAX_CONCURRENT_DOWNLOADS:
            self._waiters_by_url[url] = []
            task = asyncio.create_task(self._fetch(url))
            self.download_tasks.add(task)
            task.add_done_callback(self.download_tasks.discard)
        waiters = self._waiters_by_url.get(url)
        if waiters is not None and len(waiters) < _MAX_WAITERS_PER_DOWNLOAD:
            waiters.append(waiter)
        else:
            waiter(_build_fetch_failure_result("too many downloads are in progress"))

    def _admit_refresh(self, url: str) -> bool:
        """Return True, and record the time, if `url` has not been refreshed recently."""
        now, recent = time.monotonic(), self._refreshed_at_by_url
        while recent and next(iter(recent.values())) <= now - MIN_REFRESH_INTERVAL_S:
            recent.popitem(last=False)
        if url in recent or len(recent) >= MAX_CACHED_CERTIFICATES:
            return False
        recent[url] = now
        return True

    async def _fetch(self, url: str) -> None:
        """Download and validate a certificate, cache the result, and pass it to all waiters."""
        self._counters.add(STIR_CERTIFICATE_FETCHES, 1)
        try:
            async with asyncio.timeout(DOWNLOAD_TIMEOUT_S):
                data = await self._certificate_downloader(url, self._settings.repositories)
            result = self._trust_store.validate_certificate_chain(data, time.time())
        except TimeoutError:
            result = _build_fetch_failure_result("the download timed out")
        except FetchError as error:
            result = _build_fetch_failure_result(str(error))
        finally:
            waiters = self._waiters_by_url.pop(url)
        cache = self._valid_results_by_url if result.status == STATUS_VERIFIED else self._failed_results_by_url
        if cache.get(url, result).public_key != result.public_key:
            self._on_dropped(url)
        cache[url] = result
        cache.move_to_end(url)
        if len(cache) > MAX_CACHED_CERTIFICATES:
            cache.popitem(last=False)
        if result.status != STATUS_VERIFIED:
            self._counters.add(STIR_CERTIFICATE_FAILURES, 1)
            self._log.debug("STIR certificate rejected", url=url, reason=result.detail)
        for waiter in waiters:
            waiter(result)


def _build_fetch_failure_result(cause: str) -> CertificateResult:
    detail = f"the certificate cannot be fetched: {cause}"
    return failed_certificate_result(STATUS_BAD_IDENTITY_INFO, detail, time.time())
