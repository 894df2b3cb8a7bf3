"""A simulated node: the real cluster code with a skewable clock and losable tables."""

from __future__ import annotations

from random import Random
from struct import Struct

from proxy.cluster import merge
from proxy.cluster.cluster import Cluster
from proxy.cluster.settings import ClusterProtocolSettings
from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.registrar.layout import TOMBSTONE_FLAG, WILDCARD_CONTACT
from proxy.versions.hlc import HybridClock
from tests.support.cluster.simulated_calls import next_record
from tests.support.cluster.simulated_store import CODECS, DESTINATIONS, DIALOGS, LOCATION, MemoryStore
from tests.support.cluster.simulated_trunk import SimulatedQuotas

CHANGE_RING_CAPACITY = 48  # small, so that bursts overrun it
EPOCH_WALL_MS = 1_700_000_000_000
DIALOG_ID_STRUCT = Struct("<QIHH")


class Node:
    """One simulated server of the cluster."""

    def __init__(self, settings: ClusterProtocolSettings, rng: Random) -> None:
        self.settings = settings
        self.number = settings.node
        self.rng = rng
        self.skew_ms = 0
        self.incarnation = 0
        self.alive = False
        self.paused_until = 0
        self.slow_ms = 0
        self.inbox: list[bytes] = []
        self.wakes_at = -1
        self.store = MemoryStore(CHANGE_RING_CAPACITY)
        self.worker_clock = HybridClock()  # the workers' clock, which learns of peers only through records
        self.quotas = SimulatedQuotas()
        self.invites = 0
        self.cluster: Cluster

    def wall(self, now: int) -> int:
        """Return this node's wall clock time in milliseconds."""
        return EPOCH_WALL_MS + now + self.skew_ms

    def boot(self, now: int, keeps_tables: bool) -> None:
        """Start the node, with its old tables or with empty ones."""
        synced = keeps_tables and self.incarnation > 0 and self.cluster.anti_entropy.has_completed_initial_sync
        if not keeps_tables:
            self.store = MemoryStore(CHANGE_RING_CAPACITY)
            self.quotas = SimulatedQuotas()
        self.quotas.quota_by_gateway.clear()
        self.store.changes.clear()
        self.store.overrun = False
        self.worker_clock = HybridClock()
        self.incarnation += 1
        self.alive = True
        self.inbox.clear()
        self.paused_until = 0
        clock = HybridClock(self.settings.max_clock_lead_ms)
        self.cluster = Cluster(self.settings, self.store, clock, self.incarnation, synced, self.quotas)

    # -- local writes, as made by workers ----------------------------------------------------------

    def register(self, aor: bytes, contact: bytes, cseq: int, lifetime_s: int, now: int) -> int:
        """Register one contact and return the binding's version."""
        expires = self.wall(now) // 1000 + lifetime_s if lifetime_s else 0
        return self._bind(aor, contact, cseq, expires, 0, now)

    def unregister(self, aor: bytes, contact: bytes, cseq: int, now: int) -> int:
        """Remove a contact, which may be known only on another node; return the version."""
        return self._bind(aor, contact, cseq, 1, TOMBSTONE_FLAG, now)

    def unregister_all(self, aor: bytes, now: int) -> int:
        """Remove all of an AoR's bindings on any node, like `Contact: *`; return the version."""
        return self._bind(aor, WILDCARD_CONTACT, 0, 1, TOMBSTONE_FLAG, now)

    def _bindings(self, aor: bytes) -> list[Binding]:
        body = self.store.read_record(LOCATION, aor)
        return decode_bindings(body) if body is not None else []

    def _bind(self, aor: bytes, contact: bytes, cseq: int, expires: int, flags: int, now: int) -> int:
        stored = self._bindings(aor)
        floor = max((binding.replication_version for binding in stored), default=0)
        fresh = Binding(contact, b"" if flags else b"call-" + contact, 0 if flags else cseq)
        fresh.replication_version = self.worker_clock.next_version(self.wall(now), floor)
        fresh.origin_node = self.number
        fresh.expires_at = expires
        fresh.flags = flags
        others = [] if contact == WILDCARD_CONTACT else stored
        self.write_bindings(aor, [binding for binding in others if binding.contact != contact], fresh)
        return fresh.replication_version

    def write_bindings(self, aor: bytes, others: list[Binding], fresh: Binding) -> None:
        """Commit a location record. A mutation overrides this to drop tombstones."""
        self.store.commit(LOCATION, aor, encode_bindings([*others, fresh]), "edge")

    def change_call(self, key: bytes, now: int) -> int:
        """Advance a dialog to its next state and return the new version."""
        body = self.store.read_record(DIALOGS, key)
        version = self._next_version(DIALOGS, body, now)
        self.invites += 1
        did = DIALOG_ID_STRUCT.pack(self.invites, self.incarnation, self.number, 0)
        record = next_record(body, self.rng.random(), version, self.number, did)
        self.write_call(key, record)
        return version

    def write_call(self, key: bytes, body: bytes) -> None:
        """Commit a dialog record. A mutation overrides this to drop tombstones."""
        self.store.commit(DIALOGS, key, body, "edge")

    def change_destination(self, key: bytes, now: int) -> int:
        """Change or remove a gateway's state and return the new version."""
        body = self.store.read_record(DESTINATIONS, key)
        version = self._next_version(DESTINATIONS, body, now)
        if body is not None and merge.strip_version_header(body) is not None and self.rng.random() < 0.3:
            self.write_destination(key, merge.encode_tombstone(version, self.number))
        else:
            payload = b"%d" % int(3 * self.rng.random())
            self.write_destination(key, merge.encode_non_tombstone_record(version, self.number, payload))
        return version

    def write_destination(self, key: bytes, body: bytes) -> None:
        """Commit a gateway record. A mutation overrides this to drop tombstones."""
        self.store.commit(DESTINATIONS, key, body, "edge")

    def _next_version(self, table: int, body: bytes | None, now: int) -> int:
        floor = 0 if body is None else CODECS[table].highest_replication_version(body)
        return self.worker_clock.next_version(self.wall(now), floor)

    def sweep(self, now: int) -> None:
        """Remove expired records and unneeded tombstones, as the timekeeper does."""
        replication = self.cluster.replication
        cutoffs = replication.compute_expiry_cutoffs(self.wall(now))
        dialog_cutoffs = cutoffs._replace(tombstone_cutoff_version=replication.fully_replicated_version())
        for (table, key), body in list(self.store.records.items()):
            remaining = CODECS[table].copy_without_expired_entries(
                body, *(dialog_cutoffs if table == DIALOGS else cutoffs)
            )
            if remaining is not body:
                self.store.commit(table, key, remaining, "swept")
