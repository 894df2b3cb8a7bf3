"""Non-blocking probes of one target each. `send` starts a probe, and `collect` returns those that have a response.

A probe is identified by the monotonic time in milliseconds at which it was sent.
"""

from __future__ import annotations

import errno
import select
import socket
import struct
from abc import ABC, abstractmethod
from collections import deque
from contextlib import ExitStack, suppress
from typing import Final

from proxy.cluster.lease.timing import PROBE_TIMEOUT_MS
from workers.settings.value_types import Endpoint
from workers.system import kernel_routes
from workers.system.kernel_addresses import IpAddress

_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)  # SO_LINGER
_MAX_RESPONSES_PER_READ: Final = 32
_STUN_BINDING_REQUEST: Final = struct.Struct("!HHI4xQ")  # RFC 5389 §6; the transaction ID holds the time
_STUN_MAGIC_COOKIE: Final = 0x2112A442
_DNS_QUERY: Final = bytes.fromhex("0000 0000 0001 0000 0000 0000  00 0006 0001")  # the root's SOA, without recursion
_ARP_UNICAST_PERIOD_MS: Final = 1_000
_OPTIONS: Final = (
    "OPTIONS sip:{target} SIP/2.0\r\nVia: SIP/2.0/UDP {local};rport;branch=z9hG4bK-lease{now}\r\nMax-Forwards: 70\r\n"
    "From: <sip:probe@{local}>;tag={now}\r\nTo: <sip:{target}>\r\nCall-ID: lease-{now}@{local}\r\nCSeq: 1 OPTIONS\r\n"
    "Content-Length: 0\r\n\r\n"
)


def _open_socket(address: IpAddress, kind: int) -> socket.socket:
    return socket.socket(socket.AF_INET if address.version == 4 else socket.AF_INET6, kind | socket.SOCK_NONBLOCK)


class TcpProbe:
    """Connects to a port, and takes a RST as the response too. A ping would need a privilege."""

    def __init__(self, interface_index: int, host: IpAddress, port: int, source: IpAddress | None) -> None:
        self._host = host
        self._source = source
        self._destination = (str(host), port) if host.version == 4 else (str(host), port, 0, interface_index)
        self._connections: deque[tuple[int, socket.socket]] = deque()

    def send(self, now: int) -> None:
        """Send a SYN. Old probes are abandoned, because the response to a retransmitted SYN would be misdated."""
        while self._connections and now - self._connections[0][0] >= PROBE_TIMEOUT_MS:
            self._connections.popleft()[1].close()
        with suppress(OSError), ExitStack() as on_failure:
            connection = on_failure.enter_context(_open_socket(self._host, socket.SOCK_STREAM))
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            if self._source is not None:
                connection.bind((str(self._source), 0))
            if connection.connect_ex(self._destination) == errno.EINPROGRESS:
                self._connections.append((now, connection))
                on_failure.pop_all()

    def collect(self) -> list[int]:
        """Return the probes that were accepted or rejected since the last call."""
        poll, responses = select.poll(), []
        for _, connection in self._connections:
            poll.register(connection, select.POLLOUT)
        finished = dict(poll.poll(0)) if self._connections else {}
        for sent_at, connection in [each for each in self._connections if each[1].fileno() in finished]:
            if connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in (0, errno.ECONNREFUSED):
                responses.append(sent_at)
            self._connections.remove((sent_at, connection))
            connection.close()
        return responses

    def close(self) -> None:
        """Abandon the pending probes."""
        while self._connections:
            self._connections.pop()[1].close()


