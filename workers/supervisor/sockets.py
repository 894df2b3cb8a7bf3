"""The sockets: bound once, by the supervisor, as SO_REUSEPORT groups with a member per worker.

They outlive every worker. A worker that is killed leaves its queue in its member of the group, and
the worker that replaces it reads on there. A group grows with the number of workers and never
shrinks, for with a member its queue would go: then a worker reads several.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from proxy.errors import SocketError
from workers.settings.value_types import Endpoint
from workers.system.kernel_sockets import socket_for, why_refused

# Not named by Python 3.11's socket module.
SO_RCVBUFFORCE: Final = 33


@dataclass(slots=True)
class SocketGroup:
    """The sockets of one listener, at least one per worker, and the buffer the kernel granted.

    The first `bound` of them have their address. Who takes a place before somebody reads there
    would have its share of the datagrams wait, so the others get theirs when that begins.
    """

    endpoint: Endpoint
    fds: list[int]
    receive_buffer: int
    bound: int

    def widen(self, count: int) -> None:
        """Have at least `count` sockets."""
        try:
            while len(self.fds) < count:
                self.fds.append(_member(self.endpoint, self.receive_buffer).detach())
        except OSError as error:
            raise SocketError(why_refused(f"udp {self.endpoint}", error)) from None

    def bind(self) -> None:
        """Give all their address."""
        for fd in self.fds[self.bound :]:
            member = socket.socket(fileno=fd)
            try:
                member.bind((self.endpoint.host, self.endpoint.port))
            finally:
                member.detach()
            self.bound += 1

    def narrow(self) -> None:
        """Let go of the sockets without an address."""
        while len(self.fds) > self.bound:
            os.close(self.fds.pop())

    def close(self) -> None:
        """Let go of all."""
        while self.fds:
            os.close(self.fds.pop())


def open_group(endpoint: Endpoint, count: int, receive_buffer: int, kept: list[int]) -> SocketGroup:
    """At least `count` sockets of an endpoint; first those that were kept, with their queues."""
    opened: list[socket.socket] = []
    try:
        for fd in kept:
            opened.append(_taken_over(fd, endpoint))
        if not opened:
            _refuse_if_taken(endpoint)
        while len(opened) < count:
            opened.append(_open(endpoint, receive_buffer))
        granted = opened[0].getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 2
    except OSError as error:
        for each in opened:
            each.close()
        raise SocketError(why_refused(f"udp {endpoint}", error)) from None
    return SocketGroup(endpoint, [each.detach() for each in opened], granted, len(opened))


def adopt_group(endpoint: Endpoint, fds: Sequence[int]) -> SocketGroup:
    """The group that another program had opened."""
    granted = 0
    for fd in fds:
        with _taken_over(os.dup(fd), endpoint) as member:
            granted = member.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 2
    return SocketGroup(endpoint, list(fds), granted, len(fds))


def _taken_over(fd: int, endpoint: Endpoint) -> socket.socket:
    """A socket that was handed down, if it is what its name says."""
    member = socket.socket(fileno=fd)
    wanted = endpoint.host, endpoint.port
    if member.type == socket.SOCK_DGRAM and member.getsockname()[:2] == wanted:
        member.setblocking(False)
        return member
    member.detach()
    raise SocketError(f"descriptor {fd}, which was kept for udp {endpoint}, is something else.")


def is_reachable(endpoints: Sequence[Endpoint]) -> bool:
    """Whether this machine has an address by which others reach it: one may have moved away.

    Loopback counts only for who listens nowhere else.
    """
    hosts = {each.host for each in endpoints}
    return any(map(is_here, hosts - {"127.0.0.1", "::1"} or hosts))


def is_here(host: str) -> bool:
    """Whether this machine has an address, or may act as if it had (`ip_nonlocal_bind`)."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError as error:
        return error.errno not in {errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT}
    return True


def kept_name(endpoint: Endpoint) -> str:
    """What a group is called where it is kept: a service manager's names have no colons."""
    return f"udp-{endpoint.host.replace(':', '.')}-{endpoint.port}"


def _refuse_if_taken(endpoint: Endpoint) -> None:
    """Fail where anybody holds the address, even another group that we could join by mistake."""
    with socket_for(endpoint, socket.SOCK_DGRAM) as probe:
        probe.bind((endpoint.host, endpoint.port))


def _open(endpoint: Endpoint, receive_buffer: int) -> socket.socket:
    member = _member(endpoint, receive_buffer)
    try:
        member.bind((endpoint.host, endpoint.port))
    except OSError:
        member.close()
        raise
    return member


def _member(endpoint: Endpoint, receive_buffer: int) -> socket.socket:
    """A socket that may share an address, without one yet."""
    member = socket_for(endpoint, socket.SOCK_DGRAM)
    member.setblocking(False)
    member.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    _ask_for_buffer(member, receive_buffer)
    return member


def _ask_for_buffer(member: socket.socket, size: int) -> None:
    try:
        member.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, size)
    except PermissionError:  # beyond net.core.rmem_max only with CAP_NET_ADMIN
        member.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)
