"""Access to this node's shared tables, and to the log of their changes, for cluster replication.

Changes that the store has applied itself are not reported back to the cluster.
"""

from __future__ import annotations

from proxy.cluster.change_encoder import ChangeEncoder
from proxy.cluster.frames import ReplicatedRecord
from proxy.cluster.store import CHANGES_LOST_SENTINEL, RecordExpiryCutoffs
from proxy.errors import LockTimeout
from proxy.shm.change_reader import TableChangeLogReader
from proxy.shm.changes import (
    ENTRY_ANY_RECORD_IN_STRIPE_CHANGED,
    ENTRY_NOT_YET_WRITTEN,
    ENTRY_OVERWRITTEN,
    ChangeLogRingBuffer,
)
from proxy.versions.record_codec import RecordCodec, merge_peer_record
from workers.clusterer.adapter import TableReplicationAdapter

MAX_COMMIT_ATTEMPTS = 64  # high, so that a peer's change wins against a busy phone
_PREFETCH_BATCH_SIZE = 32  # records prefetched together
_SCAN_CURSOR_POSITION_BITS = 40  # the bits above these hold the table index
_SCAN_CURSOR_POSITION_MASK = 0xFF_FFFF_FFFF  # 1 << 40 would be computed as a C int
_CHANGES_LOST_SENTINEL = CHANGES_LOST_SENTINEL
_RING_ENTRY_OVERWRITTEN = ENTRY_OVERWRITTEN
_RING_ENTRY_CHANGED_KEYS_UNKNOWN = ENTRY_ANY_RECORD_IN_STRIPE_CHANGED
_RING_NO_ENTRY_YET = ENTRY_NOT_YET_WRITTEN


