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
from proxy.limits.rates import estimate, is_among
from proxy.shm import layout, pipe_layout
from proxy.shm.arena import Arena, fold
from proxy.shm.pipe_layout import Timing
from proxy.shm.pipe_tags import PipeTags

REFUSED = 0
ADMITTED = 1
NO_ROOM = 2

_TAILDROP = algorithms.TAILDROP
_RED = algorithms.RED
_SBT = algorithms.SBT
_NETWORK = algorithms.NETWORK
_SECOND = algorithms.SECOND
_NAME_BYTES = bounds.PIPE_NAME_BYTES
_NODES = bounds.PIPE_NODES
_MAX_LIMIT = 0xFFFFFFFF
_LOW = 0xFFFFFFFF
_AHEAD = 1_024  # epochs by which another process's clock may be ahead
_TRIES = 10_000  # compare-and-swap attempts; each failure means another process succeeded
_STALE_MS = 5_000  # older load and queue samples are ignored
_USED_MS = 1_000  # resolution of a pipe's last-use time
_REMOTE_TENTHS = 100  # lifetime of a peer's count unless it is refreshed
_SECOND_STEP_MS = 200  # maximum slot length for the SECOND algorithm
_RECLAIM = 64  # entries examined when searching for one to evict
_WAIT_NS = 500_000

_LOCK = pipe_layout.LOCK
_TAGS = pipe_layout.TAGS
_GONE = pipe_layout.GONE
_WAITING = pipe_layout.WAITING
_SAMPLED_AT = pipe_layout.SAMPLED_AT
_LIVE = pipe_layout.LIVE
_ROVER = pipe_layout.ROVER
_NAME_LENGTH = pipe_layout.NAME_LENGTH
_ALGORITHM = pipe_layout.ALGORITHM
_DROP_RATE = pipe_layout.DROP_RATE
_LIMIT = pipe_layout.LIMIT
_USED_AT = pipe_layout.USED_AT
_DECLARED = pipe_layout.DECLARED
_REMOTES = pipe_layout.REMOTES
_NAME = pipe_layout.NAME
_OFFERED = pipe_layout.OFFERED
_ADMITTED = pipe_layout.ADMITTED
_REMOTE = pipe_layout.REMOTE
_REMOTE_BYTES = pipe_layout.REMOTE_BYTES
_SLOTS = pipe_layout.SLOTS


