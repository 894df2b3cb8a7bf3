"""The interface through which cluster replication reads a node's tables and merges records from peers into them."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from proxy.cluster.change_encoder import ChangeEncoder
from proxy.cluster.frames import ReplicatedRecord
from proxy.versions.record_codec import RecordCodec

CHANGES_LOST_SENTINEL = -1  # result of `ReplicatedTables.encode_unread_changes` when a full rescan is needed


class RecordExpiryCutoffs(NamedTuple):
    """The time and version limits that decide when a replicated record has expired, and when a
    deletion marker (tombstone) may be dropped.
    """

    local_node_id: int  # this node's ID
    now_s: int
    replica_expiry_grace_s: int  # records from other nodes expire this much later
    tombstone_cutoff_version: int  # tombstones with lower versions can be dropped


class ReplicatedTables(Protocol):
    """Interface to one node's tables that the cluster replicates."""

    record_codec_by_table_id: dict[int, RecordCodec]
    # the record body before the last `ReplicatedTables.merge_peer_record`
    record_body_before_last_merge: bytes | None

    def set_tables_excluded_from_replication(self, table_ids: set[int]) -> None:
        """Set the tables whose changes are neither sent to peers nor accepted from them.

        The new set replaces the previous one.
        """

    def encode_unread_changes(self, limit: int, now: int, encoder: ChangeEncoder) -> int:
        """Pass the current state of up to `limit` locally changed records to `encoder`.

        The changes come from the shared log of table writes (the change ring). Return the number of
        log entries read; if it equals `limit`, there may be more. Return `CHANGES_LOST_SENTINEL` if
        entries were lost and the tables must be rescanned. Changes made by `merge_peer_record` may
        be omitted, because the calling code already knows them.
        """

    def read_record(self, table: int, key: bytes) -> bytes | None:
        """Return a record's current body, or None if it does not exist."""

    def prefetch_into_cpu_cache(self, records: list[ReplicatedRecord]) -> int:
        """Load the memory of these records into the CPU cache before they are merged, for speed."""

    def merge_peer_record(
        self, table: int, key: bytes, body: bytes, expiry_cutoffs: RecordExpiryCutoffs
    ) -> bytes | None:
        """Merge a peer's copy of a record (`body`) into the local one.

        Return the stored result, or None if nothing changed. `expiry_cutoffs` holds the limits that
        decide which records and deletion markers (tombstones) count as expired.

        If `TableFull`, `LockTimeout` or `MissingDeltaBaseError` is raised, the local record
        is unchanged.
        """

    def scan_records(self, cursor: int, limit: int) -> tuple[list[ReplicatedRecord], int]:
        """Return the next batch of about `limit` records in a scan of all replicated tables, and
        the cursor at which to continue.

        Cursor 0 marks both the start and the end. A record that changes during the scan may be
        missed, but `encode_unread_changes` reports it.
        """
