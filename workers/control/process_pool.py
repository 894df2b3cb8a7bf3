"""Forked processes that each serve a series of requests, because forking and connecting cost more than one request."""

from __future__ import annotations

import asyncio
import pickle
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Generic, NamedTuple, TypeVar

from workers.control.child_processes import FORKED_PROCESS_TIMEOUT_S, MAX_FORKED_PROCESSES, ForkedProcessRunner

_SPARE_IDLE_S: Final = 2.0  # for all idle children but one
_LENGTH_BYTES: Final = 8
_RECEIVE_BYTES: Final = 1 << 18

OutputT = TypeVar("OutputT")


class PoolResult(NamedTuple, Generic[OutputT]):
    """A child's response. After a failure the child is not reusable, so that no broken connection is kept."""

    output: OutputT
    is_reusable: bool


class PoolLimits(NamedTuple):
    """The times of a pool."""

    idle_s: float = _SPARE_IDLE_S  # how long one child waits for the next request
    lifetime_s: float = 60.0  # an older child gets no further request
    timeout_s: float = FORKED_PROCESS_TIMEOUT_S  # for one request


class ProcessPool(Generic[OutputT]):
    """Runs `serve` in child processes, each with a snapshot of this process's memory and one request at a time.

    Args:
        runner: Forks the children. Nothing else may use its slots for long.
        serve: Takes the arguments of `run`.
        on_exit: Runs in a child before it exits.
        limits: How long a child stays, and how long a request may take.
    """

    def __init__(
        self,
        runner: ForkedProcessRunner,
        serve: Callable[..., PoolResult[OutputT]],
        on_exit: Callable[[], None],
        limits: PoolLimits,
    ) -> None:
        self._start_child = partial(_Child, runner, serve, on_exit, limits.lifetime_s)
        self._limits = limits
        self._slots = asyncio.Semaphore(MAX_FORKED_PROCESSES)
        self._idle: dict[_Child, asyncio.TimerHandle] = {}

    async def run(self, revision: object, *arguments: Any) -> OutputT:
        """Return a child's output. Only one that was forked under this `revision` of the configuration is used.

        Raise OSError if the child crashes and TimeoutError if it takes too long.
        """
        async with self._slots:
            for outdated in [each for each in self._idle if not each.can_serve(revision)]:
                self._retire(outdated)
            if self._idle:
                child, timer = self._idle.popitem()
                timer.cancel()
            else:
                child = self._start_child(revision)
                child.task.add_done_callback(lambda _: self._retire(child))
            try:
                async with asyncio.timeout(self._limits.timeout_s):
                    result: PoolResult[OutputT] = await child.exchange(arguments)
            except BaseException:
                child.kill()  # or the next request would get this one's response
                raise
            if result.is_reusable:
                self._keep_idle(child)
            else:
                child.stop()
            return result.output

    def _keep_idle(self, child: _Child) -> None:
        """Keep a child for the next request, and shorten the wait of the one that was first in line for that."""
        loop = asyncio.get_running_loop()
        if previous := next(reversed(self._idle), None):
            self._idle[previous].cancel()
            self._idle[previous] = loop.call_later(_SPARE_IDLE_S, self._retire, previous)
        self._idle[child] = loop.call_later(self._limits.idle_s, self._retire, child)

    def _retire(self, child: _Child) -> None:
        if (timer := self._idle.pop(child, None)) is not None:
            timer.cancel()
            child.stop()


class _Child:
    """One process of a pool. Only the parent ends it, so no request is sent to a process that is about to exit."""

    def __init__(
        self,
        runner: ForkedProcessRunner,
        serve: Callable[..., PoolResult[Any]],
        on_exit: Callable[[], None],
        lifetime_s: float,
        revision: object,
    ) -> None:
        self._revision, self._expires_at = revision, time.monotonic() + lifetime_s
        self._socket, self._child_socket = socket.socketpair()
        self._socket.setblocking(False)
        self.task = asyncio.create_task(runner.run_in_child_process(partial(self._serve, serve, on_exit), None))
        self.task.add_done_callback(self._on_exit)

    def can_serve(self, revision: object) -> bool:
        """Return True unless the process is outdated or has exited."""
        return revision is self._revision and time.monotonic() < self._expires_at and not self.task.done()

    async def exchange(self, arguments: tuple[Any, ...]) -> PoolResult[Any]:
        """Send a request and return the response. Raise OSError if the process exits instead."""
        loop, data = asyncio.get_running_loop(), bytearray()
        await loop.sock_sendall(self._socket, _encode(arguments))
        while len(data) < _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "little"):
            if not (chunk := await loop.sock_recv(self._socket, _RECEIVE_BYTES)):
                raise ChildProcessError("the process that ran the command crashed")
            data += chunk
        result: PoolResult[Any] = pickle.loads(memoryview(data)[_LENGTH_BYTES:])
        return result

    def stop(self) -> None:
        """Make an idle process exit. Closing the socket would not do, because later forks have inherited it."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def kill(self) -> None:
        """End the process at once."""
        self.task.cancel()
        self.stop()

    def _on_exit(self, task: asyncio.Task[Any]) -> None:
        if not task.cancelled():
            task.exception()  # `exchange` reports it
        self._child_socket.shutdown(socket.SHUT_RDWR)
        self._child_socket.close()

    def _serve(self, serve: Callable[..., PoolResult[Any]], on_exit: Callable[[], None]) -> bytes:
        self._socket.close()
        with suppress(ConnectionError), self._child_socket.makefile("rb") as requests:
            while length := int.from_bytes(requests.read(_LENGTH_BYTES), "little"):
                self._child_socket.sendall(_encode(serve(*pickle.loads(requests.read(length)))))
        on_exit()
        return b""


def _encode(value: object) -> bytes:
    data = pickle.dumps(value)
    return len(data).to_bytes(_LENGTH_BYTES, "little") + data
