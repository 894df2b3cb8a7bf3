"""Rate limit pipes whose counts are shared by all processes.

A count is one word of (u32 epoch, u32 count) that changes only by compare-and-swap. A check
therefore takes no lock, a crash needs no repair, and a word from an old epoch counts as zero. A
check increments first and reads the sum afterwards, undoing its increment if the limit is exceeded.
The last of several concurrent checks sees all increments, so together they never admit too many.
Only creating and removing a pipe takes the robust lock.
"""

from __future__ import annotations

from proxy.errors import LockTimeout
from proxy.limits import algorithms, bounds
from proxy.limits.rates import is_sampled, sliding_window_count
from proxy.shm import layout, pipe_layout
from proxy.shm.arena import Arena, hash64
from proxy.shm.pipe_layout import PipeTiming
from proxy.shm.pipe_tags import PipeHashIndex

REJECTED = 0
ADMITTED = 1
PIPE_TABLE_FULL = 2

_TAILDROP = algorithms.TAILDROP
_RED = algorithms.RED
_SBT = algorithms.SBT
_NETWORK = algorithms.NETWORK
_SECOND = algorithms.SECOND
_NAME_BYTES = bounds.PIPE_NAME_BYTES
_NODES = bounds.MAX_PIPE_NODES
_MAX_LIMIT = 0xFFFFFFFF
_MASK32 = 0xFFFFFFFF
_MAX_EPOCH_SKEW = 1_024  # epochs by which another process's clock may be ahead
_TRIES = 10_000  # compare-and-swap attempts; each failure means another process succeeded
_STALE_MS = 5_000  # older load and queue samples are ignored
_USED_MS = 1_000  # resolution of a pipe's last-use time
_REMOTE_TENTHS = 100  # lifetime of a peer's count unless it is refreshed
_SECOND_STEP_MS = 200  # maximum slot length for the SECOND algorithm
_EVICTION_SCAN_ENTRIES = 64  # entries examined when searching for one to evict
_WAIT_NS = 500_000

_LOCK = pipe_layout.LOCK
_TAGS = pipe_layout.TAGS
_DELETED_TAG = pipe_layout.DELETED_TAG
_QUEUED_BYTES = pipe_layout.QUEUED_BYTES
_SAMPLED_AT = pipe_layout.SAMPLED_AT
_PIPE_COUNT = pipe_layout.PIPE_COUNT
_NEXT_FREE_HINT = pipe_layout.NEXT_FREE_HINT
_NAME_LENGTH = pipe_layout.NAME_LENGTH
_ALGORITHM = pipe_layout.ALGORITHM
_DROP_RATE = pipe_layout.DROP_RATE
_LIMIT = pipe_layout.LIMIT
_USED_AT = pipe_layout.USED_AT
_DECLARED = pipe_layout.DECLARED
_PEER_SLOTS_USED = pipe_layout.PEER_SLOTS_USED
_NAME = pipe_layout.NAME
_OFFERED = pipe_layout.OFFERED
_ADMITTED = pipe_layout.ADMITTED
_REMOTE = pipe_layout.REMOTE
_REMOTE_BYTES = pipe_layout.REMOTE_BYTES
_SLOTS = pipe_layout.SLOTS


