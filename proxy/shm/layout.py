"""The common header of all shared files, and byte offsets that several modules use.

Header layout, as offset (size):

- 0 (8): the magic, `SIPHERD` and a zero byte
- 8 (4): header version, 1
- 16 (16): kind of file, such as `location`, `dialog`, `profiles` or `inbox`
- 32 (8): hash of the layout description of this kind
- 40 (8): file size
- 48 (8): creation time
- 56 (8): seed of the key hash
- 64 (128): geometry, 16 words
- 256 (8): checksum of bytes 0-255, written last
- 512 (4): 1 after a clean shutdown
- 516 (4): epoch, the number of times the file was opened for use
- 528 (48): boot ID of the machine at that time
- 576 to 4095: words specific to the kind of file

A file is fully allocated when it is created (`posix_fallocate`), so a full file system causes an
error then rather than a `SIGBUS` later. The supervisor holds an `flock` on it, which its children
inherit. A second server therefore fails to start while the first one, or any of its children, is
alive.

A file whose header does not match exactly is rejected with an explanation. The caller renames it
and creates an empty one.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.errors import OtherLayout, ShmError
from proxy.shm.arena import Arena, hash64

_FILE_MAGIC: Final = b"SIPHERD\x00"
_HEADER_VERSION: Final = 1
HEADER_BYTES: Final = 4096
CACHE_LINE_BYTES: Final = 64

# Header, fixed part (checksummed).
_FILE_KIND_OFFSET: Final = 16
_LAYOUT_HASH_OFFSET: Final = 32
_FILE_SIZE_OFFSET: Final = 40
_CREATION_TIME_OFFSET: Final = 48
_HASH_SEED_OFFSET: Final = 56
_SIZES_AND_OFFSETS_START: Final = 64
_SIZES_AND_OFFSETS_FIELD_COUNT: Final = 16
_HEADER_CHECKSUM_OFFSET: Final = 256
# Header, changing part.
_CLEAN_SHUTDOWN_OFFSET: Final = 512
_TIMES_OPENED_OFFSET: Final = 516
_BOOT_ID_OFFSET: Final = 528
_BOOT_ID_BYTES: Final = 48
FILE_SPECIFIC_HEADER_OFFSET: Final = 576  # start of the header words specific to the kind of file
# Header words of every hash table. Those from `TABLE_STATE_OFFSET` on do not depend on where the records are stored,
# so a resize or a backup copies them all.
TABLE_STATE_OFFSET: Final = FILE_SPECIFIC_HEADER_OFFSET + 16
REJECTED_WRITES_OFFSET: Final = FILE_SPECIFIC_HEADER_OFFSET + 1_024
IS_COMPACTING_OFFSET: Final = FILE_SPECIFIC_HEADER_OFFSET + 1_032

# Offset of the words that follow a lock in its cache line.
LOCK_BYTES: Final = 48

# Field offsets within a table slot.
SLOT_GENERATION_OFFSET: Final = 0
SLOT_NEXT_LINK_OFFSET: Final = 4
SLOT_STATE_OFFSET: Final = 8
SLOT_CHECKSUM_OFFSET: Final = 12
SLOT_HASH_OFFSET: Final = 16  # the checksum covers everything from here on
PAYLOAD_LENGTH_OFFSET: Final = 20
SLOT_STATISTICS_VALUE_OFFSET: Final = 24
KEY_LENGTH_OFFSET: Final = 28
SLOT_EXPIRY_OFFSET: Final = 32
SLOT_HEADER_BYTES: Final = 40

SLOT_STATE_FREE: Final = 0  # zero, so that the slots of a new page are free
SLOT_STATE_CLAIMED: Final = 0x434C4149
SLOT_STATE_LIVE: Final = 0x4C495645

# gauge value of a location record that has only tombstones
COUNT_INCREMENT_PER_UNREGISTERED_AOR: Final = 1 << 24

SHIFT_FROM_SLOT_LINK_TO_FILE_OFFSET: Final = 5  # a reference is a file offset in units of 32 bytes
PAGE_BYTES: Final = 65_536
FREE_LISTS_PER_SIZE_CLASS: Final = 4
MAX_CHAIN_LENGTH: Final = 4_096

SLOT_SIZES: Final = tuple(
    [128] + [(1 << power) // 4 * (4 + quarter) for power in range(7, 16) for quarter in (1, 2, 3, 4)]
)

TABLE_LAYOUT_DESCRIPTION: Final = (
    f"slot {SLOT_HEADER_BYTES}: generation next state checksum hash payload_length units "
    f"key_length expires_at; ref >> {SHIFT_FROM_SLOT_LINK_TO_FILE_OFFSET}; page {PAGE_BYTES}; "
    f"lists {FREE_LISTS_PER_SIZE_CLASS}; sizes "
    f"{SLOT_SIZES}; "
    f"line {CACHE_LINE_BYTES}: lock {LOCK_BYTES} then epoch count units, or head"
)
_MAX_LOCK_STRIPES: Final = 1_024
_MIN_TABLE_PAGES: Final = 32  # minimum for existing files; new tables get more


class FileHeader(NamedTuple):
    """The parsed header of a shared file, including whether it was closed cleanly."""

    sizes_and_offsets: tuple[int, ...]
    hash_seed: int
    created_at: int
    boot_id: bytes
    was_closed_cleanly: bool
    times_opened: int


class TableRecoveryResult(NamedTuple):
    """The result of table recovery: records kept, corrupt records dropped, slots freed."""

    records: int
    dropped: int
    freed: int
    was_clean: bool
    same_boot: bool


class TableCheckReport(NamedTuple):
    """The result of a consistency check of a table file."""

    kind: str
    record_count: int
    total_item_count: int
    free_slots: int
    leaked_slots: int
    total_slots: int
    used_bytes: int
    capacity: int
    is_file_in_use: bool
    errors: list[str]

    @property
    def ok(self) -> bool:
        """True if the table is undamaged and every slot is accounted for."""
        return not self.errors

    def record_and_slot_counts_by_label(self) -> dict[str, int]:
        """Return the checked table's record and slot counts as a dict, keyed by the labels that the operator sees."""
        counts = {"records": self.record_count}
        if self.kind == "location":
            removed, contacts = divmod(self.total_item_count, COUNT_INCREMENT_PER_UNREGISTERED_AOR)
            counts = {"users": self.record_count - removed, "contacts": contacts, "removed users": removed}
        return {
            **counts,
            "free": self.free_slots,
            "leaked": self.leaked_slots,
            "slots": self.total_slots,
            "used bytes": self.used_bytes,
            "capacity": self.capacity,
        }