class ReplicatedTableStore:
    """The interface through which one cluster reads and writes this node's replicated tables.

    It finds local changes by reading the change ring, the shared log of table writes, at its own
    position.
    """

    def __init__(self, changes: ChangeLogRingBuffer, adapters: list[TableReplicationAdapter]) -> None:
        self._adapters_of_all_tables = adapters
        self.set_tables_excluded_from_replication(set())
        self.record_codec_by_table_id: dict[int, RecordCodec] = {
            adapter.table_id: adapter.codec for adapter in adapters
        }
        # the record body before the last `ReplicatedTableStore.merge_peer_record`
        self.record_body_before_last_merge: bytes | None = None
        self._change_reader = TableChangeLogReader(changes)
        # end positions of the ring entries for changes applied here
        self._ring_positions_of_own_writes: set[int] = set()

    def set_tables_excluded_from_replication(self, table_ids: set[int]) -> None:
        """Set the tables that are not replicated because a peer lacks them.

        The given set replaces the previous one.
        """
        included = [adapter for adapter in self._adapters_of_all_tables if adapter.table_id not in table_ids]
        self.adapters = {adapter.table_id: adapter for adapter in included}
        self.tables = tuple(sorted(self.adapters))

    @property
    def position_in_change_log(self) -> int:
        """The position up to which this cluster's replication has read the shared log of table
        writes (the change ring).
        """
        return self._change_reader.position

    @property
    def has_read_all_changes(self) -> bool:
        """True if all entries of the change ring, the shared log of table writes, have been read."""
        return self._change_reader.position == self._change_reader.ring.head_position

    def encode_unread_changes(self, limit: int, now: int, encoder: ChangeEncoder) -> int:
        """Read the shared log of table writes (the change ring), and pass the records that other
        processes have changed to `encoder`. Return the number of those records.

        Return `CHANGES_LOST_SENTINEL` if a full rescan is needed: the change ring has overflowed,
        or a writer has died and may have removed a record without a ring entry.
        """
        reader = self._change_reader
        ring = reader.ring
        keys: list[bytes] = []
        adapter: TableReplicationAdapter | None = None
        count = 0
        while count < limit:
            state = reader.read_next_entry(now)
            if state == _RING_NO_ENTRY_YET:
                break
            table = ring.last_read_table_id
            if state == _RING_ENTRY_OVERWRITTEN or (
                state == _RING_ENTRY_CHANGED_KEYS_UNKNOWN and table in self.adapters
            ):
                self._skip_to_ring_head()
                return _CHANGES_LOST_SENTINEL
            if adapter is None or adapter.table_id != table or len(keys) == _PREFETCH_BATCH_SIZE:
                self._encode_records(adapter, keys, encoder)
                adapter = self.adapters.get(table)
            if self._ring_positions_of_own_writes and ring.next_read_position in self._ring_positions_of_own_writes:
                self._ring_positions_of_own_writes.discard(ring.next_read_position)
            elif adapter is not None:
                key = ring.last_read_key
                if not keys or keys[-1] != key:  # a policy writes a new call's record several times
                    keys.append(key)
                count += 1
        self._encode_records(adapter, keys, encoder)
        return count

    def _encode_records(
        self, adapter: TableReplicationAdapter | None, keys: list[bytes], encoder: ChangeEncoder
    ) -> int:
        """Read the records with these keys and add them to the encoder of outgoing replication frames."""
        if adapter is None:
            return 0
        adapter.table.prefetch(keys)
        for key in keys:
            encoder.set_next_record_to_encode(adapter.table_id, key)
            table = adapter.table_for_key(key)
            payload = None if table is None else table.read(key)
            encoder.add_record_if_changed(None if payload is None else adapter.encode_record_for_peers(key, payload))
        keys.clear()
        return 0

    def _skip_to_ring_head(self) -> None:
        self._change_reader.skip_to_ring_head()
        self._ring_positions_of_own_writes.clear()

    def read_record(self, table: int, key: bytes) -> bytes | None:
        """Return a record's current body, or None if it does not exist."""
        adapter = self.adapters[table]
        records = adapter.table_for_key(key)
        payload = None if records is None else records.read(key)
        return None if payload is None else adapter.encode_record_for_peers(key, payload)

    def prefetch_into_cpu_cache(self, records: list[ReplicatedRecord]) -> int:
        """Load the memory of these records into the CPU cache before they are merged, for speed."""
        keys: list[bytes] = []
        adapter: TableReplicationAdapter | None = None
        for table, key, _ in records:
            if adapter is None or adapter.table_id != table:
                if adapter is not None:
                    adapter.table.prefetch(keys)
                    keys.clear()
                adapter = self.adapters[table]
            keys.append(key)
        if adapter is not None:
            adapter.table.prefetch(keys)
        return 0

    def merge_peer_record(
        self, table: int, key: bytes, body: bytes, expiry_cutoffs: RecordExpiryCutoffs
    ) -> bytes | None:
        """Merge a record received from a peer (`body`) into the local record `key` of the table
        with the ID `table`. `expiry_cutoffs` says which data counts as expired. Return the merged
        record, or None if the local record is unchanged.
        """
        adapter = self.adapters[table]
        records = adapter.table_for_key(key)
        if records is None:
            return None
        for _ in range(MAX_COMMIT_ATTEMPTS):
            payload = records.read(key)
            cas_token = records.cas_token_of_last_read_record
            local = None if payload is None else adapter.encode_record_for_peers(key, payload)
            self.record_body_before_last_merge = local
            merged = merge_peer_record(adapter.codec, local, body, expiry_cutoffs)
            if merged is None:
                return None
            if adapter.write_merged_record(key, cas_token, payload, merged):
                if not self._change_reader.skip_own_change(key, records.ring_position_of_last_write):
                    self._ring_positions_of_own_writes.add(records.ring_position_of_last_write)
                if local is not None and adapter.codec.last_merge_mixed_local_and_peer:
                    adapter.on_records_merged(key, local, body)
                return merged
        raise LockTimeout(f"too many concurrent changes to the record of {key!r} to merge a peer's update")

    def scan_records(self, cursor: int, limit: int) -> tuple[list[ReplicatedRecord], int]:
        """Return about `limit` records from a scan of all replicated tables, and the next cursor.

        Pass cursor 0 to start a scan. A returned cursor of 0 means that the scan is complete. The
        cursor's bits above `_SCAN_CURSOR_POSITION_BITS` select the table.
        """
        table_index = cursor >> _SCAN_CURSOR_POSITION_BITS
        if table_index >= len(self.tables):  # tables have been excluded since the scan began
            return [], 0
        adapter = self.adapters[self.tables[table_index]]
        rows, next_position = adapter.scan(cursor & _SCAN_CURSOR_POSITION_MASK, limit)
        records: list[ReplicatedRecord] = []
        for key, payload in rows:
            body = adapter.encode_record_for_peers(key, payload)
            if body is not None:
                records.append((adapter.table_id, key, body))
        if next_position == 0:
            table_index = (table_index + 1) % len(self.tables)
        return records, table_index << _SCAN_CURSOR_POSITION_BITS | next_position
