"""The state of one stream connection, which converts between socket bytes and SIP messages."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.errors import BadMessage
from proxy.sip.address import Address
from proxy.streams.framing import KEEPALIVE_PING, SipStreamFramer
from proxy.transaction.timers import TimerOwner

if TYPE_CHECKING:
    from workers.streams.tls import TlsLayer
    from workers.streams.websocket_framing import WebSocketFraming
    from workers.streams.websocket_upgrade import WebSocketUpgrade

# Connection states. The handshakes come in this order, and most connections skip some.
STATE_CONNECTING: Final = 0  # outbound TCP connect in progress
STATE_AWAITING_PROXY_PROTOCOL_HEADER: Final = 1  # waiting for the PROXY protocol header
STATE_TLS_HANDSHAKE: Final = 2  # TLS handshake
STATE_WEBSOCKET_UPGRADE: Final = 3  # HTTP upgrade to WebSocket
STATE_OPEN: Final = 4
STATE_CLOSED: Final = 5
CRLF_KEEPALIVE_PONG: Final = b"\r\n"
# ringing or established calls tracked per connection; more would make no difference
_MAX_CALLS_PER_CONNECTION: Final = 1_024


class ConnectionCallbacks:
    """The callbacks that a connection makes to the event loop that manages it."""

    def on_connection_timer(self, connection: StreamConnection, timer_id: int, now: float) -> None:
        """Handle the expiry of the connection's timer that `timer_id` identifies."""

    def set_client_address(self, connection: StreamConnection, client_address: Address) -> None:
        """Set a connection's client address to the one that a load balancer reported.

        Raise BadMessage if that address has too many connections.
        """


