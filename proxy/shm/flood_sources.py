"""The flood guard's shared table of per-source datagram counts and bans.

Each hash bucket has four slots, and all processes update them by compare-and-swap only. A crash
loses at most a count.

A new source in a full bucket evicts another source. A source that has sent nothing in the current
sampling interval is evicted first, and otherwise the source with the lowest count. If all four
sources are banned, the one whose ban ends first is evicted; a banned source is never evicted
otherwise.

Layout: a power-of-two number of buckets from offset 4096. A slot has 32 bytes: u64 source, u32
interval number, u32 count, u48 ban expiry in ms, u16 hash of the banned source, u64 0. The ban and
count are cleared before a slot is reassigned. If a slow process writes a ban into a reassigned
slot, the hash does not match and the ban has no effect.
"""

from __future__ import annotations

from proxy.errors import ShmError
from proxy.shm import layout
from proxy.shm.arena import Arena

FILE_TYPE_TAG = b"sources"
FILE_LAYOUT_DESCRIPTION = "sets of 4: source u64, unit u32 count u32, ban u48 ms and u16 of its source, u64 0"

VERDICT_SOURCE_ALLOWED = 0
VERDICT_SOURCE_OVER_LIMIT = 1  # the source has just exceeded the limit; the caller decides on a ban
VERDICT_SOURCE_BANNED = 2
VERDICT_FLAG_TABLE_ENTRY_EVICTED = 4  # flag: another active source was evicted

_VERDICT_SOURCE_ALLOWED = VERDICT_SOURCE_ALLOWED
_VERDICT_SOURCE_OVER_LIMIT = VERDICT_SOURCE_OVER_LIMIT
_VERDICT_SOURCE_BANNED = VERDICT_SOURCE_BANNED
_VERDICT_FLAG_TABLE_ENTRY_EVICTED = VERDICT_FLAG_TABLE_ENTRY_EVICTED
_SLOTS_PER_BUCKET = 4
_SLOT_BYTES = 32
_BUCKET_BYTES = _SLOTS_PER_BUCKET * _SLOT_BYTES
_BUCKETS_OFFSET = layout.HEADER_BYTES
_DATAGRAM_COUNT_OFFSET = 8
_BAN_EXPIRY_OFFSET = 16
_MASK32 = 0xFFFFFFFF
_SOURCE_HASH_MASK = 0xFFFF
_MAX_CAS_ATTEMPTS = 16
_HASH_MULTIPLIER = 0x9E3779B97F4A7C15
_MASK64 = 0xFFFFFFFFFFFFFFFF
_BANNED_SOURCE_EVICTION_COST = 1 << 32


