"""The prefix routing table, in a shared file that all processes read.

The rules in a file never change. They are stored in a hash table by group and prefix, so a
longest-prefix match needs one lookup per distinct prefix length. A small change makes a new file from the bytes of the
previous one. A removed record keeps its slot there, with an empty key, so that a search still passes it.

A rule can be limited to a recurring time window. For each distinct window, the file has one word
that says whether it applies now. The timekeeper process updates these words.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping

from proxy.errors import ShmError
from proxy.shm import layout
from proxy.shm.arena import Arena, hash64

_SHM_FILE_KIND = b"routes"
FILE_LAYOUT_DESCRIPTION = (
    "u32 holds for each time; u64 slots: hash at bit 32, place / 8 + 1; "
    "records: u32 key, u32 value, both padded to 8; text"
)
_HASH_SEED = 1
_MASK32 = 0xFFFFFFFF  # Cython would compile a literal this large to a Python int
_TIME_WINDOW_FLAGS_OFFSET = layout.HEADER_BYTES
_RECORD_HEADER_BYTES = 8
_MAX_PATCHED_LOAD_FACTOR = 0.6  # a new table has at most 0.5
MAX_PREFIX_DIGITS = 63  # maximum digits in a prefix


class RouteTable:
    """The routing rules and gateways from one load of the dynamic routing tables."""

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        geometry = layout.read_shared_file_header(arena, _SHM_FILE_KIND, FILE_LAYOUT_DESCRIPTION).sizes_and_offsets
        _, self._bucket_count, self._buckets_offset, self._records_offset = geometry[:4]
        self._metadata_offset, self._metadata_size_bytes, self._used_prefix_lengths_bitmap = geometry[4:7]
        if self._metadata_offset + self._metadata_size_bytes > arena.size:
            raise ShmError(f"{arena.path} has an inconsistent header")

    @staticmethod
    def create_table_file(
        path: str | None, rules: Mapping[tuple[int, bytes], bytes], time_condition_count: int, extra_data: bytes
    ) -> RouteTable:
        """Create the shared file that holds the prefix routing rules, and return it as a table.

        Args:
            path: The file to create, or None to use anonymous memory.
            rules: The encoded rules by (routing group, number prefix).
            time_condition_count: The number of time windows that the rules refer to. All start as
                active.
            extra_data: Opaque bytes to store in the file; `encoded_metadata` returns them.
        """
        count = 8
        while count < 2 * len(rules):
            count *= 2
        return _write_table_file(
            path, array("Q", bytes(8 * count)), bytearray(), 0, rules, time_condition_count, extra_data
        )

    def has_room_for(self, rule_count: int) -> bool:
        """Return True if `create_patched_file` can add so many records without making lookups slow."""
        used_count = self._bucket_count - self._copy_slots().count(0)
        return used_count + rule_count <= _MAX_PATCHED_LOAD_FACTOR * self._bucket_count

    def create_patched_file(
        self,
        path: str | None,
        removed_keys: Iterable[tuple[int, bytes]],
        rules: Mapping[tuple[int, bytes], bytes],
        time_condition_count: int,
        extra_data: bytes,
    ) -> RouteTable:
        """Create a table like `create_table_file`, which also has this one's rules except those of `removed_keys`.

        The keys of `rules` that this table has must be among the removed ones. Check `has_room_for` first.
        """
        slots = self._copy_slots()
        records = bytearray(self.arena.copy(self._records_offset, self._metadata_offset - self._records_offset))
        for group, prefix in removed_keys:
            _remove_record(slots, records, _prefix_key(group, prefix))
        lengths = self._used_prefix_lengths_bitmap
        return _write_table_file(path, slots, records, lengths, rules, time_condition_count, extra_data)

    def _copy_slots(self) -> array[int]:
        return array("Q", self.arena.copy(self._buckets_offset, 8 * self._bucket_count))

    @property
    def encoded_metadata(self) -> bytes:
        """The opaque bytes that the creator of the routing table file has stored beside the prefix rules."""
        return self.arena.copy(self._metadata_offset, self._metadata_size_bytes)

    def matching_prefixes(self, group: int, number: bytes) -> list[tuple[bytes, bytes]]:
        """Return (prefix, encoded rules) for each prefix of the dialled `number` that has routing
        rules in the routing group `group`, longest prefix first.
        """
        matches = []
        for length in range(min(len(number), MAX_PREFIX_DIGITS), -1, -1):
            if self._used_prefix_lengths_bitmap >> length & 1:
                value = self.lookup_prefix(group, number[:length])
                if value is not None:
                    matches.append((number[:length], value))
        return matches

    def lookup_prefix(self, group: int, prefix: bytes) -> bytes | None:
        """Return the encoded routing rules for exactly this group and number prefix, or None."""
        key = _prefix_key(group, prefix)
        key_hash = hash64(key, _HASH_SEED)
        index = key_hash % self._bucket_count
        while bucket := self.arena.u64(self._buckets_offset + 8 * index):
            if bucket >> 32 == key_hash >> 32:
                offset = self._records_offset + 8 * ((bucket & _MASK32) - 1)
                length = self.arena.u32(offset)
                if length == len(key) and self.arena.equals(offset + _RECORD_HEADER_BYTES, key):
                    return self.arena.copy(offset + _RECORD_HEADER_BYTES + length, self.arena.u32(offset + 4))
            index = (index + 1) % self._bucket_count
        return None

    def is_time_window_active(self, index: int) -> bool:
        """Return True if the time window of a routing rule applies now; `index` is the window's index."""
        return self.arena.u32(_TIME_WINDOW_FLAGS_OFFSET + 4 * index) != 0

    def set_time_window_active(self, index: int, is_active: bool) -> None:
        """Record whether the time window of a routing rule applies now; `index` is the window's index.

        Once the file is published, only `timekeeper` calls this. The other processes only read the result.
        """
        self.arena.put_u32(_TIME_WINDOW_FLAGS_OFFSET + 4 * index, is_active)


