"""The shared location table, which maps each AoR to one record with all its bindings."""

from __future__ import annotations

import cython

from proxy.shm import layout
from proxy.shm.attach import FileBackedHashTable

_CACHE_LINE_BYTES = layout.CACHE_LINE_BYTES
_BINDING_COUNTS_OFFSET_IN_STRIPE = layout.LOCK_BYTES + 8
_COUNT_INCREMENT_PER_UNREGISTERED_AOR = layout.COUNT_INCREMENT_PER_UNREGISTERED_AOR


class LocationTable(FileBackedHashTable):
    """The shared memory table of registrations, keyed by AoR, with expiry in Unix seconds.

    Each record also stores a number for statistics: its count of live bindings, or a large constant
    if all its bindings were removed. Dividing the sum of these numbers by the constant gives the
    number of AoRs without bindings, and the remainder is the number of bindings.
    """

    FILE_TYPE_TAG = b"location"
    EXPECTED_BYTES_PER_RECORD = 1_350  # three bindings of 400 bytes

    @property
    def live_record_count(self) -> int:
        """The number of AoRs with a live binding."""
        return self.count_aors_and_bindings()[0]

    def count_aors_and_bindings(self) -> tuple[int, int]:
        """Return the number of AoRs with a live binding and the number of live bindings."""
        users = self.count
        contacts = 0
        stripe = cython.declare(cython.uint)
        for stripe in range(self.lock_stripe_mask + 1):
            line = self.lock_stripes_offset + stripe * _CACHE_LINE_BYTES
            gauge_sum = self.arena.u64(line + _BINDING_COUNTS_OFFSET_IN_STRIPE)
            users -= gauge_sum // _COUNT_INCREMENT_PER_UNREGISTERED_AOR
            contacts += gauge_sum % _COUNT_INCREMENT_PER_UNREGISTERED_AOR
        return users, contacts
