"""Connections that a listening stream socket accepts: bounded in number, and ended by any failure.

asyncio's own servers say nothing of a connection that they have no memory for, and may leave it
open. Here a connection is the socket of one task, which closes it whatever happens.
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
    """What was to end with a mark has none within its limit."""


class Stream:
    """A connection, and what was read of it beyond what was asked for."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self.connection = connection
        self.source = _host_of(connection)
        self._held = bytearray()
        self._loop = asyncio.get_running_loop()

    async def read_until(self, mark: bytes, limit: int) -> bytes:
        """What comes up to and with `mark`; without it what came before the other side's end."""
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
        """What comes next, as it comes; empty: the other side has ended."""
        if self._held:
            return self._take(len(self._held))
        return await self._loop.sock_recv(self.connection, READ_BYTES)

    async def send(self, data: bytes | mmap) -> None:
        """Send all of `data`, as fast as it is read."""
        await self._loop.sock_sendall(self.connection, data)

    def hear_no_more(self) -> None:
        """What has come can still be read; who sends more learns that nobody reads it."""
        with contextlib.suppress(OSError):  # the other side has gone
            self.connection.shutdown(socket.SHUT_RD)

    def close(self) -> None:
        """End it."""
        number = self.connection.fileno()
        try:
            if number >= 0:  # whoever gets it next finds nobody waiting for it
                self._loop.remove_reader(number)
                self._loop.remove_writer(number)
        finally:
            self.connection.close()


def _host_of(connection: socket.socket) -> str:
    """The address of the other side; empty on this machine's own sockets, or when it has gone."""
    with contextlib.suppress(OSError):
        peer = connection.getpeername()
        return peer[0] if isinstance(peer, tuple) else ""
    return ""


class Connections:
    """What was accepted and is open: at most so many, each with a task that converses.

    One too many costs the one used longest ago its place: those that say nothing, or do not read
    what they asked for, must not keep everybody else out.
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
        self._open: dict[Stream, asyncio.Task[None]] = {}  # the one used longest ago first
        self._listener: socket.socket | None = None

    def listen(self, listener: socket.socket) -> None:
        """Accept from now on; where the system refused to, from now on again."""
        self._listener = listener
        asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    async def finish(self, patience_s: float) -> None:
        """Listen no more. Who has asked already gets an answer, if that takes no longer."""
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
        """In a fork: they are its parent's, whose loop goes on watching them."""
        others = [self._listener] if self._listener is not None else []
        for each in (*others, *(stream.connection for stream in self._open)):
            each.close()

    def used(self, stream: Stream) -> None:
        """Who has just said something keeps its place longest."""
        if task := self._open.pop(stream, None):
            self._open[stream] = task

    def unwanted(self, stream: Stream) -> None:
        """Who is kept waiting on purpose loses its place first."""
        if task := self._open.pop(stream, None):
            self._open = {stream: task, **self._open}

    def hang_up(self) -> None:
        """End all of them."""
        ended, self._open = self._open, {}
        for stream, task in ended.items():
            task.cancel()
            stream.close()

    def _accept(self, listener: socket.socket) -> bool:
        """Whether there was somebody."""
        try:
            connection = accept(listener)
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            return False  # whoever came has gone
        except (OSError, MemoryError) as error:  # and would be refused at once again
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
            pass  # the other side has had enough, or we of it
        except Exception as error:  # noqa: BLE001 - whatever it is, it ends this connection only
            self._log.warning("connection failed", of=self._of, reason=repr(error))
        finally:
            self._open.pop(stream, None)
            stream.close()


def accept(listener: socket.socket) -> socket.socket:
    """The next connection; nothing of it stays open when there is no memory for its object.

    For a process without threads: another could take the number meanwhile.
    """
    number = os.dup(listener.fileno())
    os.close(number)  # the lowest that is free, which is the one that accept(2) takes
    try:
        return listener.accept()[0]
    except BaseException:
        with contextlib.suppress(OSError):  # mostly it has not come to that
            os.close(number)
        raise
