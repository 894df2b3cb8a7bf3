"""The connection between a worker and a task process, and how a worker requests one.

The worker creates a socket pair and sends one end to the `tasks` process, which passes it to the task process. Each
frame then carries a batch of messages. Both ends always run the same program version and the same policy.
"""

from __future__ import annotations

import marshal
import mmap
import os
import pickle
import socket
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from proxy.shm.task_statistics import TaskStatistics
from workers.runtime.logs import Log
from workers.settings.routing import TaskSettings
from workers.settings.service import ServiceSettings
from workers.system.descriptors import create_memory_file

# To a task process: (call ID, monotonic deadline, arguments).
# To a worker: (call ID, "", result), (call ID, failure reason, text), or one of the two below.
Message = tuple[int, Any, Any]
READY: Final[Message] = (0, "ready", None)  # the policy is loaded
RETIRING: Final[Message] = (0, "retiring", None)  # request a new process, and close this channel when it is idle
_LENGTH_BYTES: Final = 4
_READ_BYTES: Final = 65_536


@dataclass(frozen=True)
class TaskSpec:
    """All that is needed to start the process of a task."""

    name: str
    timeout_s: float
    process_key: str
    """Workers that send the same key share a process."""
    script: Path
    policy_bytecode: bytes
    libraries: list[str]
    """The libraries that the worker has imported for the policy."""
    settings: TaskSettings
    service: ServiceSettings | None = None


@dataclass(frozen=True)
class TaskManagerContext:
    """What the supervisor gives the `tasks` process."""

    request_fd: int
    config_path: Path
    create_log: Callable[[str], Log]
    fork: Callable[[Callable[[], int]], int]
    statistics: TaskStatistics
    stop_flag: mmap.mmap  # one byte, which is set when a stopping server waits for calls no longer


class TaskChannel:
    """One end of the connection. It never blocks."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self.sock = sock
        self.fd = sock.fileno()
        self.unsent = bytearray()
        self._received = bytearray()

    def send(self, messages: list[Message]) -> None:
        """Send a batch. While `unsent` is not empty, call `send_rest` whenever the socket is writable."""
        frame = marshal.dumps(messages)
        self.unsent += len(frame).to_bytes(_LENGTH_BYTES) + frame
        self.send_rest()

    def send_rest(self) -> None:
        """Send as much of `unsent` as the socket accepts."""
        try:
            del self.unsent[: self.sock.send(self.unsent, socket.MSG_NOSIGNAL)]
        except ConnectionError:  # `receive` reports it
            self.unsent.clear()
        except OSError:  # a full buffer, or a lack of memory
            return

    def receive(self) -> list[Message] | None:
        """Return the messages that have arrived, or None if the other end has closed."""
        try:
            data = self.sock.recv(_READ_BYTES)
        except BlockingIOError:
            return []
        except OSError:
            return None
        messages: list[Message] = []
        buffer = self._received
        buffer += data
        while len(buffer) >= (end := _LENGTH_BYTES + int.from_bytes(buffer[:_LENGTH_BYTES])):
            messages += marshal.loads(buffer[_LENGTH_BYTES:end])
            del buffer[:end]
        return messages if data else None


def open_descriptor_queue() -> tuple[int, int]:
    """Return the reading and the writing end of a non-blocking socket pair for passing descriptors."""
    reader, writer = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    return reader.detach(), writer.detach()


def request_connection(request_fd: int, spec: TaskSpec) -> socket.socket:
    """Return a socket that the task's process will serve. Raise OSError if the request cannot be queued."""
    ours, theirs = socket.socketpair()
    with (
        ours,
        theirs,
        socket.socket(fileno=os.dup(request_fd)) as queue,
        open(create_memory_file("task"), "wb") as file,
    ):
        pickle.dump(spec, file)  # in a file, because a policy may be larger than a socket's buffer
        file.flush()
        socket.send_fds(queue, [b"."], [theirs.fileno(), file.fileno()])
        return ours.dup()


def receive_connection_request(queue: socket.socket) -> tuple[socket.socket, TaskSpec]:
    """Return the next request of `request_connection`. Raise EOFError if no worker is left."""
    data, fds, _, _ = socket.recv_fds(queue, 1, 2)
    if not data:
        raise EOFError
    with open(fds[1], "rb") as file:
        file.seek(0)
        return socket.socket(fileno=fds[0]), pickle.load(file)
