"""The base class through which cluster replication reads and writes one shared-memory table."""

from __future__ import annotations

from proxy.shm.table import SharedHashTable
from proxy.versions.record_codec import RecordCodec


class TableReplicationAdapter:
    """Base class through which cluster replication reads and writes one shared memory table.

    By default, records are sent to peers exactly as they are stored.
    """

    def __init__(self, table_id: int, table: SharedHashTable, codec: RecordCodec) -> None:
        self.table_id = table_id
        self.table = table
        self.codec = codec

    def table_for_key(self, key: bytes) -> SharedHashTable | None:
        """Return the table that stores a key, or None if this node has no such table."""
        return self.table

    def scan(self, cursor: int, limit: int) -> tuple[list[tuple[bytes, bytes]], int]:
        """Return about `limit` of the table's records, starting at `cursor`, and the cursor at
        which to continue. See `SharedHashTable.scan`.
        """
        return self.table.scan(cursor, limit)

    def encode_record_for_peers(self, key: bytes, stored_record: bytes) -> bytes | None:
        """Return the form of a stored record that is sent to peers, or None if it is not replicated."""
        return stored_record

    def write_merged_record(
        self, key: bytes, cas_token: int, previous_record: bytes | None, merged_record: bytes
    ) -> bool:
        """Write a record received from a peer to the table.

        Return False if another process has changed the local record since it was read. If
        `TableFull` or `LockTimeout` is raised, the record is unchanged.

        Args:
            key: The record's key.
            cas_token: Identifies the version that was read (see `SharedHashTable.commit`).
            previous_record: The stored record that is being replaced, or None if there is none.
            merged_record: The new record.
        """
        raise NotImplementedError

    def on_records_merged(self, key: bytes, local_record: bytes, peer_record: bytes) -> None:
        """Hook called after a peer's record was merged with the local one and stored.

        It is only called if the result contains parts of both records.
        """