class ArpProbe:
    """Has the kernel confirm a router's ARP or NDP entry. That needs CAP_NET_ADMIN, and a dynamic entry."""

    def __init__(self, interface_index: int, router: IpAddress) -> None:
        self._entry = interface_index, router
        self._pending: list[int] = []  # the first and the latest probe without a response
        self._may_be_reprobing = True  # an earlier probe may have left it on

    def send(self, now: int) -> None:
        """Send a request. The entry stays usable meanwhile.

        After a second of silence, the kernel is left to continue the probes. It then asks by broadcast, and so finds
        a router whose MAC address has changed. It must not discard the entry, because a router may keep forwarding
        while it ignores ARP.
        """
        is_overdue = self._pending and now - self._pending[0] >= _ARP_UNICAST_PERIOD_MS
        if is_overdue:
            self._set_reprobing(True)
        with suppress(OSError):
            state = kernel_routes.read_neighbour_state(*self._entry)
            if state & kernel_routes.NUD_RESOLVED:
                if not (is_overdue and state == kernel_routes.NUD_PROBE):
                    kernel_routes.set_neighbour_state(*self._entry, kernel_routes.NUD_STALE)
                    kernel_routes.set_neighbour_state(*self._entry, kernel_routes.NUD_PROBE)
            elif state in (kernel_routes.NUD_NONE, kernel_routes.NUD_FAILED):
                kernel_routes.resolve_neighbour(*self._entry)
            elif state != kernel_routes.NUD_INCOMPLETE:
                return
            self._pending[1:] = [now]

    def collect(self) -> list[int]:
        """Return the latest probe if the router has responded since."""
        with suppress(OSError):
            if self._pending and kernel_routes.read_neighbour_state(*self._entry) == kernel_routes.NUD_REACHABLE:
                responses, self._pending = self._pending[-1:], []
                if self._may_be_reprobing:
                    self._set_reprobing(False)
                return responses
        return []

    def _set_reprobing(self, is_on: bool) -> None:
        self._may_be_reprobing = is_on
        with suppress(OSError):
            kernel_routes.set_broadcast_reprobing(*self._entry, is_on)

    def close(self) -> None:
        """Abandon the pending probe."""
        self._pending = []


class StunProbe:
    """Asks whether a server is reading a SIP address.

    The workers of every version respond to a STUN keepalive (RFC 5626 §4.4.2). An OPTIONS would depend on the policy.
    """

    def __init__(self, address: IpAddress, port: int) -> None:
        self._destination = str(address), port
        self._socket = _open_socket(address, socket.SOCK_DGRAM)
        self._has_response = False

    def send(self, now: int) -> None:
        """Send a Binding request."""
        # Keep the ARP entry from expiring, because on a lossy link its renewal can take seconds.
        flags, self._has_response = socket.MSG_CONFIRM * self._has_response, False
        with suppress(OSError):
            self._socket.sendto(_STUN_BINDING_REQUEST.pack(1, 0, _STUN_MAGIC_COOKIE, now), flags, self._destination)

    def collect(self) -> list[int]:
        """Return the probes whose responses have arrived since the last call."""
        responses = []
        with suppress(OSError):
            for _ in range(_MAX_RESPONSES_PER_READ):
                data, source = self._socket.recvfrom(_STUN_BINDING_REQUEST.size)
                if source[:2] == self._destination and len(data) == _STUN_BINDING_REQUEST.size:
                    responses.append(_STUN_BINDING_REQUEST.unpack(data)[-1])
        self._has_response |= bool(responses)
        return responses


class _DatagramProbe(ABC):
    """Sends a request over UDP. Any response counts, including ICMP "port unreachable"."""

    def __init__(self, address: IpAddress, port: int, source: IpAddress | None) -> None:
        self._destination = str(address), port
        self._socket = _open_socket(address, socket.SOCK_DGRAM)
        self._sent_at = 0
        if source is not None:
            with suppress(OSError):
                self._socket.bind((str(source), 0))

    @abstractmethod
    def _build_request(self, now: int) -> bytes: ...

    def send(self, now: int) -> None:
        """Send a request."""
        self._sent_at = now
        with suppress(OSError):
            self._socket.connect(self._destination)
            self._socket.send(self._build_request(now))

    def collect(self) -> list[int]:
        """Return the latest probe if anything has come back since the last call."""
        try:
            self._socket.recv(1)
        except OSError as error:
            return [self._sent_at] if error.errno == errno.ECONNREFUSED else []
        return [self._sent_at]

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()


class OptionsProbe(_DatagramProbe):
    """Sends OPTIONS to a gateway or a neighbour."""

    def _build_request(self, now: int) -> bytes:
        local = Endpoint(*self._socket.getsockname()[:2])
        return _OPTIONS.format(target=Endpoint(*self._destination), local=local, now=now).encode()


class DnsProbe(_DatagramProbe):
    """Sends a name server a query that it can answer or reject without asking another."""

    def _build_request(self, now: int) -> bytes:
        return _DNS_QUERY
