"""A node that replicates its dialog table."""

from __future__ import annotations

from pathlib import Path

from proxy.cluster.store import RecordExpiryCutoffs
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.dialog.profiles import DialogProfiles
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.store import DialogStore
from proxy.dialog.timers.sweep import DialogSweep
from proxy.dialog.tracker import DialogTracker
from proxy.limits import counters as counter_ids
from proxy.shm.dialog_table import DialogTable
from proxy.shm.process_table import ProcessTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.versions.hlc import HybridClock
from proxy.versions.record_codec import merge_peer_record
from workers.clusterer.dialog_adapter import DialogReplicationAdapter

WALL_MS = 1_700_000_000_000
KEY = dialog_key(b"call-1", b"a")
ALL = b"all\0"


class Node:
    """One node's dialog table, with a worker's tracker and the clusterer's adapter."""

    def __init__(self, directory: Path, number: int, lead_ms: int = 0) -> None:
        self.number = number
        self.table = DialogTable.create(str(directory / f"dialogs-{number}.table"), 64, seed=number * 7_919)
        self.table.reseed_dialog_id_generator(WALL_MS // 1000)
        self.members = DialogProfileTable.create(None, 64, 256, hash_seed=number)
        self.process_table = ProcessTable.create(None, 2, counter_ids.COUNTER_COUNT)
        profiles = DialogProfiles(self.members, ("caller",), ("all",))
        rules = DialogTrackingSettings(node_id=number, replicated=True)
        counters = self.process_table.counters(0)
        self.store = DialogStore(self.table, profiles, rules, HybridClock(), counters)
        self.store.set_time(WALL_MS + lead_ms)
        self.tracker = DialogTracker(self.store)
        self.adapter = DialogReplicationAdapter(self.table, profiles, self.process_table.counters(1), number)

    def pass_time(self, ms: int) -> None:
        self.store.set_time(self.store.wall_ms + ms)

    def body(self, key: bytes = KEY) -> bytes | None:
        payload, _ = self.table.read_with_cas_token(key)
        return None if payload is None else self.adapter.encode_record_for_peers(key, payload)

    def merge(self, key: bytes, body: bytes, tombstone_cutoff: int = 0) -> bool:
        """Merge `body` like `ReplicatedTableStore.merge_peer_record`; return True on a change."""
        cutoffs = RecordExpiryCutoffs(self.number, self.store.wall, 5, tombstone_cutoff)
        payload, cas_token = self.table.read_with_cas_token(key)
        merged = merge_peer_record(self.adapter.codec, payload, body, cutoffs)
        return merged is not None and self.adapter.write_merged_record(key, cas_token, payload, merged)

    def replicate_from(self, other: Node, key: bytes = KEY) -> bool:
        body = other.body(key)
        return body is not None and self.merge(key, body)

    def replicate_all_from(self, other: Node) -> None:
        for key, _ in other.table.scan(0, 1_000)[0]:
            self.replicate_from(other, key)

    def dialog(self, key: bytes = KEY) -> Dialog:
        dialog = self.tracker.get_dialog(key)
        assert dialog is not None
        return dialog

    def profile_size(self, profile: bytes = ALL) -> int:
        return self.members.member_count(profile, self.store.wall)

    def sweep_to_tombstone(self, key: bytes = KEY) -> None:
        self.pass_time(10_000)
        DialogSweep(self.tracker).process_due_dialogs()
        assert is_dialog_tombstone(self.dialog(key).encoded_record)
