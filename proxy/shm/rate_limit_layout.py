"""The layout of the shared memory file that holds the named rate limits, which OpenSIPS calls
pipes. The file has a header, a mutex, a hash index by pipe name and one entry per pipe. A "tag"
below is one slot of that index.

By byte offset:

- 576: u64 CPU load, u64 queued bytes, u64 sample time, 3 x u64 controller gains
- 624: u32 number of pipes, u32 entry to try first
- 4096: robust mutex
- 4160: hash tags of 8 bytes (a power of two, at least twice the capacity), then the entries

A tag has the u32 hash of the pipe name and u32 entry + 1. A zero tag was never used. 0xFFFFFFFF as
the entry marks a deleted tag, at which a search continues.

An entry has u32 in use, u32 name length, u32 algorithm, u32 drop rate, u64 limit, u64 last use, u32
declared, u32 peer slots taken, a 64-byte name, 2 offered counts, 2 admitted counts, 8 peer slots
(u32 node, u32 0, u64 incarnation, u64 count word) and the window's slot counts.

A count is a word of u32 epoch and u32 count. The epoch is the number of the slot or interval since
boot. Counts change only by compare-and-swap, and a word from another epoch counts as 0, so nothing
has to be cleared over time or repaired after a crash. A check reads the sum, adds one and reads
again; if the sum is now too high, it undoes its increment. The last of several concurrent checks
sees all increments, so together they never admit too many. A crash before the undo leaves one too
many until the epoch ends. The ring has 14 slots more than the window, so a process that stalled for
a few seconds still finds its whole window.

The mutex protects the creation and removal of pipes. Storing the tag is the commit. After a crash,
the next holder corrects the in-use flags and the pipe count from the tags. A peer's count word (u32
receive time in 0.1 s, u32 count) is written last, in a single store.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.errors import ShmError
from proxy.limits import bounds
from proxy.shm import layout

FILE_TYPE_TAG: Final = b"pipes"

# Header fields.
# u64 CPU load, in hundredths of a percent
CPU_LOAD_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET
RECEIVE_QUEUE_BYTES_OFFSET: Final = CPU_LOAD_OFFSET + 8  # u64 bytes waiting in receive queues
LOAD_SAMPLE_TIME_OFFSET: Final = CPU_LOAD_OFFSET + 16  # u64 ms; 0 = never
# ki, kp, kd: u64 each, millionths, two's complement
PID_CONTROLLER_GAINS_OFFSET: Final = CPU_LOAD_OFFSET + 24
PIPE_COUNT_OFFSET: Final = CPU_LOAD_OFFSET + 48  # u32 number of pipes
NEXT_FREE_ENTRY_HINT_OFFSET: Final = CPU_LOAD_OFFSET + 52  # u32 entry to try first for a new pipe

LOCK_OFFSET: Final = layout.HEADER_BYTES
# u64 each: hash of the name, entry + 1; 0 = never used
HASH_INDEX_OFFSET: Final = LOCK_OFFSET + layout.CACHE_LINE_BYTES
DELETED_HASH_SLOT_MARKER: Final = 0xFFFFFFFF  # in place of entry + 1: deleted, continue the search

# Field offsets within an entry, whose first word says whether it is in use.
PIPE_NAME_LENGTH_OFFSET: Final = 4
RATE_LIMIT_ALGORITHM_OFFSET: Final = 8
DROP_RATE_OFFSET: Final = 12  # FEEDBACK: hundredths of a percent
RATE_LIMIT_OFFSET: Final = 16
LAST_USE_TIME_OFFSET: Final = 24  # ms
IS_PIPE_FROM_CONFIG_OFFSET: Final = 32
STORED_PEER_REPORT_COUNT_OFFSET: Final = 36  # number of peer slots ever used
PIPE_NAME_OFFSET: Final = 40
# two slots of (u32 interval, u32 count)
OFFERED_REQUEST_COUNTS_OFFSET: Final = PIPE_NAME_OFFSET + bounds.MAX_RATE_LIMIT_NAME_BYTES
ADMITTED_REQUEST_COUNTS_OFFSET: Final = OFFERED_REQUEST_COUNTS_OFFSET + 16
PEER_REQUEST_COUNTS_OFFSET: Final = ADMITTED_REQUEST_COUNTS_OFFSET + 16
BYTES_PER_PEER_REPORT: Final = 24  # u32 node, u64 incarnation, u32 received at in 0.1 s, u32 count
REQUESTS_PER_TIME_SLOT_OFFSET: Final = (
    PEER_REQUEST_COUNTS_OFFSET + bounds.MAX_RATE_LIMIT_PEER_NODES * BYTES_PER_PEER_REPORT
)

_TIME_SLOTS_KEPT_BEYOND_WINDOW: Final = 14
FILE_LAYOUT_DESCRIPTION: Final = (
    f"entry: in_use name_length algorithm drop_rate limit used_at declared remotes name "
    f"offered {OFFERED_REQUEST_COUNTS_OFFSET} admitted {ADMITTED_REQUEST_COUNTS_OFFSET} remote "
    f"{bounds.MAX_RATE_LIMIT_PEER_NODES} x {BYTES_PER_PEER_REPORT} "
    f"slots {REQUESTS_PER_TIME_SLOT_OFFSET}; tags u64; lock {LOCK_OFFSET}"
)


class RateLimitIntervals(NamedTuple):
    """The lengths of the counting interval, the sliding window and its time slots, and the idle
    time after which a rate limit (pipe) expires. All are in milliseconds and apply to all pipes.
    """

    counting_interval_ms: int = 10_000
    window_size_ms: int = 10_000
    time_slot_length_ms: int = 200
    is_limit_per_interval_not_second: bool = False
    idle_expiry_ms: int = 3_600_000

    @property
    def time_slots_per_window(self) -> int:
        """The number of time slots in the sliding window of the slot-based taildrop (SBT) rate limit algorithm."""
        return self.window_size_ms // self.time_slot_length_ms

    @property
    def window_slots_per_limiter(self) -> int:
        """The number of request counters that each rate limiter (pipe) stores for its sliding window.

        The window is divided into short time slots, each with one counter. A few extra counters are
        kept, so that a process that stalled briefly still finds the counts for its whole window.
        """
        return self.time_slots_per_window + _TIME_SLOTS_KEPT_BEYOND_WINDOW


class RateLimitFileLayout(NamedTuple):
    """The sizes and offsets of the parts of the shared file that holds the rate limit pipes."""

    capacity: int
    hash_index_slot_count: int
    entries_offset: int
    entry_bytes: int
    file_bytes: int


def compute_rate_limit_file_layout(capacity: int, timing: RateLimitIntervals) -> RateLimitFileLayout:
    """Compute the sizes and offsets in a shared memory file for `capacity` rate limit pipes."""
    slots = timing.time_slots_per_window
    if capacity < 1 or not 1 <= slots <= bounds.MAX_RATE_LIMIT_WINDOW_SLOTS or timing.counting_interval_ms < 1:
        raise ShmError(f"invalid rate limit table: {capacity} pipes with {slots} slots each")
    tags = 8
    while tags < 2 * capacity:
        tags *= 2
    stride = (
        (REQUESTS_PER_TIME_SLOT_OFFSET + 8 * timing.window_slots_per_limiter + layout.CACHE_LINE_BYTES - 1)
        // layout.CACHE_LINE_BYTES
        * layout.CACHE_LINE_BYTES
    )
    entries_at = HASH_INDEX_OFFSET + 8 * tags
    return RateLimitFileLayout(capacity, tags, entries_at, stride, entries_at + capacity * stride)
