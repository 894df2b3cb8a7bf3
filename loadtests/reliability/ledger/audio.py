"""RTP for the simulated user agents. Each call leg sends a stream, and records when it receives one."""

from __future__ import annotations

import re
import socket
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import count
from typing import Any, Final

from loadtests.reliability.ledger.scheduler import Scheduler

Period = tuple[float, float]
Endpoint = tuple[str, int]
OpenSocket = Callable[[str], Any]  # returns a non-blocking socket on a host's address
_RTP_HEADER: Final = struct.Struct("!BBHII")
_MAX_DELAY_S: Final = 0.3  # a longer pause is silence, even if no packet is lost
_ADDRESS_PATTERN, _PORT_PATTERN = re.compile(r"c=IN IP4 (\S+)"), re.compile(r"m=audio ([1-9]\d*)")
_SDP: Final = (
    "v=0\r\no=- {ssrc} 1 IN IP4 {host}\r\ns=-\r\nc=IN IP4 {host}\r\nt=0 0\r\n"
    "m=audio {port} RTP/AVP 0\r\na=rtpmap:0 PCMU/8000\r\na=sendrecv\r\n"
)


class Reception:
    """The periods in which a leg received RTP without a gap."""

    def __init__(self) -> None:
        self.periods: list[Period] = []
        self.ssrc = 0  # of the latest packet
        self._sequence = 0

    def on_packet(self, now: float, ssrc: int, sequence: int, is_late: bool = False) -> None:
        """Extend the current period, or start a new one after lost or late packets."""
        if self.periods and not is_late and (ssrc, sequence) == (self.ssrc, (self._sequence + 1) & 0xFFFF):
            self.periods[-1] = self.periods[-1][0], now
        else:
            self.periods.append((now, now))
        self.ssrc, self._sequence = ssrc, sequence


def subtract(period: Period, parts: Iterable[Period]) -> list[Period]:
    """Return what is left of a period without some parts, which may overlap."""
    (start, end), rest = period, []
    for part_start, part_end in sorted([*parts, (end, end)]):
        if start < min(part_start, end):
            rest.append((start, min(part_start, end)))
        start = max(start, part_end)
    return rest


def find_silences(receptions: Iterable[Reception], period: Period, excused: Iterable[Period] = ()) -> list[Period]:
    """Return the parts of a period in which any of the parties received nothing, apart from the `excused` periods."""
    gaps = [gap for reception in receptions for gap in subtract(period, reception.periods)]
    return subtract(period, [*subtract(period, gaps), *excused])


def count_silence_s(receptions: Iterable[Reception], period: Period) -> float:
    """Return for how long within a period any of the parties received nothing."""
    return sum(end - start for start, end in find_silences(receptions, period))


def _open_udp_socket(host: str) -> socket.socket:
    rtp_socket = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    rtp_socket.bind((host, 0))
    return rtp_socket


class AudioStream:
    """One leg's RTP socket. Like a NAT, it admits packets only from addresses to which it has sent."""

    is_muted = False
    payload = b"\x55" * 160  # one frame of PCMU

    def __init__(self, host: str, ssrc: int, interval_s: float, open_socket: OpenSocket = _open_udp_socket) -> None:
        self.ssrc, self.reception = ssrc, Reception()
        self.destinations: list[Endpoint] = []  # from the received SDPs; the last is current
        self.socket = open_socket(host)
        self.last_sdp = ""  # as received
        self.sent_count = self._empty_polls = 0
        self._own_sdp = _SDP.format(ssrc=ssrc, host=host, port=self.socket.getsockname()[1])
        self._interval_s = interval_s

    @property
    def sdp(self) -> str:
        """The leg's offer or answer."""
        return self._own_sdp

    @property
    def destination(self) -> Endpoint:
        """Where the next packet goes."""
        return self.destinations[-1]

    def on_sdp(self, sdp: str) -> None:
        """Send to the address in an offer or an answer from now on."""
        addresses, port = _ADDRESS_PATTERN.findall(sdp), _PORT_PATTERN.search(sdp)
        if addresses and port:
            # The address of the media section overrides that of the session (RFC 8866 §5.7).
            self.destinations.append((addresses[-1], int(port[1])))
            self.last_sdp = sdp

    def hears(self, sender: AudioStream, since: float) -> bool:
        """Return True if the latest packet came from `sender`, after the time `since`."""
        return self.reception.ssrc == sender.ssrc and self.reception.periods[-1][1] > since

    def admits(self, source: Endpoint) -> bool:
        """Return True if a packet from `source` is played."""
        return source in self.destinations

    def on_payload(self, payload: bytes) -> None:
        """Examine the samples of a received packet. Most tests need only its arrival."""

    def protect(self, packet: bytes) -> bytes:
        """Return a packet as it is sent."""
        return packet

    def send(self, now: float) -> None:
        """Send one packet."""
        self.sent_count += 1
        header = _RTP_HEADER.pack(0x80, 0, self.sent_count & 0xFFFF, int(now * 8_000) & 0xFFFF_FFFF, self.ssrc)
        with suppress(OSError):
            self.socket.sendto(self.protect(header + self.payload), self.destination)

    def exchange(self, now: float) -> None:
        """Send one packet, and read those that have arrived."""
        if self.destinations:
            self.send(now)
        with suppress(BlockingIOError):
            while True:
                packet, source = self.socket.recvfrom(2_048)
                if self.admits(source) and len(packet) > _RTP_HEADER.size:
                    _, _, sequence, _, ssrc = _RTP_HEADER.unpack_from(packet)
                    is_late = (self._empty_polls - 2) * self._interval_s > _MAX_DELAY_S
                    self.reception.on_packet(now, ssrc, sequence, is_late)
                    self.on_payload(packet[_RTP_HEADER.size :])
                    self._empty_polls = 0
        self._empty_polls += 1


class AudioStreams:
    """Opens the streams and clocks them. A gap is measured up to one packet interval too long."""

    def __init__(
        self, scheduler: Scheduler, interval_s: float = 0.1, open_socket: OpenSocket = _open_udp_socket
    ) -> None:
        self._scheduler, self.interval_s, self._open_socket = scheduler, interval_s, open_socket
        self._ssrcs = count(1)
        self._open: set[AudioStream] = set()

    def open(
        self, host: str, is_up: Callable[[], bool], has_ended: Callable[[], bool], kind: type[AudioStream] = AudioStream
    ) -> AudioStream:
        """Return the stream of a new leg, which sends while the leg is up."""
        stream = kind(host, next(self._ssrcs), self.interval_s, self._open_socket)
        self._open.add(stream)

        def tick() -> None:
            if is_up() or has_ended():
                stream.exchange(self._scheduler.now)
            if has_ended():
                self._open.remove(stream)
                stream.socket.close()
            else:
                self._scheduler.call_later(self.interval_s, tick)

        self._scheduler.call_later(self.interval_s, tick)
        return stream

    def close(self) -> None:
        """Close the streams of the legs that have not ended."""
        for stream in self._open:
            stream.socket.close()
