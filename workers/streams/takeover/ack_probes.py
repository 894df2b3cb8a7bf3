"""Probes that pass a NAT: ACKs with the sequence numbers of the connection's handshake.

The reset helper reports each handshake. The process that has accepted the connection keeps the numbers in a replicated
key-value table while it is open, so a SYN flood causes no replication.
"""

from __future__ import annotations

import heapq
import socket
from collections.abc import Container
from ipaddress import ip_address
from typing import Final

from proxy.limits import counters
from proxy.script_tables.table import KeyValueTableContext, ScriptTable
from proxy.sip.address import parse_address, sockaddr_with_transport
from proxy.versions.hlc import HybridClock
from workers.runtime.child import ChildProcessContext
from workers.streams.takeover import segments
from workers.streams.takeover.lost_connections import InboundConnection
from workers.streams.takeover.segments import Segment
from workers.system.clocks import wall_ms
from workers.tables.script_tables import HANDSHAKES_TABLE_NAME

_ACCEPT_DELAYS_S: Final = (0.1, 1.0, 10.0)  # between the checks whether a handshake has become a connection
_OPEN_CHECK_INTERVAL_S: Final = 120.0
_RECORD_LIFETIME_S: Final = 7_200  # renewed after half of it; a failed node removes no records
_MAX_UNACCEPTED_HANDSHAKES: Final = 20_000
_MAX_REPORTS_PER_TICK: Final = 1_000
_RECONNECT_INTERVAL_S: Final = 0.5
_WARNING_DELAY_S, _WARNING_INTERVAL_S = 10.0, 600.0


class HandshakeRecords:
    """The SYN-ACKs of the cluster's connections. `open_peers` has the addresses of this process's connections."""

    def __init__(self, table: ScriptTable, open_peers: Container[bytes]) -> None:
        self._table, self._open_peers = table, open_peers
        # heaps by the time of the next check, of the table's key and value and the peer's address
        self._unaccepted: list[tuple[float, int, tuple[bytes, bytes, bytes]]] = []
        self._stored: list[tuple[float, tuple[bytes, bytes, bytes]]] = []

    def add(self, connection: InboundConnection, syn_ack: Segment, now: float) -> bool:
        """Store a handshake as soon as its connection is open. Return False if too many are waiting."""
        if len(self._unaccepted) >= _MAX_UNACCEPTED_HANDSHAKES:
            return False
        peer = sockaddr_with_transport(connection.peer, connection.listener.transport)
        entry = _table_key(connection), segments.encode_segments([syn_ack]), peer
        heapq.heappush(self._unaccepted, (now, 0, entry))
        return True

    def find(self, connection: InboundConnection) -> bytes:
        """Return the encoded SYN-ACK of a connection; empty if it is unknown."""
        value = self._table.get(_table_key(connection))
        return value if isinstance(value, bytes) else b""

    def tick(self, now: float, wall_s: int) -> None:
        """Store, renew and remove the records that are due."""
        while self._unaccepted and self._unaccepted[0][0] <= now:
            _, attempt, entry = heapq.heappop(self._unaccepted)
            key, value, peer = entry
            if peer in self._open_peers and self._table.get(key) != value:
                self._table.set(key, value, _RECORD_LIFETIME_S)
                heapq.heappush(self._stored, (now + _OPEN_CHECK_INTERVAL_S, entry))
            elif peer not in self._open_peers and attempt < len(_ACCEPT_DELAYS_S):
                heapq.heappush(self._unaccepted, (now + _ACCEPT_DELAYS_S[attempt], attempt + 1, entry))
        while self._stored and self._stored[0][0] <= now:
            _, entry = heapq.heappop(self._stored)
            if self._renew(*entry, wall_s):
                heapq.heappush(self._stored, (now + _OPEN_CHECK_INTERVAL_S, entry))

    def _renew(self, key: bytes, value: bytes, peer: bytes, wall_s: int) -> bool:
        """Keep a record from expiring. Return False if its connection has closed, or a new one has its ports."""
        stored, expires_at_ms = self._table.get_with_expiry(key) or (value, 0)
        if stored != value:
            return False
        if peer not in self._open_peers:
            self._table.remove(key)
            return False
        if expires_at_ms // 1_000 - wall_s < _RECORD_LIFETIME_S // 2:
            self._table.set(key, value, _RECORD_LIFETIME_S)
        return True


