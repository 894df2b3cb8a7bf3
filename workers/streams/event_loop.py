"""The non-blocking event loop of a process that owns TCP, TLS and WebSocket connections.

Each complete SIP message goes to the inbox (message queue) of the worker that owns the call.
Outgoing messages from workers arrive in this process's own inbox. Limits apply per connection, so
that a slow, idle or hostile peer cannot starve the others.
"""

from __future__ import annotations

import re
import select
import ssl
import time
from collections import deque
from typing import TYPE_CHECKING, Final

import cython

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.errors import BadMessage
from proxy.limits import causes
from proxy.limits import counters as counter_ids
from proxy.sip.address import uncached_address_from_sockaddr
from proxy.sip.parse_error_response import build_parse_error_response
from proxy.sip.scanner import datagram_call_id_hash
from proxy.sip.stun import stun_binding_response
from proxy.streams.admission import ConnectionAdmission
from proxy.streams.framing import KEEPALIVE_PING
from proxy.streams.header_scan import ensure_content_length, is_response, scan_headers, scan_transaction_key
from workers.streams.connection import CRLF_KEEPALIVE_PONG, STATE_CLOSED, STATE_CONNECTING, STATE_OPEN, StreamConnection
from workers.streams.open_connections import (
    HANDSHAKE_STALLED_AFTER_S,
    HANDSHAKE_TIMER_ID,
    IDLE_CHECK_INTERVAL_S,
    IDLE_CHECK_TIMER_ID,
    PARTIAL_MESSAGE_TIMER_ID,
    OpenConnections,
)
from workers.streams.socket_calls import accept_connection, connect_error, receive, send_quick_ack, transmit, wait_epoll
from workers.system.descriptors import EPOLLEXCLUSIVE

if not cython.compiled:
    from time import monotonic

if TYPE_CHECKING:
    from proxy.shm.flood_guard import FloodGuard
    from proxy.shm.flows import FlowTable
    from proxy.shm.process_table import Counters
    from proxy.streams.header_scan import HeaderScanner
    from workers.runtime.logs import Log
    from workers.runtime.mailbox import IpcMailbox
    from workers.streams.handshake import ConnectionHandshaker
    from workers.streams.worker_dispatch import WorkerDispatcher
    from workers.system.stream_listeners import StreamListener

_KEEPALIVE_COUNTER_ID: Final = counter_ids.CONNECTION_PINGS_SENT
_EPOLL_WRITABLE: Final = select.EPOLLOUT
_FD_MASK_IN_PACKED_EPOLL_EVENT: Final = 0x7FFFFFFF
# `HeaderScanner.ack_or_cancel_marker` of an ACK, which gets no response
_ACK_METHOD_FIRST_BYTE: Final = ord("A")
CANCEL_METHOD_FIRST_BYTE: Final = ord("C")
_STATUS_CODE_OFFSET: Final = len("SIP/2.0 ")  # offset of the status code in a response
_PROVISIONAL_STATUS_FIRST_DIGIT: Final = ord("1")  # first digit of a provisional response
_TLS_VIA_HOST_PATTERN: Final = re.compile(rb"\nVia: SIP/2.0/(?:TLS )?([\w.-]*)")
_CONTACT_HOST_PATTERN: Final = re.compile(rb"\n(?i:Contact|m): *<sips?:(?:[^@>\r]*@)?([\w.-]*)")
_MAX_EVENTS_PER_ITERATION: Final = 256  # worker messages, and events, processed per iteration
# accepts, and handshakes, per iteration; limits the delay for others
_ACCEPTS_PER_ITERATION: Final = 16
_FIRST_MESSAGE_TIMEOUT_S: Final = 32.0  # idle timeout before the first message
_PARTIAL_MESSAGE_TIMEOUT_S: Final = 4.0  # timeout for completing a partial message
_BANNED_GRACE_S: Final = 1.0  # time for a banned source to send an emergency call on a new connection
_HANDSHAKE_TIMEOUT_S: Final = 10.0  # handshake timeout


