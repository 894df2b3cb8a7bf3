"""Compact hash table from a record's key hash to two 64-bit values, 24 bytes per entry.

It uses open addressing. A cell holds the key hash (0 if the cell is free), the record's fingerprint
(never 0) and the hash of its static part. A dict would need six times the memory and twice the
time.
"""

from __future__ import annotations

import cython

if not cython.compiled:
    from proxy.shm.words import get_u64, prefetch, put_u64

CELL_BYTES = 24
MIN_CELLS = 64  # initial number of cells


class FingerprintTable:
    """Compact hash table that stores a fingerprint (content hash) for each replicated record.

    It is keyed by the hash of the record's key. A fingerprint of 0 means that the record is absent.
    """

    def __init__(self) -> None:
        self.count = 0
        self._mask = MIN_CELLS - 1
        self._cells = bytearray(CELL_BYTES * MIN_CELLS)

    def get_fingerprint(self, name: int) -> int:
        """Return the fingerprint of the record with the key hash `name`, or 0 if it has none."""
        return self.fingerprint_in_cell(self.find_cell(name))

    def set_fingerprint(self, name: int, value: int, rest: int = 0) -> None:
        """Store the fingerprint `value` for the record with the key hash `name`.

        `rest` is the hash of the record's static part. A fingerprint of 0 deletes the entry.
        """
        self.write_cell(self.find_cell(name), name, value, rest)

    def fingerprint_in_cell(self, at: int) -> int:
        """Return the record fingerprint in the table cell at offset `at` (see `find_cell`)."""
        p = self._cells
        return get_u64(p, at + 8)

    def static_hash_in_cell(self, at: int) -> int:
        """Return the stored hash of a record's static part (the fields that rarely change).

        `at` is the offset of the record's cell in the hash table, as returned by `find_cell`.
        """
        p = self._cells
        return get_u64(p, at + 16)

    def write_cell(self, at: int, name: int, value: int, rest: int) -> None:
        """Store a record's fingerprint in the hash table cell at offset `at` (see `find_cell`).

        `name` is the hash of the record's key, `value` is the fingerprint, and `rest` is the hash
        of the record's static part. A fingerprint of 0 deletes the entry.
        """
        p = self._cells
        if value == 0:
            if get_u64(p, at):
                self.count -= 1
                self._free(at)
            return
        if get_u64(p, at) == 0:
            self.count += 1
            put_u64(p, at, name if name else 1)
        put_u64(p, at + 8, value)
        put_u64(p, at + 16, rest)
        if 8 * self.count > 5 * self._mask:
            self._grow()

    def find_cell(self, name: int) -> int:
        """Return the offset of the hash table cell for the key hash `name`.

        If the key is not in the table, return the offset of the free cell where it would be
        inserted.
        """
        p = self._cells
        name = name if name else 1  # 0 marks a free cell; this affects one hash in 2^64
        index = name & self._mask
        at = CELL_BYTES * index
        while get_u64(p, at) != 0 and get_u64(p, at) != name:
            index = (index + 1) & self._mask
            at = CELL_BYTES * index
        return at

    def prefetch(self, name: int) -> int:
        """Prefetch the cell of a key hash into the CPU cache."""
        at = CELL_BYTES * (name & self._mask)
        prefetch(self._cells, at)
        prefetch(self._cells, at + CELL_BYTES - 1)  # some cells span two cache lines
        return 0

    def _free(self, at: int) -> None:
        """Clear a cell and shift later entries back to keep their probe sequences intact."""
        p = self._cells
        hole = at // CELL_BYTES
        index = hole
        while True:
            index = (index + 1) & self._mask
            name = get_u64(p, CELL_BYTES * index)
            if name == 0:
                break
            # Move an entry into the hole if its home cell is at or before the hole.
            if ((index - name) & self._mask) >= ((index - hole) & self._mask):
                _copy_cell(p, CELL_BYTES * hole, p, CELL_BYTES * index)
                hole = index
        put_u64(p, CELL_BYTES * hole, 0)
        put_u64(p, CELL_BYTES * hole + 8, 0)
        put_u64(p, CELL_BYTES * hole + 16, 0)

    def _grow(self) -> None:
        old = self._cells
        size = self._mask + 1
        self._mask = 2 * size - 1
        self._cells = bytearray(2 * CELL_BYTES * size)
        p = old
        q = self._cells
        for number in range(size):
            name = get_u64(p, CELL_BYTES * number)
            if name:
                _copy_cell(q, self.find_cell(name), p, CELL_BYTES * number)


def _copy_cell(to: bytearray, at: int, cells: bytearray, cell: int) -> None:
    """Copy the cell at offset `cell` of `cells` to offset `at` of `to`."""
    for word in range(0, CELL_BYTES, 8):
        put_u64(to, at + word, get_u64(cells, cell + word))
