"""A small stream server that limits its connections and closes them on any error.

asyncio's own servers do not report a connection for which they have no memory, and may leave it
open. Here each socket belongs to one task, which always closes it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Coroutine
from mmap import mmap
from typing import Any, Final

from workers.runtime.logs import Log

READ_BYTES: Final = 65_536


class TooLong(Exception):
    """The delimiter did not arrive within the size limit."""


class Stream:
    """An accepted stream socket with a read buffer."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self.connection = connection
        self.source = _host_of(connection)
        self._held = bytearray()
        self._loop = asyncio.get_running_loop()

    async def read_until(self, mark: bytes, limit: int) -> bytes:
        """Read up to and including the delimiter `mark`, or up to EOF if it never arrives.

        Raise `TooLong` if more than `limit` bytes precede the delimiter.
        """
        searched = 0
        while (at := self._held.find(mark, searched)) < 0:
            if len(self._held) > limit:
                raise TooLong
            searched = max(0, len(self._held) - len(mark) + 1)
            piece = await self._loop.sock_recv(self.connection, READ_BYTES)
            if not piece:
                return self._take(len(self._held))
            self._held += piece
        if at > limit:
            raise TooLong
        return self._take(at + len(mark))

    def _take(self, size: int) -> bytes:
        taken = bytes(self._held[:size])
        del self._held[:size]
        return taken

    async def read(self) -> bytes:
        """Return the next available bytes, or b"" if the peer has closed the connection."""
        if self._held:
            return self._take(len(self._held))
        return await self._loop.sock_recv(self.connection, READ_BYTES)

    async def send(self, data: bytes | mmap) -> None:
        """Send all of `data`, waiting while the peer is slow to read."""
        await self._loop.sock_sendall(self.connection, data)

    def hear_no_more(self) -> None:
        """Shut down the read side.

        Buffered data stays readable; further writes by the peer fail.
        """
        with contextlib.suppress(OSError):  # the peer has already disconnected
            self.connection.shutdown(socket.SHUT_RD)

    def close(self) -> None:
        """Unregister the socket from the event loop and close it."""
        number = self.connection.fileno()
        try:
            if number >= 0:  # leave no stale watchers for the next user of this descriptor
                self._loop.remove_reader(number)
                self._loop.remove_writer(number)
        finally:
            self.connection.close()


def _host_of(connection: socket.socket) -> str:
    """Return the peer's IP address, or "" for a Unix socket or a disconnected peer."""
    with contextlib.suppress(OSError):
        peer = connection.getpeername()
        return peer[0] if isinstance(peer, tuple) else ""
    return ""


class Connections:
    """A limited set of accepted connections, each served by its own task.

    At the limit, the least recently used connection is closed, so that idle clients or clients that
    do not read their responses cannot lock others out.
    """

    def __init__(
        self,
        of: str,
        most: int,
        converse: Callable[[Stream], Coroutine[Any, Any, None]],
        log: Log,
    ) -> None:
        self._of = of
        self._most = most
        self._converse = converse
        self._log = log
        self._open: dict[Stream, asyncio.Task[None]] = {}  # least recently used first
        self._listener: socket.socket | None = None

    def listen(self, listener: socket.socket) -> None:
        """Start accepting connections, or resume after accept() has failed."""
        self._listener = listener
        asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    async def finish(self, patience_s: float) -> None:
        """Stop listening and wait up to `patience_s` for received requests to be served."""
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            while self._accept(self._listener):
                pass
            self._listener.close()
        for stream in self._open:
            stream.hear_no_more()
        if self._open:
            await asyncio.wait(self._open.values(), timeout=patience_s)

    def disown(self) -> None:
        """Close the inherited sockets in a forked child. The parent keeps serving them."""
        others = [self._listener] if self._listener is not None else []
        for each in (*others, *(stream.connection for stream in self._open)):
            each.close()

    def used(self, stream: Stream) -> None:
        """Mark a connection as the most recently used, so that it is evicted last."""
        if task := self._open.pop(stream, None):
            self._open[stream] = task

    def unwanted(self, stream: Stream) -> None:
        """Mark a connection that is being delayed on purpose as the first to evict."""
        if task := self._open.pop(stream, None):
            self._open = {stream: task, **self._open}

    def hang_up(self) -> None:
        """Close all open connections and cancel their tasks."""
        ended, self._open = self._open, {}
        for stream, task in ended.items():
            task.cancel()
            stream.close()

    def _accept(self, listener: socket.socket) -> bool:
        """Accept one pending connection. Return False if none was accepted."""
        try:
            connection = accept(listener)
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            return False  # nothing is pending, or the client has already disconnected
        except (OSError, MemoryError) as error:  # an immediate retry would fail again
            self._log.warning("connection not accepted", of=self._of, reason=repr(error))
            asyncio.get_running_loop().remove_reader(listener)
            return False
        try:
            self._begin(connection)
        except Exception as error:  # noqa: BLE001 - as below
            self._log.warning("connection failed", of=self._of, reason=repr(error))
            connection.close()
        return True

    def _begin(self, connection: socket.socket) -> None:
        if len(self._open) >= self._most:
            self._open.pop(next(iter(self._open))).cancel()
        stream = Stream(connection)
        self._open[stream] = asyncio.get_running_loop().create_task(self._attend(stream))

    async def _attend(self, stream: Stream) -> None:
        try:
            await self._converse(stream)
        except (ConnectionError, TimeoutError):
            pass  # the peer disconnected or timed out
        except Exception as error:  # noqa: BLE001 - whatever it is, it ends this connection only
            self._log.warning("connection failed", of=self._of, reason=repr(error))
        finally:
            self._open.pop(stream, None)
            stream.close()


def accept(listener: socket.socket) -> socket.socket:
    """Accept a connection without leaking its descriptor if Python runs out of memory.

    This is safe only in a single-threaded process, because another thread could take the descriptor
    number meanwhile.
    """
    number = os.dup(listener.fileno())
    os.close(number)  # the lowest free descriptor, which accept(2) will use
    try:
        return listener.accept()[0]
    except BaseException:
        with contextlib.suppress(OSError):  # usually the descriptor was never opened
            os.close(number)
        raise
