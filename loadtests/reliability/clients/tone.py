"""RTP streams that send a tone, notice its echo, and negotiate hold."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from loadtests.reliability.ledger.audio import AudioStream, AudioStreams

_ANSWER_BY_DIRECTION: Final = {"sendonly": "recvonly", "recvonly": "sendonly", "inactive": "inactive"}
_LOUD_SAMPLES: Final = bytes(code for code in range(256) if code & 0x7F < 0x40)  # in PCMU


class ToneStream(AudioStream):
    """A stream that counts the loud packets that it receives. Silence and comfort noise do not count."""

    payload = (b"\x1f" * 10 + b"\x9f" * 10) * 8  # a square wave of 400 Hz
    loud_packet_count = 0
    offered_direction = ""  # set for an offer of its own
    _version = 1

    @property
    def remote_direction(self) -> str:
        """The direction in the other party's latest SDP."""
        return next((name for name in _ANSWER_BY_DIRECTION if f"a={name}" in self.last_sdp), "sendrecv")

    @property
    def sdp(self) -> str:
        self._version += 1
        direction = self.offered_direction or _ANSWER_BY_DIRECTION.get(self.remote_direction, "sendrecv")
        return re.sub(r"(o=- \d+) 1", rf"\1 {self._version}", super().sdp).replace("sendrecv", direction)

    def on_payload(self, payload: bytes) -> None:
        self.loud_packet_count += len(payload.translate(None, _LOUD_SAMPLES)) < len(payload) // 2


class ToneStreams(AudioStreams):
    """Opens a `ToneStream` for every leg."""

    def open(self, host: str, is_up: Callable[[], bool], has_ended: Callable[[], bool], *_: object) -> AudioStream:
        return super().open(host, is_up, has_ended, ToneStream)
