"""A small stream server that limits its connections and closes them on any error.

It is used instead of asyncio's servers. If those run out of memory while accepting a connection,
they do not report it and may leave the socket open. Here each socket belongs to one task, which
always closes it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Coroutine
from mmap import mmap
from typing import Any, Final

from proxy.streams.proxy_protocol import parse_proxy_header
from workers.runtime.logs import Log

READ_CHUNK_BYTES: Final = 65_536
_FIRST_BYTES_OF_PROXY_HEADERS: Final = (b"P", b"\r")  # of the versions 1 and 2


class ReadLimitExceeded(Exception):
    """Raised when a stream read exceeds its size limit before the delimiter arrives."""


class BufferedSocketStream:
    """An accepted stream socket with a read buffer."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self.connection = connection
        self.peer_ip = _peer_host(connection)
        self.must_stay_readable = False  # at shutdown, because the end of its input would also end a TLS session
        self._buffer = bytearray()
        self._loop = asyncio.get_running_loop()

    async def read_until(self, delimiter: bytes, limit: int) -> bytes:
        """Read up to and including `delimiter`, or up to EOF if the delimiter never arrives.

        Raise `ReadLimitExceeded` if more than `limit` bytes precede the delimiter.
        """
        searched = 0
        while (position := self._buffer.find(delimiter, searched)) < 0:
            if len(self._buffer) > limit:
                raise ReadLimitExceeded
            searched = max(0, len(self._buffer) - len(delimiter) + 1)
            chunk = await self._loop.sock_recv(self.connection, READ_CHUNK_BYTES)
            if not chunk:
                return self._pop_buffered_bytes(len(self._buffer))
            self._buffer += chunk
        if position > limit:
            raise ReadLimitExceeded
        return self._pop_buffered_bytes(position + len(delimiter))

    async def read_proxy_header(self, is_optional: bool = False) -> bytes:
        """Read a PROXY protocol header and adopt its client address. Raise ProxyHeaderError if it is invalid.

        Return the byte that was read instead of an optional header, and otherwise b"".
        """
        data = await self._loop.sock_recv(self.connection, 1)
        if is_optional and data not in _FIRST_BYTES_OF_PROXY_HEADERS:
            return data
        while (header := parse_proxy_header(data)) is None:
            if not (byte := await self._loop.sock_recv(self.connection, 1)):  # what follows may belong to TLS
                raise ConnectionResetError
            data += byte
        if header[1] is not None:
            self.peer_ip = header[1].host.decode()
        return b""

    def _pop_buffered_bytes(self, size: int) -> bytes:
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    async def send(self, data: bytes | mmap) -> None:
        """Send all of `data`, waiting while the peer is slow to read."""
        await self._loop.sock_sendall(self.connection, data)

    def shutdown_read(self) -> None:
        """Shut down the read side.

        Buffered data stays readable; further writes by the peer fail.
        """
        with contextlib.suppress(OSError):  # the peer has already disconnected
            self.connection.shutdown(socket.SHUT_RD)

    def close(self) -> None:
        """Unregister the socket from the event loop and close it."""
        fd = self.connection.fileno()
        try:
            if fd >= 0:  # leave no stale watchers for the next user of this descriptor
                self._loop.remove_reader(fd)
                self._loop.remove_writer(fd)
        finally:
            self.connection.close()


def _peer_host(connection: socket.socket) -> str:
    """Return the peer's IP address, or "" for a Unix socket or a disconnected peer."""
    with contextlib.suppress(OSError):
        peer = connection.getpeername()
        return peer[0] if isinstance(peer, tuple) else ""
    return ""


