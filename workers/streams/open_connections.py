"""Opens, looks up and closes the TCP, TLS and WebSocket connections of one process."""

from __future__ import annotations

import os
import select
import socket
import time
from typing import TYPE_CHECKING, Final

import cython

from proxy.constants import UDP
from proxy.errors import BadMessage
from proxy.limits import counters as counter_ids
from proxy.limits.source_keys import source_key_from_sockaddr
from proxy.shm.history import unreadable_input_event
from proxy.sip.address import Address, address_from_sockaddr, address_with_transport, sockaddr_with_transport
from proxy.sip.patching import response_address_for_closed_flow
from proxy.sip.scanner import datagram_call_id_hash
from proxy.streams.admission import ConnectionAdmission
from proxy.streams.retransmission import RETRANSMIT_TIMEOUT_S, StreamRequestRetryQueue
from proxy.transaction.timers import Timers
from workers.streams.connection import STATE_CLOSED, STATE_CONNECTING, STATE_OPEN, ConnectionCallbacks, StreamConnection
from workers.streams.socket_calls import transmit

if not cython.compiled:
    from proxy.sip.grammar import word_at

if TYPE_CHECKING:
    from proxy.shm.flows import FlowTable
    from proxy.shm.process_table import Counters
    from workers.runtime.logs import Log
    from workers.streams.worker_dispatch import WorkerDispatcher
    from workers.system.stream_listeners import StreamListener

IDLE_CHECK_INTERVAL_S: Final = 20.0  # interval between idle checks of a connection
CONNECT_TIMEOUT_S: Final = 4.0
# idle time after which a handshake stops counting; a distant phone can still finish
HANDSHAKE_STALLED_AFTER_S: Final = 0.05
IDLE_CHECK_TIMER_ID: Final = 0  # connection timer IDs
PARTIAL_MESSAGE_TIMER_ID: Final = 1
HANDSHAKE_TIMER_ID: Final = 2
_IPV4_FAMILY: Final = int(socket.AF_INET)
# minimum interval between log lines about the same failure
_CONNECT_FAILURE_LOG_INTERVAL_S: Final = 300.0
_MAX_TRACKED_CONNECT_FAILURES: Final = 1_000
_EPOLL_READ_MASK: Final = select.EPOLLIN
_EPOLL_READ_WRITE_MASK: Final = select.EPOLLIN | select.EPOLLOUT


