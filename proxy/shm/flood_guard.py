"""Flood protection: drop datagrams from banned sources before copying or parsing them."""

from __future__ import annotations

from collections.abc import Callable

from proxy.shm import sources as answers
from proxy.shm.process_table import Counters
from proxy.shm.sources import Sources

_OVER = answers.OVER
_BANNED = answers.BANNED
_DISPLACED = answers.DISPLACED
LOOKS_PER_MS = 4
SPARED_PER_SECOND = 50  # per worker: enough for a few calls, but not for a flood


class FloodGuard:
    """One worker's flood filter, which counts datagrams in the shared source table.

    The worker sets `now_ms` in every loop iteration. `stopped` and `displaced` are the counter
    columns for dropped datagrams and evicted sources. `over(source, now_ms)` is called when a
    source exceeds the limit, and may ban it. `urgent(datagram)` returns True for an emergency call.
    A limited number of those pass despite a ban, and only a few datagrams of a flood are inspected.
    """

    def __init__(
        self,
        sources: Sources,
        counters: Counters,
        stopped: int,
        displaced: int,
        over: Callable[[int, int], object],
        urgent: Callable[[bytes], bool] | None = None,
    ) -> None:
        self.sources = sources
        self.counters = counters
        self.stopped = stopped
        self.displaced = displaced
        self.over = over
        self.urgent = urgent
        self.looked_ms = self.spared_s = 0
        self.looked = self.spared = 0  # counts for that millisecond and that second
        self.now_ms = 0

    def stops(self, source: int) -> bool:
        """Count a datagram from `source`; return True if the source is banned."""
        answer = self.sources.note(source, self.now_ms)
        if answer == 0:
            return False
        if answer & _DISPLACED:
            self.counters.add(self.displaced, 1)
        if answer & _OVER:
            self.over(source, self.now_ms)
        return answer & _BANNED != 0

    def may_look(self) -> bool:
        """Return True if the budget allows inspecting one more datagram from a banned source."""
        if self.urgent is None:
            return False
        if self.looked_ms != self.now_ms:
            self.looked_ms = self.now_ms
            self.looked = 0
        self.looked += 1
        return self.looked <= LOOKS_PER_MS

    def spares(self, datagram: bytes) -> bool:
        """Return True if a banned source's datagram is an emergency call that may pass."""
        if self.urgent is None or not self.urgent(datagram):
            return False
        second = self.now_ms // 1000
        if self.spared_s != second:
            self.spared_s = second
            self.spared = 0
        self.spared += 1
        return self.spared <= SPARED_PER_SECOND

    def drop(self) -> None:
        """Count a dropped datagram."""
        self.counters.add(self.stopped, 1)
