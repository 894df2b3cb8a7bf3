"""Moves the new connections of a TCP port to another socket, while some process still accepts on the old one."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

from workers.system.stream_listeners import StreamListener, open_listening_socket

_SO_BINDTOIFINDEX: Final = 62  # asm-generic/socket.h; needs no privilege since Linux 5.7
_UNUSED_INTERFACE_INDEX: Final = 2**31 - 1


def open_successor(listener: StreamListener) -> StreamListener:
    """Return a second listener on the same address. Either may get connections until `retire_listener` is called.

    Raise OSError or SocketError if a handover is impossible.
    """
    with socket.socket(listener.sock.family) as probe:
        _detach_from_network(probe)
    with shared_port(listener):
        sock = open_listening_socket(listener.transport, listener.endpoint, shares_port=True)
    _share_port(sock, False)  # otherwise the kernel would also distribute connections to retired sockets
    return replace(listener, sock=sock)


def retire_listener(listener: StreamListener) -> None:
    """Give all further connections to the listener's successor, and close this process's descriptor.

    shutdown() would reset the queued connections, and make the old socket permanently readable for its process.
    """
    _detach_from_network(listener.sock)
    _share_port(listener.sock, True)  # it may still be open at the next handover
    listener.sock.close()


@contextmanager
def shared_port(listener: StreamListener) -> Iterator[None]:
    """Let a socket with SO_REUSEPORT bind the listener's port. At other times, a second server must fail to."""
    _share_port(listener.sock, True)
    try:
        yield
    finally:
        _share_port(listener.sock, False)


def _share_port(sock: socket.socket, is_shared: bool) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)


def _detach_from_network(sock: socket.socket) -> None:
    """Bind a socket to an interface that does not exist, so that no SYN matches it."""
    sock.setsockopt(socket.SOL_SOCKET, _SO_BINDTOIFINDEX, _UNUSED_INTERFACE_INDEX)
