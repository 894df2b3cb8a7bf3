"""Opens the non-blocking TCP and TLS sockets of the HTTP client.

asyncio's `create_connection` is not used: with `happy_eyeballs_delay`, it leaks the socket if it is
cancelled just after it has connected (Python 3.11). Here one coroutine owns each socket until it
returns it.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import chain, zip_longest
from typing import Any, Final

from workers.system.tls_client import create_client_context

_ADDRESS_CACHE_TTL_S: Final = 10.0  # how long a host name is not resolved again
MAX_CACHED_ADDRESSES: Final = 1_000
HAPPY_EYEBALLS_DELAY_S: Final = 0.25  # RFC 8305 §5
_CACHED_ADDRESS_CONNECT_TIMEOUT_S: Final = 1.0  # then the host name is resolved again

SocketAddress = tuple[int, Any]  # an address family, and an argument for `connect`


class AddressCachingTcpConnector:
    """Connects to servers by name, and remembers the address at which each one was reached."""

    def __init__(self) -> None:
        self.private_authorities = b""  # CA certificates in DER, besides the system's
        # by host and port: the address that worked last, and its expiry
        self._cached_addresses: dict[tuple[str, int], tuple[SocketAddress, float]] = {}

    async def connect(self, host: str, port: int, uses_tls: bool) -> socket.socket:
        """Return a connected socket; raise OSError or ValueError if that fails."""
        sock = await self._connect_tcp(host, port)
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if uses_tls:
                context = _tls_context(self.private_authorities)
                sock = context.wrap_socket(sock, server_hostname=host.rstrip("."), do_handshake_on_connect=False)
                await _complete_handshake(sock)
        except BaseException:
            sock.close()
            raise
        return sock

    async def _connect_tcp(self, host: str, port: int) -> socket.socket:
        now = asyncio.get_running_loop().time()
        cached = self._cached_addresses.get((host, port))
        if cached is not None and now < cached[1]:
            with suppress(OSError):
                async with asyncio.timeout(_CACHED_ADDRESS_CONNECT_TIMEOUT_S):
                    return (await connect_to_first_reachable_address([cached[0]]))[0]
        self._cached_addresses.pop((host, port), None)
        sock, address = await connect_to_first_reachable_address(await _resolve(host, port))
        if len(self._cached_addresses) >= MAX_CACHED_ADDRESSES:
            self._cached_addresses.clear()
        if address[1][0] != host:
            self._cached_addresses[host, port] = address, now + _ADDRESS_CACHE_TTL_S
        return sock


async def _resolve(host: str, port: int) -> list[SocketAddress]:
    """Return a host's addresses, alternating between IPv6 and IPv4 (RFC 8305 §4)."""
    try:
        address_infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:  # a name, which is resolved in a thread
        address_infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    by_family: dict[int, list[SocketAddress]] = {}
    for family, _, _, _, address in address_infos:
        by_family.setdefault(family, []).append((family, address))
    return [item for item in chain(*zip_longest(*by_family.values())) if item is not None]


async def connect_to_first_reachable_address(addresses: Sequence[SocketAddress]) -> tuple[socket.socket, SocketAddress]:
    """Connect to one of `addresses`, and return the socket and the address that succeeded.

    The addresses are tried in order. The next attempt starts when the previous attempt fails or is
    slow (RFC 8305 §5), and the first connection to be established is used. If all attempts fail,
    raise the last OSError.
    """
    remaining = list(addresses)
    attempts: dict[socket.socket, SocketAddress] = {}
    error = OSError("the host has no address")
    try:
        while remaining or attempts:
            if remaining:
                address = remaining.pop(0)
                try:
                    attempts[_start_connecting(address)] = address
                except OSError as failure:
                    error = failure
                    continue
            delay_s = HAPPY_EYEBALLS_DELAY_S if remaining else None
            sock = await _wait_until_ready(list(attempts), is_writing=True, timeout_s=delay_s)
            if sock is not None:
                code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                address = attempts.pop(sock)
                if not code:
                    return sock, address
                sock.close()
                error = OSError(code, os.strerror(code))
        raise error
    finally:
        for sock in attempts:
            sock.close()


def _start_connecting(address: SocketAddress) -> socket.socket:
    sock = socket.socket(address[0], socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        with suppress(BlockingIOError):
            sock.connect(address[1])
    except OSError:
        sock.close()
        raise
    return sock


async def _complete_handshake(sock: ssl.SSLSocket) -> None:
    while True:
        try:
            return sock.do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
            is_writing = isinstance(error, ssl.SSLWantWriteError)
        await _wait_until_ready([sock], is_writing)


async def _wait_until_ready(
    sockets: list[socket.socket], is_writing: bool, timeout_s: float | None = None
) -> socket.socket | None:
    """Return the first socket that is ready for writing or for reading; None on timeout."""
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[socket.socket | None] = loop.create_future()

    def on_ready(sock: socket.socket | None) -> None:
        if not ready.done():
            ready.set_result(sock)

    watch, unwatch = (loop.add_writer, loop.remove_writer) if is_writing else (loop.add_reader, loop.remove_reader)
    timer = None if timeout_s is None else loop.call_later(timeout_s, on_ready, None)
    try:
        for sock in sockets:
            watch(sock.fileno(), on_ready, sock)
        return await ready
    finally:
        for sock in sockets:
            unwatch(sock.fileno())
        if timer is not None:
            timer.cancel()


@lru_cache(maxsize=1)
def _tls_context(private_authorities: bytes) -> ssl.SSLContext:
    """Return the context that verifies servers against the system's certificate authorities and these."""
    context = create_client_context()
    if private_authorities:
        context.load_verify_locations(cadata=private_authorities)
    context.set_alpn_protocols(["http/1.1"])
    return context