def _prefix_key(group: int, prefix: bytes) -> bytes:
    return b"%d %b" % (group, prefix)


def _remove_record(slots: array[int], records: bytearray, key: bytes) -> None:
    index = hash64(key, _HASH_SEED) % len(slots)
    while slots[index]:
        offset = 8 * ((slots[index] & _MASK32) - 1)
        has_length = records.startswith(len(key).to_bytes(4, "little"), offset)
        if has_length and records.startswith(key, offset + _RECORD_HEADER_BYTES):
            records[offset : offset + 4] = bytes(4)
        index = (index + 1) % len(slots)


def _write_table_file(
    path: str | None,
    slots: array[int],
    records: bytearray,
    lengths_bitmap: int,
    rules: Mapping[tuple[int, bytes], bytes],
    time_condition_count: int,
    extra_data: bytes,
) -> RouteTable:
    """Add rules to a table's slots and records, and write the result."""
    count = len(slots)
    lengths: set[int] = set()
    for (group, prefix), value in rules.items():
        key = _prefix_key(group, prefix)
        key_hash = hash64(key, _HASH_SEED)
        index = key_hash % count
        while slots[index]:
            index = (index + 1) % count
        slots[index] = key_hash >> 32 << 32 | len(records) // 8 + 1
        head = len(key).to_bytes(4, "little") + len(value).to_bytes(4, "little")
        records += head + key + value + bytes((8 - (len(key) + len(value)) % 8) % 8)
        lengths.add(len(prefix))
    for length in lengths:
        lengths_bitmap |= 1 << length
    slots_at = _TIME_WINDOW_FLAGS_OFFSET + (4 * time_condition_count + 7) // 8 * 8
    records_at = slots_at + 8 * count
    text_at = records_at + len(records)
    size = text_at + len(extra_data) + 8
    arena = Arena.anonymous(size) if path is None else Arena.create(path, size)
    for number in range(time_condition_count):
        arena.put_u32(_TIME_WINDOW_FLAGS_OFFSET + 4 * number, 1)
    arena.put(slots_at, slots.tobytes())
    arena.put(records_at, bytes(records))
    arena.put(text_at, extra_data)
    geometry = (time_condition_count, count, slots_at, records_at, text_at, len(extra_data), lengths_bitmap)
    layout.write_file_header(arena, _SHM_FILE_KIND, FILE_LAYOUT_DESCRIPTION, geometry)
    return RouteTable(arena)
