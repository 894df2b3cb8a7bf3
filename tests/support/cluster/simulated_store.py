"""A simulated node's tables: dictionaries and a change ring that can overrun."""

from __future__ import annotations

from collections.abc import Callable

from proxy.cluster.change_encoder import ChangeEncoder
from proxy.cluster.frames import ReplicatedRecord
from proxy.cluster.merge import LastWriterWinsCodec
from proxy.cluster.store import CHANGES_LOST_SENTINEL, RecordExpiryCutoffs
from proxy.dialog.replication.replica_merge import DialogCodec
from proxy.registrar.replica_merge import BindingsCodec
from proxy.versions.record_codec import RecordCodec, merge_peer_record

LOCATION = 1
DIALOGS = 2
DESTINATIONS = 3
NEWER_TABLE = 4  # an optional table
CONTACTS = [b"sip:phone%d@192.0.2.%d" % (number, number) for number in range(1, 4)]
CODECS: dict[int, RecordCodec] = {
    LOCATION: BindingsCodec(),
    DIALOGS: DialogCodec(),
    DESTINATIONS: LastWriterWinsCodec(),
    NEWER_TABLE: LastWriterWinsCodec(),
}


class MemoryStore:
    """An in-memory implementation of the replication store interface."""

    def __init__(self, ring: int) -> None:
        self.record_codec_by_table_id = CODECS
        self.records: dict[tuple[int, bytes], bytes] = {}
        self.ring = ring
        self.changes: list[tuple[int, bytes]] = []
        self.overrun = False
        self.record_body_before_last_merge: bytes | None = None
        self.on_commit: Callable[[int, bytes, bytes | None, bytes | None, str], None] | None = None
        self._order: list[tuple[int, bytes]] = []
        self.excluded_tables: set[int] = set()

    def commit(self, table: int, key: bytes, body: bytes | None, cause: str) -> None:
        """Replace or remove a record and add the change to the ring."""
        old = self.records.get((table, key))
        if body is None:
            self.records.pop((table, key), None)
        else:
            self.records[table, key] = body
        self.changes.append((table, key))
        if len(self.changes) > self.ring:
            self.overrun = True
        if self.on_commit is not None:
            self.on_commit(table, key, old, body, cause)

    def set_tables_excluded_from_replication(self, table_ids: set[int]) -> None:
        self.excluded_tables = table_ids

    def encode_unread_changes(self, limit: int, now: int, encoder: ChangeEncoder) -> int:
        if self.overrun:
            self.overrun = False
            self.changes.clear()
            return CHANGES_LOST_SENTINEL
        batch = self.changes[:limit]
        del self.changes[:limit]
        for change in batch:
            if change[0] not in self.excluded_tables:
                encoder.set_next_record_to_encode(*change)
                encoder.add_record_if_changed(self.records.get(change))
        return len(batch)

    def read_record(self, table: int, key: bytes) -> bytes | None:
        return self.records.get((table, key))

    def prefetch_into_cpu_cache(self, records: list[ReplicatedRecord]) -> int:
        return 0

    def merge_peer_record(self, table: int, key: bytes, body: bytes, cutoffs: RecordExpiryCutoffs) -> bytes | None:
        self.record_body_before_last_merge = self.records.get((table, key))
        merged = merge_peer_record(
            self.record_codec_by_table_id[table], self.record_body_before_last_merge, body, cutoffs
        )
        if merged is not None:
            self.commit(table, key, merged, "applied")
        return merged

    def scan_records(self, cursor: int, limit: int) -> tuple[list[ReplicatedRecord], int]:
        if cursor == 0:
            self._order = list(self.records)
        names = self._order[cursor : cursor + limit]
        records = [(*name, self.records[name]) for name in names if name in self.records]
        records = [record for record in records if record[0] not in self.excluded_tables]
        end = cursor + limit
        return records, end if end < len(self._order) else 0
