"""One connection: from the bytes that its socket gives to whole messages, and back."""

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

# What has to be agreed upon before SIP is spoken, in this order; most connections skip some.
CONNECTING: Final = 0  # we have called, and nobody has answered yet
INTRODUCED: Final = 1  # a balancer is to say whose connection this is
ENCRYPTING: Final = 2  # TLS
UPGRADING: Final = 3  # from HTTP to WebSocket
OPEN: Final = 4
CLOSED: Final = 5
PONG: Final = b"\r\n"
RINGING: Final = 1_024  # calls that one connection is kept for: more change nothing


class Owner:
    """Who looks after connections."""

    def look_at(self, connection: Connection, matter: int, now: float) -> None:
        """A connection has had its time for something."""

    def rename(self, connection: Connection, named: Address) -> None:
        """A balancer says whose connection this is; BadMessage when that one has too many."""


class Connection(Timed):
    """What is known of one connection; `source` is its other end, with the number of the flow."""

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
        self.counted_as = 0  # the source that the bound for one is about
        self.is_ours = is_ours
        self.state = OPEN
        self.tls: TlsLayer | None = None
        self.upgrade: WebSocketUpgrade | None = None
        self.frames: FrameReader | None = None
        self.framer = Framer()
        self.came = b""  # read, and not looked at yet
        self.is_waiting = False  # for the rest of that
        self.called: Address | None = None  # whom we meant to call
        self.heard_at = now  # bytes, of whatever kind
        self.begun_at = 0.0  # of a message that is not all there; 0: there is none
        self.has_spoken = False  # a whole message
        self.output = b""  # to be written at the end of the turn
        self.more: list[bytes] | None = None  # what comes behind that
        self.unsent = b""  # what the socket did not take
        self.asked_at = 0.0  # when the last request was sent there
        self.ringing: dict[bytes, float] | None = None  # calls by their branches, for how long
        self.has_ended = False  # the other side says no more, and waits for answers

    def fire(self, timer: int, now: float) -> None:
        """It has had its time for something."""
        self.loop.look_at(self, timer, now)

    @property
    def slot(self) -> int:
        """Its place in the table of flows."""
        return self.source.flow >> 32 & 0xFFFFFF

    def messages(self, data: bytes) -> list[bytes]:
        """What becomes whole with these bytes; a PING stands for a keep-alive.

        What is no SIP sets `fault`.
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
        """A call rings by this connection, until it is answered and for so long at most."""
        if self.ringing is None:
            self.ringing = {}
        if len(self.ringing) < RINGING:
            self.ringing[branch] = until

    def rings(self, now: float) -> bool:
        """Whether any call still does."""
        if self.ringing:
            self.ringing = {branch: until for branch, until in self.ringing.items() if until > now}
        return bool(self.ringing)

    def last_words(self) -> bytes:
        """What is left to say, and what ends a WebSocket and TLS in good order."""
        if self.state != OPEN or self.unsent:
            return b""
        if self.frames is not None and self.frames.fault != websocket.NORMAL:
            why = self.frames.fault or websocket.GOING_AWAY
            self.add(websocket.frame(websocket.CLOSE, why.to_bytes(2, "big")))
        said = self.taken()
        return said if self.tls is None else said + self.tls.last_word()

    def fault(self) -> BadMessage | None:
        """Why nothing more can be read from it."""
        if self.frames is not None and self.frames.fault:
            return BadMessage(f"WebSocket closed with {self.frames.fault}")
        return self.framer.fault

    def unfinished(self) -> int:
        """How many bytes wait for the rest of their message."""
        if self.frames is not None:
            return self.frames.unfinished
        rest = self.framer.rest
        return 0 if rest is None else len(rest)

    def queue(self, message: bytes) -> None:
        """Write this message at the end of the turn."""
        if self.frames is not None:
            message = websocket.frame(websocket.kind_of(message), message)
        self.add(message)

    def add(self, data: bytes) -> None:
        """Write this at the end of the turn, behind what there is."""
        if not self.output:
            self.output = data
        elif self.more is None:
            self.more = [data]
        else:
            self.more.append(data)

    def taken(self) -> bytes:
        """What has been queued, as the socket is to have it; before it is OPEN, a handshake's."""
        if self.state != OPEN:
            return b"" if self.tls is None else self.tls.encrypted(b"")
        data, self.output = self.output, b""
        if self.more is not None:
            data += b"".join(self.more)
            self.more = None
        return data if self.tls is None else self.tls.encrypted(data)

    def let_go(self) -> None:
        """Free what has come and was to go: timers remember a closed connection for a while."""
        self.framer = Framer()
        self.came = self.output = self.unsent = b""
        self.frames = self.upgrade = None
        self.tls = None
        self.more = None

    def has_output(self) -> bool:
        """Whether there is anything to write."""
        return len(self.output) > 0 or (self.tls is not None and len(self.tls.said) > 0)