def _table_key(connection: InboundConnection) -> bytes:
    return b"%b %b" % (connection.listener.address.hostport, connection.peer.hostport)


class AckProber:
    """A streams process's link to the reset helper."""

    def __init__(self, context: ChildProcessContext, open_peers: Container[bytes]) -> None:
        assert context.stream_tables is not None
        self._log, self._counters = context.log, context.tables.process_table.counters(context.process_table_row)
        writer = KeyValueTableContext(context.config.node.id, HybridClock(), wall_ms, self._counters)
        table = ScriptTable(HANDSHAKES_TABLE_NAME, context.tables.script_tables[HANDSHAKES_TABLE_NAME], 0, writer)
        self._records = HandshakeRecords(table, open_peers)
        self._listeners = {
            (ip_address(listener.endpoint.host).packed, listener.endpoint.port): listener
            for listener in context.stream_tables.listeners
        }
        self._path = context.config.node.runtime_dir / segments.HELPER_SOCKET_NAME
        self._helper: socket.socket | None = None
        self._connect_at = self._warn_at = 0.0

    def tick(self, now: float, wall_s: int) -> None:
        """Record the handshakes that the helper has reported."""
        if self._helper is None and now >= self._connect_at:
            self._connect(now)
        for syn_ack in self._receive():
            if listener := self._listeners.get(syn_ack[:2]):
                peer = parse_address(str(ip_address(syn_ack.peer_ip)).encode(), syn_ack.peer_port)
                if not self._records.add(InboundConnection(listener, peer), syn_ack, now):
                    self._counters.add(counters.TAKEOVER_ERRORS)
        self._records.tick(now, wall_s)

    def send(self, connections: list[InboundConnection]) -> list[InboundConnection]:
        """Probe connections with an ACK, and return those for which that is impossible."""
        remaining = []
        for start in range(0, len(connections), segments.SEGMENTS_PER_MESSAGE):
            batch = connections[start : start + segments.SEGMENTS_PER_MESSAGE]
            acks = [self._records.find(connection) for connection in batch]
            is_sent = any(acks) and self._request(b"".join(acks))
            remaining += [connection for connection, ack in zip(batch, acks, strict=True) if not (is_sent and ack)]
        self._counters.add(counters.TAKEOVER_ACK_FALLBACKS, len(remaining))
        return remaining

    def _request(self, message: bytes) -> bool:
        try:
            return self._helper is not None and self._helper.send(message) > 0
        except OSError:
            return False

    def _connect(self, now: float) -> None:
        self._connect_at = now + _RECONNECT_INTERVAL_S
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as sock:
                sock.connect(str(self._path))
                self._helper, self._warn_at = sock.dup(), 0.0
        except OSError as error:
            self._warn_at = self._warn_at or now + _WARNING_DELAY_S
            if now >= self._warn_at:
                self._warn_at = now + _WARNING_INTERVAL_S
                self._log.info("reset helper unreachable", reason=error, remedy="start sipherd-reset.service")

    def _receive(self) -> list[Segment]:
        reports: list[Segment] = []
        while self._helper is not None and len(reports) < _MAX_REPORTS_PER_TICK:
            try:
                message = self._helper.recv(segments.MAX_MESSAGE_BYTES)
            except BlockingIOError:
                break
            except OSError:
                message = b""
            if not message:
                self._helper.close()
                self._helper = None
            reports += segments.decode_segments(message)
        return reports
