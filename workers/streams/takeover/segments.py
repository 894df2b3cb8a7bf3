"""TCP segments without data: on the wire, and in the messages between a streams process and the reset helper."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

HELPER_SOCKET_NAME: Final = "reset-helper.sock"
SEGMENTS_PER_MESSAGE: Final = 256
_ENCODED: Final = struct.Struct("!17pH17pHII")
MAX_MESSAGE_BYTES: Final = SEGMENTS_PER_MESSAGE * _ENCODED.size
_PORTS_AND_NUMBERS: Final = struct.Struct("!HHII")
TCP_HEADER_BYTES, IPV4_HEADER_BYTES, IPV6_HEADER_BYTES = 20, 20, 40
SYN_FLAG, ACK_FLAG = 0x02, 0x10
_WINDOW: Final = 1_024


class Segment(NamedTuple):
    """The header of a segment from a listener to a peer. The IP addresses are packed."""

    local_ip: bytes
    local_port: int
    peer_ip: bytes
    peer_port: int
    sequence: int
    acknowledgment: int

    @classmethod
    def from_packet(cls, packet: bytes) -> Segment:
        """Parse an IP packet that has neither options nor extension headers."""
        start, size, header = (12, 4, IPV4_HEADER_BYTES) if packet[0] >> 4 == 4 else (8, 16, IPV6_HEADER_BYTES)
        local_port, peer_port, *numbers = _PORTS_AND_NUMBERS.unpack_from(packet, header)
        return cls(packet[start : start + size], local_port, packet[start + size : header], peer_port, *numbers)

    def build_ack(self) -> bytes:
        """Return a TCP header with only the ACK flag, and its checksum (RFC 9293 §3.1)."""
        header = _PORTS_AND_NUMBERS.pack(self.local_port, self.peer_port, self.sequence, self.acknowledgment)
        header += struct.pack("!BBH", TCP_HEADER_BYTES // 4 << 4, ACK_FLAG, _WINDOW)
        # Modulo 0xFFFF, a number equals the one's complement sum of its 16-bit words.
        total = int.from_bytes(self.local_ip + self.peer_ip + header) + socket.IPPROTO_TCP + TCP_HEADER_BYTES
        return header + struct.pack("!HH", -total % 0xFFFF, 0)


def encode_segments(segments: Iterable[Segment]) -> bytes:
    """Return the message for up to `SEGMENTS_PER_MESSAGE` segments."""
    return b"".join(_ENCODED.pack(*segment) for segment in segments)


def decode_segments(message: bytes) -> list[Segment]:
    """Return the segments in a message; none if it is malformed."""
    return [] if len(message) % _ENCODED.size else list(map(Segment._make, _ENCODED.iter_unpack(message)))
