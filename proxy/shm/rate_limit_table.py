"""Rate limiters whose request counts are in shared memory, so that all processes share them. As in
OpenSIPS, a named rate limiter is called a pipe.

A counter is one word that holds a u32 count and a u32 epoch, the number of the time interval that
the count belongs to. A word from an earlier interval counts as zero. The word changes only by
compare-and-swap, so a rate limit check takes no lock and a crash needs no repair.

A check increments the counter first and reads the pipe's total afterwards. If the total exceeds the
limit, it undoes its increment. The last of several concurrent checks sees all increments, so
together they never admit too many requests. Only creating and removing a pipe takes the robust
lock.
"""

from __future__ import annotations

from proxy.errors import LockTimeout
from proxy.limits import algorithms, bounds
from proxy.limits.rates import is_in_sampled_fraction, sliding_window_count
from proxy.shm import layout, rate_limit_layout
from proxy.shm.arena import Arena, hash64
from proxy.shm.rate_limit_index import RateLimitHashIndex
from proxy.shm.rate_limit_layout import RateLimitIntervals

REQUEST_REJECTED = 0
REQUEST_ADMITTED = 1
PIPE_TABLE_FULL = 2

_TAILDROP_ALGORITHM = algorithms.ALGORITHM_TAILDROP
_RED_ALGORITHM = algorithms.ALGORITHM_RED
_SLIDING_WINDOW_ALGORITHM = algorithms.ALGORITHM_SLOT_BASED_TAILDROP
_NETWORK_LOAD_ALGORITHM = algorithms.ALGORITHM_NETWORK_LOAD
_PER_SECOND_ALGORITHM = algorithms.ALGORITHM_SLIDING_WINDOW_1S
_MAX_PIPE_NAME_BYTES = bounds.MAX_RATE_LIMIT_NAME_BYTES
_MAX_PEERS_PER_PIPE = bounds.MAX_RATE_LIMIT_PEER_NODES
_MAX_RATE_LIMIT = 0xFFFFFFFF
_MASK32 = 0xFFFFFFFF
_MAX_CLOCK_SKEW_INTERVALS = 1_024  # epochs by which another process's clock may be ahead
# compare-and-swap attempts; each failure means another process succeeded
_MAX_CAS_ATTEMPTS = 10_000
_MAX_LOAD_SAMPLE_AGE_MS = 5_000  # older load and queue samples are ignored
_LAST_USE_TIME_RESOLUTION_MS = 1_000  # resolution of a pipe's last-use time
_PEER_REPORT_TTL_DECISECONDS = 100  # lifetime of a peer's count unless it is refreshed
_MAX_TIME_SLOT_MS_FOR_PER_SECOND_LIMIT = 200  # maximum slot length for the SECOND algorithm
_MAX_EVICTION_SCAN_ENTRIES = 64  # entries examined when searching for one to evict
_LOCK_TIMEOUT_NS = 500_000

_LOCK_OFFSET = rate_limit_layout.LOCK_OFFSET
_HASH_INDEX_OFFSET = rate_limit_layout.HASH_INDEX_OFFSET
_DELETED_HASH_SLOT_MARKER = rate_limit_layout.DELETED_HASH_SLOT_MARKER
_RECEIVE_QUEUE_BYTES_OFFSET = rate_limit_layout.RECEIVE_QUEUE_BYTES_OFFSET
_LOAD_SAMPLE_TIME_OFFSET = rate_limit_layout.LOAD_SAMPLE_TIME_OFFSET
_PIPE_COUNT_OFFSET = rate_limit_layout.PIPE_COUNT_OFFSET
_NEXT_FREE_ENTRY_HINT_OFFSET = rate_limit_layout.NEXT_FREE_ENTRY_HINT_OFFSET
_PIPE_NAME_LENGTH_OFFSET = rate_limit_layout.PIPE_NAME_LENGTH_OFFSET
_RATE_LIMIT_ALGORITHM_OFFSET = rate_limit_layout.RATE_LIMIT_ALGORITHM_OFFSET
_DROP_RATE_OFFSET = rate_limit_layout.DROP_RATE_OFFSET
_RATE_LIMIT_OFFSET = rate_limit_layout.RATE_LIMIT_OFFSET
_LAST_USE_TIME_OFFSET = rate_limit_layout.LAST_USE_TIME_OFFSET
_IS_PIPE_FROM_CONFIG_OFFSET = rate_limit_layout.IS_PIPE_FROM_CONFIG_OFFSET
_STORED_PEER_REPORT_COUNT_OFFSET = rate_limit_layout.STORED_PEER_REPORT_COUNT_OFFSET
_PIPE_NAME_OFFSET = rate_limit_layout.PIPE_NAME_OFFSET
_OFFERED_REQUEST_COUNTS_OFFSET = rate_limit_layout.OFFERED_REQUEST_COUNTS_OFFSET
_ADMITTED_REQUEST_COUNTS_OFFSET = rate_limit_layout.ADMITTED_REQUEST_COUNTS_OFFSET
_PEER_REQUEST_COUNTS_OFFSET = rate_limit_layout.PEER_REQUEST_COUNTS_OFFSET
_BYTES_PER_PEER_REPORT = rate_limit_layout.BYTES_PER_PEER_REPORT
_REQUESTS_PER_TIME_SLOT_OFFSET = rate_limit_layout.REQUESTS_PER_TIME_SLOT_OFFSET


