"""Packs locally changed records into batches, which are sent to the cluster peers in DATA frames.

A busy node replicates 100,000 changes per second. Keeping an object per change until its frame is
full would cost more than all other processing of the change.
"""

from __future__ import annotations

from collections.abc import Mapping
from zlib import crc32

import cython

from proxy.cluster.backlog import append_backlog_entry
from proxy.cluster.digests import UPDATE_RESULT_DELTA_SUFFICES, AntiEntropyDigests, hash_bytes
from proxy.cluster.frames import append_frame_record
from proxy.limits import bounds
from proxy.sip.bytes_builder import BytesBuilder
from proxy.versions.record_codec import RecordCodec

if not cython.compiled:
    from proxy.shm.little_endian import put_u32, put_u64

# end position, body, CRC-32, record count, delta record count
EncodedChangeBatch = tuple[int, bytes, int, int, int]

_EMPTY_BATCH_HEADER = bytes(12)  # batch header: the preceding position and the record count
_BATCH_RECORD_COUNT_OFFSET = 8
_UPDATE_RESULT_DELTA_SUFFICES = UPDATE_RESULT_DELTA_SUFFICES
_MAX_BATCH_RECORDS = bounds.MAX_REPLICATION_BATCH_RECORDS
_MAX_BATCH_BYTES = bounds.MAX_REPLICATION_BATCH_BYTES


class ChangeEncoder:
    """Encoder that packs locally changed records into batches to send to the cluster peers.

    It handles the changes of one event loop iteration at a time. It also collects their keys for
    the replication backlog, from which lost batches are rebuilt.
    """

    def __init__(
        self,
        anti_entropy_digests: AntiEntropyDigests,
        codecs: Mapping[int, RecordCodec],
        unreplicated_table_ids: set[int],
    ) -> None:
        self.anti_entropy_digests = anti_entropy_digests
        self.codecs = codecs
        self.unreplicated_table_ids = unreplicated_table_ids  # tables that are not replicated
        self.batches: dict[int, EncodedChangeBatch] = {}
        self.change_count = 0
        self.backlog_position_of_first_change = 0  # backlog position of the first change
        self._keys_for_replication_backlog = BytesBuilder()
        self._batch_buffer = BytesBuilder()
        # state of the open batch
        self._backlog_position_of_open_batch = self._batch_record_count = self._delta_record_count = 0
        self._current_table_codec: RecordCodec | None = None
        self._current_table_id = 0
        self._current_record_key = b""
        self._current_key_hash = 0

    def begin_change_batch(self, backlog_position: int) -> None:
        """Start collecting the local changes of one event loop iteration.

        `backlog_position` is the position in the replication backlog that the first change will
        get.
        """
        self.batches.clear()
        self._keys_for_replication_backlog.reset()
        self.change_count = 0
        self.backlog_position_of_first_change = backlog_position
        self._open_batch()

    def set_next_record_to_encode(self, table_id: int, key: bytes) -> int:
        """Set the table and key of the record that `add_record_if_changed` will encode next.

        This is a separate step for speed: the record's previous content hash is prefetched into the
        CPU cache while the calling code reads the record's body.
        """
        if self._current_table_codec is None or table_id != self._current_table_id:
            self._current_table_codec = self.codecs[table_id]
            self._current_table_id = table_id
        self._current_record_key = key
        self._current_key_hash = hash_bytes(key, table_id)
        self.anti_entropy_digests.prefetch_record_hash_into_cpu_cache(self._current_key_hash)
        return 0

    def add_record_if_changed(self, record_data: bytes | None) -> int:
        """Add a record to the batch for the peers if its content has changed.

        Call `set_next_record_to_encode` first to set the table and key. `record_data` is the
        record's current content, or None if the record no longer exists.

        The checksum by which nodes compare the record is always updated. Expiry is not replicated,
        because each node expires records by its own clock.
        """
        codec = self._current_table_codec
        assert codec is not None
        if record_data is None:
            self.anti_entropy_digests.update_record_hashes_by_key_hash(self._current_key_hash, 0, 0, 0)
            return 0
        codec.compute_anti_entropy_checksums(record_data)
        static_fields_hash = codec.hash_static_fields(record_data)
        change_kind = self.anti_entropy_digests.update_record_hashes_by_key_hash(
            self._current_key_hash, codec.live_data_fingerprint, codec.tombstone_fingerprint, static_fields_hash
        )
        if change_kind == _UPDATE_RESULT_DELTA_SUFFICES:
            # count it before the batch can be closed
            self._delta_record_count += self._current_table_id not in self.unreplicated_table_ids
            self._append_change(codec.encode_delta(record_data, static_fields_hash))
        elif change_kind:
            self._append_change(record_data)
        return 0

    def _append_change(self, body: bytes) -> int:
        append_backlog_entry(self._keys_for_replication_backlog, self._current_table_id, self._current_record_key)
        self.change_count += 1
        if self._current_table_id not in self.unreplicated_table_ids:
            append_frame_record(self._batch_buffer, self._current_table_id, self._current_record_key, body)
            self._batch_record_count += 1
        if (
            self.backlog_position_of_first_change + self.change_count - self._backlog_position_of_open_batch
            == _MAX_BATCH_RECORDS
            or self._batch_buffer.length >= _MAX_BATCH_BYTES
        ):
            self._close_batch()
        return 0

    def finish_collecting_changes(self) -> bytes:
        """Complete the last batch of changes for this event loop iteration.

        Return the encoded keys of all changed records, to be appended to the replication backlog.
        """
        if self.backlog_position_of_first_change + self.change_count > self._backlog_position_of_open_batch:
            self._close_batch()
        return self._keys_for_replication_backlog.to_bytes()

    def _open_batch(self) -> int:
        self._backlog_position_of_open_batch = self.backlog_position_of_first_change + self.change_count
        self._batch_record_count = self._delta_record_count = 0
        self._batch_buffer.reset()
        self._batch_buffer.add(_EMPTY_BATCH_HEADER)
        return 0

    def _close_batch(self) -> int:
        """Finish the current batch of changed records, queue it and start a new one."""
        end_position = self.backlog_position_of_first_change + self.change_count
        p = self._batch_buffer.buffer
        put_u64(p, 0, self._backlog_position_of_open_batch)
        put_u32(p, _BATCH_RECORD_COUNT_OFFSET, self._batch_record_count)
        body = self._batch_buffer.to_bytes()
        self.batches[self._backlog_position_of_open_batch] = (
            end_position,
            body,
            crc32(body),
            self._batch_record_count,
            self._delta_record_count,
        )
        self._open_batch()
        return 0