class ServerWithConnectionLimit:
    """A limited set of accepted connections, each served by its own task.

    At the limit, the least recently used connection is closed, so that idle clients or clients that
    do not read their responses cannot lock others out.
    """

    def __init__(
        self,
        name: str,
        max_connections: int,
        handler: Callable[[BufferedSocketStream], Coroutine[Any, Any, None]],
        log: Log,
    ) -> None:
        self._name = name
        self._max_connections = max_connections
        self._connection_handler = handler
        self._log = log
        # least recently used first
        self._tasks_by_stream: dict[BufferedSocketStream, asyncio.Task[None]] = {}
        self._listener: socket.socket | None = None

    def listen(self, listener: socket.socket) -> None:
        """Start accepting connections on a listening socket.

        Call this again to resume after a failure of accept() has suspended accepting.
        """
        self._listener = listener
        asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    async def shutdown_gracefully(self, timeout_s: float) -> None:
        """Stop listening and wait up to `timeout_s` for received requests to be served."""
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            while self._accept(self._listener):
                pass
            self._listener.close()
        for stream in self._tasks_by_stream:
            if not stream.must_stay_readable:
                stream.shutdown_read()
        if self._tasks_by_stream:
            await asyncio.wait(self._tasks_by_stream.values(), timeout=timeout_s)

    def close_sockets_after_fork(self) -> None:
        """Close the inherited sockets in a forked child. The parent keeps serving them."""
        sockets = [self._listener] if self._listener is not None else []
        for sock in (*sockets, *(stream.connection for stream in self._tasks_by_stream)):
            sock.close()

    def mark_recently_used(self, stream: BufferedSocketStream) -> None:
        """Mark a connection as the most recently used, so that it is evicted last."""
        if task := self._tasks_by_stream.pop(stream, None):
            self._tasks_by_stream[stream] = task

    def mark_connection_to_evict_first(self, stream: BufferedSocketStream) -> None:
        """Mark a connection as the first to be closed when the connection limit is reached.

        This is used for connections whose response is being delayed on purpose.
        """
        if task := self._tasks_by_stream.pop(stream, None):
            self._tasks_by_stream = {stream: task, **self._tasks_by_stream}

    def close_all(self) -> None:
        """Close all open connections and cancel their tasks."""
        tasks_by_stream, self._tasks_by_stream = self._tasks_by_stream, {}
        for stream, task in tasks_by_stream.items():
            task.cancel()
            stream.close()

    def _accept(self, listener: socket.socket) -> bool:
        """Accept one pending connection. Return False if none was accepted."""
        try:
            connection = accept_without_fd_leak(listener)
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            return False  # nothing is pending, or the client has already disconnected
        except (OSError, MemoryError) as error:  # an immediate retry would fail again
            self._log.warning("connection not accepted", of=self._name, reason=repr(error))
            asyncio.get_running_loop().remove_reader(listener)
            return False
        try:
            self._start_task(connection)
        except Exception as error:  # noqa: BLE001 - as below
            self._log.warning("connection failed", of=self._name, reason=repr(error))
            connection.close()
        return True

    def _start_task(self, connection: socket.socket) -> None:
        if len(self._tasks_by_stream) >= self._max_connections:
            self._tasks_by_stream.pop(next(iter(self._tasks_by_stream))).cancel()
        stream = BufferedSocketStream(connection)
        self._tasks_by_stream[stream] = asyncio.get_running_loop().create_task(self._serve_connection(stream))

    async def _serve_connection(self, stream: BufferedSocketStream) -> None:
        try:
            await self._connection_handler(stream)
        except (ConnectionError, TimeoutError):
            pass  # the peer disconnected or timed out
        except Exception as error:  # noqa: BLE001 - whatever it is, it ends this connection only
            self._log.warning("connection failed", of=self._name, reason=repr(error))
        finally:
            self._tasks_by_stream.pop(stream, None)
            stream.close()


def accept_without_fd_leak(listener: socket.socket) -> socket.socket:
    """Accept a connection without leaking its descriptor if Python runs out of memory.

    The descriptor number that accept(2) will use is determined in advance, so that it can be closed
    if no socket object is created. This is safe only in a single-threaded process, because another
    thread could take that number meanwhile.
    """
    next_fd = os.dup(listener.fileno())
    os.close(next_fd)  # the lowest free descriptor, which accept(2) will use
    try:
        return listener.accept()[0]
    except BaseException:
        with contextlib.suppress(OSError):  # usually the descriptor was never opened
            os.close(next_fd)
        raise
