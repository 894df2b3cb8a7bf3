"""A simulated node's tables: dictionaries and a change ring that can overrun."""

from __future__ import annotations

from collections.abc import Callable

from proxy.cluster.change_encoder import ChangeEncoder
from proxy.cluster.frames import ReplicatedRecord
from proxy.cluster.merge import LastWriterWinsCodec
from proxy.cluster.store import RESULT_CHANGES_LOST, ExpiryCutoffs
from proxy.dialog.replica import DialogCodec
from proxy.registrar.replica import BindingsCodec
from proxy.versions.record_codec import RecordCodec, merge_peer_record

LOCATION = 1
DIALOGS = 2
DESTINATIONS = 3
LATER = 4  # a table that older versions do not have
CONTACTS = [b"sip:phone%d@192.0.2.%d" % (number, number) for number in range(1, 4)]
FORMS: dict[int, RecordCodec] = {
    LOCATION: BindingsCodec(),
    DIALOGS: DialogCodec(),
    DESTINATIONS: LastWriterWinsCodec(),
    LATER: LastWriterWinsCodec(),
}


class MemoryStore:
    """An in-memory implementation of the replication store interface."""

    def __init__(self, ring: int) -> None:
        self.codecs = FORMS
        self.records: dict[tuple[int, bytes], bytes] = {}
        self.ring = ring
        self.notes: list[tuple[int, bytes]] = []
        self.overrun = False
        self.body_before_merge: bytes | None = None
        self.watch: Callable[[int, bytes, bytes | None, bytes | None, str], None] | None = None
        self._order: list[tuple[int, bytes]] = []
        self.hidden: set[int] = set()

    def commit(self, table: int, key: bytes, body: bytes | None, why: str) -> None:
        """Replace or remove a record and add the change to the ring."""
        old = self.records.get((table, key))
        if body is None:
            self.records.pop((table, key), None)
        else:
            self.records[table, key] = body
        self.notes.append((table, key))
        if len(self.notes) > self.ring:
            self.overrun = True
        if self.watch is not None:
            self.watch(table, key, old, body, why)

    def exclude_tables(self, tables: set[int]) -> None:
        self.hidden = tables

    def read_changes(self, limit: int, now: int, encoder: ChangeEncoder) -> int:
        if self.overrun:
            self.overrun = False
            self.notes.clear()
            return RESULT_CHANGES_LOST
        taken = self.notes[:limit]
        del self.notes[:limit]
        for note in taken:
            if note[0] not in self.hidden:
                encoder.set_current_record(*note)
                encoder.add_record_if_changed(self.records.get(note))
        return len(taken)

    def read_record(self, table: int, key: bytes) -> bytes | None:
        return self.records.get((table, key))

    def prefetch(self, records: list[ReplicatedRecord]) -> int:
        return 0

    def merge_peer_record(
        self, table: int, key: bytes, body: bytes, horizon: ExpiryCutoffs
    ) -> bytes | None:
        self.body_before_merge = self.records.get((table, key))
        merged = merge_peer_record(self.codecs[table], self.body_before_merge, body, horizon)
        if merged is not None:
            self.commit(table, key, merged, "applied")
        return merged

    def scan_records(self, cursor: int, limit: int) -> tuple[list[ReplicatedRecord], int]:
        if cursor == 0:
            self._order = list(self.records)
        names = self._order[cursor : cursor + limit]
        found = [(*name, self.records[name]) for name in names if name in self.records]
        found = [record for record in found if record[0] not in self.hidden]
        end = cursor + limit
        return found, end if end < len(self._order) else 0
