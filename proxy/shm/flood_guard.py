"""Flood protection: drop datagrams from banned sources before copying or parsing them."""

from __future__ import annotations

from collections.abc import Callable

from proxy.shm import flood_sources as answers
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.process_table import Counters

_OVER_LIMIT = answers.OVER_LIMIT
_BANNED = answers.BANNED
_EVICTED_OTHER_SOURCE = answers.EVICTED_OTHER_SOURCE
EMERGENCY_CHECKS_PER_MS = 4
EMERGENCY_EXEMPTIONS_PER_S = 50  # per worker: enough for a few calls, but not for a flood


class FloodGuard:
    """A worker's filter that drops datagrams from source addresses banned for flooding.

    It counts datagrams in the shared source table. The worker sets `now_ms` in every loop
    iteration. `dropped_counter_id` and `evicted_counter_id` are the statistics counters for dropped
    datagrams and evicted sources.

    `on_limit_exceeded(source, now_ms)` is called when a source exceeds the limit, and may ban it.
    `is_emergency(datagram)` returns True for an emergency call. A limited number of those pass
    despite a ban, and only a few datagrams of a flood are inspected.
    """

    def __init__(
        self,
        sources: FloodSourceTable,
        counters: Counters,
        dropped_column: int,
        evicted_column: int,
        on_limit_exceeded: Callable[[int, int], object],
        is_emergency: Callable[[bytes], bool] | None = None,
    ) -> None:
        self.sources = sources
        self.counters = counters
        self.dropped_counter_id = dropped_column
        self.evicted_counter_id = evicted_column
        self.on_limit_exceeded = on_limit_exceeded
        self.is_emergency = is_emergency
        self.emergency_check_window_ms = self.emergency_exemption_window_s = 0
        # counts for that millisecond and that second
        self.emergency_check_count = self.emergency_exemption_count = 0
        self.now_ms = 0

    def should_drop(self, source: int) -> bool:
        """Count a datagram from `source`; return True if the source is banned."""
        answer = self.sources.count_datagram(source, self.now_ms)
        if answer == 0:
            return False
        if answer & _EVICTED_OTHER_SOURCE:
            self.counters.add(self.evicted_counter_id, 1)
        if answer & _OVER_LIMIT:
            self.on_limit_exceeded(source, self.now_ms)
        return answer & _BANNED != 0

    def admit_emergency_check(self) -> bool:
        """Return True if one more datagram from a banned source may be checked for an emergency
        call.

        The number of such checks is limited, so that a flood costs little CPU time.
        """
        if self.is_emergency is None:
            return False
        if self.emergency_check_window_ms != self.now_ms:
            self.emergency_check_window_ms = self.now_ms
            self.emergency_check_count = 0
        self.emergency_check_count += 1
        return self.emergency_check_count <= EMERGENCY_CHECKS_PER_MS

    def is_emergency_exempt(self, datagram: bytes) -> bool:
        """Return True if a banned source's datagram is an emergency call that may pass."""
        if self.is_emergency is None or not self.is_emergency(datagram):
            return False
        second = self.now_ms // 1000
        if self.emergency_exemption_window_s != second:
            self.emergency_exemption_window_s = second
            self.emergency_exemption_count = 0
        self.emergency_exemption_count += 1
        return self.emergency_exemption_count <= EMERGENCY_EXEMPTIONS_PER_S

    def count_drop(self) -> None:
        """Count a dropped datagram."""
        self.counters.add(self.dropped_counter_id, 1)
