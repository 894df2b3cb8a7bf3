"""Encoder that packs local changes into DATA frame bodies, one record at a time.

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
from proxy.sip.draft import BytesBuilder
from proxy.versions.record_codec import RecordCodec

if not cython.compiled:
    from proxy.shm.words import put_u32, put_u64

# end position, body, CRC-32, record count, delta record count
Batch = tuple[int, bytes, int, int, int]

_HEAD = bytes(12)  # batch header: the preceding position and the record count
_COUNT_AT = 8
_SAME_REST = SAME_STATIC_PART
_BATCH_RECORDS = bounds.MAX_BATCH_RECORDS
_BATCH_BYTES = bounds.BATCH_BYTES


class ChangeEncoder:
    """Encoder that packs locally changed records into batches to send to the cluster peers.

    It handles the changes of one event loop iteration at a time. It also collects their keys for
    the replication backlog, from which lost batches are rebuilt.
    """

    def __init__(
        self, digests: AntiEntropyDigests, codecs: Mapping[int, RecordCodec], disabled: set[int]
    ) -> None:
        self.digests = digests
        self.codecs = codecs
        self.disabled = disabled  # tables that are not replicated
        self.batches: dict[int, Batch] = {}
        self.count = 0  # number of changes
        self.start = 0  # backlog position of the first change
        self._notes = BytesBuilder()
        self._batch = BytesBuilder()
        self._after = self._records = self._delta_count = 0  # state of the open batch
        self._form: RecordCodec | None = None
        self._table = 0
        self._key = b""
        self._key_hash = 0

    def begin_iteration(self, start: int) -> None:
        """Start collecting the local changes of one event loop iteration.

        `start` is the position in the replication backlog that the first change will get.
        """
        self.batches.clear()
        self._notes.reset()
        self.count = 0
        self.start = start
        self._open_batch()

    def select_record(self, table: int, key: bytes) -> int:
        """Set the table and key of the record that `add_record_state` will encode next.

        The record's digest entry is prefetched into the CPU cache while the calling code reads the
        record's body.
        """
        if self._form is None or table != self._table:
            self._form = self.codecs[table]
            self._table = table
        self._key = key
        self._key_hash = hash_bytes(key, table)
        self.digests.prefetch(self._key_hash)
        return 0

    def add_record_state(self, body: bytes | None) -> int:
        """Add the record chosen with `select_record` to the outgoing batch if it has changed.

        `body` is the record's current content, or None if the record no longer exists. The record's
        checksum is updated in either case. Expiry is not replicated, because each node expires
        records by its own clock.
        """
        form = self._form
        assert form is not None
        if body is None:
            self.digests.update_by_hash(self._key_hash, 0, 0, 0)
            return 0
        form.compute_fingerprints(body)
        rest = form.hash_static_part(body)
        found = self.digests.update_by_hash(
            self._key_hash, form.live_fingerprint, form.dead_fingerprint, rest
        )
        if found == _SAME_REST:
            # count it before the batch can be closed
            self._delta_count += self._table not in self.disabled
            self._append_change(form.encode_delta(body, rest))
        elif found:
            self._append_change(body)
        return 0

    def _append_change(self, body: bytes) -> int:
        append_backlog_entry(self._notes, self._table, self._key)
        self.count += 1
        if self._table not in self.disabled:
            append_frame_record(self._batch, self._table, self._key, body)
            self._records += 1
        if (
            self.start + self.count - self._after == _BATCH_RECORDS
            or self._batch.used >= _BATCH_BYTES
        ):
            self._close_batch()
        return 0

    def finish_iteration(self) -> bytes:
        """Complete the last batch of changes for this event loop iteration.

        Return the encoded keys of all changed records, to be appended to the replication backlog.
        """
        if self.start + self.count > self._after:
            self._close_batch()
        return self._notes.to_bytes()

    def _open_batch(self) -> int:
        self._after = self.start + self.count
        self._records = self._delta_count = 0
        self._batch.reset()
        self._batch.add(_HEAD)
        return 0

    def _close_batch(self) -> int:
        """Finish the open batch, store it in `batches` and open the next one."""
        upto = self.start + self.count
        p = self._batch.buffer
        put_u64(p, 0, self._after)
        put_u32(p, _COUNT_AT, self._records)
        body = self._batch.to_bytes()
        self.batches[self._after] = (upto, body, crc32(body), self._records, self._delta_count)
        self._open_batch()
        return 0