class Pipes:
    """The shared rate limiters (pipes) of one node. Times are system-wide monotonic ms."""

    def __init__(self, arena: Arena, capacity: int, timing: Timing, seed: int) -> None:
        plan = pipe_layout.plan(capacity, timing)
        self.arena = arena
        self.timing = timing
        self.capacity = capacity
        self.tags = plan.tags
        self.entries_at = plan.entries_at
        self.stride = plan.stride
        self.seed = seed
        self._interval = timing.timer_interval
        self._slot_period = timing.slot_period
        self._slots = timing.slots
        self._ring = timing.ring
        self._per_interval = timing.limit_per_interval
        self._window = max(2 * timing.timer_interval, timing.window_size + timing.slot_period)
        arena.lock_wait_ns = _WAIT_NS

    @staticmethod
    def create(path: str | None, capacity: int, timing: Timing, *, seed: int = 0) -> Pipes:
        """Create an empty pipe table; anonymous shared memory if `path` is None."""
        plan = pipe_layout.plan(capacity, timing)
        arena = layout.allocate(path, plan.size)
        arena.make_lock(_LOCK)
        words = (capacity, *map(int, timing))
        layout.write(arena, pipe_layout.KIND, pipe_layout.LAYOUT, words, seed=seed)
        return Pipes(arena, capacity, timing, seed)

    @staticmethod
    def over(arena: Arena) -> Pipes:
        """Return the pipe table in an existing mapping, without modifying it."""
        header = layout.read(arena, pipe_layout.KIND, pipe_layout.LAYOUT)
        words = header.geometry
        timing = Timing(words[1], words[2], words[3], bool(words[4]), words[5])
        layout.refuse_if(arena, pipe_layout.plan(words[0], timing).size != arena.size)
        return Pipes(arena, words[0], timing, header.seed)

    # -- admission ----------------------------------------------------------------------------

    def check(self, name: bytes, limit: int, algorithm: int, now_ms: int) -> int:
        """Check one request against a pipe, creating the pipe if needed.

        Return ADMITTED, REFUSED, or NO_ROOM if the pipe cannot be created.
        """
        at = self.find(name)
        if at == 0:
            at = self.make(name, limit, algorithm, now_ms)
            if at == 0:
                return NO_ROOM
        self._touch(at, limit, algorithm, now_ms)
        if algorithm in (_SBT, _SECOND):
            return self._check_slots(at, self._left(at, limit, now_ms), algorithm, now_ms)
        if algorithm == _TAILDROP:
            return self._check_interval(at, self._left(at, self.budget(limit), now_ms), now_ms)
        if algorithm == _RED:
            return self._check_evenly(at, self._left(at, self.budget(limit), now_ms), now_ms)
        if self._is_known(now_ms):
            if algorithm == _NETWORK:
                if self.arena.u64(_WAITING) > limit:
                    return REFUSED
            elif self._is_dropped(at, now_ms):
                return REFUSED
        self._count(at + _ADMITTED, now_ms // self._interval)
        return ADMITTED

    def budget(self, limit: int) -> int:
        """Convert `limit`, which is per second unless `limit_per_interval`, to one interval."""
        most = limit if self._per_interval else limit * self._interval // 1_000
        return most if most < _MAX_LIMIT else _MAX_LIMIT

    def _check_slots(self, at: int, most: int, algorithm: int, now_ms: int) -> int:
        if self.recent(at, algorithm, now_ms) >= most:
            return REFUSED
        if algorithm == _SECOND:
            epoch = (now_ms // min(self._slot_period, _SECOND_STEP_MS)) & _LOW
        else:
            epoch = (now_ms // self._slot_period) & _LOW
        own = at + _SLOTS + 8 * (epoch % self._ring)
        self._add(own, epoch)
        if self.recent(at, algorithm, now_ms) > most:
            self._take_back(own, epoch)
            return REFUSED
        return ADMITTED

    def _in_second(self, at: int, now_ms: int) -> int:
        """Return the count for the last second, prorating the oldest slot."""
        period = min(self._slot_period, _SECOND_STEP_MS)
        slots = (999 + period) // period
        epoch = now_ms // period
        oldest = (epoch - slots) & _LOW
        before = self._read(at + _SLOTS + 8 * (oldest % self._ring), oldest)
        if before != 0:
            before = (before * (period - now_ms % period) + period - 1) // period
        span = slots - 1 + _AHEAD
        return before + self.arena.sum_fresh(at + _SLOTS, self._ring, (oldest + 1) & _LOW, span)

    def _check_interval(self, at: int, most: int, now_ms: int) -> int:
        epoch = now_ms // self._interval
        if self._recent(at + _ADMITTED, now_ms) >= most:
            return REFUSED
        self._count(at + _ADMITTED, epoch)
        if self._recent(at + _ADMITTED, now_ms) > most:
            self._take_back(at + _ADMITTED + 8 * (epoch & 1), epoch & _LOW)
            return REFUSED
        return ADMITTED

    def _check_evenly(self, at: int, most: int, now_ms: int) -> int:
        number = self._count(at + _OFFERED, now_ms // self._interval)
        offered = self._recent(at + _OFFERED, now_ms)
        if offered > most and not is_among(number, most, offered):
            return REFUSED
        return self._check_interval(at, most, now_ms)

    def _is_dropped(self, at: int, now_ms: int) -> bool:
        number = self._count(at + _OFFERED, now_ms // self._interval)
        return is_among(number, self.arena.u32(at + _DROP_RATE), 10_000)

    def _is_known(self, now_ms: int) -> bool:
        sampled_at = self.arena.u64(_SAMPLED_AT)
        return sampled_at != 0 and now_ms < sampled_at + _STALE_MS

    def recent(self, at: int, algorithm: int, now_ms: int) -> int:
        """Return the number of requests this node recently admitted through the pipe at `at`."""
        if algorithm == _SBT:
            oldest = (now_ms // self._slot_period - self._slots + 1) & _LOW
            span = self._slots - 1 + _AHEAD
            return self.arena.sum_fresh(at + _SLOTS, self._ring, oldest, span)
        if algorithm == _SECOND:
            return self._in_second(at, now_ms)
        return self._recent(at + _ADMITTED, now_ms)

    def _left(self, at: int, most: int, now_ms: int) -> int:
        """Return the limit `most` minus the counts of peer nodes, but at least 0."""
        remotes = self.arena.u32(at + _REMOTES)
        if remotes == 0:
            return most
        taken = self.remote(at, now_ms)
        return most - taken if taken < most else 0

    def remote(self, at: int, now_ms: int) -> int:
        """Return the sum of the peer nodes' unexpired counts for the pipe at `at`."""
        oldest = (now_ms // 100 - _REMOTE_TENTHS) & _LOW
        total = 0
        for place in range(_NODES):
            word = self.arena.u64(at + _REMOTE + place * _REMOTE_BYTES + 16)
            if word != 0 and ((word >> 32) - oldest) & _LOW <= _REMOTE_TENTHS + _AHEAD:
                total += word & _LOW
        return total

    # -- counting -----------------------------------------------------------------------------

    def _count(self, pair: int, epoch: int) -> int:
        """Increment the count of the current interval and return its new value."""
        return self._add(pair + 8 * (epoch & 1), epoch & _LOW)

    def _recent(self, pair: int, now_ms: int) -> int:
        """Estimate the count in a sliding window of one interval."""
        epoch = now_ms // self._interval
        current = self._read(pair + 8 * (epoch & 1), epoch & _LOW)
        previous = self._read(pair + 8 * ((epoch - 1) & 1), (epoch - 1) & _LOW)
        return estimate(previous, current, now_ms % self._interval, self._interval)

    def _read(self, at: int, epoch: int) -> int:
        word = self.arena.u64(at)
        return word & _LOW if ((word >> 32) - epoch) & _LOW <= _AHEAD else 0

    def _add(self, at: int, epoch: int) -> int:
        for _ in range(_TRIES):
            word = self.arena.u64(at)
            current = ((word >> 32) - epoch) & _LOW <= _AHEAD
            changed = word + 1 if current else (epoch << 32) | 1
            if self.arena.swap_u64(at, word, changed):
                return changed & _LOW
        raise LockTimeout(f"{self.arena.path}: too many concurrent changes to a counter")

    def _take_back(self, at: int, epoch: int) -> int:
        for _ in range(_TRIES):
            word = self.arena.u64(at)
            if word & _LOW == 0 or ((word >> 32) - epoch) & _LOW > _AHEAD:
                return 0
            if self.arena.swap_u64(at, word, word - 1):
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

    def find(self, name: bytes) -> int:
        """Return the offset of a pipe's entry, or 0 if it does not exist. Takes no lock."""
        if len(name) > _NAME_BYTES:
            name = self._shortened(name)
        tag = self._tag(name)
        return 0 if tag < 0 else self._entry((self.arena.u64(_TAGS + 8 * tag) & _LOW) - 1)

    def _tag(self, name: bytes) -> int:
        hashed = fold(name, self.seed)
        mask = self.tags - 1
        index = (hashed >> 32) & mask
        hashed &= _LOW
        for _ in range(self.tags):
            word = self.arena.u64(_TAGS + 8 * index)
            if word == 0:
                return -1
            if word >> 32 == hashed and 0 < word & _LOW <= self.capacity:
                at = self._entry((word & _LOW) - 1)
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
        return name[: _NAME_BYTES - 17] + b"~%016x" % fold(name, 0)

    def make(self, name: bytes, limit: int, algorithm: int, now_ms: int) -> int:
        """Return the offset of a pipe's entry, creating it if needed; 0 if that fails."""
        if len(name) > _NAME_BYTES:
            name = self._shortened(name)
        if not self._lock():
            return 0
        try:
            at = self.find(name)
            if at == 0:
                number = self._free_entry(now_ms)
                if number >= 0:
                    at = self._fill(number, name, limit, algorithm, now_ms)
            return at
        finally:
            self.arena.unlock(_LOCK)

    def _fill(self, number: int, name: bytes, limit: int, algorithm: int, now_ms: int) -> int:
        at = self._entry(number)
        self.arena.zero(at, self.stride)
        self.arena.put_u32(at + _NAME_LENGTH, len(name))
        self.arena.put(at + _NAME, name)
        self.arena.put_u64(at + _LIMIT, limit)
        self.arena.put_u32(at + _ALGORITHM, algorithm)
        self.arena.put_u64(at + _USED_AT, now_ms)
        self.arena.put_u32(at, 1)
        hashed = fold(name, self.seed)
        index = (hashed >> 32) & (self.tags - 1)
        while True:
            word = self.arena.u64(_TAGS + 8 * index)
            if word == 0 or word & _LOW == _GONE:
                break
            index = (index + 1) & (self.tags - 1)
        tag = (hashed & _LOW) << 32 | (number + 1)
        self.arena.put_u64(_TAGS + 8 * index, tag)  # commit point
        self.arena.put_u32(_LIVE, self.arena.u32(_LIVE) + 1)
        return at

    def _free_entry(self, now_ms: int) -> int:
        """Return the index of a free entry, evicting an idle pipe if needed; -1 if none."""
        rover = self.arena.u32(_ROVER)
        number = -1
        if self.arena.u32(_LIVE) >= self.capacity:
            for step in range(min(_RECLAIM, self.capacity)):
                tried = (rover + step) % self.capacity
                if self._is_idle(self._entry(tried), now_ms, self._window):
                    self._remove(tried)
                    number = tried
                    break
            else:
                self.arena.put_u32(_ROVER, (rover + _RECLAIM) % self.capacity)
                return -1
        else:
            for step in range(self.capacity):
                tried = (rover + step) % self.capacity
                if self.arena.u32(self._entry(tried)) == 0:
                    number = tried
                    break
        if number >= 0:
            self.arena.put_u32(_ROVER, (number + 1) % self.capacity)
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
        index = self._tag(name)
        if index >= 0:
            self.arena.put_u64(_TAGS + 8 * index, _GONE)
            PipeTags(self.arena, self.tags, self.entries_at, self.stride, self.seed).tidy(index)
            self.arena.put_u32(_LIVE, max(self.arena.u32(_LIVE), 1) - 1)  # a corrupt count may be 0
        self.arena.put_u32(at, 0)
        return 0

    def expire(self, now_ms: int) -> int:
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
                self.arena.adopt(_LOCK)
        except LockTimeout:
            return False
        return True

    def _repair(self) -> int:
        """Rebuild the in-use flags and the pipe count from the tags after a crash."""
        live = 0
        for number in range(self.capacity):
            self.arena.put_u32(self._entry(number), 0)
        for index in range(self.tags):
            number = self.arena.u64(_TAGS + 8 * index) & _LOW
            if 0 < number <= self.capacity:
                self.arena.put_u32(self._entry(number - 1), 1)
                live += 1
        self.arena.put_u32(_LIVE, live)
        return 0

    def entries(self) -> list[int]:
        """Return the entry offsets of all pipes."""
        found = []
        for index in range(self.tags):
            number = self.arena.u64(_TAGS + 8 * index) & _LOW
            if 0 < number <= self.capacity:
                found.append(self._entry(number - 1))
        return found

    def busy(self, now_ms: int) -> list[int]:
        """Return the entry offsets of the pipes that may have admitted requests recently."""
        found = []
        for number in range(self.capacity):
            at = self._entry(number)
            used_at = self.arena.u64(at + _USED_AT)
            if self.arena.u32(at) and used_at + _USED_MS + self._window > now_ms:
                found.append(at)
        return found

    @property
    def count(self) -> int:
        """The number of pipes in the table."""
        return self.arena.u32(_LIVE)