class FloodSourceTable:
    """The shared table of datagram counts and bans per source address.

    Times are in monotonic milliseconds. A source may send `max_datagrams_per_interval` datagrams
    per `sampling_interval_ms` ms.
    """

    def __init__(
        self, arena: Arena, bucket_count: int, seed: int, sampling_interval_ms: int, max_datagrams_per_interval: int
    ) -> None:
        self.arena = arena
        self.bucket_count = bucket_count
        self.seed = seed
        self.sampling_interval_ms = sampling_interval_ms
        self.max_datagrams_per_interval = max_datagrams_per_interval

    @staticmethod
    def create(
        path: str | None, capacity: int, *, sampling_interval_ms: int, max_datagrams_per_interval: int, seed: int = 0
    ) -> FloodSourceTable:
        """Create an empty table for `capacity` sources, rounded up to a power of two."""
        if capacity < 1 or sampling_interval_ms < 1 or max_datagrams_per_interval < 1:
            raise ShmError("flood table: the capacity, interval and limit must be positive")
        bucket_count = 16
        while bucket_count * _SLOTS_PER_BUCKET < capacity:
            bucket_count *= 2
        size = _BUCKETS_OFFSET + bucket_count * _BUCKET_BYTES
        arena = layout.allocate_shared_file(path, size)
        layout.write_file_header(
            arena,
            FILE_TYPE_TAG,
            FILE_LAYOUT_DESCRIPTION,
            (bucket_count, sampling_interval_ms, max_datagrams_per_interval),
            seed=seed,
        )
        return FloodSourceTable(arena, bucket_count, seed, sampling_interval_ms, max_datagrams_per_interval)

    @staticmethod
    def from_shared_memory(arena: Arena) -> FloodSourceTable:
        """Open the flood table that already exists in the shared memory `arena`, without modifying it."""
        header = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION)
        bucket_count, interval_ms, limit = header.sizes_and_offsets[:3]
        layout.raise_if_file_header_invalid(
            arena,
            _BUCKETS_OFFSET + bucket_count * _BUCKET_BYTES != arena.size
            or interval_ms < 1
            or bucket_count & (bucket_count - 1) != 0,
        )
        return FloodSourceTable(arena, bucket_count, header.hash_seed, interval_ms, limit)

    def count_datagram(self, source: int, now_ms: int) -> int:
        """Count a datagram from `source` and return the flood guard's verdict.

        The source is within its rate (`VERDICT_SOURCE_ALLOWED`), has exceeded it
        (`VERDICT_SOURCE_OVER_LIMIT`) or is banned. The flag `VERDICT_FLAG_TABLE_ENTRY_EVICTED` is
        added if another source had to be evicted from the table.
        """
        bucket_offset = self._bucket_offset_for_source(source)
        offset = bucket_offset
        for _ in range(_SLOTS_PER_BUCKET):
            if self.arena.u64(offset) == source:
                if self._is_banned(offset, source, now_ms):
                    return _VERDICT_SOURCE_BANNED
                return (
                    _VERDICT_SOURCE_OVER_LIMIT
                    if self._increment_datagram_count(offset, now_ms // self.sampling_interval_ms)
                    == self.max_datagrams_per_interval + 1
                    else _VERDICT_SOURCE_ALLOWED
                )
            offset += _SLOT_BYTES
        return self._insert_source(bucket_offset, source, now_ms)

    def _insert_source(self, bucket_offset: int, source: int, now_ms: int) -> int:
        interval_number = (now_ms // self.sampling_interval_ms) & _MASK32
        lowest_cost = _MASK64
        offset = victim_offset = bucket_offset
        for _ in range(_SLOTS_PER_BUCKET):
            cost = self._eviction_cost(offset, interval_number, now_ms)
            if cost < lowest_cost:
                lowest_cost = cost
                victim_offset = offset
            offset += _SLOT_BYTES
        ban = self.arena.u64(victim_offset + _BAN_EXPIRY_OFFSET)
        evicted = self.arena.u64(victim_offset)
        if evicted != source:  # otherwise another process just added it and may have banned it
            # keeps a newer ban
            self.arena.compare_swap_u64(victim_offset + _BAN_EXPIRY_OFFSET, ban, 0)
            self.arena.put_u64(victim_offset + _DATAGRAM_COUNT_OFFSET, 0)
        if self.arena.compare_swap_u64(victim_offset, evicted, source):
            self._increment_datagram_count(victim_offset, interval_number)
        return _VERDICT_SOURCE_ALLOWED if lowest_cost == 0 else _VERDICT_FLAG_TABLE_ENTRY_EVICTED

    def _eviction_cost(self, offset: int, interval_number: int, now_ms: int) -> int:
        """Return a score for how important it is to keep the source in the slot at `offset`.

        When a bucket is full, the source with the lowest score is evicted. The score is the
        source's datagram count in the current sampling interval, `interval_number`, or 0 for an
        unused slot. A banned source scores higher than any count.
        """
        source = self.arena.u64(offset)
        if source == 0:
            return 0
        if self._is_banned(offset, source, now_ms):
            return _BANNED_SOURCE_EVICTION_COST + (self.arena.u64(offset + _BAN_EXPIRY_OFFSET) >> 16)
        counter = self.arena.u64(offset + _DATAGRAM_COUNT_OFFSET)
        return counter & _MASK32 if counter >> 32 == interval_number else 0

    def _increment_datagram_count(self, offset: int, interval_number: int) -> int:
        """Count one datagram for the source address in the slot at `offset`.

        `interval_number` identifies the current sampling interval. Return the new count, or 0 if
        concurrent updates by other processes prevented the increment.
        """
        interval_number &= _MASK32
        for _ in range(_MAX_CAS_ATTEMPTS):
            counter = self.arena.u64(offset + _DATAGRAM_COUNT_OFFSET)
            new_counter = counter + 1 if counter >> 32 == interval_number else interval_number << 32 | 1
            if self.arena.compare_swap_u64(offset + _DATAGRAM_COUNT_OFFSET, counter, new_counter):
                return new_counter & _MASK32
        return 0

    def _is_banned(self, offset: int, source: int, now_ms: int) -> bool:
        ban = self.arena.u64(offset + _BAN_EXPIRY_OFFSET)
        return ban != 0 and ban & _SOURCE_HASH_MASK == self._source_hash16(source) and now_ms < ban >> 16

    def _bucket_offset_for_source(self, source: int) -> int:
        mixed = ((source ^ self.seed) * _HASH_MULTIPLIER) & _MASK64
        return _BUCKETS_OFFSET + ((mixed >> 32) & (self.bucket_count - 1)) * _BUCKET_BYTES

    def _source_hash16(self, source: int) -> int:
        """Return a 16-bit hash of a source address, which is stored with its ban.

        Slots are reused, so the hash prevents a ban from applying to another address in the same
        slot.
        """
        return ((((source ^ self.seed) * _HASH_MULTIPLIER) & _MASK64) >> 8) & _SOURCE_HASH_MASK

    def _find_slot(self, source: int) -> int:
        offset = self._bucket_offset_for_source(source)
        for _ in range(_SLOTS_PER_BUCKET):
            if self.arena.u64(offset) == source:
                return offset
            offset += _SLOT_BYTES
        return 0

    def ban(self, source: int, until_ms: int) -> bool:
        """Ban a source address until `until_ms`; return False if it is not in the flood table."""
        offset = self._find_slot(source)
        if offset:
            self.arena.put_u64(offset + _BAN_EXPIRY_OFFSET, until_ms << 16 | self._source_hash16(source))
            # reset the count, so that the limit can trigger again in this interval
            self.arena.put_u64(offset + _DATAGRAM_COUNT_OFFSET, 0)
        return offset != 0

    def insert_and_ban(self, source: int, until_ms: int, now_ms: int) -> bool:
        """Ban a source address until `until_ms`, first adding it to the flood table if necessary.

        Return False if another process took its slot in the meantime, so that no ban was stored.
        """
        if self._find_slot(source) == 0:
            self._insert_source(self._bucket_offset_for_source(source), source, now_ms)
        return self.ban(source, until_ms)

    def lift_ban(self, source: int, now_ms: int) -> bool:
        """Lift a source's ban and reset its count; return False if it is not banned."""
        offset = self._find_slot(source)
        if offset == 0 or not self._is_banned(offset, source, now_ms):
            return False
        self.arena.put_u64(offset + _DATAGRAM_COUNT_OFFSET, 0)
        self.arena.put_u64(offset + _BAN_EXPIRY_OFFSET, 0)
        return True

    def list_bans(self, now_ms: int) -> list[tuple[int, int]]:
        """Return (source, remaining ms) for every banned source."""
        bans = []
        for offset in range(_BUCKETS_OFFSET, _BUCKETS_OFFSET + self.bucket_count * _BUCKET_BYTES, _SLOT_BYTES):
            source = self.arena.u64(offset)
            if source != 0 and self._is_banned(offset, source, now_ms):
                bans.append((source, (self.arena.u64(offset + _BAN_EXPIRY_OFFSET) >> 16) - now_ms))
        return bans
