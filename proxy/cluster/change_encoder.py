"""Packs locally changed records into batches, which are sent to the cluster peers in DATA frames.

A busy node replicates 100,000 changes per second. Keeping an object per change until its frame is
full would cost more than all other processing of the change.
"""

from __future__ import annotations

from collections.abc import Mapping
from zlib import crc32

import cython

from proxy.cluster.backlog import append_backlog_entry
from proxy.cluster.digests import SAME_STATIC_PART, AntiEntropyDigests, hash_bytes
from proxy.cluster.frames import append_frame_record
from proxy.limits import bounds
from proxy.sip.bytes_builder import BytesBuilder
from proxy.versions.record_codec import RecordCodec

if not cython.compiled:
    from proxy.shm.little_endian import put_u32, put_u64

# end position, body, CRC-32, record count, delta record count
EncodedChangeBatch = tuple[int, bytes, int, int, int]

_EMPTY_BATCH_HEADER = bytes(12)  # batch header: the preceding position and the record count
_RECORD_COUNT_OFFSET = 8
_SAME_STATIC_PART = SAME_STATIC_PART
_MAX_BATCH_RECORDS = bounds.MAX_BATCH_RECORDS
_MAX_BATCH_BYTES = bounds.MAX_REPLICATION_BATCH_BYTES


class ChangeEncoder:
    """Encoder that packs locally changed records into batches to send to the cluster peers.

    It handles the changes of one event loop iteration at a time. It also collects their keys for
    the replication backlog, from which lost batches are rebuilt.
    """

    def __init__(
        self,
        digests: AntiEntropyDigests,
        codecs: Mapping[int, RecordCodec],
        disabled_tables: set[int],
    ) -> None:
        self.digests = digests
        self.codecs = codecs
        self.disabled_tables = disabled_tables  # tables that are not replicated
        self.batches: dict[int, EncodedChangeBatch] = {}
        self.change_count = 0  # number of changes
        self.start_position = 0  # backlog position of the first change
        self._backlog_entries = BytesBuilder()
        self._batch = BytesBuilder()
        self._batch_start_position = self._batch_record_count = self._delta_record_count = (
            0  # state of the open batch
        )
        self._codec: RecordCodec | None = None
        self._selected_table = 0
        self._selected_key = b""
        self._key_hash = 0

    def begin_iteration(self, backlog_position: int) -> None:
        """Start collecting the local changes of one event loop iteration.

        `backlog_position` is the position in the replication backlog that the first change will
        get.
        """
        self.batches.clear()
        self._backlog_entries.reset()
        self.change_count = 0
        self.start_position = backlog_position
        self._open_batch()

    def select_record(self, table: int, key: bytes) -> int:
        """Set the table and key of the record that `add_record_state` will encode next.

        The record's digest entry is prefetched into the CPU cache while the calling code reads the
        record's body.
        """
        if self._codec is None or table != self._selected_table:
            self._codec = self.codecs[table]
            self._selected_table = table
        self._selected_key = key
        self._key_hash = hash_bytes(key, table)
        self.digests.prefetch(self._key_hash)
        return 0

    def add_record_state(self, body: bytes | None) -> int:
        """Add the record chosen with `select_record` to the outgoing batch if it has changed.

        `body` is the record's current content, or None if the record no longer exists. The record's
        checksum is updated in either case. Expiry is not replicated, because each node expires
        records by its own clock.
        """
        codec = self._codec
        assert codec is not None
        if body is None:
            self.digests.update_by_hash(self._key_hash, 0, 0, 0)
            return 0
        codec.compute_fingerprints(body)
        static_hash = codec.hash_static_part(body)
        change_kind = self.digests.update_by_hash(
            self._key_hash, codec.live_fingerprint, codec.tombstone_fingerprint, static_hash
        )
        if change_kind == _SAME_STATIC_PART:
            # count it before the batch can be closed
            self._delta_record_count += self._selected_table not in self.disabled_tables
            self._append_change(codec.encode_delta(body, static_hash))
        elif change_kind:
            self._append_change(body)
        return 0

    def _append_change(self, body: bytes) -> int:
        append_backlog_entry(self._backlog_entries, self._selected_table, self._selected_key)
        self.change_count += 1
        if self._selected_table not in self.disabled_tables:
            append_frame_record(self._batch, self._selected_table, self._selected_key, body)
            self._batch_record_count += 1
        if (
            self.start_position + self.change_count - self._batch_start_position
            == _MAX_BATCH_RECORDS
            or self._batch.length >= _MAX_BATCH_BYTES
        ):
            self._close_batch()
        return 0

    def finish_iteration(self) -> bytes:
        """Complete the last batch of changes for this event loop iteration.

        Return the encoded keys of all changed records, to be appended to the replication backlog.
        """
        if self.start_position + self.change_count > self._batch_start_position:
            self._close_batch()
        return self._backlog_entries.to_bytes()

    def _open_batch(self) -> int:
        self._batch_start_position = self.start_position + self.change_count
        self._batch_record_count = self._delta_record_count = 0
        self._batch.reset()
        self._batch.add(_EMPTY_BATCH_HEADER)
        return 0

    def _close_batch(self) -> int:
        """Finish the current batch of changed records, queue it and start a new one."""
        upto = self.start_position + self.change_count
        p = self._batch.buffer
        put_u64(p, 0, self._batch_start_position)
        put_u32(p, _RECORD_COUNT_OFFSET, self._batch_record_count)
        body = self._batch.to_bytes()
        self.batches[self._batch_start_position] = (
            upto,
            body,
            crc32(body),
            self._batch_record_count,
            self._delta_record_count,
        )
        self._open_batch()
        return 0
