"""SIP messages in WebSocket frames (RFC 7118), which the `websockets` library parses and builds."""

from __future__ import annotations

import typing

from websockets.frames import DATA_OPCODES, CloseCode, Frame
from websockets.protocol import Protocol, Side, State

from proxy.limits.bounds import MAX_DATAGRAM_BYTES


class Output(typing.Protocol):
    """Where the frames of a connection go."""

    def queue_bytes(self, data: bytes) -> None:
        """Queue bytes to be written."""


class WebSocketFraming:
    """The server side of an open WebSocket connection. `output` also gets the pongs and the close frame."""

    def __init__(self, output: Output) -> None:
        self._output = output
        self._protocol = Protocol(Side.SERVER, max_size=MAX_DATAGRAM_BYTES)
        self._fragments = bytearray()

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes, and return the messages that they complete."""
        self._protocol.receive_data(data)
        messages = []
        for frame in self._protocol.events_received():
            if isinstance(frame, Frame) and frame.opcode in DATA_OPCODES:
                self._fragments += frame.data
                if frame.fin:
                    messages.append(bytes(self._fragments))
                    self._fragments.clear()
        self._flush()
        return messages

    def send_message(self, message: bytes) -> None:
        """Send a SIP message as text, which browser scripts prefer, unless it is not valid UTF-8."""
        if self._protocol.state is not State.OPEN:
            return
        try:
            message.decode()
        except UnicodeDecodeError:
            self._protocol.send_binary(message)
        else:
            self._protocol.send_text(message)
        self._flush()

    def send_ping(self) -> None:
        """Send a ping, to check the browser and to keep HTTP proxies from timing out."""
        if self._protocol.state is State.OPEN:
            self._protocol.send_ping(b"")
            self._flush()

    def send_close(self) -> None:
        """Send a close frame, unless one has been sent."""
        if self._protocol.state is State.OPEN:
            self._protocol.send_close(CloseCode.GOING_AWAY)
            self._flush()

    def free(self) -> None:
        """Break the reference cycle between the library's parser and its buffer, because collections are rare."""
        self._protocol.parser.close()

    @property
    def close_code(self) -> int:
        """The code of the close frame that was sent (RFC 6455 §7.4.1), or 0 while the connection is open."""
        return 0 if self._protocol.close_sent is None else int(self._protocol.close_sent.code)

    @property
    def is_closed_by_client(self) -> bool:
        """True if the client has sent a close frame, rather than invalid data."""
        return self._protocol.close_rcvd is not None

    @property
    def buffered_bytes(self) -> int:
        """The size of what has arrived of an incomplete message."""
        return len(self._protocol.reader.buffer) + len(self._fragments)

    def _flush(self) -> None:
        if data := b"".join(self._protocol.data_to_send()):
            self._output.queue_bytes(data)