class StreamConnection(TimerOwner):
    """One TCP, TLS or WebSocket connection, with its handshake state and buffers. `peer_address`
    includes the flow ID that identifies this connection to the workers.
    """

    def __init__(
        self, loop: ConnectionCallbacks, fd: int, listener: int, peer_address: Address, is_outbound: bool, now: float
    ) -> None:
        self.loop = loop
        self.fd = fd
        self.listener = listener
        self.peer_address = peer_address
        self.peer_ip_key_for_limits = 0  # source key for the per-source connection limit
        self.is_outbound = is_outbound
        self.state = STATE_OPEN
        self.tls_layer: TlsLayer | None = None
        self.websocket_upgrade_handler: WebSocketUpgrade | None = None
        self.websocket: WebSocketFraming | None = None
        self.framer = SipStreamFramer()
        self.input_buffer = b""  # received but not yet processed
        self.is_queued_for_handshake_step = False  # queued for handshake processing
        # destination of an outbound connection
        self.outbound_connect_address: Address | None = None
        self.last_received_at = now  # time of the last received bytes
        self.partial_message_since = 0.0  # start time of an incomplete message; 0: none
        self.handshake_failure_cause = b""  # reported if an inbound connection closes before it is open
        self.has_received_message = False  # a complete message has been received
        self.output = b""  # to be written at the end of the loop iteration
        self.output_chunks_after_first: list[bytes] | None = None  # further output chunks
        self.bytes_awaiting_writable_socket = b""  # bytes that the socket has not accepted yet
        self.last_request_at = 0.0  # time of the last request sent on this connection
        # deadlines of ringing calls, by branch
        self.ringing_deadline_by_branch: dict[bytes, float] | None = None
        self.call_deadlines: dict[int, float] | None = None  # of established calls, by Call-ID hash
        self.certificate_name = b""  # selects our client certificate; empty for the default one
        self.is_half_closed = False  # half-closed by the peer, which may still await responses

    def on_timer(self, timer: int, now: float) -> None:
        """Pass an expired timer to the event loop."""
        self.loop.on_connection_timer(self, timer, now)

    @property
    def flow_table_slot(self) -> int:
        """The connection's slot in the flow table."""
        return self.peer_address.flow >> 32 & 0xFFFFFF

    def extract_messages(self, data: bytes) -> list[bytes]:
        """Feed received bytes to the connection's framer and return the SIP messages they complete.

        A keepalive appears in the result as the constant PING. If the input is not SIP,
        `framing_error` returns the error afterwards.
        """
        if self.websocket is None:
            return self.framer.feed(data)
        return [message if message.strip(b"\r\n\0") else KEEPALIVE_PING for message in self.websocket.feed(data)]

    def track_ringing_call(self, branch: bytes, deadline: float) -> None:
        """Record a call as ringing on this connection until its final response or `deadline`."""
        if self.ringing_deadline_by_branch is None:
            self.ringing_deadline_by_branch = {}
        if len(self.ringing_deadline_by_branch) < _MAX_CALLS_PER_CONNECTION:
            self.ringing_deadline_by_branch[branch] = deadline

    def has_ringing_call(self, now: float) -> bool:
        """Return True if a call is still ringing over this connection."""
        if self.ringing_deadline_by_branch:
            self.ringing_deadline_by_branch = {
                branch: deadline for branch, deadline in self.ringing_deadline_by_branch.items() if deadline > now
            }
        return bool(self.ringing_deadline_by_branch)

    def track_established_call(self, call_id_hash: int, deadline: float) -> None:
        """Record that this connection carries a call until its BYE, or until `deadline` if that takes another way."""
        if self.call_deadlines is None:
            self.call_deadlines = {}
        elif len(self.call_deadlines) >= _MAX_CALLS_PER_CONNECTION:
            del self.call_deadlines[next(iter(self.call_deadlines))]
        self.call_deadlines[call_id_hash] = deadline

    def has_established_call(self, now: float) -> bool:
        """Return True if a call that was answered over this connection may still be up."""
        return self.call_deadlines is not None and max(self.call_deadlines.values(), default=0.0) > now

    def pop_final_bytes_before_close(self) -> bytes:
        """Remove and return the last bytes to send before the connection is closed.

        They are the queued output followed, where applicable, by a WebSocket close frame and a TLS
        close_notify.
        """
        if self.state != STATE_OPEN or self.bytes_awaiting_writable_socket:
            return b""
        if self.websocket is not None:
            self.websocket.send_close()
        output = self.take_output()
        return output if self.tls_layer is None else output + self.tls_layer.build_close_notify_alert()

    def framing_error(self) -> BadMessage | None:
        """Return the framing error that prevents further reading, or None."""
        if self.websocket is not None and self.websocket.close_code:
            return BadMessage(f"WebSocket closed with {self.websocket.close_code}")
        return self.framer.error

    def partial_message_bytes(self) -> int:
        """Return the number of buffered bytes of an incomplete message."""
        if self.websocket is not None:
            return self.websocket.buffered_bytes
        partial = self.framer.partial_message
        return 0 if partial is None else len(partial)

    def queue_message(self, message: bytes) -> None:
        """Queue a SIP message for writing, in a WebSocket frame if needed."""
        if self.websocket is None:
            self.queue_bytes(message)
        else:
            self.websocket.send_message(message)

    def queue_bytes(self, data: bytes) -> None:
        """Queue bytes, without WebSocket framing, to be written to this connection at the end of
        the current event loop iteration.
        """
        if not self.output:
            self.output = data
        elif self.output_chunks_after_first is None:
            self.output_chunks_after_first = [data]
        else:
            self.output_chunks_after_first.append(data)

    def take_output(self) -> bytes:
        """Remove and return the output that is queued for the socket, encrypted if TLS is used.

        Until the connection is in the OPEN state, only handshake data is returned.
        """
        if self.state != STATE_OPEN:
            return b"" if self.tls_layer is None else self.tls_layer.encrypt(b"")
        data, self.output = self.output, b""
        if self.output_chunks_after_first is not None:
            data += b"".join(self.output_chunks_after_first)
            self.output_chunks_after_first = None
        return data if self.tls_layer is None else self.tls_layer.encrypt(data)

    def free_buffers(self) -> None:
        """Free the buffers of a closed connection, which timers still reference for a while."""
        self.framer = SipStreamFramer()
        self.input_buffer = self.output = self.bytes_awaiting_writable_socket = b""
        if self.websocket is not None:
            self.websocket.free()
        self.websocket = self.websocket_upgrade_handler = None
        self.tls_layer = None
        self.output_chunks_after_first = None

    def has_output(self) -> bool:
        """Return True if there is output to write."""
        return len(self.output) > 0 or (self.tls_layer is not None and len(self.tls_layer.pending_output) > 0)
