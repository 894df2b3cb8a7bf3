"""The RTP streams of the demo's calls. The callee echoes, so a packet that returns proves both directions."""

from __future__ import annotations

import asyncio
import itertools
import re
import secrets
import struct
import time
from typing import Any, Final, cast

PACKET_INTERVAL_S: Final = 0.02
CLOCK_RATE_HZ: Final = 8_000
_PCMU_SILENCE: Final = b"\xff" * 160
_RTP_HEADER: Final = struct.Struct("!BBHI")  # without the SSRC
_RTP_VERSION_2: Final = 0x80


class AudioStream(asyncio.DatagramProtocol):
    """One party's RTP socket."""

    transport: asyncio.DatagramTransport

    def __init__(self, is_echo: bool, packet_interval_s: float = PACKET_INTERVAL_S) -> None:
        self.last_packet_at = 0.0
        self.longest_gap_s = 0.0
        self._is_echo = is_echo
        self._packet_interval_s = packet_interval_s
        self._ssrc = secrets.token_bytes(4)
        self.destination: tuple[str, int] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the socket."""
        self.transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, _source: Any) -> None:
        """Measure the time since the previous packet, and echo this one if this party is the callee."""
        now = time.monotonic()
        self.longest_gap_s = max(self.longest_gap_s, now - (self.last_packet_at or now))
        self.last_packet_at = now
        if self._is_echo:
            self._send(data[:8], data[12:])

    @property
    def sdp(self) -> str:
        """This party's offer or answer."""
        host, port = self.transport.get_extra_info("sockname")
        return f"v=0\r\no=- {port} 1 IN IP4 {host}\r\ns=-\r\nc=IN IP4 {host}\r\nt=0 0\r\nm=audio {port} RTP/AVP 0\r\n"

    def apply_remote_sdp(self, sdp: str) -> None:
        """Send to the address in the other party's SDP, if it has one."""
        host, port = re.search(r"c=IN IP4 ([\d.]+)", sdp), re.search(r"m=audio (\d+)", sdp)
        if host and port:
            self.destination = host[1], int(port[1])

    async def play(self) -> None:
        """Send packets until the socket is closed."""
        started_at = time.monotonic()
        for number in itertools.takewhile(lambda _: not self.transport.is_closing(), itertools.count()):
            timestamp = round(number * self._packet_interval_s * CLOCK_RATE_HZ)
            self._send(_RTP_HEADER.pack(_RTP_VERSION_2, 0, number % 65_536, timestamp), _PCMU_SILENCE)
            await asyncio.sleep(started_at + (number + 1) * self._packet_interval_s - time.monotonic())

    def _send(self, header: bytes, payload: bytes) -> None:
        if self.destination:
            self.transport.sendto(header + self._ssrc + payload, self.destination)
