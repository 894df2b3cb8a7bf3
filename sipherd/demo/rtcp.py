"""RTCP for the demo's RTP streams. The media relay takes a call's loss and jitter from these reports."""

from __future__ import annotations

import struct
import time
from typing import Any, Final

from sipherd.demo.audio import CLOCK_RATE_HZ, PACKET_INTERVAL_S, AudioStream

_REPORT_INTERVAL_S: Final = 0.9
_RTCP_PACKET_TYPES: Final = range(192, 224)  # RFC 5761 §4
_SENDER_REPORT_TYPE: Final = 200
_SENDER_REPORT: Final = struct.Struct("!BBH4sQIII 4sIIIII")  # with one report block (RFC 3550 §6.4.1)
_VERSION_2_ONE_BLOCK: Final = 0x81
_RTP_HEADER: Final = struct.Struct("!xxHI4s")
_NTP_EPOCH_OFFSET_S: Final = 2_208_988_800
_MUX_ATTRIBUTE: Final = "a=rtcp-mux"
_MOD_16: Final = 1 << 16
_MOD_32: Final = 1 << 32


class _Reception:
    """The statistics of the RTP that a party has received (RFC 3550 §A.3 and §A.8)."""

    def __init__(self, ssrc: bytes, sequence: int) -> None:
        self.ssrc = ssrc
        self.highest_sequence = sequence - 1
        self.lost = 0
        self.jitter = 0.0
        self._first_sequence = sequence
        self._transit: float | None = None

    def count(self, sequence: int, timestamp: int) -> None:
        """Add a packet. One that is out of order stays counted as lost."""
        step = (sequence - self.highest_sequence) % _MOD_16
        if not 0 < step < _MOD_16 // 2:
            return
        self.highest_sequence += step
        self.lost += step - 1
        transit = time.monotonic() * CLOCK_RATE_HZ - timestamp
        if self._transit is not None:
            self.jitter += (abs(transit - self._transit) - self.jitter) / 16
        self._transit = transit

    @property
    def loss_field(self) -> int:
        """The fraction and the number of the lost packets, both since the start of the call."""
        fraction = 256 * self.lost // (self.highest_sequence - self._first_sequence + 1)
        return fraction << 24 | min(self.lost, 0x7F_FFFF)


class ReportingAudioStream(AudioStream):
    """A stream that reports what it receives on its RTP port, if the other party supports that (RFC 5761).

    It drops every `drop_every`th packet that it should send, as a poor line would; 0 drops none.
    """

    def __init__(self, is_echo: bool, packet_interval_s: float = PACKET_INTERVAL_S, drop_every: int = 0) -> None:
        super().__init__(is_echo, packet_interval_s)
        self._drop_every = drop_every
        self._has_mux = True
        self._reception: _Reception | None = None
        self._sent_packets = 0
        self._reported_at = time.monotonic()
        self._remote_report = 0, 0.0  # the middle of its NTP timestamp, and the time of its arrival

    @property
    def sdp(self) -> str:
        """This party's offer or answer."""
        return super().sdp + (f"{_MUX_ATTRIBUTE}\r\n" if self._has_mux else "")

    def apply_remote_sdp(self, sdp: str) -> None:
        """Send to the address in the other party's SDP, if it has one."""
        super().apply_remote_sdp(sdp)
        if sdp:
            self._has_mux = _MUX_ATTRIBUTE in sdp

    def datagram_received(self, data: bytes, source: Any) -> None:
        """Count an RTP packet, or note the time of a sender report."""
        if len(data) < _RTP_HEADER.size:
            return
        if data[1] == _SENDER_REPORT_TYPE:
            self._remote_report = int.from_bytes(data[10:14]), time.monotonic()
        elif data[1] not in _RTCP_PACKET_TYPES:
            sequence, timestamp, ssrc = _RTP_HEADER.unpack_from(data)
            if self._reception is None or self._reception.ssrc != ssrc:
                self._reception = _Reception(ssrc, sequence)
            self._reception.count(sequence, timestamp)
            super().datagram_received(data, source)

    def _send(self, header: bytes, payload: bytes) -> None:
        self._sent_packets += 1
        if not self._drop_every or self._sent_packets % self._drop_every:
            super()._send(header, payload)
        is_due = time.monotonic() >= self._reported_at + _REPORT_INTERVAL_S
        if is_due and self._has_mux and self._reception and self.destination:
            self._reported_at = time.monotonic()
            report = self._build_report(self._reception, int.from_bytes(header[4:8]), len(payload))
            self.transport.sendto(report, self.destination)

    def _build_report(self, reception: _Reception, rtp_timestamp: int, payload_bytes: int) -> bytes:
        remote_timestamp, received_at = self._remote_report
        delay_s = time.monotonic() - received_at if remote_timestamp else 0.0
        return _SENDER_REPORT.pack(
            _VERSION_2_ONE_BLOCK,
            _SENDER_REPORT_TYPE,
            _SENDER_REPORT.size // 4 - 1,
            self._ssrc,
            int((time.time() + _NTP_EPOCH_OFFSET_S) * _MOD_32) % _MOD_32**2,
            rtp_timestamp,
            self._sent_packets,
            self._sent_packets * payload_bytes % _MOD_32,
            reception.ssrc,
            reception.loss_field,
            reception.highest_sequence % _MOD_32,
            int(reception.jitter) % _MOD_32,
            remote_timestamp,
            int(delay_s * _MOD_16) % _MOD_32,
        )
