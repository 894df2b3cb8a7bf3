"""A simulated rtpengine, and the RTP sockets of the simulated parties."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

from loadtests.reliability.ledger.agent import Address
from proxy.features.media.bencode import bencode_dumps, bencode_loads

_ADDRESS: Final = re.compile(rb"c=IN IP4 (\S+)")
_PORT: Final = re.compile(rb"m=audio (\d+)")
_ORIGIN: Final = re.compile(rb"o=[^\r]*")
_UNKNOWN_CALL: Final = {"result": "error", "error-reason": "Unknown call-id"}

SendRtp = Callable[[Address, Address, bytes], None]  # source, destination and packet


@dataclass(eq=False)
class _Party:
    """One tag of a session. Packets that arrive at `port` go to `address`, from the port of `peer`."""

    port: int
    address: Address | None = None
    peer: _Party | None = None
    last_sdp: bytes = b""
    version: int = 0


class SimulatedRelay:
    """The relay on one node. It rewrites SDPs, and forwards RTP between the two tags of each offer and answer."""

    def __init__(self, host: str, send: SendRtp) -> None:
        self.host, self._send = host, send
        self._sessions: dict[bytes, dict[bytes, _Party]] = {}
        self._party_by_port: dict[int, _Party] = {}
        self._ports = count(30_000, 2)

    def restart(self) -> None:
        """Forget all sessions."""
        self._sessions.clear()
        self._party_by_port.clear()

    def execute(self, datagram: bytes) -> bytes:
        """Return the response to a command."""
        cookie, _, body = datagram.partition(b" ")
        return cookie + b" " + bencode_dumps(self._execute(bencode_loads(body)))

    def receive_rtp(self, port: int, packet: bytes) -> None:
        party = self._party_by_port.get(port)
        if party is not None and party.address is not None and party.peer is not None:
            self._send((self.host, party.peer.port), party.address, packet)

    def _execute(self, command: Any) -> dict[str, Any]:
        kind, call_id = command[b"command"], command.get(b"call-id", b"")
        if kind == b"ping":
            return {"result": "pong"}
        if kind != b"offer" and call_id not in self._sessions:
            return _UNKNOWN_CALL
        if kind in (b"offer", b"answer"):
            return {"result": "ok", "sdp": self._rewrite(self._sessions.setdefault(call_id, {}), command)}
        if kind == b"query":
            return {"result": "ok", "tags": {tag: {} for tag in self._sessions[call_id]}}
        if kind == b"delete" and b"to-tag" not in command:
            for party in self._sessions.pop(call_id).values():
                del self._party_by_port[party.port]
        return {"result": "ok"}

    def _rewrite(self, session: dict[bytes, _Party], command: dict[bytes, Any]) -> bytes:
        sdp: bytes = command[b"sdp"]
        tags = [command[b"from-tag"], command.get(b"to-tag", b"")]
        sender_tag, receiver_tag = tags if command[b"command"] == b"offer" else tags[::-1]
        sender = self._get_party(session, sender_tag)
        address, port = _ADDRESS.search(sdp), _PORT.search(sdp)
        assert address is not None
        assert port is not None
        sender.address = address[1].decode(), int(port[1])
        if receiver_tag:
            sender.peer = self._get_party(session, receiver_tag)
            sender.peer.peer = sender
        sdp = sdp.replace(address[0], b"c=IN IP4 " + self.host.encode()).replace(port[0], b"m=audio %d" % sender.port)
        content = _ORIGIN.sub(b"", sdp)
        sender.version, sender.last_sdp = sender.version + (content != sender.last_sdp), content
        return _ORIGIN.sub(b"o=- %d %d IN IP4 %b" % (sender.port, sender.version, self.host.encode()), sdp)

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