class RateLimitTable:
    """The shared rate limiters (pipes) of one node. Times are system-wide monotonic ms."""

    def __init__(self, arena: Arena, capacity: int, timing: PipeTiming, seed: int) -> None:
        plan = pipe_layout.compute_pipe_file_geometry(capacity, timing)
        self.arena = arena
        self.timing = timing
        self.capacity = capacity
        self.tags = plan.index_slot_count
        self.entries_at = plan.entries_offset
        self.stride = plan.entry_bytes
        self.seed = seed
        self._interval = timing.timer_interval
        self._slot_period = timing.slot_period
        self._slots = timing.window_slots
        self._ring = timing.ring_slots
        self._per_interval = timing.limit_per_interval
        self._window = max(2 * timing.timer_interval, timing.window_size + timing.slot_period)
        arena.lock_wait_ns = _WAIT_NS

    @staticmethod
    def create(
        path: str | None, capacity: int, timing: PipeTiming, *, seed: int = 0
    ) -> RateLimitTable:
        """Create an empty pipe table; anonymous shared memory if `path` is None."""
        plan = pipe_layout.compute_pipe_file_geometry(capacity, timing)
        arena = layout.allocate_shared_file(path, plan.file_bytes)
        arena.init_lock(_LOCK)
        words = (capacity, *map(int, timing))
        layout.write_header(arena, pipe_layout.KIND, pipe_layout.LAYOUT, words, seed=seed)
        return RateLimitTable(arena, capacity, timing, seed)

    @staticmethod
    def from_arena(arena: Arena) -> RateLimitTable:
        """Return the pipe table in an existing mapping, without modifying it."""
        header = layout.read_header(arena, pipe_layout.KIND, pipe_layout.LAYOUT)
        words = header.geometry
        timing = PipeTiming(words[1], words[2], words[3], bool(words[4]), words[5])
        layout.raise_if_header_mismatch(
            arena, pipe_layout.compute_pipe_file_geometry(words[0], timing).file_bytes != arena.size
        )
        return RateLimitTable(arena, words[0], timing, header.hash_seed)

    # -- admission ----------------------------------------------------------------------------

    def check_request(self, name: bytes, limit: int, algorithm: int, now_ms: int) -> int:
        """Check one request against a rate limit (pipe), which is created if it does not exist.

        Return `ADMITTED` if the request is within the limit and `REJECTED` if not.
        `PIPE_TABLE_FULL` means that the pipe could not be created.
        """
        at = self.find_pipe_offset(name)
        if at == 0:
            at = self.find_or_create_pipe(name, limit, algorithm, now_ms)
            if at == 0:
                return PIPE_TABLE_FULL
        self._touch(at, limit, algorithm, now_ms)
        if algorithm in (_SBT, _SECOND):
            return self._check_slots(
                at, self._remaining_quota(at, limit, now_ms), algorithm, now_ms
            )
        if algorithm == _TAILDROP:
            return self._check_interval(
                at, self._remaining_quota(at, self.limit_for_interval(limit), now_ms), now_ms
            )
        if algorithm == _RED:
            return self._check_red(
                at, self._remaining_quota(at, self.limit_for_interval(limit), now_ms), now_ms
            )
        if self._has_fresh_sample(now_ms):
            if algorithm == _NETWORK:
                if self.arena.u64(_QUEUED_BYTES) > limit:
                    return REJECTED
            elif self._is_dropped(at, now_ms):
                return REJECTED
        self._increment_interval(at + _ADMITTED, now_ms // self._interval)
        return ADMITTED

    def limit_for_interval(self, limit: int) -> int:
        """Return the number of requests that a rate limit allows in one timer interval.

        `limit` is per second, unless the setting `limit_per_interval` makes it per interval
        already.
        """
        most = limit if self._per_interval else limit * self._interval // 1_000
        return most if most < _MAX_LIMIT else _MAX_LIMIT

    def _check_slots(self, at: int, most: int, algorithm: int, now_ms: int) -> int:
        if self.recently_admitted_count(at, algorithm, now_ms) >= most:
            return REJECTED
        if algorithm == _SECOND:
            epoch = (now_ms // min(self._slot_period, _SECOND_STEP_MS)) & _MASK32
        else:
            epoch = (now_ms // self._slot_period) & _MASK32
        own = at + _SLOTS + 8 * (epoch % self._ring)
        self._add(own, epoch)
        if self.recently_admitted_count(at, algorithm, now_ms) > most:
            self._undo_increment(own, epoch)
            return REJECTED
        return ADMITTED

    def _count_last_second(self, at: int, now_ms: int) -> int:
        """Return the number of requests that a rate limit pipe admitted in the last second.

        The oldest time slot lies only partly within that second, so it is counted in proportion.
        """
        period = min(self._slot_period, _SECOND_STEP_MS)
        slots = (999 + period) // period
        epoch = now_ms // period
        oldest = (epoch - slots) & _MASK32
        before = self._read(at + _SLOTS + 8 * (oldest % self._ring), oldest)
        if before != 0:
            before = (before * (period - now_ms % period) + period - 1) // period
        span = slots - 1 + _MAX_EPOCH_SKEW
        return before + self.arena.sum_recent_counts(
            at + _SLOTS, self._ring, (oldest + 1) & _MASK32, span
        )

    def _check_interval(self, at: int, most: int, now_ms: int) -> int:
        epoch = now_ms // self._interval
        if self._sliding_count(at + _ADMITTED, now_ms) >= most:
            return REJECTED
        self._increment_interval(at + _ADMITTED, epoch)
        if self._sliding_count(at + _ADMITTED, now_ms) > most:
            self._undo_increment(at + _ADMITTED + 8 * (epoch & 1), epoch & _MASK32)
            return REJECTED
        return ADMITTED

    def _check_red(self, at: int, most: int, now_ms: int) -> int:
        number = self._increment_interval(at + _OFFERED, now_ms // self._interval)
        offered = self._sliding_count(at + _OFFERED, now_ms)
        if offered > most and not is_sampled(number, most, offered):
            return REJECTED
        return self._check_interval(at, most, now_ms)

    def _is_dropped(self, at: int, now_ms: int) -> bool:
        number = self._increment_interval(at + _OFFERED, now_ms // self._interval)
        return is_sampled(number, self.arena.u32(at + _DROP_RATE), 10_000)

    def _has_fresh_sample(self, now_ms: int) -> bool:
        sampled_at = self.arena.u64(_SAMPLED_AT)
        return sampled_at != 0 and now_ms < sampled_at + _STALE_MS

    def recently_admitted_count(self, at: int, algorithm: int, now_ms: int) -> int:
        """Return the number of requests this node recently admitted through the pipe at `at`."""
        if algorithm == _SBT:
            oldest = (now_ms // self._slot_period - self._slots + 1) & _MASK32
            span = self._slots - 1 + _MAX_EPOCH_SKEW
            return self.arena.sum_recent_counts(at + _SLOTS, self._ring, oldest, span)
        if algorithm == _SECOND:
            return self._count_last_second(at, now_ms)
        return self._sliding_count(at + _ADMITTED, now_ms)

    def _remaining_quota(self, at: int, most: int, now_ms: int) -> int:
        """Return how much of a cluster-wide rate limit is left for this node.

        This is the limit `most` minus the requests that peer nodes have admitted, but at least 0.
        """
        remotes = self.arena.u32(at + _PEER_SLOTS_USED)
        if remotes == 0:
            return most
        taken = self._peer_count(at, now_ms)
        return most - taken if taken < most else 0

    def _peer_count(self, at: int, now_ms: int) -> int:
        """Return how many requests the peer nodes have recently admitted through a rate limit pipe.

        `at` is the offset of the pipe's entry. Expired reports are ignored.
        """
        oldest = (now_ms // 100 - _REMOTE_TENTHS) & _MASK32
        total = 0
        for place in range(_NODES):
            word = self.arena.u64(at + _REMOTE + place * _REMOTE_BYTES + 16)
            if word != 0 and ((word >> 32) - oldest) & _MASK32 <= _REMOTE_TENTHS + _MAX_EPOCH_SKEW:
                total += word & _MASK32
        return total

    # -- counting -----------------------------------------------------------------------------

    def _increment_interval(self, pair: int, epoch: int) -> int:
        """Count a request in a rate limit pipe's current interval and return the new count."""
        return self._add(pair + 8 * (epoch & 1), epoch & _MASK32)

    def _sliding_count(self, pair: int, now_ms: int) -> int:
        """Estimate a rate limit pipe's request count over the last timer interval.

        `pair` is the offset of the two counters for the current and the previous fixed interval.
        """
        epoch = now_ms // self._interval
        current = self._read(pair + 8 * (epoch & 1), epoch & _MASK32)
        previous = self._read(pair + 8 * ((epoch - 1) & 1), (epoch - 1) & _MASK32)
        return sliding_window_count(previous, current, now_ms % self._interval, self._interval)

    def _read(self, at: int, epoch: int) -> int:
        word = self.arena.u64(at)
        return word & _MASK32 if ((word >> 32) - epoch) & _MASK32 <= _MAX_EPOCH_SKEW else 0

    def _add(self, at: int, epoch: int) -> int:
        for _ in range(_TRIES):
            word = self.arena.u64(at)
            current = ((word >> 32) - epoch) & _MASK32 <= _MAX_EPOCH_SKEW
            changed = word + 1 if current else (epoch << 32) | 1
            if self.arena.compare_swap_u64(at, word, changed):
                return changed & _MASK32
        raise LockTimeout(f"{self.arena.path}: too many concurrent changes to a counter")

    def _undo_increment(self, at: int, epoch: int) -> int:
        for _ in range(_TRIES):
            word = self.arena.u64(at)
            if word & _MASK32 == 0 or ((word >> 32) - epoch) & _MASK32 > _MAX_EPOCH_SKEW:
                return 0
            if self.arena.compare_swap_u64(at, word, word - 1):
                return 0
        return 0  # the extra count expires with its slot

    def _touch(self, at: int, limit: int, algorithm: int, now_ms: int) -> int:
        """Update a pipe's limit, algorithm and last-use time, writing only what has changed."""
        if self.arena.u64(at + _USED_AT) + _USED_MS <= now_ms:
            self.arena.put_u64(at + _USED_AT, now_ms)
        if self.arena.u64(at + _LIMIT) != limit:
            self.arena.put_u64(at + _LIMIT, limit)
        if self.arena.u32(at + _ALGORITHM) != algorithm:
            self.arena.put_u32(at + _ALGORITHM, algorithm)
        return 0

    # -- lookup, creation and removal ---------------------------------------------------------

    def find_pipe_offset(self, name: bytes) -> int:
        """Return the offset of a pipe's entry, or 0 if it does not exist. Takes no lock."""
        if len(name) > _NAME_BYTES:
            name = self._shortened(name)
        tag = self._find_tag(name)
        return 0 if tag < 0 else self._entry((self.arena.u64(_TAGS + 8 * tag) & _MASK32) - 1)

    def _find_tag(self, name: bytes) -> int:
        hashed = hash64(name, self.seed)
        mask = self.tags - 1
        index = (hashed >> 32) & mask
        hashed &= _MASK32
        for _ in range(self.tags):
            word = self.arena.u64(_TAGS + 8 * index)
            if word == 0:
                return -1
            if word >> 32 == hashed and 0 < word & _MASK32 <= self.capacity:
                at = self._entry((word & _MASK32) - 1)
                if self.arena.u32(at + _NAME_LENGTH) == len(name) and self.arena.equals(
                    at + _NAME, name
                ):
                    return index
            index = (index + 1) & mask
        return -1

    def _entry(self, number: int) -> int:
        return self.entries_at + number * self.stride

    def _shortened(self, name: bytes) -> bytes:
        # Do not use the table's seed, because peer nodes identify the pipe by this name.
        return name[: _NAME_BYTES - 17] + b"~%016x" % hash64(name, 0)

    def find_or_create_pipe(self, name: bytes, limit: int, algorithm: int, now_ms: int) -> int:
        """Return the offset of a pipe's entry, creating it if needed; 0 if that fails."""
        if len(name) > _NAME_BYTES:
            name = self._shortened(name)
        if not self._lock():
            return 0
        try:
            at = self.find_pipe_offset(name)
            if at == 0:
                number = self._free_entry(now_ms)
                if number >= 0:
                    at = self._init_entry(number, name, limit, algorithm, now_ms)
            return at
        finally:
            self.arena.unlock(_LOCK)

    def _init_entry(self, number: int, name: bytes, limit: int, algorithm: int, now_ms: int) -> int:
        at = self._entry(number)
        self.arena.zero(at, self.stride)
        self.arena.put_u32(at + _NAME_LENGTH, len(name))
        self.arena.put(at + _NAME, name)
        self.arena.put_u64(at + _LIMIT, limit)
        self.arena.put_u32(at + _ALGORITHM, algorithm)
        self.arena.put_u64(at + _USED_AT, now_ms)
        self.arena.put_u32(at, 1)
        hashed = hash64(name, self.seed)
        index = (hashed >> 32) & (self.tags - 1)
        while True:
            word = self.arena.u64(_TAGS + 8 * index)
            if word == 0 or word & _MASK32 == _DELETED_TAG:
                break
            index = (index + 1) & (self.tags - 1)
        tag = (hashed & _MASK32) << 32 | (number + 1)
        self.arena.put_u64(_TAGS + 8 * index, tag)  # commit point
        self.arena.put_u32(_PIPE_COUNT, self.arena.u32(_PIPE_COUNT) + 1)
        return at

    def _free_entry(self, now_ms: int) -> int:
        """Return the index of an unused entry for a new rate limit pipe, or -1 if there is none.

        If the table is full, an idle pipe is evicted.
        """
        rover = self.arena.u32(_NEXT_FREE_HINT)
        number = -1
        if self.arena.u32(_PIPE_COUNT) >= self.capacity:
            for step in range(min(_EVICTION_SCAN_ENTRIES, self.capacity)):
                tried = (rover + step) % self.capacity
                if self._is_idle(self._entry(tried), now_ms, self._window):
                    self._remove(tried)
                    number = tried
                    break
            else:
                self.arena.put_u32(
                    _NEXT_FREE_HINT, (rover + _EVICTION_SCAN_ENTRIES) % self.capacity
                )
                return -1
        else:
            for step in range(self.capacity):
                tried = (rover + step) % self.capacity
                if self.arena.u32(self._entry(tried)) == 0:
                    number = tried
                    break
        if number >= 0:
            self.arena.put_u32(_NEXT_FREE_HINT, (number + 1) % self.capacity)
        return number

    def _is_idle(self, at: int, now_ms: int, longer: int) -> bool:
        if self.arena.u32(at) == 0 or self.arena.u32(at + _DECLARED) != 0:
            return False
        return self.arena.u64(at + _USED_AT) + _USED_MS + longer <= now_ms

    def _remove(self, number: int) -> int:
        """Remove the pipe in entry `number`. The lock must be held."""
        at = self._entry(number)
        length = self.arena.u32(at + _NAME_LENGTH)
        name = self.arena.copy(at + _NAME, min(length, _NAME_BYTES))
        index = self._find_tag(name)
        if index >= 0:
            self.arena.put_u64(_TAGS + 8 * index, _DELETED_TAG)
            PipeHashIndex(
                self.arena, self.tags, self.entries_at, self.stride, self.seed
            ).clear_deleted_tags(index)
            # a corrupt count may be 0
            self.arena.put_u32(_PIPE_COUNT, max(self.arena.u32(_PIPE_COUNT), 1) - 1)
        self.arena.put_u32(at, 0)
        return 0

    def remove_idle_pipes(self, now_ms: int) -> int:
        """Remove pipes unused for `expire_time` and return their number. Run by the timekeeper."""
        removed = 0
        if not self._lock():  # also repairs the table if the last holder died
            return 0
        self.arena.unlock(_LOCK)
        longer = max(self.timing.expire_time, self._window)
        for number in range(self.capacity):
            if self._is_idle(self._entry(number), now_ms, longer) and self._lock():
                try:
                    if self._is_idle(self._entry(number), now_ms, longer):
                        self._remove(number)
                        removed += 1
                finally:
                    self.arena.unlock(_LOCK)
        return removed

    def _lock(self) -> bool:
        try:
            if self.arena.lock(_LOCK):
                self._repair()
                self.arena.mark_consistent(_LOCK)
        except LockTimeout:
            return False
        return True

    def _repair(self) -> int:
        """Repair the rate limit table after a process crashed while holding its lock.

        Each entry's in-use flag and the number of pipes are rebuilt from the hash index.
        """
        live = 0
        for number in range(self.capacity):
            self.arena.put_u32(self._entry(number), 0)
        for index in range(self.tags):
            number = self.arena.u64(_TAGS + 8 * index) & _MASK32
            if 0 < number <= self.capacity:
                self.arena.put_u32(self._entry(number - 1), 1)
                live += 1
        self.arena.put_u32(_PIPE_COUNT, live)
        return 0

    def all_pipe_offsets(self) -> list[int]:
        """Return the entry offsets of all pipes."""
        found = []
        for index in range(self.tags):
            number = self.arena.u64(_TAGS + 8 * index) & _MASK32
            if 0 < number <= self.capacity:
                found.append(self._entry(number - 1))
        return found

    def active_pipe_offsets(self, now_ms: int) -> list[int]:
        """Return the entry offsets of the pipes that may have admitted requests recently."""
        found = []
        for number in range(self.capacity):
            at = self._entry(number)
            used_at = self.arena.u64(at + _USED_AT)
            if self.arena.u32(at) and used_at + _USED_MS + self._window > now_ms:
                found.append(at)
        return found

    @property
    def pipe_count(self) -> int:
        """The number of pipes in the table."""
        return self.arena.u32(_PIPE_COUNT)
