"""Test cluster: nodes with real tables and registrars, whose frames the test delivers."""

from __future__ import annotations

from pathlib import Path

from proxy.cluster.cluster import Cluster
from proxy.cluster.frames import ClusterFrame, decode_frame
from proxy.cluster.messages import FrameKind
from proxy.cluster.settings import ClusterProtocolSettings
from proxy.registrar.binding import LocationErrorCounts
from proxy.registrar.edit import LocationEditor
from proxy.registrar.expire import BindingExpiryCutoffs, expire_bindings
from proxy.registrar.lookup import lookup
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.save import RegisterResult, Registrar
from proxy.shm.batch_scan import iter_batches
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.location_table import LocationTable
from proxy.shm.table_ids import LOCATION_TABLE_ID
from proxy.sip.address import Address
from proxy.sip.message import parse
from proxy.versions.hlc import HybridClock
from workers.clusterer.store import ReplicatedTableStore
from workers.clusterer.table_adapters import BindingsReplicationAdapter

WALL = 1_700_000_000_000
DOMAIN = b"example.com"
LATER = 2  # after the expiry of a tombstone, before that of any binding


class Node:
    """One server, whose table survives its clusterer and optionally a full restart."""

    def __init__(self, number: int, directory: Path, units: int = 1_024) -> None:
        self.number = number
        self.path = str(directory / f"location-{number}.table")
        self.table = LocationTable.create(self.path, 2_000)
        self.units = units
        self.epoch = 0
        self.rules = RegistrarRules([DOMAIN], node=number, replicated=True)
        self.source = Address.parse(b"198.51.100.7", 5060)
        self.begin()

    def begin(self) -> None:
        """Create a new change ring and clock, as a starting supervisor does."""
        self.ring = ChangeLogRingBuffer.create(None, self.units)
        self.table.enable_change_log(self.ring, LOCATION_TABLE_ID)
        self.clock = HybridClock()
        self.store: ReplicatedTableStore
        self.cluster: Cluster

    def restart(self, keep: bool) -> None:
        """Restart the whole server, keeping its table only if `keep` is true."""
        self.table.close(is_clean_shutdown=True)
        if keep:
            self.table = LocationTable.open_and_recover(self.path)
        else:
            Path(self.path).unlink()
            self.table = LocationTable.create(self.path, 2_000)
        self.begin()

    def pending_change_count(self, limit: int) -> int:
        """Return the number of changes that the store has to replicate, or LOST."""
        encoder = self.cluster.replication.change_encoder
        encoder.begin_change_batch(0)
        return self.store.encode_unread_changes(limit, 0, encoder)

    def users(self) -> dict[bytes, list[bytes]]:
        """Return the contact URIs of each registered AoR."""
        contacts = {}
        for key, _ in [row for rows in iter_batches(self.table.scan, 1_000) for row in rows]:
            targets = lookup(self.table, key, "", LATER)
            live = sorted(t.uri for t in targets)
            if live:
                contacts[key] = live
        return contacts


class Pair:
    """Cluster of two nodes by default, with one clock and frames that can be delayed."""

    def __init__(self, directory: Path, nodes: int = 2, units: int = 1_024) -> None:
        self.now = 0
        self.cseq = 0
        self.nodes = {n: Node(n, directory, units) for n in range(1, nodes + 1)}
        self.cut: set[int] = set()  # nodes that are cut off from the network
        # DATA frames are held here while this is a list
        self.held: list[tuple[int, bytes]] | None = None
        for number in self.nodes:
            self.boot(number)

    @property
    def wall(self) -> int:
        return WALL + self.now

    def boot(self, number: int) -> None:
        """Start a clusterer for node `number` on its existing table."""
        node = self.nodes[number]
        node.epoch += 1
        node.store = ReplicatedTableStore(node.ring, [BindingsReplicationAdapter(node.table)])
        peers = tuple(n for n in self.nodes if n != number)
        settings = ClusterProtocolSettings(number, peers, node.store.tables, is_seed_node=number == 1)
        node.cluster = Cluster(settings, node.store, HybridClock(), node.epoch)

    def run(self, ms: int, step_ms: int = 10) -> None:
        end = self.now + ms
        while self.now < end:
            self.now += step_ms
            for node in self.nodes.values():
                node.cluster.tick(self.now, self.wall)
            for node in self.nodes.values():
                for hop, _, data in node.cluster.drain_outbox():
                    self.deliver(node.number, hop, data)

    def deliver(self, source: int, target: int, data: bytes) -> None:
        if source in self.cut or target in self.cut:
            return
        if self.held is not None and decode_frame(data).kind == FrameKind.DATA:
            self.held.append((target, data))
            return
        self.nodes[target].cluster.on_frame(data, self.now, self.wall)

    def release(self) -> list[ClusterFrame]:
        """Deliver the frames that were held back, and return them."""
        held, self.held = self.held or [], None
        for target, data in held:
            self.nodes[target].cluster.on_frame(data, self.now, self.wall)
        return [decode_frame(data) for _, data in held]

    def register(self, number: int, user: bytes, contact: bytes, expires: int = 3_600) -> RegisterResult:
        """Process a REGISTER with a new CSeq at node `number`."""
        self.cseq += 1
        uri = b"sip:%b@%b" % (user, DOMAIN)
        text = (
            b"REGISTER sip:%b SIP/2.0\r\nVia: SIP/2.0/UDP 198.51.100.7:5060;branch=z9hG4bK%d\r\n"
            b"Max-Forwards: 70\r\nFrom: <%b>;tag=1\r\nTo: <%b>\r\nCall-ID: c-%b\r\n"
            b"CSeq: %d REGISTER\r\nContact: %b\r\nExpires: %d\r\nContent-Length: 0\r\n\r\n"
        ) % (DOMAIN, self.cseq, uri, uri, user, self.cseq, contact, expires)
        node = self.nodes[number]
        registrar = Registrar(node.table, node.rules, node.clock, LocationErrorCounts())
        result = registrar.save(parse(text), node.source, b"192.0.2.1:5060", self.wall)
        assert result.status == 200
        return result

    def editor(self, number: int) -> LocationEditor:
        node = self.nodes[number]
        return LocationEditor(node.table, node.rules, node.clock)

    def sweep(self, number: int) -> int:
        """Expire bindings at node `number` as the timekeeper does; return how many expired."""
        node = self.nodes[number]
        expiry_cutoffs = node.cluster.replication.compute_expiry_cutoffs(self.wall)
        cutoffs = BindingExpiryCutoffs(
            expiry_cutoffs.local_node_id,
            expiry_cutoffs.now_s,
            expiry_cutoffs.replica_expiry_grace_s,
            expiry_cutoffs.tombstone_cutoff_version,
        )
        keys = [key for key, _ in node.table.scan(0, 10_000)[0]]
        return sum(expire_bindings(node.table, key, cutoffs) for key in keys)

    def roots(self) -> set[int]:
        return {node.cluster.replication.checksums_of_records.root_digest for node in self.nodes.values()}

    def users(self, number: int) -> dict[bytes, list[bytes]]:
        return self.nodes[number].users()

    def close(self) -> None:
        for node in self.nodes.values():
            node.table.close()
