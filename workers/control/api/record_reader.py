"""A forked process that serves a series of reads, because forking and connecting cost more than reading one record."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from workers.control.child_processes import ForkedProcessRunner

_LIFETIME_S: Final = 30.0  # well within the runner's time limit
_MAX_MESSAGE_BYTES: Final = 131_072


class RecordReader:
    """Runs `read` in one child process, for one path at a time. The child exits if `read` returns nothing."""

    def __init__(
        self, runner: ForkedProcessRunner, read: Callable[[bytes], bytes], on_exit: Callable[[], None]
    ) -> None:
        self._on_exit = on_exit
        self._read, self._is_busy = read, False
        self._socket, self._child_socket = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        self._child = asyncio.create_task(self._run_child(runner))

    @property
    def has_exited(self) -> bool:
        """True if the child is gone and no read waits for it any more."""
        return self._child.done() and not self._is_busy

    async def read(self, path: bytes) -> bytes:
        """Return the child's response; empty if it is busy or has exited."""
        if self._is_busy:
            return b""
        self._is_busy = True
        try:
            self._socket.send(path)
            return await asyncio.get_running_loop().sock_recv(self._socket, _MAX_MESSAGE_BYTES)
        except OSError:
            return b""
        except asyncio.CancelledError:
            self.stop()  # or the next read would get this one's response
            raise
        finally:
            self._is_busy = False

    def stop(self) -> None:
        """Make the child exit, and end a read that waits for it."""
        self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the sockets, once `has_exited` is True."""
        self._socket.close()
        self._child_socket.close()

    async def _run_child(self, runner: ForkedProcessRunner) -> None:
        with suppress(OSError):  # the request is repeated in a fork of its own, which reports failures
            await runner.run_in_child_process(self._serve)
        self.stop()

    def _serve(self) -> bytes:
        self._socket.close()
        deadline = time.monotonic() + _LIFETIME_S
        with suppress(OSError):
            while (remaining_s := deadline - time.monotonic()) > 0:
                self._child_socket.settimeout(remaining_s)
                path = self._child_socket.recv(_MAX_MESSAGE_BYTES)
                response = path and self._read(path)
                if not 0 < len(response) <= _MAX_MESSAGE_BYTES:
                    break
                self._child_socket.send(response)
        self._on_exit()
        return b""
