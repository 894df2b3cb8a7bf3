"""Access to a memory-mapped file or anonymous mapping that all processes share.

An access that is out of bounds or misaligned raises ShmError. Word loads have acquire semantics and
word stores have release semantics.
"""

from typing import Final

LOCK_BYTES: Final[int]
LOCKED: Final[int]
OWNER_DIED: Final[int]
BUSY: Final[int]

def hash64(data: bytes, seed: int) -> int:
    """Return a seeded 64-bit multiply-fold hash of `data`."""

def arm_crash(stores: int) -> int:
    """Make this process SIGKILL itself before its n-th next shared memory store (for tests).

    0 disarms the crash. Return the number of stores that were left.
    """

class Arena:
    """A shared memory mapping with bounds-checked access, atomics and robust locks."""

    size: int
    descriptor: int
    path: str
    lock_wait_ns: int

    @staticmethod
    def create(path: str, size: int) -> Arena:
        """Create and map a zero-filled file; raise ShmError if it exists or the disk is full."""

    @staticmethod
    def open_exclusive(path: str) -> Arena:
        """Map an existing file under an exclusive file lock, which child processes inherit."""

    @staticmethod
    def open_shared(path: str) -> Arena:
        """Map a file that another process owns, without locking it."""

    @staticmethod
    def open_private(path: str) -> Arena:
        """Map a file copy-on-write; raise ShmError if another process owns it."""

    @staticmethod
    def anonymous(size: int) -> Arena:
        """Create an anonymous mapping that is shared only with child processes."""

    @staticmethod
    def inherit(descriptor: int, path: str) -> Arena:
        """Map a file through a duplicate of a descriptor inherited from another program."""

    def u16(self, at: int) -> int: ...
    def u32(self, at: int) -> int: ...
    def u64(self, at: int) -> int: ...
    def put_u16(self, at: int, value: int) -> int: ...
    def put_u32(self, at: int, value: int) -> int: ...
    def put_u64(self, at: int, value: int) -> int: ...
    def add_u64(self, at: int, amount: int) -> int:
        """Atomically add `amount` to a 64-bit word, wrapping on overflow."""

    def add_unshared_u64(self, at: int, amount: int) -> int:
        """Add `amount` to a 64-bit word that only the caller writes, wrapping on overflow."""

    def compare_swap_u32(self, at: int, expected: int, value: int) -> bool:
        """Compare and swap a 32-bit word; return True if it held `expected`."""

    def fetch_add_u64(self, at: int, amount: int) -> int:
        """Atomically add `amount` to a 64-bit word and return its previous value."""

    def compare_swap_u64(self, at: int, expected: int, value: int) -> bool:
        """Compare and swap a 64-bit word (sequentially consistent); True if it held `expected`."""

    def sum_recent_counts(self, at: int, words: int, oldest: int, span: int) -> int:
        """Sum the counts of the (u32 epoch, u32 count) words whose epoch is recent.

        An epoch is recent if it is between `oldest` and `oldest + span`, modulo 2**32.
        """

    def is_unchanged(self, at: int, value: int) -> bool:
        """Return True if a 32-bit word still equals `value`; validates a lock-free copy."""

    def fence(self) -> int:
        """Issue a sequentially consistent memory fence."""

    def put(self, at: int, data: bytes) -> int: ...
    def zero(self, at: int, length: int) -> int: ...
    def is_zero(self, at: int, length: int) -> bool: ...
    def next_data_offset(self, at: int) -> int:
        """Return the offset of the next data at or after `at`, skipping file holes (SEEK_DATA)."""

    def copy(self, at: int, length: int) -> bytes: ...
    def equals(self, at: int, data: bytes) -> bool: ...
    def prefetch(self, at: int, length: int) -> int:
        """Prefetch a range of the mapping into the CPU cache."""

    def hash_range(self, at: int, length: int, seed: int) -> int:
        """Return the seeded 64-bit hash of a range of the mapping."""

    def init_lock(self, at: int) -> int:
        """Initialise a robust process-shared mutex of LOCK_BYTES. It must not be in use."""

    def lock(self, at: int) -> bool:
        """Acquire a mutex; raise LockTimeout if it stays busy.

        Return True if the previous holder died. The caller must then repair the data and call
        `mark_consistent`.
        """

    def try_lock(self, at: int) -> int:
        """Try to acquire a mutex without waiting; return LOCKED, OWNER_DIED or BUSY.

        With OWNER_DIED the lock is held, and the caller must repair the data and call
        `mark_consistent`.
        """

    def mark_consistent(self, at: int) -> int:
        """Mark a mutex whose holder died as consistent after repair. The lock stays held."""

    def unlock(self, at: int) -> int: ...
    def cache_as_single_pages(self) -> None:
        """Bring a new file into the page cache, before read-ahead does so in folios of up to 2 MB.

        A write faults once per page and writeback, and in such a folio the fault costs five times
        as much on ext4. That matters for a table of which each request writes a random page.
        """

    def close(self) -> None:
        """Unmap the memory; any later access raises ShmError."""

    def close_file(self) -> None:
        """Close the descriptor, and keep the memory mapped. No other program can then inherit the file."""
