"""The shared dialog table, which maps Call-ID and From tag to the dialogs of one INVITE."""

from __future__ import annotations

from proxy.shm import layout
from proxy.shm.attach import FileTable
from proxy.shm.opensips_hash import opensips_dialog_id

_LINE = layout.CACHE_LINE_BYTES
_UNITS_SUM = layout.AFTER_LOCK + 8
# Header words of the dialog table, after those common to all tables.
_EPOCH_AT = layout.KIND_WORDS_AT + 64
_BLOCK_AT = layout.KIND_WORDS_AT + 68
_HASH_SIZE_AT = layout.KIND_WORDS_AT + 72
_FIELD = 0xFFFF
ID_BLOCK = 4_096  # dialog IDs that a process reserves at a time


class DialogTable(FileTable):
    """The shared memory table of tracked dialogs; it also counts the early and active ones."""

    KIND = b"dialog"
    BYTES_PER_RECORD = 1_500

    def begin_id_epoch(self, now: int) -> int:
        """Choose and return a new epoch, the number that keeps dialog IDs unique across restarts.

        It is derived from `now` (seconds). Call this before any ID is reserved; the ID counter is
        not reset. An ID can repeat only if two servers start in the same second of a clock that was
        set back, and one of them has a new file.
        """
        epoch = max(self.arena.u32(_EPOCH_AT) + 1, now) & 0xFFFFFFFF
        self.arena.put_u32(_EPOCH_AT, epoch)
        return epoch

    def id_epoch(self) -> int:
        """Return the number, chosen at startup, that keeps dialog IDs unique across restarts."""
        return self.arena.u32(_EPOCH_AT)

    def reserve_id_block(self) -> int:
        """Reserve `ID_BLOCK` dialog IDs and return the first. A crash wastes at most one block."""
        while True:
            block = self.arena.u32(_BLOCK_AT)
            if self.arena.compare_swap_u32(_BLOCK_AT, block, block + 1):
                return block * ID_BLOCK

    @property
    def hash_size(self) -> int:
        """The size of OpenSIPS' dialog hash table, used to make compatible dialog IDs.

        It is 0 while dialogs are replicated to a 0.1.0 node, which understands only its own ID
        format.
        """
        return self.arena.u32(_HASH_SIZE_AT)

    def set_hash_size(self, size: int) -> None:
        """Set the size of OpenSIPS' dialog hash table, for generating dialog IDs in its format.

        0 selects the format of sipherd 0.1.0. Called at startup and by the clusterer.
        """
        self.arena.put_u32(_HASH_SIZE_AT, size)

    def to_opensips_id(self, did: bytes, call_id: bytes) -> bytes:
        """Return the dialog ID `did` converted so that OpenSIPS accepts it as a `dlg_id`."""
        size = self.arena.u32(_HASH_SIZE_AT)
        return opensips_dialog_id(did, call_id, size) if size else did

    def count_early_and_active(self) -> tuple[int, int]:
        """Return the number of early dialogs and the number of active dialogs in the table.

        The counts are kept per stripe (a group of buckets that share one lock). A stripe can count
        up to 65535 of each, and is recounted after a crash.
        """
        early = active = 0
        for line in range(self.stripes_at, self.stripes_at + (self.stripe_mask + 1) * _LINE, _LINE):
            units = self.arena.u64(line + _UNITS_SUM)
            early += units & _FIELD
            active += units >> 16
        return early, active

    def bucket_records(self, hash32: int) -> list[tuple[bytes, bytes, int]]:
        """Return (key, payload, expiry) for every record in the bucket of a key hash."""
        return self._read_bucket(hash32 & self.bucket_mask, False, 0)