class OpenConnections(ConnectionCallbacks):
    """The registry of one process's open TCP, TLS and WebSocket connections. A connection can be
    found by file descriptor, by peer address, or by its slot in the shared table of connections
    (the flow table).
    """

    def __init__(
        self,
        flows: FlowTable,
        dispatcher: WorkerDispatcher,
        listeners: tuple[StreamListener, ...],
        connection_limiter: ConnectionAdmission,
        counters: Counters,
        log: Log,
    ) -> None:
        self.flows = flows
        self.dispatcher = dispatcher
        self.listeners_by_id = {listener.listener_id: listener for listener in listeners}
        self.connection_limiter = connection_limiter
        self.counters = counters
        self.log = log
        self.timers = Timers()
        self.idle_check_timers = self.timers.get_queue_for_duration(IDLE_CHECK_INTERVAL_S)
        max_pending_request_bytes = connection_limiter.limits.max_pending_request_bytes
        self.pending_received_sip_requests = StreamRequestRetryQueue(
            self.timers, max_pending_request_bytes, self._resend_request_to_worker
        )
        # requests that we sent; never retransmitted
        self.pending_sent_sip_requests = StreamRequestRetryQueue(
            self.timers, max_pending_request_bytes, self._resend_request_to_worker, RETRANSMIT_TIMEOUT_S
        )
        self.poller = select.epoll()
        self.epoll_fd = self.poller.fileno()
        self.connections: dict[int, StreamConnection] = {}  # by descriptor
        self.connection_by_flow_table_slot: list[StreamConnection | None] = []
        self.free_flow_table_slots: list[int] = []
        # by peer address, for messages without a flow ID
        self.connection_by_address: dict[bytes, StreamConnection] = {}
        # in a handshake, oldest first
        self.connections_in_handshake: dict[StreamConnection, None] = {}
        self.stalled_handshakes: dict[StreamConnection, None] = {}  # stalled in a handshake
        # by destination: (reason, time logged)
        self.logged_connect_failures: dict[bytes, tuple[str, float]] = {}
        self.now = time.monotonic()
        self.wall_ns = time.time_ns()

    def _resend_request_to_worker(self, connection: StreamConnection, message: bytes) -> bool:
        """Pass an inbound SIP request to its worker again, because it has had no response yet.

        Return False, sending nothing, if the request's connection has closed.
        """
        if connection.state == STATE_CLOSED:
            return False
        self.counters.add(counter_ids.TCP_REQUESTS_RESENT_TO_WORKER, 1)
        call = datagram_call_id_hash(message)
        # Use timestamp 0, because the request was not actually received again.
        self.dispatcher.dispatch(call, connection.listener, connection.peer_address, 0, message)
        return True

    def add_connection(
        self, fd: int, listener: StreamListener, peer: Address, is_outbound: bool
    ) -> StreamConnection | None:
        """Register the new socket `fd` as a connection, and return the connection.

        If the total or the per-address connection limit is reached, close the socket and return
        None.
        """
        source_key = source_key_from_sockaddr(peer.sockaddr)
        if self.connection_limiter.is_full() or not self.connection_limiter.try_admit(source_key):
            self.counters.add(counter_ids.CONNECTIONS_REJECTED, 1)
            self.log.warning(
                "connection limit reached", source=peer.hostport, open=self.connection_limiter.open_connection_count
            )
            os.close(fd)
            return None
        slot = (
            self.free_flow_table_slots.pop() if self.free_flow_table_slots else len(self.connection_by_flow_table_slot)
        )
        wall_s = self.wall_ns // 1_000_000_000
        flow_id = self.flows.add_connection(
            slot, listener.listener_id, listener.transport, is_outbound, wall_s, peer.sockaddr
        )
        source = address_with_transport(peer, listener.transport, flow_id)
        connection = StreamConnection(self, fd, listener.listener_id, source, is_outbound, self.now)
        connection.peer_ip_key_for_limits = source_key
        if slot == len(self.connection_by_flow_table_slot):
            self.connection_by_flow_table_slot.append(connection)
        else:
            self.connection_by_flow_table_slot[slot] = connection
        self.connections[connection.fd] = connection
        self.connection_by_address.setdefault(sockaddr_with_transport(peer, listener.transport), connection)
        self.poller.register(connection.fd, _EPOLL_READ_WRITE_MASK if is_outbound else _EPOLL_READ_MASK)
        self.idle_check_timers.start(self.now + IDLE_CHECK_INTERVAL_S, connection, IDLE_CHECK_TIMER_ID)
        self.counters.add(counter_ids.CONNECTIONS_OPENED, 1)
        self.counters.set(counter_ids.CONNECTIONS_OPEN, self.connection_limiter.open_connection_count)
        return connection

    def begin_handshake(self, connection: StreamConnection, timeout_s: float) -> None:
        """Count a connection as handshaking and give it `timeout_s` seconds to finish."""
        self.connections_in_handshake[connection] = None
        self.connection_limiter.pending_handshake_count += 1
        self.timers.start(self.now, timeout_s, connection, HANDSHAKE_TIMER_ID)

    def remove_from_pending_handshakes(self, connection: StreamConnection) -> None:
        """Stop counting a connection as handshaking, whether it succeeded or not."""
        if connection in self.connections_in_handshake:
            del self.connections_in_handshake[connection]
            self.connection_limiter.pending_handshake_count -= 1
        else:
            self.stalled_handshakes.pop(connection, None)

    def release_slots_of_stalled_handshakes(self) -> None:
        """Stop counting stalled handshakes toward the limit on concurrent handshakes.

        A handshake is stalled if its peer has sent nothing for a while. Such handshakes could
        otherwise block new connections. Their timeout still applies. If their number exceeds a
        tenth of the connection limit, the oldest are closed.
        """
        for connection in list(self.connections_in_handshake):
            if self.now - connection.last_received_at >= HANDSHAKE_STALLED_AFTER_S:
                self.remove_from_pending_handshakes(connection)
                self.stalled_handshakes[connection] = None
        while len(self.stalled_handshakes) > self.connection_limiter.limits.max_connections // 10:
            self.close(next(iter(self.stalled_handshakes)), "too many idle connections")

    def set_client_address(self, connection: StreamConnection, client_address: Address) -> None:
        """Set a connection's client address to the one that a load balancer reported.

        Raise BadMessage if that address has too many connections.
        """
        source_key = source_key_from_sockaddr(client_address.sockaddr)
        if not self.connection_limiter.try_admit(source_key):
            self.counters.add(counter_ids.CONNECTIONS_REJECTED, 1)
            raise BadMessage("too many connections from this source", 503)
        self.connection_limiter.release_connection(connection.peer_ip_key_for_limits)
        source = connection.peer_address
        connection.peer_ip_key_for_limits = source_key
        self.remove_from_address_index(connection)
        connection.peer_address = address_with_transport(client_address, source.transport, source.flow)
        self.connection_by_address.setdefault(sockaddr_with_transport(client_address, source.transport), connection)
        self.flows.set_peer_address(connection.flow_table_slot, sockaddr_with_transport(client_address, UDP))

    def select_certificate(self, message: bytes) -> bytes:
        """Return the name of the client certificate that a message needs; empty for the default one."""
        return b""

    def find_or_connect(self, sockaddr: bytes, listener: int, message: bytes) -> StreamConnection | None:
        """Return the connection on which to send `message` to the destination `sockaddr`.

        `sockaddr` may end in a flow ID, which identifies one particular connection. Only that
        connection is then returned, or None if it has closed. Without a flow ID, a connection to
        the address is reused or opened.
        """
        flow = _flow_id_from_sockaddr(sockaddr)
        if not flow:
            certificate_name = self.select_certificate(message)
            connection = self.connection_by_address.get(_outbound_key(sockaddr, certificate_name))
            return connection or self._reuse_or_connect(address_from_sockaddr(sockaddr), listener, certificate_name)
        slot = flow >> 32 & 0xFFFFFF
        connection = (
            self.connection_by_flow_table_slot[slot] if slot < len(self.connection_by_flow_table_slot) else None
        )
        if connection is None or connection.peer_address.flow != flow:
            return None
        return connection

    def _reuse_or_connect(
        self, destination: Address, listener: int, certificate_name: bytes
    ) -> StreamConnection | None:
        """Return an outbound connection to `destination`, opening a new one if necessary.

        If `destination` is a bare IP address, any open outbound connection to that address is
        reused, even one that was opened for a host name. Carriers put an IP address in Contact
        although their certificate names their domain, so a new TLS connection would fail
        verification.
        """
        if destination.tls_server_name == destination.host:
            existing: StreamConnection | None = self.connection_by_address.get(
                sockaddr_with_transport(destination, destination.transport)
            )
            if existing is not None and existing.is_outbound and existing.certificate_name == certificate_name:
                return existing
        return self.connect(destination, listener, certificate_name)

    def connect_for_response(self, response: bytes, sockaddr: bytes, listener: int) -> StreamConnection | None:
        """Find or open a connection for a response after the request's connection has closed.

        The destination is derived from the response's Via and from `sockaddr`, the peer of the
        closed connection (RFC 3261 §18.2.2). Return None if no connection can be made.
        """
        destination = response_address_for_closed_flow(response, address_from_sockaddr(sockaddr))
        return None if destination is None else self.find_or_connect(destination.sockaddr, listener, response)

    def connect(self, destination: Address, listener: int, certificate_name: bytes) -> StreamConnection | None:
        """Start a non-blocking outbound connection and return it, or None if that fails at once.

        Messages can be queued on it immediately; they are sent when it is established.
        """
        local_listener = self.listeners_by_id.get(listener)
        if local_listener is None:
            return None
        family = socket.AF_INET6 if destination.is_v6 else socket.AF_INET
        try:
            sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        except OSError as error:  # out of sockets
            self.log_connect_failure(destination, error.strerror or "")
            return None
        try:
            local_listener.bind_outgoing_socket(sock)
            sock.connect((destination.host.decode(), destination.port))
        except BlockingIOError:
            pass
        except OSError as error:
            self.log_connect_failure(destination, error.strerror or "")
            sock.close()
            return None
        connection = self.add_connection(
            sock.detach(), local_listener, address_with_transport(destination, 0), is_outbound=True
        )
        if connection is not None:
            connection.state = STATE_CONNECTING
            self.connection_by_address[_outbound_key(destination.sockaddr, certificate_name)] = connection
            connection.certificate_name = certificate_name
            connection.outbound_connect_address = destination
            self.begin_handshake(connection, CONNECT_TIMEOUT_S)
        return connection

    def log_connect_failure(self, destination: Address, reason: str) -> None:
        """Log a connection failure unless it was logged recently.

        A gateway that is down is retried every second, which would flood the log.
        """
        last_reason, logged_at = self.logged_connect_failures.get(destination.sockaddr, ("", 0.0))
        if reason == last_reason and self.now - logged_at < _CONNECT_FAILURE_LOG_INTERVAL_S:
            return
        if len(self.logged_connect_failures) >= _MAX_TRACKED_CONNECT_FAILURES:
            self.logged_connect_failures.clear()
        self.logged_connect_failures[destination.sockaddr] = reason, self.now
        self.log.warning("connection failed", to=destination.hostport, reason=reason)

    def awaits_response(self, connection: StreamConnection, now: float) -> bool:
        """Return True if a request sent on this connection may still get a response."""
        return connection.last_request_at > 0 and now - connection.last_request_at < RETRANSMIT_TIMEOUT_S

    def may_peer_expect_more_data(self, connection: StreamConnection) -> bool:
        """Return True if the peer may still be waiting for data on this connection."""
        return (
            connection.has_output()
            or len(connection.bytes_awaiting_writable_socket) > 0
            or connection.has_ringing_call(self.now)
            or self.pending_received_sip_requests.has_pending_request(connection)
        )

    def remove_from_address_index(self, connection: StreamConnection) -> None:
        """Remove a connection from the address index, so that it is not reused."""
        host_name = b"" if connection.outbound_connect_address is None else connection.outbound_connect_address.sockaddr
        for destination in (
            sockaddr_with_transport(connection.peer_address, connection.peer_address.transport),
            _outbound_key(host_name, connection.certificate_name),
        ):
            if self.connection_by_address.get(destination) is connection:
                del self.connection_by_address[destination]

    def fail_pending_requests(self, connection: StreamConnection) -> None:
        """Report a transport failure to the workers for each request sent on this connection that
        has no response yet.
        """
        if self.awaits_response(connection, self.now):
            for data in self.pending_sent_sip_requests.drop_connection(connection):
                self.dispatcher.notify_worker_of_send_failure(data)

    def close(self, connection: StreamConnection, reason: str) -> None:
        """Close a connection and release its resources; `reason` is logged."""
        if connection.state == STATE_CLOSED:
            return
        if (
            connection.outbound_connect_address is not None
            and connection.last_request_at
            and connection.state != STATE_OPEN
        ):
            self.log_connect_failure(connection.outbound_connect_address, reason)
        else:
            self.log.debug("connection closed", source=connection.peer_address.hostport, why=reason)
        if connection.handshake_failure_cause and not connection.is_outbound:
            source, cause = connection.peer_address.hostport, connection.handshake_failure_cause
            self.log.add_to_event_history(unreadable_input_event(self.wall_ns // 1_000_000, source, cause, reason))
        try:
            output = connection.pop_final_bytes_before_close()
            if output:
                transmit(connection.fd, output)
        except OSError:
            pass  # the peer may already be gone
        self.remove_from_pending_handshakes(connection)
        connection.state = STATE_CLOSED
        slot = connection.flow_table_slot
        self.flows.mark_connection_closed(slot)
        del self.connections[connection.fd]
        self.connection_by_flow_table_slot[slot] = None
        self.free_flow_table_slots.append(slot)
        self.remove_from_address_index(connection)
        os.close(connection.fd)  # also removes it from epoll
        self.connection_limiter.release_connection(connection.peer_ip_key_for_limits)
        self.fail_pending_requests(connection)
        connection.free_buffers()
        self.counters.add(counter_ids.CONNECTIONS_CLOSED, 1)
        self.counters.set(counter_ids.CONNECTIONS_OPEN, self.connection_limiter.open_connection_count)


def _outbound_key(sockaddr: bytes, certificate_name: bytes) -> bytes:
    """Return the index key of an outbound connection. Each client certificate needs a connection of its own."""
    return sockaddr + b" " + certificate_name if certificate_name else sockaddr


def _flow_id_from_sockaddr(sockaddr: bytes) -> int:
    """Return the flow ID that is appended to a raw socket address, or 0 if there is none.

    A flow ID identifies one TCP, TLS or WebSocket connection; see `Address`.
    """
    p = sockaddr
    offset = 17 if p[0] == _IPV4_FAMILY else 29
    return word_at(p, offset) if len(sockaddr) >= offset + 8 else 0
