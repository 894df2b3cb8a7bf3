"""A shared list that tells workers which registration writes the database rejected.

A write is identified by a hash of its AoR and version. The storage process first adds a rejected
write to the list, and only then reports that change as processed.

The list holds a u64 position in the change ring (the shared log of table writes), followed by the
hashes of the most recent rejected writes. The position matters if more writes were rejected at once
than fit into the list. Any change before that position may then have been rejected.
"""

from __future__ import annotations

import sys
from array import array
from collections import deque
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from proxy.shm.shared_byte_string import SharedByteString

MAX_REJECTED_WRITES: Final = 3_000


def hash_aor_and_version(aor: bytes, version: int) -> int:
    """Return a hash of an AoR and the version of its location record. It identifies one
    registration write in the list of writes that the database has rejected.
    """
    digest = blake2b(aor, digest_size=8, key=version.to_bytes(8, "little")).digest()
    return int.from_bytes(digest, sys.byteorder)


class RejectedWritesCache:
    """A worker's cached copy of the list of registration writes that the database rejected.

    The storage process publishes the list in shared memory.
    """

    def __init__(self, shared_rejection_list: SharedByteString) -> None:
        self.shared_rejection_list = shared_rejection_list
        self.complete_from_ring_position = 0
        self.rejected_change_hashes: frozenset[int] = frozenset()
        self._list_version_at_last_load = 0

    def reload_if_changed(self) -> bool:
        """Reload the list of rejected database writes from shared memory if it has changed.

        Return True if the storage process has ever published a rejected write.
        """
        serial = self.shared_rejection_list.modification_count
        if serial != self._list_version_at_last_load:
            self._list_version_at_last_load = serial
            self.complete_from_ring_position, *change_hashes = array("Q", self.shared_rejection_list.read() or bytes(8))
            self.rejected_change_hashes = frozenset(change_hashes)
        return serial != 0


class RejectedWriteLog:
    """The writer of the shared list of registration writes that the database rejected.

    There is only one writer. After a restart it keeps the entries of the previous process.
    """

    def __init__(self, shared_rejection_list: SharedByteString) -> None:
        self.shared_rejection_list = shared_rejection_list
        self.complete_from_ring_position, *change_hashes = array("Q", shared_rejection_list.read() or bytes(8))
        self.rejected_change_hashes = deque(change_hashes, MAX_REJECTED_WRITES)

    def publish_rejected_writes(self, change_hashes: Iterable[int], change_log_position: int) -> None:
        """Tell the workers, through shared memory, which registration writes the database rejected.

        `change_hashes` are the writes' hashes from `hash_aor_and_version`. All of the writes
        precede `change_log_position` in the change ring.
        """
        new = list(change_hashes)
        if new:
            if len(new) > MAX_REJECTED_WRITES:
                self.complete_from_ring_position = change_log_position
            self.rejected_change_hashes.extend(new)
            self.shared_rejection_list.write(
                array("Q", [self.complete_from_ring_position, *self.rejected_change_hashes]).tobytes()
            )