class ConnectionEventLoop(OpenConnections):
    """The event loop of a process that owns TCP, TLS and WebSocket connections. It accepts
    connections, passes received SIP messages to the workers, and writes the workers' messages to
    the sockets.
    """

    def __init__(
        self,
        flows: FlowTable,
        mailbox: IpcMailbox,
        dispatcher: WorkerDispatcher,
        listeners: tuple[StreamListener, ...],
        admission: ConnectionAdmission,
        connection_handshaker: ConnectionHandshaker,
        counters: Counters,
        log: Log,
    ) -> None:
        super().__init__(flows, dispatcher, listeners, admission, counters, log)
        self.inbox = mailbox.inbox
        self.wake_fd = mailbox.eventfd
        self.listeners = {listener.fd: listener for listener in listeners}
        self.connection_handshaker = connection_handshaker
        self.flood_guard: FloodGuard | None = None
        self.pending_writes: list[StreamConnection] = []  # connections with queued output
        # connections with handshake data to process
        self.pending_handshakes: deque[StreamConnection] = deque()
        self.is_accepting = False

    # -- loop iterations -----------------------------------------------------------------------

    def set_accepting(self, is_accepting: bool) -> None:
        """Start or stop accepting connections; when stopped, they wait in the listen backlog."""
        if is_accepting == self.is_accepting:
            return
        self.is_accepting = is_accepting
        for fd in self.listeners:
            if is_accepting:
                self.poller.register(fd, select.EPOLLIN | EPOLLEXCLUSIVE)
            else:
                self.poller.unregister(fd)

    def run_until(self, deadline: float) -> bool:
        """Run the loop until the monotonic time `deadline`. Return False at once if a descriptor is ready that the
        loop does not handle itself.
        """
        while self.now < deadline:
            if self.run_iteration(self.wait_for_events(deadline - self.now), monotonic()):
                return False
        return True

    def run_iteration(self, events: list[int], now: float) -> list[int]:
        """Run one iteration of the event loop: handle socket events and the workers' messages.

        `now` is the monotonic time. Return the ready file descriptors that this loop does not
        handle itself. New connections are accepted last, so that established ones are still served
        during a flood of handshakes.
        """
        self.now = now
        self.wall_ns = time.time_ns()
        if self.flood_guard is not None:
            self.flood_guard.now_ms = int(now * 1_000)
        other_fds: list[int] = []
        ready_listeners: list[StreamListener] = []
        connections: list[StreamConnection] = []
        for event in events:
            fd, mask = event & _FD_MASK_IN_PACKED_EPOLL_EVENT, event >> 32
            connection = self.connections.get(fd)
            if connection is not None:
                if mask & _EPOLL_WRITABLE:
                    self._on_writable(connection)
                if mask != _EPOLL_WRITABLE and self._on_readable(connection):
                    connections.append(connection)
            elif fd in self.listeners:
                ready_listeners.append(self.listeners[fd])
            elif fd != self.wake_fd:
                other_fds.append(fd)
        # Read everything, then process it, then write. Alternating per message would make the
        # kernel's code and ours evict each other from the CPU cache.
        for connection in connections:
            self._process_input(connection)
        self._queue_messages_from_workers()
        if now >= self.timers.next_wakeup_time():
            self.timers.fire_due(now)
        self.flush()
        for listener in ready_listeners:
            self.accept_connections(listener)
        for _ in range(min(len(self.pending_handshakes), _ACCEPTS_PER_ITERATION)):
            self._continue_handshake(self.pending_handshakes.popleft())
        is_busy = len(self.connections_in_handshake) > 0 and self.connection_limiter.is_at_handshake_limit()
        if is_busy:
            self.release_slots_of_stalled_handshakes()
            is_busy = self.connection_limiter.is_at_handshake_limit()
        self.set_accepting(not is_busy)
        self.flush()
        self.dispatcher.wake_workers()
        return other_fds

    def wait_for_events(self, timeout_s: float) -> list[int]:
        """Wait up to `timeout_s` for I/O, a worker message or a timer; return the events."""
        if len(self.connections_in_handshake) > 0 and self.connection_limiter.is_at_handshake_limit():
            timeout_s = min(timeout_s, HANDSHAKE_STALLED_AFTER_S)
        if self.pending_handshakes or not self.inbox.request_wakeup():
            timeout_s = 0.0
        else:
            timeout_s = min(timeout_s, max(self.timers.next_wakeup_time() - monotonic(), 0.0))
        events = wait_epoll(self.epoll_fd, timeout_s)
        self.inbox.cancel_wakeup_request()
        return events

    # -- input ---------------------------------------------------------------------------------

    def accept_connections(self, listener: StreamListener) -> None:
        """Accept new connections within the limits; others stay in the backlog or are rejected."""
        fd = listener.sock.fileno()
        for _ in range(_ACCEPTS_PER_ITERATION):
            if self.connection_limiter.is_at_handshake_limit():
                return
            accepted = accept_connection(fd)
            if accepted is None:
                return
            peer = uncached_address_from_sockaddr(accepted[1])
            connection = self.add_connection(accepted[0], listener, peer, is_outbound=False)
            if connection is not None:
                connection.state = self.connection_handshaker.start_inbound_handshake(connection, listener)
                if connection.state != STATE_OPEN:
                    self.begin_handshake(connection, _HANDSHAKE_TIMEOUT_S)
                    # the client's first bytes have arrived (see `open_socket`)
                    self._on_readable(connection)

    def _on_readable(self, connection: StreamConnection) -> bool:
        """Read from a connection's socket; return True if there is received data to process."""
        if connection.state == STATE_CLOSED:
            return False
        try:
            data = receive(connection.fd)
        except OSError as error:
            self.close(connection, error.strerror or "")
            return False
        if data is None:
            return False
        if not data:
            self._on_end_of_input(connection)
            return False
        connection.last_received_at = self.now
        if connection.state == STATE_OPEN:
            connection.input_buffer = data
            return True
        connection.input_buffer += data
        if not connection.is_queued_for_handshake_step:
            connection.is_queued_for_handshake_step = True
            self.pending_handshakes.append(connection)
        return False

    def _continue_handshake(self, connection: StreamConnection) -> None:
        """Continue a connection's PROXY, TLS or WebSocket handshake with its received data."""
        if connection.state == STATE_CLOSED:
            return
        connection.is_queued_for_handshake_step = False
        received, connection.input_buffer = connection.input_buffer, b""
        try:
            rest = self.connection_handshaker.continue_handshake(connection, received)
        except (ssl.SSLError, BadMessage) as error:
            self.counters.add(counter_ids.TLS_OR_WS_HANDSHAKES_FAILED, 1)
            self.write(connection, self._pop_pending_output(connection))
            self.close(connection, error.reason or "TLS error")
            return
        output = self._pop_pending_output(connection)
        if output:
            self.write(connection, output)
        elif not rest:  # no reply will carry the TCP ACK that the client's next write may wait for
            send_quick_ack(connection.fd)
        if connection.state == STATE_OPEN:
            self.remove_from_pending_handshakes(connection)
            if rest:
                self._process_plaintext(connection, rest)
        if connection.is_half_closed:
            self._close_if_drained(connection)
        elif connection.tls_layer is not None and connection.tls_layer.is_peer_closed:
            self._on_end_of_input(connection)

    def _process_input(self, connection: StreamConnection) -> None:
        """Decrypt a connection's received data and dispatch the complete messages."""
        data, connection.input_buffer = connection.input_buffer, b""
        if connection.tls_layer is not None:
            try:
                data = connection.tls_layer.decrypt(data)
            except ssl.SSLError as error:
                self.close(connection, error.reason or "TLS")
                return
        self._process_plaintext(connection, data)
        if connection.tls_layer is not None and connection.tls_layer.is_peer_closed:
            self._on_end_of_input(connection)

    def _process_plaintext(self, connection: StreamConnection, data: bytes) -> None:
        """Split a connection's decrypted input into SIP messages and pass them to the workers."""
        offset = 0
        size = len(data)
        while offset < size and connection.websocket is None:
            message = connection.framer.extract_complete_message(data, offset)
            if message is None:
                break
            self._on_message(connection, message)
            offset += len(message)
        if offset < size:
            self._reassemble_and_dispatch(connection, data[offset:])
        elif size:  # a partial TLS record yields no plaintext and must not reset the timer
            connection.partial_message_since = 0.0
        if connection.has_output():
            self.pending_writes.append(connection)

    def _reassemble_and_dispatch(self, connection: StreamConnection, data: bytes) -> None:
        """Reassemble SIP messages from received data and dispatch them. This is the slow path, for
        data that is not simply a sequence of complete SIP messages.

        Partial messages, keepalives and WebSocket frames go through the connection's framer, and
        any messages that result are dispatched.
        """
        messages = connection.extract_messages(data)
        for message in messages:
            self._on_message(connection, message)
        error = connection.framing_error()
        if error is not None:
            self._on_framing_error(connection, error)
        elif not connection.partial_message_bytes():
            connection.partial_message_since = 0.0
        elif messages or not connection.partial_message_since:  # a new partial message has started
            connection.partial_message_since = self.now
            self.timers.start(self.now, _PARTIAL_MESSAGE_TIMEOUT_S, connection, PARTIAL_MESSAGE_TIMER_ID)

    def _on_message(self, connection: StreamConnection, message: bytes) -> None:
        """Reply to a CRLF or STUN keepalive, or dispatch a complete SIP message to a worker."""
        if self.flood_guard is not None and self.flood_guard.drops_message(connection.peer_ip_key_for_limits, message):
            connection.has_received_message = True
            return
        if message is KEEPALIVE_PING:
            self.counters.add(_KEEPALIVE_COUNTER_ID, 1)
            self._queue_outgoing_message(connection, CRLF_KEEPALIVE_PONG)
            return
        if message[0] < 2:
            response = stun_binding_response(message, connection.peer_address)
            if response:
                self._queue_outgoing_message(connection, response)
            return
        connection.has_received_message = True
        scan = scan_headers(message)
        call = scan.call_id_hash
        if scan.branch_start and scan.ack_or_cancel_marker != _ACK_METHOD_FIRST_BYTE:
            if not is_response(message):
                self.pending_received_sip_requests.track_request(connection, scan, message, self.now)
                _forget_call_on_bye(connection, message)
            elif connection.last_request_at > 0:
                self.pending_sent_sip_requests.on_response(connection, scan, message)
                self._update_calls(connection, scan, message)
        self.dispatcher.dispatch(call, connection.listener, connection.peer_address, self.wall_ns, message)

    def _on_framing_error(self, connection: StreamConnection, framing_error: BadMessage) -> None:
        """Close a connection whose input cannot be split into SIP messages.

        If the headers of the bad message are complete, an error response is sent first where
        possible.
        """
        partial = bytes(connection.framer.partial_message or b"")
        response = (
            build_parse_error_response(partial, framing_error, connection.peer_address)
            if b"\r\n\r\n" in partial
            else None
        )
        if response:
            connection.queue_message(response)
        if connection.websocket is None or not connection.websocket.is_closed_by_client:
            self.counters.add(counter_ids.CONNECTIONS_CLOSED_FOR_BAD_SIP, 1)
            is_sip = response or connection.has_received_message
            connection.handshake_failure_cause = causes.INVALID_REQUEST if is_sip else causes.WRONG_TRANSPORT
        self.write(connection, self._pop_pending_output(connection))
        self.close(connection, framing_error.reason)

    # -- output --------------------------------------------------------------------------------

    def _queue_messages_from_workers(self) -> None:
        """Queue the outgoing messages from workers on their connections."""
        inbox = self.inbox
        for _ in range(_MAX_EVENTS_PER_ITERATION):
            data = inbox.pop_next()
            if data is None:
                return
            if inbox.last_read_listener == LISTENER_ID_FOR_IPC_MESSAGES:
                self._close_flow(int.from_bytes(data, "little"))
                continue
            connection = self.find_or_connect(inbox.last_read_sockaddr, inbox.last_read_listener, data)
            if connection is None and is_response(data):
                connection = self.connect_for_response(data, inbox.last_read_sockaddr, inbox.last_read_listener)
            if connection is None or (connection.is_half_closed and not is_response(data)):
                self.counters.add(counter_ids.MESSAGES_TO_CLOSED_CONNECTIONS, 1)
                self.dispatcher.notify_worker_of_send_failure(data)
            else:
                data = ensure_content_length(data)
                self._update_transactions_on_send(connection, data)
                self._queue_outgoing_message(connection, data)

    def select_certificate(self, message: bytes) -> bytes:
        """Return the name of the client certificate that a message needs; empty for the default one."""
        certificates = self.connection_handshaker.certificates
        if certificates is None or not certificates.other_clients:
            return b""
        # A request has our name in Via, and a response to a gateway with `our_name` has it in Contact.
        match = (_CONTACT_HOST_PATTERN if is_response(message) else _TLS_VIA_HOST_PATTERN).search(message)
        return b"" if match is None else certificates.select_client_certificate(match[1].decode()).encode()

    def _close_flow(self, flow: int) -> None:
        """Close the connection with this flow ID at an operator's request."""
        slot = flow >> 32 & 0xFFFFFF
        connection = (
            self.connection_by_flow_table_slot[slot] if slot < len(self.connection_by_flow_table_slot) else None
        )
        if connection is not None and connection.peer_address.flow == flow:
            self.close(connection, "closed by an operator")

    def _update_transactions_on_send(self, connection: StreamConnection, data: bytes) -> None:
        """Update the connection's pending transactions for a SIP message that is about to be sent on it.

        An outgoing request is recorded as awaiting a response.

        This process retransmits each inbound request to a worker until the worker responds.
        An outgoing response ends these retransmissions for the matching request.
        """
        needs_method = self.pending_received_sip_requests.pending_cancel_count > 0 or _is_success_response(data)
        scan = scan_transaction_key(data, needs_method)
        if scan.branch_start == 0 or scan.ack_or_cancel_marker == _ACK_METHOD_FIRST_BYTE:
            return
        if is_response(data):
            self.pending_received_sip_requests.on_response(connection, scan, data)
            self._update_calls(connection, scan, data)
        else:
            connection.last_request_at = self.now
            self.pending_sent_sip_requests.track_request(connection, scan, data, self.now)
            _forget_call_on_bye(connection, data)

    def _update_calls(self, connection: StreamConnection, scan: HeaderScanner, data: bytes) -> None:
        """Record from a SIP response whether a call is ringing or established on this connection.

        Such a connection may be silent for a long time, and must not be closed as idle.
        """
        if data[_STATUS_CODE_OFFSET] == _PROVISIONAL_STATUS_FIRST_DIGIT:
            deadline = self.now + self.connection_limiter.limits.ringing_call_idle_timeout_s
            connection.track_ringing_call(data[scan.branch_start : scan.branch_end], deadline)
        elif connection.ringing_deadline_by_branch and scan.ack_or_cancel_marker != CANCEL_METHOD_FIRST_BYTE:
            connection.ringing_deadline_by_branch.pop(data[scan.branch_start : scan.branch_end], None)
        if scan.has_invite_cseq and _is_success_response(data):
            deadline = self.now + self.connection_limiter.limits.max_call_duration_s
            connection.track_established_call(datagram_call_id_hash(data), deadline)

    def _queue_outgoing_message(self, connection: StreamConnection, message: bytes) -> None:
        """Queue a message to be written at the end of this loop iteration."""
        if not connection.output:
            self.pending_writes.append(connection)
        connection.queue_message(message)

    def flush(self) -> None:
        """Write the queued output of all connections."""
        if not self.pending_writes:
            return
        connections, self.pending_writes = self.pending_writes, []
        output = [self._pop_pending_output(connection) for connection in connections]
        for index, connection in enumerate(connections):
            if output[index]:
                self.write(connection, output[index])
            if connection.is_half_closed:
                self._close_if_drained(connection)

    def _pop_pending_output(self, connection: StreamConnection) -> bytes:
        """Return a connection's pending output; on a TLS error, close it and return b""."""
        try:
            return connection.take_output()
        except ssl.SSLError as error:
            self.close(connection, error.reason or "TLS")
            return b""

    def write(self, connection: StreamConnection, data: bytes) -> None:
        """Write `data` to the socket and buffer whatever the socket does not accept. Close the
        connection if the buffer exceeds `max_unsent_bytes`.
        """
        if connection.state == STATE_CLOSED:
            return
        if connection.bytes_awaiting_writable_socket:
            connection.bytes_awaiting_writable_socket += data
        elif data:
            connection.bytes_awaiting_writable_socket = self._write_to_socket(connection, data)
            if connection.bytes_awaiting_writable_socket:
                self._update_epoll_mask(connection)
        if (
            connection.bytes_awaiting_writable_socket
            and len(connection.bytes_awaiting_writable_socket) > self.connection_limiter.limits.max_unsent_bytes
        ):
            self.counters.add(counter_ids.STALLED_CONNECTIONS_CLOSED, 1)
            self.close(connection, "peer is not reading")

    def _write_to_socket(self, connection: StreamConnection, data: bytes) -> bytes:
        """Write to the socket and return the bytes that it did not accept."""
        try:
            sent = transmit(connection.fd, data)
        except OSError as error:
            self.close(connection, error.strerror or "")
            return b""
        return data[sent:] if sent < len(data) else b""

    def _on_writable(self, connection: StreamConnection) -> None:
        """Handle a writable socket: complete an outbound connect, or write buffered data."""
        if connection.state == STATE_CONNECTING:
            if connect_error(connection.fd):
                self.close(connection, "connection attempt failed")
                return
            try:
                connection.state = self.connection_handshaker.start_outbound_handshake(connection)
            except (ValueError, ssl.SSLError):  # the name from a Via may be invalid
                self.close(connection, "invalid TLS server name")
                return
            if connection.state == STATE_OPEN:
                self.remove_from_pending_handshakes(connection)
            self.write(connection, self._pop_pending_output(connection))
        elif connection.bytes_awaiting_writable_socket:
            connection.bytes_awaiting_writable_socket = self._write_to_socket(
                connection, connection.bytes_awaiting_writable_socket
            )
        if not connection.bytes_awaiting_writable_socket:
            self._update_epoll_mask(connection)
            if connection.is_half_closed:
                self._close_if_drained(connection)

    def _update_epoll_mask(self, connection: StreamConnection) -> None:
        """Set the epoll events to watch for on a connection, according to its current state.

        Reading is no longer watched once the peer has half-closed, so that end of input is reported
        only once. Writing is watched while there is unsent data.
        """
        if connection.state != STATE_CLOSED:
            mask = 0 if connection.is_half_closed else select.EPOLLIN
            self.poller.modify(
                connection.fd, mask | (_EPOLL_WRITABLE if connection.bytes_awaiting_writable_socket else 0)
            )

    # -- closing -------------------------------------------------------------------------------

    def _on_end_of_input(self, connection: StreamConnection) -> None:
        """Handle end of input. The peer may have only half-closed and still expect responses."""
        if connection.is_half_closed:  # second event: the peer has closed both directions
            self.close(connection, "closed by the peer")
            return
        connection.is_half_closed = True
        self._close_if_drained(connection)
        if connection.state != STATE_CLOSED:
            self.flows.mark_half_closed(connection.flow_table_slot)
            self.remove_from_address_index(connection)
            self.fail_pending_requests(connection)
            self._update_epoll_mask(connection)

    def _close_if_drained(self, connection: StreamConnection) -> None:
        """Close a half-closed connection once no responses are outstanding."""
        if not connection.is_queued_for_handshake_step and not (
            connection.state == STATE_OPEN and self.may_peer_expect_more_data(connection)
        ):
            self.close(connection, "closed by the peer")

    def on_connection_timer(self, connection: StreamConnection, timer_id: int, now: float) -> None:
        """Handle the expiry of one of a connection's three timers: the timeout for an incomplete
        message, the handshake timeout, or the periodic check for idleness.
        """
        if connection.state == STATE_CLOSED:
            return
        if timer_id == PARTIAL_MESSAGE_TIMER_ID:
            if (
                connection.partial_message_since
                and now - connection.partial_message_since >= _PARTIAL_MESSAGE_TIMEOUT_S
            ):
                self.close(connection, "timeout on incomplete message")
            return
        if timer_id == HANDSHAKE_TIMER_ID:
            if connection.state != STATE_OPEN:
                self.close(connection, "handshake timeout")
            return
        self._close_if_idle(connection, now)

    def close_if_without_call(self, connection: StreamConnection) -> None:
        """Close a banned source's connection, unless it carries a call or is so new that it may yet start one."""
        is_new = not connection.has_received_message and self.now - connection.last_received_at < _BANNED_GRACE_S
        if not (is_new or self.may_peer_expect_more_data(connection) or connection.has_established_call(self.now)):
            self.close(connection, "banned")

    def _close_if_idle(self, connection: StreamConnection, now: float) -> None:
        """Close a connection that has been unused for too long, or else schedule its next check."""
        if connection.is_half_closed:
            self._close_if_drained(connection)
            self.idle_check_timers.start(now + IDLE_CHECK_INTERVAL_S, connection, IDLE_CHECK_TIMER_ID)
            return
        idle_s = now - connection.last_received_at
        if self.flows.has_registration(connection.peer_address.flow):
            timeout_s = self.connection_limiter.limits.registered_idle_timeout_s
        else:
            timeout_s = (
                self.connection_limiter.limits.idle_timeout_s
                if connection.has_received_message or connection.is_outbound
                else _FIRST_MESSAGE_TIMEOUT_S
            )
        is_used = self.awaits_response(connection, now) or connection.has_ringing_call(now)
        if idle_s >= timeout_s and not is_used and not connection.has_established_call(now):
            self.close(connection, "idle")
            return
        if connection.websocket is not None:
            # browser scripts cannot ping, and HTTP proxies close idle connections
            connection.websocket.send_ping()
            self.pending_writes.append(connection)
        self.idle_check_timers.start(now + IDLE_CHECK_INTERVAL_S, connection, IDLE_CHECK_TIMER_ID)


def _is_success_response(message: bytes) -> bool:
    return is_response(message) and message[_STATUS_CODE_OFFSET] == ord("2")


def _forget_call_on_bye(connection: StreamConnection, request: bytes) -> None:
    if connection.call_deadlines and request.startswith(b"BYE "):
        connection.call_deadlines.pop(datagram_call_id_hash(request), None)
