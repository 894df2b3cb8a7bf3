"""Operations on rate limiters (pipes) that do not run for every request: listing them, and storing
CPU load samples and other nodes' request counts.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.limits import algorithms, bounds
from proxy.limits.pid_controller import PidGains
from proxy.shm import rate_limit_layout
from proxy.shm.rate_limit_table import RateLimitTable

_MASK32: Final = 0xFFFFFFFF
_MASK64: Final = 0xFFFFFFFFFFFFFFFF
_PID_CONTROLLER_GAIN_SCALE: Final = 1_000_000
_MS_PER_DECISECOND: Final = 100  # the age of a peer's count is stored in tenths of a second
_PEER_COUNT_TTL_DECISECONDS: Final = 100


class RateLimiterSummary(NamedTuple):
    """The settings and current state of one rate limit pipe, for listing.

    `admitted_count` is the number of requests that this node has admitted recently.
    """

    name: bytes
    algorithm: int
    limit: int
    admitted_count: int
    drop_rate: int
    is_preconfigured: bool


class RateLimiterDetails(NamedTuple):
    """The full state of one rate limit pipe, for inspection.

    It adds to the pipe's summary the request count of each time slot in the sliding window (SBT
    algorithm only) and the counts reported by peer nodes.
    """

    snapshot: RateLimiterSummary
    request_counts_by_time_slot: list[int]
    counts_by_peer: dict[int, int]


def _read_pipe_snapshot(rate_limiters: RateLimitTable, entry: int, now_ms: int) -> RateLimiterSummary:
    arena = rate_limiters.arena
    length = min(arena.u32(entry + rate_limit_layout.PIPE_NAME_LENGTH_OFFSET), bounds.MAX_RATE_LIMIT_NAME_BYTES)
    algorithm = arena.u32(entry + rate_limit_layout.RATE_LIMIT_ALGORITHM_OFFSET) % len(algorithms.ALGORITHM_NAMES)
    return RateLimiterSummary(
        arena.copy(entry + rate_limit_layout.PIPE_NAME_OFFSET, length),
        algorithm,
        arena.u64(entry + rate_limit_layout.RATE_LIMIT_OFFSET),
        rate_limiters.recently_admitted_count(entry, algorithm, now_ms),
        arena.u32(entry + rate_limit_layout.DROP_RATE_OFFSET),
        arena.u32(entry + rate_limit_layout.IS_PIPE_FROM_CONFIG_OFFSET) != 0,
    )


def create_configured_rate_limiter(
    rate_limiters: RateLimitTable, name: bytes, limit: int, algorithm: int, now_ms: int
) -> bool:
    """Create a rate limit pipe that the configuration defines. Such a pipe never expires. Return
    False if the table is full.
    """
    entry = rate_limiters.find_or_create_limiter(name, limit, algorithm, now_ms)
    if entry:
        rate_limiters.arena.put_u32(entry + rate_limit_layout.IS_PIPE_FROM_CONFIG_OFFSET, 1)
        rate_limiters.arena.put_u64(entry + rate_limit_layout.RATE_LIMIT_OFFSET, limit)
        rate_limiters.arena.put_u32(entry + rate_limit_layout.RATE_LIMIT_ALGORITHM_OFFSET, algorithm)
    return entry != 0


def list_pipes(rate_limiters: RateLimitTable, now_ms: int, algorithm: int | None = None) -> list[RateLimiterSummary]:
    """Return all rate limit pipes, or those that use one algorithm, sorted by name."""
    return sorted(
        _read_pipe_snapshot(rate_limiters, entry, now_ms)
        for entry in rate_limiters.all_limiter_offsets()
        if algorithm is None
        or rate_limiters.arena.u32(entry + rate_limit_layout.RATE_LIMIT_ALGORITHM_OFFSET) == algorithm
    )


def has_limiter_with_algorithm(rate_limiters: RateLimitTable, algorithm: int) -> bool:
    """Return True if any rate limit pipe uses this algorithm."""
    return any(
        rate_limiters.arena.u32(entry + rate_limit_layout.RATE_LIMIT_ALGORITHM_OFFSET) == algorithm
        for entry in rate_limiters.all_limiter_offsets()
    )


def dump_rate_limiter(rate_limiters: RateLimitTable, name: bytes, now_ms: int) -> RateLimiterDetails | None:
    """Return the full state of the named rate limit pipe, or None if it does not exist."""
    entry = rate_limiters.find_limiter_offset(name)
    if not entry:
        return None
    pipe = _read_pipe_snapshot(rate_limiters, entry, now_ms)
    slots = []
    if pipe.algorithm == algorithms.ALGORITHM_SLOT_BASED_TAILDROP:
        slots = _window_counts(rate_limiters, entry, now_ms)
    return RateLimiterDetails(pipe, slots, _counts_by_peer(rate_limiters, entry, now_ms))


def _window_counts(rate_limiters: RateLimitTable, entry: int, now_ms: int) -> list[int]:
    """Return a rate limit pipe's request count for each time slot of its window, oldest first."""
    timing = rate_limiters.timing_settings
    newest = now_ms // timing.time_slot_length_ms
    counts = []
    for epoch in range(newest - timing.time_slots_per_window + 1, newest + 1):
        counter = rate_limiters.arena.u64(
            entry + rate_limit_layout.REQUESTS_PER_TIME_SLOT_OFFSET + 8 * (epoch % timing.window_slots_per_limiter)
        )
        counts.append(counter & _MASK32 if counter >> 32 == epoch & _MASK32 else 0)
    return counts


