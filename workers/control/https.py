"""TLS for the HTTP management interface."""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import suppress
from mmap import mmap
from typing import Final

from workers.runtime.logs import Log
from workers.settings.certificates import CertificateError, TlsContexts, stat_tls_files
from workers.settings.streams import TlsSettings

_CHUNK_BYTES: Final = 65_536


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


class TlsSession:
    """The server side of TLS on a non-blocking socket. The first read performs the handshake."""

    def __init__(self, connection: socket.socket, context: ssl.SSLContext) -> None:
        self._connection, self._loop = connection, asyncio.get_running_loop()
        self._input, self._output = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._input, self._output, server_side=True)

    async def receive(self) -> bytes:
        """Return the next decrypted bytes, or b"" if the peer has closed the connection."""
        while True:
            try:
                return self._tls.read(_CHUNK_BYTES)
            except ssl.SSLWantReadError:
                await self._flush()
            except ssl.SSLError:
                await self._flush()  # the alert
                raise
            if not self._input.write(await self._loop.sock_recv(self._connection, _CHUNK_BYTES)):
                return b""

    async def send(self, data: bytes | mmap) -> None:
        """Encrypt and send all of `data`."""
        for start in range(0, len(data), _CHUNK_BYTES):
            self._tls.write(data[start : start + _CHUNK_BYTES])
            await self._flush()

    async def send_close_notify(self) -> None:
        """Tell the peer that the data is complete."""
        with suppress(ssl.SSLError):  # the peer's own alert is not awaited
            self._tls.unwrap()
        await self._flush()

    async def _flush(self) -> None:
        if data := self._output.read():
            await self._loop.sock_sendall(self._connection, data)
