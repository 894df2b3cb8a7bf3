"""UDP sockets, which the supervisor binds once and which outlive every worker.

Each listening address has an SO_REUSEPORT group with one socket per worker. If a worker is killed,
its receive queue stays in its socket, and its replacement continues reading there.

A group grows with the worker count but never shrinks, because closing a socket would lose its
queue. If the worker count is reduced, a worker reads several sockets.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from proxy.errors import SocketError
from workers.settings.value_types import Endpoint
from workers.system.kernel_sockets import create_freebind_socket, describe_bind_error, is_local_address

# Not named by Python 3.11's socket module.
SO_RCVBUFFORCE: Final = 33


@dataclass(slots=True)
class ReuseportSocketGroup:
    """The UDP sockets that share one listening address through SO_REUSEPORT.

    The group has at least one socket per worker. Only the first `bound_socket_count` sockets are
    bound. The kernel delivers datagrams to a socket as soon as it is bound, so the other sockets
    stay unbound until a worker starts reading them.
    """

    endpoint: Endpoint
    fds: list[int]
    receive_buffer_bytes: int
    bound_socket_count: int
    steered_worker_count: int = field(default=0, compare=False)  # of the program that this process has attached

    def ensure_socket_count(self, count: int) -> None:
        """Create unbound sockets until the group has at least `count`."""
        try:
            while len(self.fds) < count:
                self.fds.append(_create_reuseport_socket(self.endpoint, self.receive_buffer_bytes).detach())
        except OSError as error:
            raise SocketError(describe_bind_error(f"udp {self.endpoint}", error)) from None

    def bind(self) -> None:
        """Bind the sockets that are not bound yet."""
        for fd in self.fds[self.bound_socket_count :]:
            sock = socket.socket(fileno=fd)
            try:
                sock.bind((self.endpoint.host, self.endpoint.port))
            finally:
                sock.detach()
            self.bound_socket_count += 1

    def close_unbound_sockets(self) -> None:
        """Close the sockets that were never bound."""
        while len(self.fds) > self.bound_socket_count:
            os.close(self.fds.pop())

    def close(self) -> None:
        """Close all sockets of the group."""
        while self.fds:
            os.close(self.fds.pop())


def open_socket_group(
    endpoint: Endpoint, count: int, receive_buffer: int, systemd_fds: list[int]
) -> ReuseportSocketGroup:
    """Open a group of at least `count` SO_REUSEPORT UDP sockets for one listening address.

    `systemd_fds` holds sockets that systemd has preserved from the previous run. They are reused,
    so that their queued datagrams are not lost.
    """
    sockets: list[socket.socket] = []
    try:
        for fd in systemd_fds:
            sockets.append(_adopt_socket(fd, endpoint))
        if not sockets:
            _check_address_free(endpoint)
        while len(sockets) < count:
            sockets.append(_open_bound_socket(endpoint, receive_buffer))
        granted_bytes = sockets[0].getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 2
    except OSError as error:
        for sock in sockets:
            sock.close()
        raise SocketError(describe_bind_error(f"udp {endpoint}", error)) from None
    return ReuseportSocketGroup(endpoint, [sock.detach() for sock in sockets], granted_bytes, len(sockets))


def adopt_inherited_socket_group(endpoint: Endpoint, fds: Sequence[int]) -> ReuseportSocketGroup:
    """Build a `ReuseportSocketGroup` from descriptors inherited in an upgrade."""
    granted_bytes = 0
    for fd in fds:
        with _adopt_socket(os.dup(fd), endpoint) as sock:
            granted_bytes = sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 2
    return ReuseportSocketGroup(endpoint, list(fds), granted_bytes, len(fds))


def _adopt_socket(fd: int, endpoint: Endpoint) -> socket.socket:
    """Wrap an inherited descriptor; raise `SocketError` unless it is bound to `endpoint`."""
    sock = socket.socket(fileno=fd)
    address = endpoint.host, endpoint.port
    if sock.type == socket.SOCK_DGRAM and sock.getsockname()[:2] == address:
        sock.setblocking(False)
        return sock
    sock.detach()
    raise SocketError(f"inherited descriptor {fd} is not the socket for udp {endpoint}.")


def is_any_listen_address_local(endpoints: Sequence[Endpoint]) -> bool:
    """Return True if this machine still has at least one of the listening addresses.

    It may have none if a virtual IP has moved to another node. Loopback addresses are ignored,
    unless the server listens only on loopback.
    """
    hosts = {endpoint.host for endpoint in endpoints}
    return any(map(is_local_address, hosts - {"127.0.0.1", "::1"} or hosts))


def fd_store_name(endpoint: Endpoint) -> str:
    """Return a socket group's name in systemd's descriptor store, which allows no colons."""
    return f"udp-{endpoint.host.replace(':', '.')}-{endpoint.port}"


def _check_address_free(endpoint: Endpoint) -> None:
    """Raise OSError if another socket is already bound to this UDP address.

    The test binds without SO_REUSEPORT, because with it sipherd could silently share the port with
    another program.
    """
    with create_freebind_socket(endpoint, socket.SOCK_DGRAM) as probe:
        probe.bind((endpoint.host, endpoint.port))


def _open_bound_socket(endpoint: Endpoint, receive_buffer: int) -> socket.socket:
    sock = _create_reuseport_socket(endpoint, receive_buffer)
    try:
        sock.bind((endpoint.host, endpoint.port))
    except OSError:
        sock.close()
        raise
    return sock


def _create_reuseport_socket(endpoint: Endpoint, receive_buffer: int) -> socket.socket:
    """Create an unbound, non-blocking UDP socket with SO_REUSEPORT."""
    sock = create_freebind_socket(endpoint, socket.SOCK_DGRAM)
    sock.setblocking(False)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    _set_receive_buffer(sock, receive_buffer)
    return sock


def _set_receive_buffer(sock: socket.socket, size: int) -> None:
    try:
        sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, size)
    except PermissionError:  # beyond net.core.rmem_max only with CAP_NET_ADMIN
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)