def reset_rate_limiter(rate_limiters: RateLimitTable, name: bytes) -> bool:
    """Reset this node's request counts for the rate limiter (pipe) called `name`.

    The counts that peer nodes have reported are kept. Return False if there is no such pipe.
    """
    entry = rate_limiters.find_limiter_offset(name)
    if not entry:
        return False
    for offset in range(
        rate_limit_layout.OFFERED_REQUEST_COUNTS_OFFSET, rate_limit_layout.PEER_REQUEST_COUNTS_OFFSET, 8
    ):
        rate_limiters.arena.put_u64(entry + offset, 0)
    for slot in range(rate_limiters.timing_settings.window_slots_per_limiter):
        rate_limiters.arena.put_u64(entry + rate_limit_layout.REQUESTS_PER_TIME_SLOT_OFFSET + 8 * slot, 0)
    return True


# -- load and queues ------------------------------------------------------------------------------


def store_cpu_and_queue_load(rate_limiters: RateLimitTable, load: float, queued_bytes: int, now_ms: int) -> None:
    """Store the load measurements on which the FEEDBACK and NETWORK rate limit algorithms act.

    `load` is the CPU load from 0 to 1, and `queued_bytes` is the number of bytes in the receive
    queues.
    """
    rate_limiters.arena.put_u64(rate_limit_layout.CPU_LOAD_OFFSET, round(load * 10_000))
    rate_limiters.arena.put_u64(rate_limit_layout.RECEIVE_QUEUE_BYTES_OFFSET, queued_bytes)
    rate_limiters.arena.put_u64(rate_limit_layout.LOAD_SAMPLE_TIME_OFFSET, max(now_ms, 1))


def get_pid_controller_gains(rate_limiters: RateLimitTable) -> PidGains:
    """Return the gains of the PID controller that the FEEDBACK rate limit algorithm uses."""
    raw_gains = (
        rate_limiters.arena.u64(rate_limit_layout.PID_CONTROLLER_GAINS_OFFSET + 8 * index) for index in range(3)
    )
    return PidGains(*((raw - (raw >> 63 << 64)) / _PID_CONTROLLER_GAIN_SCALE for raw in raw_gains))


def set_pid_controller_gains(rate_limiters: RateLimitTable, gains: PidGains) -> None:
    """Set, for all processes, the gains of the PID controller that the FEEDBACK rate limit algorithm uses."""
    for index, gain in enumerate(gains):
        rate_limiters.arena.put_u64(
            rate_limit_layout.PID_CONTROLLER_GAINS_OFFSET + 8 * index,
            round(gain * _PID_CONTROLLER_GAIN_SCALE) & _MASK64,
        )


def set_drop_rate(rate_limiters: RateLimitTable, name: bytes, drop_rate: int) -> None:
    """Set the fraction of requests that a FEEDBACK pipe rejects, in hundredths of a percent."""
    entry = rate_limiters.find_limiter_offset(name)
    if entry:
        rate_limiters.arena.put_u32(entry + rate_limit_layout.DROP_RATE_OFFSET, drop_rate)


# -- peer nodes -----------------------------------------------------------------------------------


