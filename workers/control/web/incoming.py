"""An HTTP request whose headers have arrived. Its body is read only after the sender has been authenticated."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qsl

from aiohttp import BodyPartReader, HttpVersion11, web
from aiohttp.http import HttpProcessingError

from workers.control.operators import Operator
from workers.control.web.exchange import MAX_BODY_BYTES, Rejection, UploadedFile, WebRequest

REQUEST_READ_TIMEOUT_S: Final = 5.0  # for the headers, and again for the body
UPLOAD_TIMEOUT_S: Final = 300.0  # for a body that may be larger than `MAX_BODY_BYTES`
MAX_FORM_FIELDS: Final = 1_000
_PART_READ_BYTES: Final = 1 << 18
_CREDENTIAL_HEADERS: Final = ("authorization", "cookie")

Form = tuple[tuple[tuple[str, str], ...], dict[str, UploadedFile]]  # the fields and the files


class IncomingRequest:
    """A request in the control process.

    Args:
        message: aiohttp's request.
        connection: Its socket.
        source: The client's IP address, which a PROXY protocol header may have stated.
        evict_first: Makes this connection the first that is closed at the connection limit.
    """

    def __init__(
        self, message: web.BaseRequest, connection: socket.socket, source: str, evict_first: Callable[[], None]
    ) -> None:
        self._message = message
        self.connection = connection
        self.source = source
        self.evict_first = evict_first
        self.method = message.method
        self.path = message.rel_url.raw_path or "/"
        self.query = message.rel_url.raw_query_string
        self.headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in message.raw_headers}
        self.is_tls = message.secure
        self.is_multipart = message.content_type == "multipart/form-data"

    def get_cookie(self, name: str) -> str:
        """Return a cookie's value; empty if it is missing or not ASCII."""
        value = self._message.cookies.get(name, "")
        return value if value.isascii() else ""

    def estimate_body_bytes(self, max_bytes: int) -> int:
        """Return the most that the body can take. Raise a 413 if it is declared to exceed `max_bytes`."""
        declared = self._message.content_length if self._message.body_exists else 0
        _check_size(declared or 0, max_bytes)
        return max_bytes if declared is None else declared

    async def read_body(self, max_bytes: int = MAX_BODY_BYTES) -> bytes:
        """Return the body. Raise `Rejection` if it is too large, too slow or malformed."""
        body = bytearray()
        async with self._receiving(max_bytes):
            async for chunk in self._message.content.iter_any():
                body += chunk
                _check_size(len(body), max_bytes)
        return bytes(body)

    async def read_form(self, max_bytes: int) -> Form:
        """Return a URL-encoded or multipart form. Raise `Rejection` as `read_body` does."""
        if self.is_multipart:
            # aiohttp's `post()` writes files in threads, which a process that forks must not have.
            async with self._receiving(max_bytes):
                return await self._read_parts(max_bytes)
        return await self.read_fields(max_bytes), {}

    async def read_fields(self, max_bytes: int) -> tuple[tuple[str, str], ...]:
        """Return a URL-encoded form. Raise `Rejection` as `read_body` does."""
        return parse_fields((await self.read_body(max_bytes)).decode("utf-8", "replace"))

    def to_web_request(self, operator: Operator, body: bytes = b"") -> WebRequest:
        """Return the request for a fork, without its credentials."""
        headers = {name: value for name, value in self.headers.items() if name not in _CREDENTIAL_HEADERS}
        return WebRequest(self.method, self.path, self.query, headers, body, operator)

    async def _read_parts(self, max_bytes: int) -> Form:
        fields, files, count = list[tuple[str, str]](), dict[str, UploadedFile](), 0
        async for part in await self._message.multipart():
            count += 1
            if not isinstance(part, BodyPartReader) or part.name is None or count > MAX_FORM_FIELDS:
                raise Rejection(HTTPStatus.BAD_REQUEST, "The form has too many fields, or one without a name.")
            content = bytearray()
            while not part.at_eof():
                content += await part.read_chunk(_PART_READ_BYTES)
                _check_size(self._message.content.total_bytes, max_bytes)
            if part.filename is None:
                fields.append((_to_valid_text(part.name), content.decode("utf-8", "replace")))
            elif part.filename or content:  # a browser also sends a file field in which nothing is selected
                files[_to_valid_text(part.name)] = UploadedFile(_to_valid_text(part.filename), bytes(content))
        return tuple(fields), files

    @asynccontextmanager
    async def _receiving(self, max_bytes: int) -> AsyncIterator[None]:
        """Ask for the body if the client waits for that, and turn the failures of reading it into rejections."""
        message = self._message
        self.estimate_body_bytes(max_bytes)
        expects_continue = self.headers.get("expect", "").lower() == "100-continue"
        if expects_continue and message.version == HttpVersion11 and not message.content.is_eof() and message.transport:
            message.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        try:
            async with asyncio.timeout(UPLOAD_TIMEOUT_S if max_bytes > MAX_BODY_BYTES else REQUEST_READ_TIMEOUT_S):
                yield
        except TimeoutError:
            raise Rejection(HTTPStatus.REQUEST_TIMEOUT) from None
        # aiohttp's multipart reader raises the built-in ones.
        except (web.RequestPayloadError, HttpProcessingError, ValueError, RuntimeError, AssertionError):
            raise Rejection(HTTPStatus.BAD_REQUEST, "The body is malformed.") from None


def parse_fields(text: str) -> tuple[tuple[str, str], ...]:
    """Return the fields of a URL-encoded form or query. Raise a 400 if there are too many."""
    try:
        return tuple(parse_qsl(text, keep_blank_values=True, max_num_fields=MAX_FORM_FIELDS))
    except ValueError:
        raise Rejection(HTTPStatus.BAD_REQUEST, "The form has too many fields.") from None


def _check_size(size: int, max_bytes: int) -> None:
    if size > max_bytes:
        raise Rejection(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"The request exceeds {max_bytes >> 20} MiB.")


def _to_valid_text(text: str) -> str:
    """Replace the surrogates by which aiohttp represents bytes that are not UTF-8."""
    return text.encode("utf-8", "replace").decode()
