"""One HTTP connection, which aiohttp parses and which carries one request."""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import ssl
from http import HTTPStatus
from typing import Final

from aiohttp import web

from workers.control.web.exchange import MAX_HEADER_BYTES, WebResponse

_DISCARD_BODY_TIMEOUT_S: Final = 2.0  # time allowed for sending the rest of a rejected request
_WRITE_BYTES: Final = 1 << 20
_END_OF_HEADERS: Final = re.compile(rb"\n\r?\n")
_HOST_HEADER: Final = re.compile(rb"\nhost:", re.IGNORECASE)
# aiohttp would print a traceback for each malformed request.
_SILENT_LOGGER: Final = logging.Logger("aiohttp", logging.CRITICAL)


class HttpConnection(web.RequestHandler):
    """Hands aiohttp's request to the task that owns the socket, so that cancelling that task ends all work on it.

    Args:
        received: The start of the request, if that has already been read from the socket.
    """

    def __init__(self, received: bytes = b"") -> None:
        super().__init__(
            web.Server(self._on_request, handler_cancellation=True),
            loop=asyncio.get_running_loop(),
            logger=_SILENT_LOGGER,
            access_log=None,  # type: ignore[arg-type]
            max_line_size=MAX_HEADER_BYTES,
            max_field_size=MAX_HEADER_BYTES,
            lingering_time=_DISCARD_BODY_TIMEOUT_S,
            auto_decompress=False,
        )
        self._head: bytes | None = received  # None once it is complete
        self._stream_transport: asyncio.Transport | None = None  # aiohttp forgets its own while that still sends
        self._request: web.BaseRequest | None = None
        self._response = web.StreamResponse()
        self._has_request_or_closed, self._has_responded, self._is_closed = (asyncio.Event() for _ in range(3))

    async def receive_request(
        self, connection: socket.socket, tls: ssl.SSLContext | None, timeout_s: float
    ) -> web.BaseRequest | None:
        """Take over an accepted socket, and return its request as soon as the headers have arrived.

        Return None if there is no valid request in time. The client has then been sent any error response.
        """
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(timeout_s):
                self._stream_transport, _ = await loop.connect_accepted_socket(lambda: self, connection, ssl=tls)
                await self._has_request_or_closed.wait()
        except TimeoutError:
            if self._head:  # an unused connection, such as a browser's spare one, gets no response
                self._reject_head(HTTPStatus.REQUEST_TIMEOUT)
        return self._request

    async def send_response(self, request: web.BaseRequest, response: WebResponse, timeout_s: float) -> None:
        """Send the response, and wait until the connection is closed. `timeout_s` applies to each MiB."""
        message, body = self._response, response.body
        message.set_status(response.status)
        if response.status != HTTPStatus.NO_CONTENT:  # RFC 9110 §8.6
            message.headers["Content-Type"] = response.content_type
            message.content_length = len(body)
        message.headers.extend((*response.headers, ("Server", "sipherd"), ("Connection", "close")))
        message.force_close()
        await message.prepare(request)
        for start in range(0, 0 if request.method == "HEAD" else len(body), _WRITE_BYTES):
            async with asyncio.timeout(timeout_s):
                await message.write(body[start : start + _WRITE_BYTES])
        async with asyncio.timeout(timeout_s):
            await message.write_eof()
            self._has_responded.set()
            await self._is_closed.wait()

    def abort(self) -> None:
        """Close the connection at once, and drop what has not been sent."""
        if self._stream_transport is not None and not self._is_closed.is_set():
            self._stream_transport.abort()
        self._request = self._stream_transport = None  # reference cycles would keep their buffers

    def data_received(self, data: bytes) -> None:
        """Limit the size of the headers, and add an empty Host if it is missing, as in many scripts and probes."""
        if self._head is not None:
            data = self._head = self._head + data
            end = _END_OF_HEADERS.search(data, 0, MAX_HEADER_BYTES)
            if data and not data[:1].isalpha():  # TLS, for example, in which no line may ever end
                return self._reject_head(HTTPStatus.BAD_REQUEST)
            if end is None and len(data) >= MAX_HEADER_BYTES:
                return self._reject_head(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
            if end is None:
                return None
            self._head = None
            if not _HOST_HEADER.search(data, 0, end.end()):
                data = data.replace(b"\n", b"\nHost:\r\n", 1)
        return super().data_received(data)

    def eof_received(self) -> bool:  # type: ignore[override]
        """Return True to respond although the client has closed its direction, as netcat does. TLS cannot do that."""
        return self._head is None and self.transport is not None and self.transport.can_write_eof()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Wake the task that owns the socket."""
        super().connection_lost(exc)
        self._is_closed.set()
        self._has_request_or_closed.set()

    def _reject_head(self, status: HTTPStatus) -> None:
        if self.transport is not None:
            line = f"HTTP/1.1 {status.value} {status.phrase}"
            self.transport.write(f"{line}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".encode())
        self.force_close()

    async def _on_request(self, request: web.BaseRequest) -> web.StreamResponse:
        self._request = request
        self._has_request_or_closed.set()
        await self._has_responded.wait()
        return self._response