def compute_table_layout(capacity: int, bytes_per_record: int) -> tuple[tuple[int, ...], int]:
    """Compute the layout of a hash table file for `capacity` records.

    Return the geometry (the counts and offsets stored in the file header) and the file size, which
    stays within `capacity * bytes_per_record` bytes.
    """
    buckets = 64
    while buckets < capacity:
        buckets *= 2
    stripes = min(_MAX_LOCK_STRIPES, buckets)
    stripes_at = HEADER_BYTES
    lists_at = stripes_at + stripes * CACHE_LINE_BYTES
    buckets_at = lists_at + len(SLOT_SIZES) * FREE_LISTS_PER_SIZE_CLASS * CACHE_LINE_BYTES
    table_at = buckets_at + buckets * 4
    budget = capacity * bytes_per_record
    pages = max(_MIN_TABLE_PAGES, (budget - table_at - 4096) // (PAGE_BYTES + 4))
    pages_at = (table_at + pages * 4 + 4095) & ~4095
    size = pages_at + pages * PAGE_BYTES
    if capacity < 1 or size >> SHIFT_FROM_SLOT_LINK_TO_FILE_OFFSET > 0xFFFFFFFF:
        raise ShmError(f"invalid table size: {capacity} records of {bytes_per_record} bytes")
    return (
        (capacity, buckets, stripes, pages, stripes_at, lists_at, table_at, buckets_at, pages_at)
        + (bytes_per_record,)
        + (0,) * 6
    ), size


def allocate_shared_file(path: str | None, size: int) -> Arena:
    """Allocate a new shared file, or anonymous shared memory if `path` is None."""
    return Arena.anonymous(size) if path is None else Arena.create(path, size)


def write_file_header(
    arena: Arena,
    file_type: bytes,
    layout_version: str,
    geometry: tuple[int, ...],
    *,
    seed: int = 0,
    boot_id: bytes = b"",
    created_at: int = 0,
) -> None:
    """Write the header of a new shared memory file.

    The magic number and the checksum are written last, so that an incomplete file is rejected.

    Args:
        arena: The mapped file.
        file_type: The type of the file, such as b"location".
        layout_version: A description of the file format. Its hash is stored to detect a format
            change.
        geometry: The counts, sizes and offsets that a reader needs to find the file's parts.
        seed: The seed for hashing keys.
        boot_id: The machine's current boot ID.
        created_at: The creation time.
    """
    arena.put_u32(8, _HEADER_VERSION)
    arena.put(_FILE_KIND_OFFSET, file_type.ljust(16, b"\0"))
    arena.put_u64(_LAYOUT_HASH_OFFSET, hash64(layout_version.encode(), _HEADER_VERSION))
    arena.put_u64(_FILE_SIZE_OFFSET, arena.size)
    arena.put_u64(_CREATION_TIME_OFFSET, created_at)
    arena.put_u64(_HASH_SEED_OFFSET, seed)
    for index, value in enumerate(geometry):
        arena.put_u64(_SIZES_AND_OFFSETS_START + 8 * index, value)
    set_boot_id(arena, boot_id)
    arena.put(0, _FILE_MAGIC)
    arena.put_u64(_HEADER_CHECKSUM_OFFSET, arena.hash_range(0, _HEADER_CHECKSUM_OFFSET, _HEADER_VERSION))


def read_shared_file_header(arena: Arena, expected_file_kind: bytes, expected_record_layout: str) -> FileHeader:
    """Validate and return a file's header; raise ShmError with the reason if it is unusable."""
    path = arena.path
    if arena.size < HEADER_BYTES or arena.copy(0, 8) != _FILE_MAGIC:
        raise ShmError(f"{path} is not a sipherd shared file")
    is_intact = arena.u64(_HEADER_CHECKSUM_OFFSET) == arena.hash_range(0, _HEADER_CHECKSUM_OFFSET, arena.u32(8))
    if arena.u32(8) != _HEADER_VERSION:
        error_class = OtherLayout if is_intact else ShmError
        raise error_class(f"{path} has layout version {arena.u32(8)}, this program needs {_HEADER_VERSION}")
    if not is_intact:
        raise ShmError(f"{path} has a damaged header: its checksum is wrong")
    if arena.copy(_FILE_KIND_OFFSET, 16).rstrip(b"\0") != expected_file_kind:
        raise ShmError(f"{path} is not a {expected_file_kind.decode()} file")
    if arena.u64(_LAYOUT_HASH_OFFSET) != hash64(expected_record_layout.encode(), _HEADER_VERSION):
        raise OtherLayout(f"{path} was written by a program with another record layout")
    if arena.u64(_FILE_SIZE_OFFSET) != arena.size:
        raise ShmError(f"{path} has {arena.size} bytes instead of {arena.u64(_FILE_SIZE_OFFSET)}")
    offsets = range(_SIZES_AND_OFFSETS_START, _SIZES_AND_OFFSETS_START + 8 * _SIZES_AND_OFFSETS_FIELD_COUNT, 8)
    return FileHeader(
        sizes_and_offsets=tuple(arena.u64(offset) for offset in offsets),
        hash_seed=arena.u64(_HASH_SEED_OFFSET),
        created_at=arena.u64(_CREATION_TIME_OFFSET),
        boot_id=arena.copy(_BOOT_ID_OFFSET, _BOOT_ID_BYTES).rstrip(b"\0"),
        was_closed_cleanly=arena.u32(_CLEAN_SHUTDOWN_OFFSET) == 1,
        times_opened=arena.u32(_TIMES_OPENED_OFFSET),
    )


def raise_if_file_header_invalid(arena: Arena, is_header_invalid: bool) -> None:
    """Raise ShmError, saying that the file's header is inconsistent, if `is_header_invalid` is True.

    This function compares nothing itself. The calling code checks the header against the file or
    against this program's layout, and passes the result.
    """
    if is_header_invalid:
        raise ShmError(f"{arena.path} has an inconsistent header")


def set_boot_id(arena: Arena, boot_id: bytes) -> None:
    """Store the machine's current boot ID in the header."""
    arena.put(_BOOT_ID_OFFSET, boot_id[:_BOOT_ID_BYTES].ljust(_BOOT_ID_BYTES, b"\0"))


def set_clean_shutdown_flag(arena: Arena, clean: bool) -> None:
    """Record in a shared file's header whether the file was closed cleanly.

    The flag is cleared when the file is opened for use, which also increments the header's count of
    openings.
    """
    arena.put_u32(_CLEAN_SHUTDOWN_OFFSET, 1 if clean else 0)
    if not clean:
        arena.put_u32(_TIMES_OPENED_OFFSET, (arena.u32(_TIMES_OPENED_OFFSET) + 1) & 0xFFFFFFFF)
