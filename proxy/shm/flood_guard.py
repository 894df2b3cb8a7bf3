"""Flood protection: drop messages from banned sources before copying or parsing them."""

from __future__ import annotations

from collections.abc import Callable

from proxy.shm import flood_sources
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.process_table import Counters

_VERDICT_BIT_OVER_RATE_LIMIT = flood_sources.VERDICT_SOURCE_OVER_LIMIT
_VERDICT_BIT_SOURCE_BANNED = flood_sources.VERDICT_SOURCE_BANNED
_VERDICT_BIT_TABLE_ENTRY_EVICTED = flood_sources.VERDICT_FLAG_TABLE_ENTRY_EVICTED
_BYTES_SCANNED_FOR_EMERGENCY_CALL = 2_048
_MAX_EMERGENCY_CALL_CHECKS_PER_MS = 4
_MAX_EMERGENCY_CALLS_PER_S = 50  # per worker: enough for a few calls, but not for a flood


class FloodGuard:
    """The filter of a worker or streams process that drops messages from banned source addresses.

    It counts messages in the shared source table. The process sets `now_ms` in every loop
    iteration. `dropped_datagrams_counter_id` and `evicted_sources_counter_id` are the statistics
    counters for dropped datagrams and evicted sources.

    The callback `on_limit_exceeded(source, now_ms)` is called when a source exceeds the limit, and
    may ban the source.

    The callback `emergency_call_predicate(datagram)` returns True for an emergency call. A limited
    number of emergency calls pass despite a ban. To save CPU time, this callback is run on only a
    few datagrams of a flood.
    """

    def __init__(
        self,
        source_address_table: FloodSourceTable,
        counters: Counters,
        dropped_column: int,
        evicted_column: int,
        on_limit_exceeded: Callable[[int, int], object],
        emergency_call_predicate: Callable[[bytes], bool] | None = None,
    ) -> None:
        self.source_address_table = source_address_table
        self.counters = counters
        self.dropped_datagrams_counter_id = dropped_column
        self.evicted_sources_counter_id = evicted_column
        self.on_limit_exceeded = on_limit_exceeded
        self.emergency_call_predicate = emergency_call_predicate
        self.last_emergency_check_at_ms = self.last_emergency_call_at_s = 0
        # counts for the current millisecond and second
        self.emergency_call_checks_this_ms = self.emergency_calls_this_second = 0
        self.now_ms = 0

    def drops_message(self, source: int, message: bytes) -> bool:
        """Count a message from `source`; return True if it must be dropped. Responses are exempt and not counted."""
        if message.startswith(b"SIP/2.0") or not self.should_drop(source):
            return False
        if self.consume_emergency_call_check_budget() and self.is_allowed_emergency_call(
            message[:_BYTES_SCANNED_FOR_EMERGENCY_CALL]
        ):
            return False
        self.count_drop()
        return True

    def should_drop(self, source: int) -> bool:
        """Count a datagram from `source`; return True if the source is banned."""
        verdict = self.source_address_table.count_datagram(source, self.now_ms)
        if verdict == 0:
            return False
        if verdict & _VERDICT_BIT_TABLE_ENTRY_EVICTED:
            self.counters.add(self.evicted_sources_counter_id, 1)
        if verdict & _VERDICT_BIT_OVER_RATE_LIMIT:
            self.on_limit_exceeded(source, self.now_ms)
        return verdict & _VERDICT_BIT_SOURCE_BANNED != 0

    def consume_emergency_call_check_budget(self) -> bool:
        """Return True if one more datagram from a banned source may be checked for an emergency call.

        The number of such checks is limited, so that a flood costs little CPU time.
        """
        if self.emergency_call_predicate is None:
            return False
        if self.last_emergency_check_at_ms != self.now_ms:
            self.last_emergency_check_at_ms = self.now_ms
            self.emergency_call_checks_this_ms = 0
        self.emergency_call_checks_this_ms += 1
        return self.emergency_call_checks_this_ms <= _MAX_EMERGENCY_CALL_CHECKS_PER_MS

    def is_allowed_emergency_call(self, datagram: bytes) -> bool:
        """Return True if a banned source's datagram is an emergency call that may pass."""
        if self.emergency_call_predicate is None or not self.emergency_call_predicate(datagram):
            return False
        second = self.now_ms // 1000
        if self.last_emergency_call_at_s != second:
            self.last_emergency_call_at_s = second
            self.emergency_calls_this_second = 0
        self.emergency_calls_this_second += 1
        return self.emergency_calls_this_second <= _MAX_EMERGENCY_CALLS_PER_S

    def count_drop(self) -> None:
        """Increment the statistics counter of datagrams that were dropped because their source is banned."""
        self.counters.add(self.dropped_datagrams_counter_id, 1)
