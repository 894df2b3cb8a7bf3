"""A strict HEP 3 parser and collector for tests, which checks the size of each chunk."""

from __future__ import annotations

import socket
import struct
from dataclasses import dataclass
from typing import Self

SIZES = {1: 1, 2: 1, 3: 4, 4: 4, 5: 16, 6: 16, 7: 2, 8: 2, 9: 4, 10: 4, 11: 1, 12: 4}


@dataclass(frozen=True)
class CapturedMessage:
    """A captured SIP message with its HEP metadata."""

    direction: str  # "127.0.0.1:5060 -> 127.0.0.1:5062"
    protocol: int
    timestamp: float
    node: int
    call_id: str
    message: bytes

    @property
    def line(self) -> str:
        """The message's start line."""
        return self.message.partition(b"\r\n")[0].decode()


def split(stream: bytes) -> tuple[list[bytes], bytes]:
    """Split a byte stream into complete HEP packets and the remainder."""
    packets = []
    while len(stream) >= 6 and len(stream) >= (length := int.from_bytes(stream[4:6], "big")):
        assert stream[:4] == b"HEP3"
        packets.append(stream[:length])
        stream = stream[length:]
    return packets, stream


def read(packet: bytes) -> CapturedMessage:
    """Parse a HEP packet, asserting that no chunk type repeats."""
    assert packet[:4] == b"HEP3"
    assert int.from_bytes(packet[4:6], "big") == len(packet)
    chunks: dict[int, bytes] = {}
    offset = 6
    while offset < len(packet):
        vendor, kind, length = struct.unpack_from(">HHH", packet, offset)
        assert vendor == 0
        assert length >= 6
        assert kind not in chunks
        chunks[kind] = packet[offset + 6 : offset + length]
        assert len(chunks[kind]) == SIZES.get(kind, length - 6)
        offset += length
    assert chunks[11] == b"\x01"  # SIP
    family, source, to = (2, 3, 4) if chunks[1] == b"\x02" else (10, 5, 6)
    endpoints = [
        f"{socket.inet_ntop(family, chunks[host])}:{int.from_bytes(chunks[port], 'big')}"
        for host, port in ((source, 7), (to, 8))
    ]
    number = {kind: int.from_bytes(chunks[kind], "big") for kind in (2, 9, 10, 12)}
    return CapturedMessage(
        " -> ".join(endpoints), number[2], number[9] + number[10] / 1e6, number[12], chunks[17].decode(), chunks[15]
    )


class Collector:
    """A HEP collector on UDP or TCP that stores all captured messages."""

    def __init__(self, transport: str, timeout_s: float = 30.0) -> None:
        kind = socket.SOCK_STREAM if transport == "tcp" else socket.SOCK_DGRAM
        self.sock = socket.socket(socket.AF_INET, kind)
        self.sock.bind(("127.0.0.1", 0))
        self.sock.settimeout(timeout_s)
        self.port = int(self.sock.getsockname()[1])
        self.captured: list[CapturedMessage] = []
        self.rest = b""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()

    def accept_connection(self) -> None:
        """Start listening, as the control panel does after its command, and accept a connection."""
        self.sock.listen()
        listener, (self.sock, _) = self.sock, self.sock.accept()
        self.sock.settimeout(listener.gettimeout())
        listener.close()

    def wait_for_line(self, line: str, count: int = 1) -> list[CapturedMessage]:
        """Wait for `count` messages whose start line begins with `line`; return all so far."""
        while sum(copy.line.startswith(line) for copy in self.captured) < count:
            try:
                data = self.sock.recv(65_535)
            except TimeoutError:
                raise AssertionError([f"{message.direction} {message.line}" for message in self.captured]) from None
            assert data, "the sender closed the connection"
            packets, self.rest = split(self.rest + data)
            self.captured += map(read, packets)
        return self.captured
