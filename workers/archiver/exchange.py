"""The protocol by which archivers copy each other's segments. Its messages are the bodies of CDR_COPY frames.

    CATALOG (1)  the sender's `Catalog`, as JSON in zlib's format; it goes to all peers
    FETCH (2)    u64 offset, u8 length of the segment's name, the name
    DATA (3)     as FETCH, followed by the segment's bytes from that offset

A node fetches the newest segment that it lacks from any peer whose catalog has it, one request at a time. New CDRs
also follow their catalog at once, without a request. Any message may be lost or repeated. Other kinds are ignored.
"""

from __future__ import annotations

import enum
import struct
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from workers.cdrs.catalog import Catalog
from workers.cdrs.store import CopyStore
from workers.runtime.archiver_link import ALL_PEERS

DATA_BYTES_PER_MESSAGE: Final = 32_768  # it delays replication by less than a snapshot's window does
_MAX_CATALOG_BYTES: Final = 1 << 22
_FETCH_TIMEOUT_S: Final = 1.0
_PEER_TIMEOUT_S: Final = 6.0
_LOST_AFTER_S: Final = 8.0  # a peer may be fetching the same bytes from a node that this one cannot reach
_HEADER: Final = struct.Struct("<BQB")


class _Kind(enum.IntEnum):
    CATALOG = 1
    FETCH = 2
    DATA = 3


@dataclass
class _Peer:
    catalog: Catalog
    received_at: float
    requested_segment: str = ""
    request_expires_at: float = 0.0


def _encode(kind: _Kind, name: str, offset: int) -> bytes:
    return _HEADER.pack(kind, offset, len(name)) + name.encode()


class SegmentExchange:
    """This node's side of the protocol. `send` takes a node ID and a message, and `now` is in monotonic seconds."""

    def __init__(self, store: CopyStore, send: Callable[[int, bytes], object]) -> None:
        self._store, self._send = store, send
        self._peers: dict[int, _Peer] = {}
        self._pushed = ("", 0)  # a segment, and its size at that time
        self._unavailable_since: dict[str, float] = {}  # by segment

    def send_catalog(self) -> None:
        """Tell all peers which segments exist, and which of them this node has."""
        self._send(
            ALL_PEERS, bytes((_Kind.CATALOG,)) + zlib.compress(self._store.catalog.model_dump_json().encode(), 3)
        )

    def push(self, name: str) -> None:
        """Send all peers what was appended to this node's current segment since the last call, unless that is much."""
        size = self._store.catalog.stored_bytes.get(name, 0)
        offset = self._pushed[1] if self._pushed[0] == name else 0
        self._pushed = name, size
        if 0 < size - offset <= DATA_BYTES_PER_MESSAGE:
            self._send_data(ALL_PEERS, name, offset)

    def on_message(self, node: int, message: bytes, now: float) -> None:
        """Handle a peer's message. Raise ValueError if it is malformed, and OSError if the disk fails."""
        try:
            if message[0] == _Kind.CATALOG:
                self._on_catalog(node, zlib.decompressobj().decompress(message[1:], _MAX_CATALOG_BYTES), now)
            elif message[0] in (_Kind.FETCH, _Kind.DATA):
                kind, offset, name_length = _HEADER.unpack_from(message)
                name_end = _HEADER.size + name_length
                name = message[_HEADER.size : name_end].decode("ascii")
                if kind == _Kind.FETCH:
                    self._send_data(node, name, offset)
                else:
                    self._on_data(node, name, offset, message[name_end:])
        except (zlib.error, struct.error) as error:
            raise ValueError(error) from None

    def _on_catalog(self, node: int, text: bytes, now: float) -> None:
        catalog = Catalog.model_validate_json(text)
        starts_ms = self._list_starts_ms()
        self._store.catalog.merge(catalog)
        # After a power cut, only a saved state shows that this node still ran when a peer started.
        self._store.has_changed |= self._list_starts_ms() != starts_ms
        peer = self._peers.setdefault(node, _Peer(catalog, now))
        peer.catalog, peer.received_at = catalog, now

    def _list_starts_ms(self) -> list[int]:
        return [source.running_since_ms for source in self._store.catalog.sources.values()]

    def _send_data(self, node: int, name: str, offset: int) -> None:
        if offset < self._store.catalog.stored_bytes.get(name, 0):
            self._send(node, _encode(_Kind.DATA, name, offset) + self._store.read(name, offset, DATA_BYTES_PER_MESSAGE))

    def _on_data(self, node: int, name: str, offset: int, data: bytes) -> None:
        catalog, segment = self._store.catalog, self._store.catalog.segments.get(name)
        if segment is None or segment.last_ms < catalog.wanted_since_ms or offset != catalog.stored_bytes.get(name, 0):
            return
        if data := data[: segment.size - offset]:  # the times of any further CDRs come with the next catalog
            self._store.append(name, data)
            if (peer := self._peers.get(node)) is not None and peer.requested_segment == name:
                peer.requested_segment, peer.request_expires_at = "", 0.0

    def fetch(self, wanted: list[str], now: float) -> None:
        """Ask each idle peer for the first of the `wanted` segments of which it has more than this node."""
        stored = self._store.catalog.stored_bytes
        for node, peer in self._peers.items():
            if now < peer.request_expires_at or now > peer.received_at + _PEER_TIMEOUT_S:
                continue
            busy = {each.requested_segment for each in self._peers.values() if now < each.request_expires_at}
            offered = peer.catalog.stored_bytes
            missing = (name for name in wanted if offered.get(name, 0) > stored.get(name, 0) and name not in busy)
            if name := next(missing, ""):
                peer.requested_segment, peer.request_expires_at = name, now + _FETCH_TIMEOUT_S
                self._send(node, _encode(_Kind.FETCH, name, stored.get(name, 0)))

    def update_lost_segments(self, wanted: list[str], nodes: Iterable[int], now: float) -> None:
        """Record the `wanted` segments whose rest no peer has. Only the recent catalogs of all `nodes` show that."""
        catalog, peers = self._store.catalog, self._peers.values()
        if any(node not in self._peers or now > self._peers[node].received_at + _PEER_TIMEOUT_S for node in nodes):
            self._unavailable_since = {}
            return
        recent = [peer.catalog for peer in peers if now <= peer.received_at + _PEER_TIMEOUT_S]
        self._unavailable_since = {
            name: self._unavailable_since.get(name, now - _LOST_AFTER_S if name in catalog.lost_segments else now)
            for name in wanted
            if (stored := catalog.stored_bytes.get(name, 0)) < catalog.segments[name].size
            and all(each.stored_bytes.get(name, 0) <= stored for each in recent)
        }
        catalog.lost_segments = {
            name for name, since in self._unavailable_since.items() if now >= since + _LOST_AFTER_S
        }

    def is_on_a_peer(self, sizes: Iterable[tuple[str, int]]) -> bool:
        """Return True if some peer has reported each of these segments with at least that size, or does not keep it."""
        segments, catalogs = self._store.catalog.segments, [peer.catalog for peer in self._peers.values()]
        return all(
            any(
                each.stored_bytes.get(name, 0) >= size or segments[name].last_ms < each.wanted_since_ms
                for each in catalogs
            )
            for name, size in sizes
            if name in segments
        )

    def is_awaiting_live_peer(self, now: float) -> bool:
        """Return True if a peer is reachable, and this node has bytes that no peer has reported."""
        has_live_peer = any(now <= peer.received_at + _PEER_TIMEOUT_S for peer in self._peers.values())
        return has_live_peer and not self.is_on_a_peer(self._store.catalog.stored_bytes.items())
