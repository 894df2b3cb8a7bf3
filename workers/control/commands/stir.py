"""Commands for the cache of STIR/SHAKEN certificates."""

from __future__ import annotations

import time
from tempfile import NamedTemporaryFile
from typing import Any, Final

from proxy.features.stir_shaken.certificates import CertificateResult
from workers.control.commands.command import (
    NOT_FOUND,
    SERVER_ERROR,
    SERVICE_UNAVAILABLE,
    CommandError,
    CommandGroup,
)
from workers.control.commands.declaration import Scope, command
from workers.runtime.certificate_commands import CacheCommand

_RESPONSE_TIMEOUT_S: Final = 5.0


class StirCommands(CommandGroup):
    """Management commands for STIR/SHAKEN verification."""

    @command(
        changes=False,
        fields={
            "Certificates": "One entry per URL.",
            "url": "The certificate's URL.",
            "status": "200 for a valid certificate, otherwise the status of the verdict.",
            "provider": "The service provider code.",
            "expires": "The seconds until the entry expires.",
            "detail": "The cause of a failure.",
        },
    )
    def stir_cache(self) -> dict[str, Any]:
        """List the cached STIR/SHAKEN certificates and download failures of this node."""
        return {
            "Certificates": [
                {
                    "url": url,
                    "status": result.status,
                    "provider": result.service_provider_code,
                    "expires": int(result.expires_at - time.time()),
                    "detail": result.detail,
                }
                for url, result in sorted(self._query_cache("", clears=False).items())
            ]
        }

    @command(
        changes=True,
        scope=Scope.EVERY_NODE,
        is_removal=True,
        parameters={"url": "The certificate's URL. Without it, the whole cache is cleared."},
    )
    def stir_cache_clear(self, url: str = "") -> str:
        """Remove one or all STIR/SHAKEN certificates from the cache of this node."""
        if not self._query_cache(url, clears=True) and url:
            raise CommandError(NOT_FOUND, "Certificate not cached")
        return "OK"

    def _query_cache(self, url: str, clears: bool) -> dict[str, CertificateResult]:
        config = self._process_context.config
        if config.stir.authorities is None or (mailbox := self._process_context.lookups_mailbox) is None:
            raise CommandError(SERVER_ERROR, "No calls are verified: set [stir] authorities")
        with NamedTemporaryFile(prefix="stir-cache-", dir=config.node.runtime_dir) as file:
            query = CacheCommand(url, clears, file.name)
            results = (
                self._poll_until(query.read_response, _RESPONSE_TIMEOUT_S) if mailbox.put(query.encode()) else None
            )
        if results is None:
            raise CommandError(SERVICE_UNAVAILABLE, "The lookups process does not respond: try again")
        return results
