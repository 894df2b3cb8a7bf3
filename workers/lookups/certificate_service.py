"""Connects the STIR/SHAKEN certificate cache to the network and to the current configuration."""

from __future__ import annotations

import asyncio
import time
from functools import partial

from proxy.features.stir_shaken.certificates import CERTIFICATE_REFRESH_MARKER
from workers.lookups.certificate_cache import CertificateCache, CertificateCallback
from workers.lookups.certificate_download import CertificateRepositoryClient, download_certificate
from workers.runtime.certificate_commands import CacheCommand
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, broadcast_to_workers


class CertificateService:
    """Downloads, validates and caches STIR/SHAKEN signer certificates for the workers.

    It runs in the process that makes the workers' HTTP requests, and is used only if `[stir]
    authorities` is configured.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._client = CertificateRepositoryClient()
        download = partial(download_certificate, resolve_host=self._client.resolve, http_get=self._client.get)
        counters = process_context.tables.process_table.counters(process_context.process_table_row)
        self._cache = CertificateCache(
            process_context.config.stir, download, counters, process_context.log, self._drop_in_workers
        )

    def get(self, url: str, waiter: CertificateCallback) -> None:
        """Get the STIR/SHAKEN certificate at `url` and pass the validation result to the callback
        `waiter`. It is called at once if the result is cached, and otherwise after the download.
        """
        self._cache.use_settings(self._process_context.config.stir)
        self._cache.get(
            url.removeprefix(CERTIFICATE_REFRESH_MARKER), waiter, url.startswith(CERTIFICATE_REFRESH_MARKER)
        )

    def run_command(self, command: CacheCommand) -> None:
        """Respond with the cached results that a management command selects, and remove them if it says so."""
        self._cache.use_settings(self._process_context.config.stir)
        results = self._cache.list_results(time.time())
        if command.clears:
            self._cache.drop(command.url)
        command.respond({url: result for url, result in results.items() if command.url in ("", url)})

    def _drop_in_workers(self, url: str) -> None:
        broadcast_to_workers(self._process_context, InternalMessage.DROP_STIR_CERTIFICATE, url.encode())

    async def close(self) -> None:
        """Cancel all downloads and close their connections."""
        for task in self._cache.download_tasks:
            task.cancel()
        await asyncio.gather(*self._cache.download_tasks, return_exceptions=True)
        await self._client.close()