def local_request_counts_by_limiter(rate_limiters: RateLimitTable, now_ms: int) -> list[tuple[bytes, int]]:
    """Return (name, request count) for each recently used rate limit pipe, to send to the peers.

    The counts are absolute, so a duplicated or lost report is corrected by the next one.
    """
    counts = []
    for entry in rate_limiters.active_limiter_offsets(now_ms):
        count = rate_limiters.recently_admitted_count(
            entry, rate_limiters.arena.u32(entry + rate_limit_layout.RATE_LIMIT_ALGORITHM_OFFSET), now_ms
        )
        if count:
            length = min(
                rate_limiters.arena.u32(entry + rate_limit_layout.PIPE_NAME_LENGTH_OFFSET),
                bounds.MAX_RATE_LIMIT_NAME_BYTES,
            )
            counts.append((rate_limiters.arena.copy(entry + rate_limit_layout.PIPE_NAME_OFFSET, length), count))
    return counts


def store_peer_request_count(
    rate_limiters: RateLimitTable, name: bytes, node: int, incarnation: int, count: int, now_ms: int
) -> bool:
    """Store the request count that the peer `node` has reported for a rate limit pipe.

    It replaces that peer's previous count and is valid for ten seconds. Return False if the pipe
    does not exist locally, already has counts from eight other peers, or has a count from a newer
    process run (incarnation) of that peer. Only the clusterer may call this.
    """
    entry = rate_limiters.find_limiter_offset(name)
    if not entry:
        return False
    slot = _find_peer_slot(rate_limiters, entry, node, now_ms)
    if slot < 0:
        return False
    offset = entry + rate_limit_layout.PEER_REQUEST_COUNTS_OFFSET + slot * rate_limit_layout.BYTES_PER_PEER_REPORT
    arena = rate_limiters.arena
    if arena.u32(offset) != node or arena.u64(offset + 8) != incarnation:
        if arena.u32(offset) == node and arena.u64(offset + 8) > incarnation:
            return False
        arena.put_u64(offset + 16, 0)  # an incomplete slot counts as zero
        arena.put_u32(offset, node)
        arena.put_u64(offset + 8, incarnation)
    if arena.u32(entry + rate_limit_layout.STORED_PEER_REPORT_COUNT_OFFSET) <= slot:
        arena.put_u32(entry + rate_limit_layout.STORED_PEER_REPORT_COUNT_OFFSET, slot + 1)
    reported_at = now_ms // _MS_PER_DECISECOND & _MASK32
    arena.put_u64(offset + 16, reported_at << 32 | min(count, _MASK32))
    if count:
        arena.put_u64(entry + rate_limit_layout.LAST_USE_TIME_OFFSET, now_ms)
    return True


def _find_peer_slot(rate_limiters: RateLimitTable, entry: int, node: int, now_ms: int) -> int:
    """Return the index of the slot in which a rate limit pipe stores the count of a peer node.

    If the peer has no slot yet, return an unused or expired one, or -1 if there is none.
    """
    free_index = -1
    for index in range(bounds.MAX_RATE_LIMIT_PEER_NODES):
        offset = entry + rate_limit_layout.PEER_REQUEST_COUNTS_OFFSET + index * rate_limit_layout.BYTES_PER_PEER_REPORT
        slot_node = rate_limiters.arena.u32(offset)
        if slot_node == node:
            return index
        if slot_node == 0 or not _is_peer_count_fresh(rate_limiters.arena.u64(offset + 16), now_ms):
            free_index = index
    return free_index


def _is_peer_count_fresh(packed_count: int, now_ms: int) -> bool:
    """Return True if the rate limit count received from a peer is at most ten seconds old.

    `packed_count` packs the count and its receive time. `RateLimitTable._sum_peer_request_counts`
    applies the same rule.
    """
    age = now_ms // _MS_PER_DECISECOND - (packed_count >> 32)
    return packed_count != 0 and age <= _PEER_COUNT_TTL_DECISECONDS


def _counts_by_peer(rate_limiters: RateLimitTable, entry: int, now_ms: int) -> dict[int, int]:
    """Return the request count that each peer node recently reported for a rate limit pipe."""
    counts = {}
    for index in range(bounds.MAX_RATE_LIMIT_PEER_NODES):
        offset = entry + rate_limit_layout.PEER_REQUEST_COUNTS_OFFSET + index * rate_limit_layout.BYTES_PER_PEER_REPORT
        counter = rate_limiters.arena.u64(offset + 16)
        if _is_peer_count_fresh(counter, now_ms):
            counts[rate_limiters.arena.u32(offset)] = counter & _MASK32
    return counts
