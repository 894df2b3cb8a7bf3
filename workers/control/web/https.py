"""TLS for the HTTP management interface."""

from __future__ import annotations

import ssl

from workers.runtime.logs import Log
from workers.settings.certificates import CertificateError, TlsContexts, stat_tls_files
from workers.settings.streams import TlsSettings


class HttpsCertificate:
    """The server's certificate, which is loaded again when its files change."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._context: ssl.SSLContext | None = None
        self._loaded_from: object = None

    def get_context(self, settings: TlsSettings) -> ssl.SSLContext:
        """Return the context of the last usable files. Raise ConnectionError if there have been none."""
        if self._loaded_from != (files := (settings, stat_tls_files(settings))):
            self._loaded_from = files
            try:
                self._context = TlsContexts(settings).server
            except (CertificateError, OSError) as error:
                self._log.error("cannot reload certificate", reason=error)
        if self._context is None:
            raise ConnectionAbortedError
        return self._context
