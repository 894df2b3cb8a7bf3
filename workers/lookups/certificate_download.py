"""Downloads STIR/SHAKEN certificates.

The URL comes from an incoming SIP request and cannot be trusted. Hosts with private IP addresses
are therefore rejected, unless they are configured as certificate repositories.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

import aiohttp
from aiohttp.connector import Connection
from yarl import URL

from workers.lookups.certificate_urls import CertificateUrl, FetchError, is_public_address, parse_certificate_url
from workers.system.tls_client import create_client_context

_MAX_CERTIFICATE_BYTES: Final = 65_536
_MAX_ADDRESSES_PER_HOST: Final = 4
CONNECT_TIMEOUT_S: Final = 1.5  # then the host's next address is tried
_DNS_THREADS: Final = 32

HostResolver = Callable[[str], Awaitable[list[str]]]
HttpGetFunction = Callable[[CertificateUrl, str], Awaitable[bytes]]


async def download_certificate(
    url: str, repositories: Collection[str], resolve_host: HostResolver, http_get: HttpGetFunction
) -> bytes:
    """Return the file at a certificate URL; raise FetchError if that fails or is not allowed.

    The host is resolved once with `resolve_host`, and its addresses are checked. Only the hosts in
    `repositories` may have private addresses. `http_get` then downloads from a checked IP address,
    so a second DNS lookup cannot redirect the request (DNS rebinding).
    """
    parsed = parse_certificate_url(url, repositories)
    try:
        addresses = await resolve_host(parsed.host)
    except (OSError, UnicodeError):
        raise FetchError("the host name cannot be resolved") from None
    allowed = [item for item in addresses if parsed.is_configured_repository or is_public_address(item)]
    if not allowed:
        raise FetchError("the host has only private or special-purpose addresses")
    for address in allowed[:_MAX_ADDRESSES_PER_HOST]:
        try:
            return await http_get(parsed, address)
        except aiohttp.ClientSSLError:
            problem = "the TLS handshake failed"
        except (aiohttp.ClientError, OSError, ValueError):
            problem = "the connection failed"
    raise FetchError(problem)


class _QuickCloseHttpResponse(aiohttp.ClientResponse):
    """A response that closes its connection at once when its `async with` block ends.

    An orderly TLS shutdown waits for the server, which could then keep many of our sockets open.
    """

    _socket: socket.socket | None = None

    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        if connection.transport is not None:
            self._socket = connection.transport.get_extra_info("socket")
        return await super().start(connection)

    async def wait_for_close(self) -> None:
        # Not transport.abort(), which fails on a TLS transport that was closed twice.
        if self._socket is not None:
            with suppress(OSError):  # already closed
                self._socket.shutdown(socket.SHUT_RDWR)
        await super().wait_for_close()


class CertificateRepositoryClient:
    """The DNS and HTTP client that downloads STIR/SHAKEN certificates.

    It shares no threads or connections with other lookups. The SIP caller chooses the certificate
    URL, and could otherwise delay those lookups with a slow server.
    """

    def __init__(self) -> None:
        self._dns_threads = ThreadPoolExecutor(_DNS_THREADS)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, force_close=True, ssl=create_client_context()),
            headers={"User-Agent": "sipherd", "Accept-Encoding": "identity"},
            response_class=_QuickCloseHttpResponse,
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT_S),
        )

    async def resolve(self, host: str) -> list[str]:
        """Return the IP addresses of a host; raise OSError if it has none."""
        address_infos = await asyncio.get_running_loop().run_in_executor(
            self._dns_threads, socket.getaddrinfo, host, None, 0, socket.SOCK_STREAM
        )
        return [str(entry[4][0]) for entry in address_infos]

    async def get(self, url: CertificateUrl, address: str) -> bytes:
        """Download a certificate URL from the given IP address and return the response body.

        Raise FetchError if the status is not 200 or the body exceeds the size limit.
        """
        host = f"[{address}]" if ":" in address else address
        async with self._session.get(
            URL(f"{url.scheme}://{host}:{url.port}{url.path}", encoded=True),
            headers={"Host": url.host_header},
            server_hostname=url.host if url.scheme == "https" else None,
            allow_redirects=False,
        ) as response:
            if response.status != 200:
                raise FetchError(f"the repository responded with HTTP status {response.status}")
            body = bytearray()
            async for chunk in response.content.iter_any():
                body += chunk
                if len(body) > _MAX_CERTIFICATE_BYTES:
                    raise FetchError(f"the file is larger than {_MAX_CERTIFICATE_BYTES:,} bytes")
            return bytes(body)

    async def close(self) -> None:
        """Close the connections and cancel the queued DNS lookups."""
        self._dns_threads.shutdown(wait=False, cancel_futures=True)
        await self._session.close()
