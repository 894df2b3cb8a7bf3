"""Server-side WebSocket framing (RFC 6455 §5) for SIP messages (RFC 7118).

A message may be split into any number of frames, with pings and pongs in between. This module does
no I/O and does not handle the handshake.
"""

from __future__ import annotations

from typing import Final

from proxy.limits.bounds import MAX_DATAGRAM_BYTES

OPCODE_TEXT: Final = 1
OPCODE_BINARY: Final = 2
OPCODE_CLOSE: Final = 8
OPCODE_PING: Final = 9
OPCODE_PONG: Final = 10
_FIN_BIT = 128
_MASKED_BIT = 128
_CONTROL_OPCODE_BIT = 8  # opcode bit of control frames, which may interrupt a message
MAX_MESSAGE_BYTES = MAX_DATAGRAM_BYTES
CLOSE_NORMAL: Final = 1000  # close codes (RFC 6455 §7.4.1)
CLOSE_GOING_AWAY: Final = 1001
CLOSE_PROTOCOL_ERROR: Final = 1002
CLOSE_MESSAGE_TOO_BIG: Final = 1009


def build_frame(opcode: int, payload: bytes) -> bytes:
    """Build a single unmasked server frame with this opcode and payload."""
    size = len(payload)
    if size < 126:
        return bytes((_FIN_BIT | opcode, size)) + payload
    if size < 65536:
        return bytes((_FIN_BIT | opcode, 126, size >> 8, size & 255)) + payload
    return bytes((_FIN_BIT | opcode, 127)) + size.to_bytes(8, "big") + payload


def choose_frame_opcode(message: bytes) -> int:
    """Return the WebSocket opcode with which to send a SIP message. It is text, which browser
    scripts prefer, if the message is valid UTF-8, and otherwise binary.
    """
    if not message.isascii():
        try:
            message.decode()
        except UnicodeDecodeError:
            return OPCODE_BINARY
    return OPCODE_TEXT


def _unmask_payload(payload: bytes, mask: bytes) -> bytes:
    """Unmask the payload of a client frame (RFC 6455 §5.3)."""
    unmasked = bytearray(payload)
    buffer = unmasked  # a C pointer to the buffer when compiled
    key = mask
    for i in range(len(payload)):
        buffer[i] ^= key[i & 3]
    return bytes(unmasked)


class WebSocketFrameReader:
    """An incremental parser of the WebSocket frames from one client.

    `feed` returns (opcode, payload) for complete messages and control frames. Once `close_code`
    holds a close code, nothing more is read.
    """

    def __init__(self) -> None:
        self.partial_frame = bytearray()
        self.min_bytes_for_next_parse = 2  # buffered bytes needed before parsing again
        self.fragmented_message_opcode = 0  # opcode of the fragmented message in progress
        self.fragments: list[bytes] = []
        self.total_fragment_size = 0  # total size of the fragments
        self.close_code = 0

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """Add received bytes; return (opcode, payload) per complete message or control frame."""
        frames: list[tuple[int, bytes]] = []
        if self.partial_frame:
            self.partial_frame += data
            if len(self.partial_frame) < self.min_bytes_for_next_parse:
                return frames
            data = bytes(self.partial_frame)
            self.partial_frame.clear()
        i = 0
        end = len(data)
        while i < end and not self.close_code:
            consumed = self._parse_frame(data, i, end, frames)
            if consumed == 0:
                self.partial_frame += data[i:]
                break
            i += consumed
        return frames

    def _parse_frame(self, data: bytes, start: int, end: int, results: list[tuple[int, bytes]]) -> int:
        """Parse the frame at index `start` and return its size, or 0 if it is incomplete or invalid."""
        p = data
        available = end - start
        self.min_bytes_for_next_parse = 2
        if available < 2:
            return 0
        size = p[start + 1] & 127
        head = 6
        if size == 126:
            head = 8
        elif size == 127:
            head = 14
        # Reserved bits need an extension, and none was negotiated (§5.2). Clients must mask (§5.1).
        if p[start] & 0x70 or not p[start + 1] & _MASKED_BIT:
            return self._fail(CLOSE_PROTOCOL_ERROR)
        if available < head:
            self.min_bytes_for_next_parse = head
            return 0
        if size == 126:
            size = p[start + 2] << 8 | p[start + 3]
        elif size == 127:
            if p[start + 2] or p[start + 3] or p[start + 4] or p[start + 5] or p[start + 6]:
                return self._fail(CLOSE_MESSAGE_TOO_BIG)
            size = p[start + 7] << 16 | p[start + 8] << 8 | p[start + 9]
        if size > MAX_MESSAGE_BYTES:
            return self._fail(CLOSE_MESSAGE_TOO_BIG)
        if available < head + size:
            self.min_bytes_for_next_parse = head + size
            return 0
        payload = _unmask_payload(data[start + head : start + head + size], data[start + head - 4 : start + head])
        self._on_frame(p[start] & 15, p[start] & _FIN_BIT != 0, payload, results)
        return head + size

    def _on_frame(self, opcode: int, is_final: bool, payload: bytes, results: list[tuple[int, bytes]]) -> None:
        """Process a control frame or a message fragment, adding complete results to `results`."""
        if opcode & _CONTROL_OPCODE_BIT:
            if (
                not is_final
                or len(payload) > 125
                or opcode > OPCODE_PONG
                or ((opcode == OPCODE_CLOSE) and len(payload) == 1)
            ):
                self._fail(CLOSE_PROTOCOL_ERROR)
                return
            if opcode == OPCODE_CLOSE:
                self._fail(CLOSE_NORMAL)
            results.append((opcode, payload))
            return
        if opcode > OPCODE_BINARY or (opcode == 0) != (self.fragmented_message_opcode != 0):
            self._fail(CLOSE_PROTOCOL_ERROR)
            return
        if is_final and opcode:
            results.append((opcode, payload))
            return
        self.fragmented_message_opcode = self.fragmented_message_opcode or opcode
        self.fragments.append(payload)
        self.total_fragment_size += len(payload)
        if self.total_fragment_size > MAX_MESSAGE_BYTES or len(self.fragments) > MAX_MESSAGE_BYTES:
            self._fail(CLOSE_MESSAGE_TOO_BIG)
        elif is_final:
            results.append((self.fragmented_message_opcode, b"".join(self.fragments)))
            self.fragmented_message_opcode = self.total_fragment_size = 0
            self.fragments = []

    def _fail(self, close_code: int) -> int:
        """Stop parsing after a protocol error, record the WebSocket close code to send, and return 0."""
        self.close_code = close_code
        return 0

    @property
    def buffered_bytes(self) -> int:
        """The number of buffered bytes of an incomplete frame or message."""
        return len(self.partial_frame) + self.total_fragment_size
