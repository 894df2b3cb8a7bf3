"""The state of one stream connection, which converts between socket bytes and SIP messages."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.errors import BadMessage
from proxy.sip.address import Address
from proxy.streams import websocket
from proxy.streams.framing import PING, Framer
from proxy.streams.websocket import FrameReader
from proxy.transaction.timers import Timed

if TYPE_CHECKING:
    from workers.streams.tls import TlsLayer
    from workers.streams.websocket_upgrade import WebSocketUpgrade

# Connection states. The handshakes come in this order, and most connections skip some.
CONNECTING: Final = 0  # outbound TCP connect in progress
INTRODUCED: Final = 1  # waiting for the PROXY protocol header
ENCRYPTING: Final = 2  # TLS handshake
UPGRADING: Final = 3  # HTTP upgrade to WebSocket
OPEN: Final = 4
CLOSED: Final = 5
PONG: Final = b"\r\n"
RINGING: Final = 1_024  # ringing calls tracked per connection; more would make no difference


class Owner:
    """The callbacks that a connection makes to the event loop that manages it."""

    def look_at(self, connection: Connection, matter: int, now: float) -> None:
        """Handle the expiry of one of a connection's timers; `matter` is the timer ID."""

    def rename(self, connection: Connection, named: Address) -> None:
        """Set the client address that a load balancer reported; BadMessage if over limit."""


class Connection(Timed):
    """A TCP, TLS or WebSocket connection; `source` is the peer's address with the flow ID."""

    def __init__(
        self,
        loop: Owner,
        fd: int,
        listener: int,
        source: Address,
        is_ours: bool,
        now: float,
    ) -> None:
        self.loop = loop
        self.fd = fd
        self.listener = listener
        self.source = source
        self.counted_as = 0  # source key for the per-source connection limit
        self.is_ours = is_ours
        self.state = OPEN
        self.tls: TlsLayer | None = None
        self.upgrade: WebSocketUpgrade | None = None
        self.frames: FrameReader | None = None
        self.framer = Framer()
        self.came = b""  # received but not yet processed
        self.is_waiting = False  # queued for handshake processing
        self.called: Address | None = None  # destination of an outbound connection
        self.heard_at = now  # time of the last received bytes
        self.begun_at = 0.0  # start time of an incomplete message; 0: none
        self.has_spoken = False  # a complete message has been received
        self.output = b""  # to be written at the end of the loop iteration
        self.more: list[bytes] | None = None  # further output chunks
        self.unsent = b""  # bytes that the socket has not accepted yet
        self.asked_at = 0.0  # time of the last request sent on this connection
        self.ringing: dict[bytes, float] | None = None  # deadlines of ringing calls, by branch
        self.has_ended = False  # half-closed by the peer, which may still await responses

    def fire(self, timer: int, now: float) -> None:
        """Pass an expired timer to the event loop."""
        self.loop.look_at(self, timer, now)

    @property
    def slot(self) -> int:
        """The connection's slot in the flow table."""
        return self.source.flow >> 32 & 0xFFFFFF

    def messages(self, data: bytes) -> list[bytes]:
        """Add received bytes and return the completed messages; PING stands for a keepalive.

        After input that is not SIP, `fault` returns the error.
        """
        if self.frames is None:
            return self.framer.feed(data)
        found = []
        for code, payload in self.frames.feed(data):
            if code in (websocket.TEXT, websocket.BINARY):
                found.append(payload if payload.strip(b"\r\n\0") else PING)
            elif code == websocket.PING:
                self.add(websocket.frame(websocket.PONG, payload))
            elif code == websocket.CLOSE:
                self.add(websocket.frame(websocket.CLOSE, payload[:2]))
        return found

    def note_ringing(self, branch: bytes, until: float) -> None:
        """Record a call as ringing on this connection until its final response or `until`."""
        if self.ringing is None:
            self.ringing = {}
        if len(self.ringing) < RINGING:
            self.ringing[branch] = until

    def rings(self, now: float) -> bool:
        """Return True if a call is still ringing over this connection."""
        if self.ringing:
            self.ringing = {branch: until for branch, until in self.ringing.items() if until > now}
        return bool(self.ringing)

    def last_words(self) -> bytes:
        """Return the remaining output, the WebSocket close frame and the TLS close_notify."""
        if self.state != OPEN or self.unsent:
            return b""
        if self.frames is not None and self.frames.fault != websocket.NORMAL:
            why = self.frames.fault or websocket.GOING_AWAY
            self.add(websocket.frame(websocket.CLOSE, why.to_bytes(2, "big")))
        said = self.taken()
        return said if self.tls is None else said + self.tls.last_word()

    def fault(self) -> BadMessage | None:
        """Return the framing error that prevents further reading, or None."""
        if self.frames is not None and self.frames.fault:
            return BadMessage(f"WebSocket closed with {self.frames.fault}")
        return self.framer.fault

    def unfinished(self) -> int:
        """Return the number of buffered bytes of an incomplete message."""
        if self.frames is not None:
            return self.frames.unfinished
        rest = self.framer.rest
        return 0 if rest is None else len(rest)

    def queue(self, message: bytes) -> None:
        """Queue a SIP message for writing, in a WebSocket frame if needed."""
        if self.frames is not None:
            message = websocket.frame(websocket.kind_of(message), message)
        self.add(message)

    def add(self, data: bytes) -> None:
        """Append raw bytes to the output of this loop iteration."""
        if not self.output:
            self.output = data
        elif self.more is None:
            self.more = [data]
        else:
            self.more.append(data)

    def taken(self) -> bytes:
        """Remove and return the queued output, encrypted if TLS; only handshakes before OPEN."""
        if self.state != OPEN:
            return b"" if self.tls is None else self.tls.encrypted(b"")
        data, self.output = self.output, b""
        if self.more is not None:
            data += b"".join(self.more)
            self.more = None
        return data if self.tls is None else self.tls.encrypted(data)

    def let_go(self) -> None:
        """Free the buffers of a closed connection, which timers still reference for a while."""
        self.framer = Framer()
        self.came = self.output = self.unsent = b""
        self.frames = self.upgrade = None
        self.tls = None
        self.more = None

    def has_output(self) -> bool:
        """Return True if there is output to write."""
        return len(self.output) > 0 or (self.tls is not None and len(self.tls.said) > 0)