class RateLimitTable:
    """The shared rate limiters (pipes) of one node. Times are system-wide monotonic ms."""

    def __init__(self, arena: Arena, capacity: int, timing_settings: RateLimitIntervals, hash_seed: int) -> None:
        geometry = rate_limit_layout.compute_rate_limit_file_layout(capacity, timing_settings)
        self.arena = arena
        self.timing_settings = timing_settings
        self.capacity = capacity
        self.hash_index_slot_count = geometry.hash_index_slot_count
        self.entries_offset = geometry.entries_offset
        self.entry_bytes = geometry.entry_bytes
        self.hash_seed = hash_seed
        self._counting_interval_ms = timing_settings.counting_interval_ms
        self._time_slot_length_ms = timing_settings.time_slot_length_ms
        self._time_slots_per_window = timing_settings.time_slots_per_window
        self._time_slots_per_pipe = timing_settings.window_slots_per_limiter
        self._is_limit_per_counting_interval = timing_settings.is_limit_per_interval_not_second
        self._request_count_lifetime_ms = max(
            2 * timing_settings.counting_interval_ms,
            timing_settings.window_size_ms + timing_settings.time_slot_length_ms,
        )
        arena.lock_wait_ns = _LOCK_TIMEOUT_NS

    @staticmethod
    def create(path: str | None, capacity: int, timing: RateLimitIntervals, *, seed: int = 0) -> RateLimitTable:
        """Create an empty table for up to `capacity` rate limiters (pipes). It is in anonymous
        shared memory if `path` is None.
        """
        geometry = rate_limit_layout.compute_rate_limit_file_layout(capacity, timing)
        arena = layout.allocate_shared_file(path, geometry.file_bytes)
        arena.init_lock(_LOCK_OFFSET)
        header_fields = (capacity, *map(int, timing))
        layout.write_file_header(
            arena, rate_limit_layout.FILE_TYPE_TAG, rate_limit_layout.FILE_LAYOUT_DESCRIPTION, header_fields, seed=seed
        )
        return RateLimitTable(arena, capacity, timing, seed)

    @staticmethod
    def from_shared_memory(arena: Arena) -> RateLimitTable:
        """Attach to the rate limit table in an existing shared memory mapping, without modifying it."""
        header = layout.read_shared_file_header(
            arena, rate_limit_layout.FILE_TYPE_TAG, rate_limit_layout.FILE_LAYOUT_DESCRIPTION
        )
        geometry = header.sizes_and_offsets
        timing = RateLimitIntervals(geometry[1], geometry[2], geometry[3], bool(geometry[4]), geometry[5])
        layout.raise_if_file_header_invalid(
            arena, rate_limit_layout.compute_rate_limit_file_layout(geometry[0], timing).file_bytes != arena.size
        )
        return RateLimitTable(arena, geometry[0], timing, header.hash_seed)

    # -- admission ----------------------------------------------------------------------------

    def check_request(self, name: bytes, limit: int, algorithm: int, now_ms: int) -> int:
        """Check one request against a rate limit (pipe), which is created if it does not exist.

        Return `REQUEST_ADMITTED` if the request is within the limit and `REQUEST_REJECTED` if not.
        `PIPE_TABLE_FULL` means that the pipe could not be created.
        """
        offset = self.find_limiter_offset(name)
        if offset == 0:
            offset = self.find_or_create_limiter(name, limit, algorithm, now_ms)
            if offset == 0:
                return PIPE_TABLE_FULL
        self._update_limit_and_last_use(offset, limit, algorithm, now_ms)
        if algorithm in (_SLIDING_WINDOW_ALGORITHM, _PER_SECOND_ALGORITHM):
            return self._check_sliding_window(offset, self._remaining_quota(offset, limit, now_ms), algorithm, now_ms)
        if algorithm == _TAILDROP_ALGORITHM:
            return self._check_taildrop(
                offset, self._remaining_quota(offset, self.requests_allowed_per_interval(limit), now_ms), now_ms
            )
        if algorithm == _RED_ALGORITHM:
            return self._check_red(
                offset, self._remaining_quota(offset, self.requests_allowed_per_interval(limit), now_ms), now_ms
            )
        if self._has_fresh_load_sample(now_ms):
            if algorithm == _NETWORK_LOAD_ALGORITHM:
                if self.arena.u64(_RECEIVE_QUEUE_BYTES_OFFSET) > limit:
                    return REQUEST_REJECTED
            elif self._should_drop_for_cpu_load(offset, now_ms):
                return REQUEST_REJECTED
        self._increment_interval_counter(offset + _ADMITTED_REQUEST_COUNTS_OFFSET, now_ms // self._counting_interval_ms)
        return REQUEST_ADMITTED

    def requests_allowed_per_interval(self, limit: int) -> int:
        """Return the number of requests that a rate limit allows in one counting interval, whose
        length is the setting `timer_interval`.

        `limit` is per second, unless the setting `limit_per_interval` makes it per interval
        already.
        """
        allowed = limit if self._is_limit_per_counting_interval else limit * self._counting_interval_ms // 1_000
        return allowed if allowed < _MAX_RATE_LIMIT else _MAX_RATE_LIMIT

    def _check_sliding_window(self, offset: int, limit: int, algorithm: int, now_ms: int) -> int:
        if self.recently_admitted_count(offset, algorithm, now_ms) >= limit:
            return REQUEST_REJECTED
        if algorithm == _PER_SECOND_ALGORITHM:
            epoch = (now_ms // min(self._time_slot_length_ms, _MAX_TIME_SLOT_MS_FOR_PER_SECOND_LIMIT)) & _MASK32
        else:
            epoch = (now_ms // self._time_slot_length_ms) & _MASK32
        counter_offset = offset + _REQUESTS_PER_TIME_SLOT_OFFSET + 8 * (epoch % self._time_slots_per_pipe)
        self._increment_counter(counter_offset, epoch)
        if self.recently_admitted_count(offset, algorithm, now_ms) > limit:
            self._undo_increment(counter_offset, epoch)
            return REQUEST_REJECTED
        return REQUEST_ADMITTED

    def _admitted_in_last_second(self, offset: int, now_ms: int) -> int:
        """Return the number of requests that a rate limit pipe admitted in the last second.

        The oldest time slot lies only partly within that second, so it is counted in proportion.
        """
        period = min(self._time_slot_length_ms, _MAX_TIME_SLOT_MS_FOR_PER_SECOND_LIMIT)
        slots = (999 + period) // period
        epoch = now_ms // period
        oldest_epoch = (epoch - slots) & _MASK32
        oldest_count = self._read_counter(
            offset + _REQUESTS_PER_TIME_SLOT_OFFSET + 8 * (oldest_epoch % self._time_slots_per_pipe), oldest_epoch
        )
        if oldest_count != 0:
            oldest_count = (oldest_count * (period - now_ms % period) + period - 1) // period
        span = slots - 1 + _MAX_CLOCK_SKEW_INTERVALS
        return oldest_count + self.arena.sum_recent_counts(
            offset + _REQUESTS_PER_TIME_SLOT_OFFSET, self._time_slots_per_pipe, (oldest_epoch + 1) & _MASK32, span
        )

    def _check_taildrop(self, offset: int, limit: int, now_ms: int) -> int:
        epoch = now_ms // self._counting_interval_ms
        if self._sliding_window_count(offset + _ADMITTED_REQUEST_COUNTS_OFFSET, now_ms) >= limit:
            return REQUEST_REJECTED
        self._increment_interval_counter(offset + _ADMITTED_REQUEST_COUNTS_OFFSET, epoch)
        if self._sliding_window_count(offset + _ADMITTED_REQUEST_COUNTS_OFFSET, now_ms) > limit:
            self._undo_increment(offset + _ADMITTED_REQUEST_COUNTS_OFFSET + 8 * (epoch & 1), epoch & _MASK32)
            return REQUEST_REJECTED
        return REQUEST_ADMITTED

    def _check_red(self, offset: int, limit: int, now_ms: int) -> int:
        request_number = self._increment_interval_counter(
            offset + _OFFERED_REQUEST_COUNTS_OFFSET, now_ms // self._counting_interval_ms
        )
        offered = self._sliding_window_count(offset + _OFFERED_REQUEST_COUNTS_OFFSET, now_ms)
        if offered > limit and not is_in_sampled_fraction(request_number, limit, offered):
            return REQUEST_REJECTED
        return self._check_taildrop(offset, limit, now_ms)

    def _should_drop_for_cpu_load(self, offset: int, now_ms: int) -> bool:
        request_number = self._increment_interval_counter(
            offset + _OFFERED_REQUEST_COUNTS_OFFSET, now_ms // self._counting_interval_ms
        )
        return is_in_sampled_fraction(request_number, self.arena.u32(offset + _DROP_RATE_OFFSET), 10_000)

    def _has_fresh_load_sample(self, now_ms: int) -> bool:
        sampled_at = self.arena.u64(_LOAD_SAMPLE_TIME_OFFSET)
        return sampled_at != 0 and now_ms < sampled_at + _MAX_LOAD_SAMPLE_AGE_MS

    def recently_admitted_count(self, limiter_offset: int, algorithm: int, now_ms: int) -> int:
        """Return how many requests this node has recently let through one rate limiter (pipe).
        `limiter_offset` is the offset of the pipe's entry in the table.
        """
        if algorithm == _SLIDING_WINDOW_ALGORITHM:
            oldest_epoch = (now_ms // self._time_slot_length_ms - self._time_slots_per_window + 1) & _MASK32
            span = self._time_slots_per_window - 1 + _MAX_CLOCK_SKEW_INTERVALS
            return self.arena.sum_recent_counts(
                limiter_offset + _REQUESTS_PER_TIME_SLOT_OFFSET, self._time_slots_per_pipe, oldest_epoch, span
            )
        if algorithm == _PER_SECOND_ALGORITHM:
            return self._admitted_in_last_second(limiter_offset, now_ms)
        return self._sliding_window_count(limiter_offset + _ADMITTED_REQUEST_COUNTS_OFFSET, now_ms)

    def _remaining_quota(self, offset: int, limit: int, now_ms: int) -> int:
        """Return how much of a cluster-wide rate limit is left for this node.

        This is `limit` minus the requests that peer nodes have admitted, but at least 0.
        """
        peer_count = self.arena.u32(offset + _STORED_PEER_REPORT_COUNT_OFFSET)
        if peer_count == 0:
            return limit
        used = self._sum_peer_request_counts(offset, now_ms)
        return limit - used if used < limit else 0

    def _sum_peer_request_counts(self, offset: int, now_ms: int) -> int:
        """Return how many requests the peer nodes have recently admitted through a rate limit pipe.

        `offset` is the offset of the pipe's entry. Expired reports are ignored.
        """
        oldest = (now_ms // 100 - _PEER_REPORT_TTL_DECISECONDS) & _MASK32
        total = 0
        for index in range(_MAX_PEERS_PER_PIPE):
            counter = self.arena.u64(offset + _PEER_REQUEST_COUNTS_OFFSET + index * _BYTES_PER_PEER_REPORT + 16)
            if (
                counter != 0
                and ((counter >> 32) - oldest) & _MASK32 <= _PEER_REPORT_TTL_DECISECONDS + _MAX_CLOCK_SKEW_INTERVALS
            ):
                total += counter & _MASK32
        return total

    # -- counting -----------------------------------------------------------------------------

    def _increment_interval_counter(self, counters_offset: int, epoch: int) -> int:
        """Count a request in a rate limiter's current time interval and return the new count.

        `epoch` is the number of that interval. `counters_offset` is the offset of the two counters
        for the current and the previous interval.
        """
        return self._increment_counter(counters_offset + 8 * (epoch & 1), epoch & _MASK32)

    def _sliding_window_count(self, counters_offset: int, now_ms: int) -> int:
        """Estimate a rate limit pipe's request count in a sliding window that ends now and is one
        counting interval long (the setting `timer_interval`).

        `counters_offset` is the offset of the two counters for the current and the previous fixed
        interval.
        """
        epoch = now_ms // self._counting_interval_ms
        current = self._read_counter(counters_offset + 8 * (epoch & 1), epoch & _MASK32)
        previous = self._read_counter(counters_offset + 8 * ((epoch - 1) & 1), (epoch - 1) & _MASK32)
        return sliding_window_count(previous, current, now_ms % self._counting_interval_ms, self._counting_interval_ms)

    def _read_counter(self, offset: int, epoch: int) -> int:
        counter = self.arena.u64(offset)
        return counter & _MASK32 if ((counter >> 32) - epoch) & _MASK32 <= _MAX_CLOCK_SKEW_INTERVALS else 0

    def _increment_counter(self, offset: int, epoch: int) -> int:
        for _ in range(_MAX_CAS_ATTEMPTS):
            counter = self.arena.u64(offset)
            is_current = ((counter >> 32) - epoch) & _MASK32 <= _MAX_CLOCK_SKEW_INTERVALS
            new_counter = counter + 1 if is_current else (epoch << 32) | 1
            if self.arena.compare_swap_u64(offset, counter, new_counter):
                return new_counter & _MASK32
        raise LockTimeout(f"{self.arena.path}: too many concurrent changes to a counter")

    def _undo_increment(self, offset: int, epoch: int) -> int:
        for _ in range(_MAX_CAS_ATTEMPTS):
            counter = self.arena.u64(offset)
            if counter & _MASK32 == 0 or ((counter >> 32) - epoch) & _MASK32 > _MAX_CLOCK_SKEW_INTERVALS:
                return 0
            if self.arena.compare_swap_u64(offset, counter, counter - 1):
                return 0
        return 0  # the extra count expires with its slot

    def _update_limit_and_last_use(self, offset: int, limit: int, algorithm: int, now_ms: int) -> int:
        """Store the limit, algorithm and time of last use of a rate limiter (pipe).

        `offset` is the offset of its table entry. Only values that have changed are written.
        """
        if self.arena.u64(offset + _LAST_USE_TIME_OFFSET) + _LAST_USE_TIME_RESOLUTION_MS <= now_ms:
            self.arena.put_u64(offset + _LAST_USE_TIME_OFFSET, now_ms)
        if self.arena.u64(offset + _RATE_LIMIT_OFFSET) != limit:
            self.arena.put_u64(offset + _RATE_LIMIT_OFFSET, limit)
        if self.arena.u32(offset + _RATE_LIMIT_ALGORITHM_OFFSET) != algorithm:
            self.arena.put_u32(offset + _RATE_LIMIT_ALGORITHM_OFFSET, algorithm)
        return 0

    # -- lookup, creation and removal ---------------------------------------------------------

    def find_limiter_offset(self, name: bytes) -> int:
        """Return the offset of a rate limit pipe's entry, or 0 if it does not exist. Takes no lock."""
        if len(name) > _MAX_PIPE_NAME_BYTES:
            name = self._shorten_pipe_name(name)
        tag = self._find_in_hash_index(name)
        return 0 if tag < 0 else self._entry_offset((self.arena.u64(_HASH_INDEX_OFFSET + 8 * tag) & _MASK32) - 1)

    def _find_in_hash_index(self, name: bytes) -> int:
        name_hash = hash64(name, self.hash_seed)
        mask = self.hash_index_slot_count - 1
        index = (name_hash >> 32) & mask
        name_hash &= _MASK32
        for _ in range(self.hash_index_slot_count):
            index_entry = self.arena.u64(_HASH_INDEX_OFFSET + 8 * index)
            if index_entry == 0:
                return -1
            if index_entry >> 32 == name_hash and 0 < index_entry & _MASK32 <= self.capacity:
                offset = self._entry_offset((index_entry & _MASK32) - 1)
                if self.arena.u32(offset + _PIPE_NAME_LENGTH_OFFSET) == len(name) and self.arena.equals(
                    offset + _PIPE_NAME_OFFSET, name
                ):
                    return index
            index = (index + 1) & mask
        return -1

    def _entry_offset(self, entry_index: int) -> int:
        return self.entries_offset + entry_index * self.entry_bytes

    def _shorten_pipe_name(self, name: bytes) -> bytes:
        # Do not use the table's seed, because peer nodes identify the pipe by this name.
        return name[: _MAX_PIPE_NAME_BYTES - 17] + b"~%016x" % hash64(name, 0)

    def find_or_create_limiter(self, name: bytes, limit: int, algorithm: int, now_ms: int) -> int:
        """Return the offset of a rate limit pipe's entry, creating it if needed; 0 if that fails."""
        if len(name) > _MAX_PIPE_NAME_BYTES:
            name = self._shorten_pipe_name(name)
        if not self._lock():
            return 0
        try:
            offset = self.find_limiter_offset(name)
            if offset == 0:
                entry_index = self._find_free_entry(now_ms)
                if entry_index >= 0:
                    offset = self._init_entry(entry_index, name, limit, algorithm, now_ms)
            return offset
        finally:
            self.arena.unlock(_LOCK_OFFSET)

    def _init_entry(self, entry_index: int, name: bytes, limit: int, algorithm: int, now_ms: int) -> int:
        offset = self._entry_offset(entry_index)
        self.arena.zero(offset, self.entry_bytes)
        self.arena.put_u32(offset + _PIPE_NAME_LENGTH_OFFSET, len(name))
        self.arena.put(offset + _PIPE_NAME_OFFSET, name)
        self.arena.put_u64(offset + _RATE_LIMIT_OFFSET, limit)
        self.arena.put_u32(offset + _RATE_LIMIT_ALGORITHM_OFFSET, algorithm)
        self.arena.put_u64(offset + _LAST_USE_TIME_OFFSET, now_ms)
        self.arena.put_u32(offset, 1)
        name_hash = hash64(name, self.hash_seed)
        index = (name_hash >> 32) & (self.hash_index_slot_count - 1)
        while True:
            index_entry = self.arena.u64(_HASH_INDEX_OFFSET + 8 * index)
            if index_entry == 0 or index_entry & _MASK32 == _DELETED_HASH_SLOT_MARKER:
                break
            index = (index + 1) & (self.hash_index_slot_count - 1)
        tag = (name_hash & _MASK32) << 32 | (entry_index + 1)
        self.arena.put_u64(_HASH_INDEX_OFFSET + 8 * index, tag)  # commit point
        self.arena.put_u32(_PIPE_COUNT_OFFSET, self.arena.u32(_PIPE_COUNT_OFFSET) + 1)
        return offset

    def _find_free_entry(self, now_ms: int) -> int:
        """Return the index of an unused entry for a new rate limit pipe, or -1 if there is none.

        If the table is full, an idle pipe is evicted.
        """
        hint = self.arena.u32(_NEXT_FREE_ENTRY_HINT_OFFSET)
        entry_index = -1
        if self.arena.u32(_PIPE_COUNT_OFFSET) >= self.capacity:
            for step in range(min(_MAX_EVICTION_SCAN_ENTRIES, self.capacity)):
                candidate = (hint + step) % self.capacity
                if self._is_idle(self._entry_offset(candidate), now_ms, self._request_count_lifetime_ms):
                    self._remove_pipe(candidate)
                    entry_index = candidate
                    break
            else:
                self.arena.put_u32(_NEXT_FREE_ENTRY_HINT_OFFSET, (hint + _MAX_EVICTION_SCAN_ENTRIES) % self.capacity)
                return -1
        else:
            for step in range(self.capacity):
                candidate = (hint + step) % self.capacity
                if self.arena.u32(self._entry_offset(candidate)) == 0:
                    entry_index = candidate
                    break
        if entry_index >= 0:
            self.arena.put_u32(_NEXT_FREE_ENTRY_HINT_OFFSET, (entry_index + 1) % self.capacity)
        return entry_index

    def _is_idle(self, offset: int, now_ms: int, min_idle_ms: int) -> bool:
        if self.arena.u32(offset) == 0 or self.arena.u32(offset + _IS_PIPE_FROM_CONFIG_OFFSET) != 0:
            return False
        return self.arena.u64(offset + _LAST_USE_TIME_OFFSET) + _LAST_USE_TIME_RESOLUTION_MS + min_idle_ms <= now_ms

    def _remove_pipe(self, entry_index: int) -> int:
        """Remove a rate limiter (pipe) from the table and from the index of names.

        `entry_index` is its index in the table. The table's lock must be held.
        """
        offset = self._entry_offset(entry_index)
        length = self.arena.u32(offset + _PIPE_NAME_LENGTH_OFFSET)
        name = self.arena.copy(offset + _PIPE_NAME_OFFSET, min(length, _MAX_PIPE_NAME_BYTES))
        index = self._find_in_hash_index(name)
        if index >= 0:
            self.arena.put_u64(_HASH_INDEX_OFFSET + 8 * index, _DELETED_HASH_SLOT_MARKER)
            RateLimitHashIndex(
                self.arena, self.hash_index_slot_count, self.entries_offset, self.entry_bytes, self.hash_seed
            ).clear_deletion_markers(index)
            # a corrupt count may be 0
            self.arena.put_u32(_PIPE_COUNT_OFFSET, max(self.arena.u32(_PIPE_COUNT_OFFSET), 1) - 1)
        self.arena.put_u32(offset, 0)
        return 0

    def remove_idle_pipes(self, now_ms: int) -> int:
        """Remove the rate limit pipes that have been unused for longer than the setting
        `expire_time`, and return how many were removed. The timekeeper process calls this.
        """
        removed = 0
        if not self._lock():  # also repairs the table if the last holder died
            return 0
        self.arena.unlock(_LOCK_OFFSET)
        lifetime_ms = max(self.timing_settings.idle_expiry_ms, self._request_count_lifetime_ms)
        for entry_index in range(self._end_of_used_entries()):
            if self._is_idle(self._entry_offset(entry_index), now_ms, lifetime_ms) and self._lock():
                try:
                    if self._is_idle(self._entry_offset(entry_index), now_ms, lifetime_ms):
                        self._remove_pipe(entry_index)
                        removed += 1
                finally:
                    self.arena.unlock(_LOCK_OFFSET)
        return removed

    def _end_of_used_entries(self) -> int:
        """Return the index after the last entry in use, so that a scan leaves the rest of a large table untouched."""
        remaining = self.arena.u32(_PIPE_COUNT_OFFSET)
        for entry_index in range(self.capacity):
            if self.arena.u32(self._entry_offset(entry_index)):
                remaining = max(remaining, 1) - 1  # a damaged count may be too low
            elif remaining == 0:
                return entry_index
        return self.capacity

    def _lock(self) -> bool:
        try:
            if self.arena.lock(_LOCK_OFFSET):
                self._repair_after_lock_holder_crash()
                self.arena.mark_consistent(_LOCK_OFFSET)
        except LockTimeout:
            return False
        return True

    def _repair_after_lock_holder_crash(self) -> int:
        """Repair the rate limit table after a process crashed while holding its lock.

        Each entry's in-use flag and the number of pipes are rebuilt from the hash index.
        """
        live_count = 0
        for entry_index in range(self.capacity):
            self.arena.put_u32(self._entry_offset(entry_index), 0)
        for index in range(self.hash_index_slot_count):
            entry_index = self.arena.u64(_HASH_INDEX_OFFSET + 8 * index) & _MASK32
            if 0 < entry_index <= self.capacity:
                self.arena.put_u32(self._entry_offset(entry_index - 1), 1)
                live_count += 1
        self.arena.put_u32(_PIPE_COUNT_OFFSET, live_count)
        return 0

    def all_limiter_offsets(self) -> list[int]:
        """Return the shared memory offsets of the entries of all rate limit pipes."""
        offsets = []
        for index in range(self.hash_index_slot_count if self.arena.u32(_PIPE_COUNT_OFFSET) else 0):
            entry_number = self.arena.u64(_HASH_INDEX_OFFSET + 8 * index) & _MASK32
            if 0 < entry_number <= self.capacity:
                offsets.append(self._entry_offset(entry_number - 1))
        return offsets

    def active_limiter_offsets(self, now_ms: int) -> list[int]:
        """Return the shared memory offsets of the rate limiters (pipes) that may have admitted requests recently."""
        offsets = []
        for entry_index in range(self._end_of_used_entries()):
            offset = self._entry_offset(entry_index)
            used_at = self.arena.u64(offset + _LAST_USE_TIME_OFFSET)
            if (
                self.arena.u32(offset)
                and used_at + _LAST_USE_TIME_RESOLUTION_MS + self._request_count_lifetime_ms > now_ms
            ):
                offsets.append(offset)
        return offsets

    @property
    def limiter_count(self) -> int:
        """The number of rate limit pipes in the table."""
        return self.arena.u32(_PIPE_COUNT_OFFSET)
