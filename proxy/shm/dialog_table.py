"""The shared dialog table, which maps Call-ID and From tag to the dialogs of one INVITE."""

from __future__ import annotations

import cython

from proxy.shm import layout
from proxy.shm.attach import FileBackedHashTable
from proxy.shm.opensips_hash import opensips_dialog_id

_CACHE_LINE_BYTES = layout.CACHE_LINE_BYTES
_DIALOG_COUNTS_OFFSET_IN_STRIPE = layout.LOCK_BYTES + 8
# Header words of the dialog table, after those common to all tables.
_DIALOG_ID_EPOCH_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET + 64
_DIALOG_ID_BLOCK_COUNTER_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET + 68
_OPENSIPS_HASH_SIZE_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET + 72
_DIALOG_COUNT_MASK = 0xFFFF
DIALOG_IDS_PER_BLOCK = 4_096  # dialog IDs that a process reserves at a time


class DialogTable(FileBackedHashTable):
    """The shared memory table of tracked dialogs; it also counts the early and active ones."""

    FILE_TYPE_TAG = b"dialog"
    EXPECTED_BYTES_PER_RECORD = 1_500

    def reseed_dialog_id_generator(self, now: int) -> int:
        """Choose and return a new epoch, the number that keeps dialog IDs unique across restarts.

        The new epoch is `now` (in seconds) or the stored epoch plus one, whichever is higher. Call
        this before any dialog ID is reserved. The ID counter is not reset.

        An ID can repeat only if the clock was set back, so that two server runs start in the same
        second, and one of those runs uses a new table file.
        """
        epoch = max(self.arena.u32(_DIALOG_ID_EPOCH_OFFSET) + 1, now) & 0xFFFFFFFF
        self.arena.put_u32(_DIALOG_ID_EPOCH_OFFSET, epoch)
        return epoch

    def dialog_id_generator_seed(self) -> int:
        """Return the number, chosen at startup, that keeps dialog IDs unique across restarts."""
        return self.arena.u32(_DIALOG_ID_EPOCH_OFFSET)

    def reserve_dialog_id_block(self) -> int:
        """Reserve `DIALOG_IDS_PER_BLOCK` dialog IDs and return the first. A crash wastes at most one block."""
        while True:
            block = self.arena.u32(_DIALOG_ID_BLOCK_COUNTER_OFFSET)
            if self.arena.compare_swap_u32(_DIALOG_ID_BLOCK_COUNTER_OFFSET, block, block + 1):
                return block * DIALOG_IDS_PER_BLOCK

    @property
    def opensips_hash_size(self) -> int:
        """The size of OpenSIPS' dialog hash table, used to make compatible dialog IDs; 0 until it is set."""
        return self.arena.u32(_OPENSIPS_HASH_SIZE_OFFSET)

    def set_opensips_hash_size(self, size: int) -> None:
        """Set the size of OpenSIPS' dialog hash table, which is needed to generate dialog IDs that OpenSIPS accepts."""
        self.arena.put_u32(_OPENSIPS_HASH_SIZE_OFFSET, size)

    def to_opensips_id(self, did: bytes, call_id: bytes) -> bytes:
        """Return the dialog ID `did` converted so that OpenSIPS accepts it as a `dlg_id`."""
        size = self.arena.u32(_OPENSIPS_HASH_SIZE_OFFSET)
        return opensips_dialog_id(did, call_id, size) if size else did

    def count_early_and_active(self) -> tuple[int, int]:
        """Return the number of early dialogs and the number of active dialogs in the table.

        The counts are kept per stripe (a group of buckets that share one lock). A stripe can count
        up to 65535 of each, and is recounted after a crash.
        """
        early = active = 0
        stripe = cython.declare(cython.uint)
        for stripe in range(self.lock_stripe_mask + 1):
            line = self.lock_stripes_offset + stripe * _CACHE_LINE_BYTES
            gauge_sum = self.arena.u64(line + _DIALOG_COUNTS_OFFSET_IN_STRIPE)
            early += gauge_sum & _DIALOG_COUNT_MASK
            active += gauge_sum >> 16
        return early, active

    def records_in_hash_bucket(self, hash32: int) -> list[tuple[bytes, bytes, int]]:
        """Return (key, encoded record, expiry time) for every dialog in the hash bucket that the
        key hash `hash32` selects.
        """
        return self._read_bucket(hash32 & self.bucket_mask, False, 0)
