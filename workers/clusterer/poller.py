"""An epoll-based poller for ZeroMQ sockets and plain file descriptors."""

from __future__ import annotations

import select
from typing import Final

import zmq

Socket = zmq.Socket[bytes]
MAX_EPOLL_EVENTS: Final = 16  # maximum events per epoll call
POLLIN: Final = int(zmq.POLLIN)  # a plain int, because enum operators are slow


class ZmqEpollPoller:
    """A poller for ZeroMQ sockets and file descriptors, based on epoll.

    It is faster than `zmq.Poller`, because that class queries each socket twice per wait.
    """

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._sockets: dict[int, Socket] = {}  # by descriptor
        # may have more messages; the descriptor is edge-triggered
        self._maybe_readable_sockets: set[Socket] = set()

    def register(self, source: Socket | int, events: int = select.EPOLLIN) -> None:
        """Add a ZeroMQ socket or a file descriptor to the poll set."""
        fd = source
        if isinstance(source, zmq.Socket):
            fd = int(source.getsockopt(zmq.FD))
            self._sockets[fd] = source
            self._maybe_readable_sockets.add(source)
        self._epoll.register(fd, events)

    def unregister(self, source: Socket | int) -> None:
        """Remove a ZeroMQ socket or a file descriptor from the poll set."""
        fd = source
        if isinstance(source, zmq.Socket):
            fd = int(source.getsockopt(zmq.FD))
            del self._sockets[fd]
            self._maybe_readable_sockets.discard(source)
        self._epoll.unregister(fd)

    def mark_drained(self, socket: Socket) -> None:
        """Note that a socket was just found to have no message, so that the next `poll` need not ask it."""
        self._maybe_readable_sockets.discard(socket)

    def poll(self, timeout_ms: int) -> set[Socket | int]:
        """Wait up to `timeout_ms` and return the sockets and descriptors that are ready."""
        if self._maybe_readable_sockets:
            self._maybe_readable_sockets = set(filter(has_message, self._maybe_readable_sockets))
        ready: set[Socket | int] = {*self._maybe_readable_sockets}
        for fd, _ in self._epoll.poll(0 if ready else timeout_ms / 1_000, MAX_EPOLL_EVENTS):
            if (socket := self._sockets.get(fd)) is not None:
                self._maybe_readable_sockets.add(socket)
            ready.add(fd if socket is None else socket)
        return ready


def has_message(socket: Socket) -> bool:
    """Return True if a ZeroMQ socket has a message to receive."""
    return bool(int(socket.getsockopt(zmq.EVENTS)) & POLLIN)
