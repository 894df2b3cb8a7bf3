"""A simulated rtpengine, and the RTP sockets of the simulated parties."""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

from loadtests.reliability.ledger.agent import Address
from loadtests.reliability.ledger.habits import SRTP_TAG_BYTES, sign_srtp
from proxy.features.media.bencode import bencode_dumps, bencode_loads

_ADDRESS: Final = re.compile(rb"c=IN IP4 (\S+)")
_PORT: Final = re.compile(rb"m=audio (\d+)")
_KEY: Final = re.compile(rb"a=crypto:.* inline:(\S+)\r\n")
_ORIGIN: Final = re.compile(rb"o=(\S+ \S+) (\d+) [^\r]*")
_UNKNOWN_CALL: Final = {"result": "error", "error-reason": "Unknown call-id"}

SendRtp = Callable[[Address, Address, bytes], None]  # source, destination and packet


@dataclass(eq=False)
class _Party:
    """One tag of a session. Packets that arrive at `port` come from `peer`, and go to `address`."""

    port: int
    advertised: Address | None = None
    address: Address | None = None  # learned from its packets
    peer: _Party | None = None
    last_sdp: bytes = b""
    version: int = 0
    key: bytes = b""  # if it sends SRTP
    index: int = 0  # of its last SRTP packet
    packets: int = 0
    errors: int = 0
    last_packet_at: float = 0.0

    def unprotect(self, packet: bytes) -> bytes:
        """Return a packet without its tag; empty if neither the expected rollover counter nor the next one fits."""
        sequence = int.from_bytes(packet[2:4])
        expected = (self.index >> 16) + (sequence < (self.index & 0xFFFF) - 0x8000)
        for rollovers in (expected, expected + 1):
            if sign_srtp(self.key, packet[:-SRTP_TAG_BYTES], rollovers) == packet[-SRTP_TAG_BYTES:]:
                self.index = rollovers << 16 | sequence
                return packet[:-SRTP_TAG_BYTES]
        return b""

    def describe(self) -> dict[str, Any]:
        """Return this party's entry in the response to `query` or `delete`."""
        stream: dict[str, Any] = {"stats": {"packets": self.packets, "errors": self.errors}, "flags": ["RTP"]}
        stream |= {"last packet": int(self.last_packet_at), "SSRC": int(self.packets + self.errors > 0)}
        for name, endpoint in (("advertised endpoint", self.advertised), ("endpoint", self.address)):
            stream[name] = {"address": endpoint[0], "port": endpoint[1]} if endpoint else {}
        flags = ["send", "recv", *["SDES"] * bool(self.key)]
        return {"medias": [{"type": "audio", "flags": flags, "streams": [stream]}]}


class SimulatedRelay:
    """The relay on one node. It rewrites SDPs, and forwards RTP between the two tags of each offer and answer."""

    def __init__(self, host: str, send: SendRtp, clock: Callable[[], float]) -> None:
        self.host, self._send, self._clock = host, send, clock
        self.is_stalled = False  # it misses all commands
        self._sessions: dict[bytes, dict[bytes, _Party]] = {}
        self._party_by_port: dict[int, _Party] = {}
        self._ports = count(30_000, 2)

    def restart(self) -> None:
        """Forget all sessions."""
        self._sessions.clear()
        self._party_by_port.clear()

    def execute(self, datagram: bytes) -> bytes:
        """Return the response to a command; empty if there is none."""
        cookie, _, body = datagram.partition(b" ")
        return b"" if self.is_stalled else cookie + b" " + bencode_dumps(self._execute(bencode_loads(body)))

    def receive_rtp(self, port: int, source: Address, packet: bytes) -> None:
        receiver = self._party_by_port.get(port)
        if receiver is None or (sender := receiver.peer) is None:
            return
        if sender.key and not (packet := sender.unprotect(packet)):
            sender.errors += 1
            return
        sender.address, sender.packets, sender.last_packet_at = source, sender.packets + 1, self._clock()
        if receiver.address is not None:
            self._send((self.host, sender.port), receiver.address, packet)

    def _execute(self, command: Any) -> dict[str, Any]:
        kind, call_id = command[b"command"], command.get(b"call-id", b"")
        if kind == b"ping":
            return {"result": "pong"}
        if kind != b"offer" and call_id not in self._sessions:
            return _UNKNOWN_CALL
        if kind in (b"offer", b"answer"):
            return {"result": "ok", "sdp": self._rewrite(self._sessions.setdefault(call_id, {}), command)}
        tags = {tag: party.describe() for tag, party in self._sessions[call_id].items()}
        if kind == b"delete" and b"to-tag" not in command:
            for party in self._sessions.pop(call_id).values():
                del self._party_by_port[party.port]
        return {"result": "ok", "last signal": 0, "tags": tags}

    def _rewrite(self, session: dict[bytes, _Party], command: dict[bytes, Any]) -> bytes:
        sdp: bytes = command[b"sdp"]
        tags = [command[b"from-tag"], command.get(b"to-tag", b"")]
        sender_tag, receiver_tag = tags if command[b"command"] == b"offer" else tags[::-1]
        sender = self._get_party(session, sender_tag)
        advertised = _ADDRESS.findall(sdp)[-1].decode(), int(_PORT.findall(sdp)[0])
        if advertised != sender.advertised:
            sender.advertised = sender.address = advertised
        if (key := b"".join(map(b64decode, _KEY.findall(sdp)))) != sender.key:
            sender.key, sender.index = key, 0
        if receiver_tag:
            sender.peer = self._get_party(session, receiver_tag)
            sender.peer.peer = sender
        sdp = _PORT.sub(b"m=audio %d" % sender.port, _ADDRESS.sub(b"c=IN IP4 " + self.host.encode(), sdp), 1)
        sdp = _KEY.sub(b"", sdp).replace(b"RTP/SAVP", b"RTP/AVP")
        if command.get(b"transport-protocol") == b"RTP/SAVP":
            crypto = b"a=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:%b\r\n" % b64encode(b"%030d" % sender.port)
            sdp = sdp.replace(b"RTP/AVP", b"RTP/SAVP").replace(b"a=rtpmap:", crypto + b"a=rtpmap:", 1)
        return self._replace_origin(sender, sdp)

    def _replace_origin(self, sender: _Party, sdp: bytes) -> bytes:
        """Keep the session ID and count on from the sender's first version, as rtpengine does."""
        [(session_id, version)], content = _ORIGIN.findall(sdp), _ORIGIN.sub(b"", sdp)
        sender.version = sender.version + (content != sender.last_sdp) if sender.last_sdp else int(version)
        sender.last_sdp = content
        return _ORIGIN.sub(b"o=%b %d IN IP4 %b" % (session_id, sender.version, self.host.encode()), sdp)

    def _get_party(self, session: dict[bytes, _Party], tag: bytes) -> _Party:
        if tag not in session:
            party = session[tag] = _Party(next(self._ports))
            self._party_by_port[party.port] = party
        return session[tag]


class RtpSocket:
    """The socket of an `AudioStream`."""

    def __init__(self, address: Address, send: SendRtp) -> None:
        self.address, self._send = address, send
        self.queue: deque[tuple[bytes, Address]] = deque(maxlen=100)

    def getsockname(self) -> Address:
        return self.address

    def sendto(self, packet: bytes, destination: Address) -> None:
        self._send(self.address, destination, packet)

    def recvfrom(self, _size: int) -> tuple[bytes, Address]:
        if not self.queue:
            raise BlockingIOError
        return self.queue.popleft()

    def close(self) -> None:
        self.queue.clear()
