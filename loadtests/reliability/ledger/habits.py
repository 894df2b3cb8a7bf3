"""How real equipment departs from a cooperative phone when the server moves its media."""

from __future__ import annotations

import hmac
import re
from base64 import b64encode
from enum import StrEnum
from hashlib import sha256
from typing import Final

from loadtests.reliability.ledger.audio import AudioStream, Endpoint

SRTP_TAG_BYTES: Final = 10
_SUITE: Final = "AES_CM_128_HMAC_SHA1_80"
_PRIVATE_HOST: Final = "10.9.9.9"
_TALKING_S, _KEEPALIVE_INTERVAL_S = 1.0, 30.0


class Habit(StrEnum):
    """The habit of a caller."""

    NONE = "none"
    REJECTS = "rejects"  # 488 to each offer
    IGNORES = "ignores"  # no response to an offer
    KEEPS_ADDRESS = "keeps-address"  # it accepts an offer, but sends to the first address
    LATCHES = "latches"
    LISTENS = "listens"
    ROLLED_OVER = "rolled-over"
    CHALLENGES = "challenges"
    UPDATE_ONLY = "update-only"

    @property
    def can_move(self) -> bool:
        """True if the server must restore the audio after a relay has failed."""
        return self not in (Habit.REJECTS, Habit.IGNORES, Habit.KEEPS_ADDRESS, Habit.LISTENS)


def parse_habits(text: str) -> tuple[Habit, ...]:
    """Parse a comma-separated list, or "all"."""
    return tuple(Habit) if text == "all" else tuple(map(Habit, text.split(",")))


def sign_srtp(key: bytes, packet: bytes, rollovers: int) -> bytes:
    """Return the authentication tag of a packet, for a master key with its salt (RFC 3711 §4.2, §4.3)."""
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # not in the `load` extra

    counter = (int.from_bytes(key[16:]) ^ 1 << 48) << 16
    session_key = Cipher(algorithms.AES(key[:16]), modes.CTR(counter.to_bytes(16))).encryptor().update(bytes(20))
    return hmac.digest(session_key, packet + rollovers.to_bytes(4), "sha1")[:SRTP_TAG_BYTES]


class _StubbornStream(AudioStream):
    def on_sdp(self, sdp: str) -> None:
        if not self.destinations:
            super().on_sdp(sdp)


class _LatchingStream(AudioStream):
    """Like a PBX with strict RTP: after each SDP, it locks on to the source of the next packet."""

    _source: Endpoint | None = None

    def on_sdp(self, sdp: str) -> None:
        super().on_sdp(sdp)
        self._source = None

    @property
    def destination(self) -> Endpoint:
        return self._source or super().destination

    def admits(self, source: Endpoint) -> bool:
        self._source = self._source or source
        return source == self._source


class _ListeningStream(AudioStream):
    """A phone behind a NAT that admits only replies. It is muted after a moment, and then sends only keepalives."""

    is_muted = True
    _started_at = _next_packet_at = 0.0
    _opened_for: tuple[Endpoint, ...] = ()

    @property
    def sdp(self) -> str:
        return re.sub(r"IN IP4 \S+", f"IN IP4 {_PRIVATE_HOST}", super().sdp)

    def send(self, now: float) -> None:
        self._started_at = self._started_at or now
        if now < self._started_at + _TALKING_S or now >= self._next_packet_at:
            self._next_packet_at, self._opened_for = now + _KEEPALIVE_INTERVAL_S, (*self._opened_for, self.destination)
            super().send(now)

    def admits(self, source: Endpoint) -> bool:
        return source in self._opened_for


class _RolledOverStream(AudioStream):
    """An SDES phone whose sequence number has wrapped twice. Like PJSIP, it starts over only on another m= line."""

    _ports: tuple[bool, ...] = (True,)  # for each m= line, whether it is active
    _context, _crypto_tag = 0, "1"

    @property
    def _key(self) -> bytes:
        return sha256(b"%d %d" % (self.ssrc, self._context)).digest()[:30]

    @property
    def sdp(self) -> str:
        head, separator, audio = super().sdp.replace("RTP/AVP", "RTP/SAVP").partition("m=")
        active = f"{separator}{audio}a=crypto:{self._crypto_tag} {_SUITE} inline:{b64encode(self._key).decode()}\r\n"
        if "a=inactive" in self.last_sdp:
            active = active.replace("a=sendrecv", "a=inactive")
        return head + "".join(active if is_active else "m=audio 0 RTP/SAVP 0\r\n" for is_active in self._ports)

    def on_sdp(self, sdp: str) -> None:
        ports = tuple(port != "0" for port in re.findall(r"m=audio (\d+)", sdp))
        if True in ports:
            if ports.index(True) != self._ports.index(True):
                self._context, self.sent_count = self._context + 1, self.sent_count & 0xFFFF
            self._ports, self._crypto_tag = ports, next(iter(re.findall(rf"a=crypto:(\d+) {_SUITE}", sdp)), "1")
        super().on_sdp(sdp)

    def send(self, now: float) -> None:
        for _ in range(0 if self.sent_count else 8):  # a receiver follows steps below 32,768
            super().send(now)
            self.sent_count += 16_383
        super().send(now)

    def protect(self, packet: bytes) -> bytes:
        return packet + sign_srtp(self._key, packet, self.sent_count >> 16)  # nobody listens to the payload


STREAM_CLASS_BY_HABIT: Final[dict[Habit, type[AudioStream]]] = {
    Habit.KEEPS_ADDRESS: _StubbornStream,
    Habit.LATCHES: _LatchingStream,
    Habit.LISTENS: _ListeningStream,
    Habit.ROLLED_OVER: _RolledOverStream,
}
