"""TCP, TLS and WebSocket listening sockets, bound by the supervisor and inherited."""

from __future__ import annotations

import socket
from dataclasses import dataclass
from typing import Final

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP, TRANSPORT_NAMES, UDP
from proxy.errors import SocketError
from proxy.sip.address import Address, address_with_transport, parse_address
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint
from workers.system.kernel_sockets import IPV6_FREEBIND, create_freebind_socket, describe_bind_error

TCP_LISTEN_BACKLOG: Final = 4_096
TCP_KEEPALIVE_IDLE_S: Final = 120  # idle time before the kernel sends TCP keepalive probes
TCP_KEEPALIVE_INTERVAL_S: Final = 30
TCP_KEEPALIVE_PROBES: Final = 4
TCP_DEFER_ACCEPT_S: Final = 1  # TCP_DEFER_ACCEPT: how long a silent client waits in the kernel
TCP_USER_TIMEOUT_MS: Final = 30_000  # TCP_USER_TIMEOUT for unacknowledged data


@dataclass(frozen=True, slots=True)
class StreamListener:
    """A listening socket for TCP, TLS or WebSocket connections.

    Its `listener_id` is the same in every process.
    """

    listener_id: int
    transport: int
    endpoint: Endpoint
    sock: socket.socket

    @property
    def fd(self) -> int:
        """The listening socket's file descriptor."""
        return self.sock.fileno()

    @property
    def address(self) -> Address:
        """The local address and transport that the socket listens on."""
        return self._endpoint_to_address(self.endpoint)

    @property
    def advertised_address(self) -> Address:
        """The advertised address, or the local one if none is configured."""
        return self._endpoint_to_address(self.endpoint.advertised or self.endpoint)

    def _endpoint_to_address(self, endpoint: Endpoint) -> Address:
        return address_with_transport(parse_address(endpoint.host.encode(), endpoint.port), self.transport)

    def bind_outgoing_socket(self, sock: socket.socket) -> None:
        """Set the options of an outgoing socket and bind it to this listener's IP address."""
        _set_options(sock)
        if ":" in self.endpoint.host:
            sock.setsockopt(socket.IPPROTO_IPV6, IPV6_FREEBIND, 1)
        sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
        sock.bind((self.endpoint.host, 0))


_IP_BIND_ADDRESS_NO_PORT: Final = 24  # linux/in.h


def stream_endpoints(config: Config) -> list[tuple[int, Endpoint]]:
    """Return the (transport, endpoint) pairs of all stream listeners, in listener order."""
    known = config.listen.by_transport
    return [
        (transport, endpoint)
        for transport, name in enumerate(TRANSPORT_NAMES)
        for endpoint in (known[name.decode()] if transport != UDP else ())
    ]


def open_stream_listeners(config: Config) -> list[StreamListener]:
    """Open all stream listeners; raise `SocketError` if an address cannot be bound."""
    return [
        StreamListener(
            FIRST_STREAM_LISTENER_ID + index, transport, endpoint, open_listening_socket(transport, endpoint)
        )
        for index, (transport, endpoint) in enumerate(stream_endpoints(config))
    ]


def open_listening_socket(transport: int, endpoint: Endpoint, shares_port: bool = False) -> socket.socket:
    """Open a listening socket; raise `SocketError` with the reason on failure."""
    sock = create_freebind_socket(endpoint, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, shares_port)
        _set_options(sock)  # accepted sockets inherit them
        # the client sends first, so defer accept() until it has, or TCP_DEFER_ACCEPT_S passes
        if transport != TCP:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, TCP_DEFER_ACCEPT_S)
        sock.bind((endpoint.host, endpoint.port))
        sock.listen(TCP_LISTEN_BACKLOG)
    except OSError as error:
        sock.close()
        name = TRANSPORT_NAMES[transport].decode()
        raise SocketError(describe_bind_error(f"{name} {endpoint}", error)) from None
    return sock


def _set_options(sock: socket.socket) -> None:
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, TCP_KEEPALIVE_IDLE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, TCP_KEEPALIVE_INTERVAL_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, TCP_KEEPALIVE_PROBES)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, TCP_USER_TIMEOUT_MS)
