"""Decides when each lost connection is probed."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Final, Generic, TypeVar

# The first response may be lost, or go to the failed node because the router has not had the gratuitous ARP yet.
# Linux responds to one probe per half second.
RETRY_DELAYS_S: Final = (0.6, 3.0)
_MAX_BURST_S: Final = 0.1
_MAX_BATCHES_PER_TICK: Final = 128

Connection = TypeVar("Connection")


class ProbeSchedule(Generic[Connection]):
    """Paces the first probes, and repeats each, because their result is not visible. The rate bounds its queues."""

    def __init__(self, batches: Iterator[list[Connection]], rate: int, now: float) -> None:
        self.count = 0  # connections that have had their first probe
        self._batches, self._rate = batches, rate
        self._is_scanning = True
        self._last_tick_at, self._credit = now - _MAX_BURST_S, 0.0
        self._waiting: deque[Connection] = deque()
        self._retries: dict[float, deque[tuple[float, Connection]]] = {delay: deque() for delay in RETRY_DELAYS_S}

    @property
    def is_done(self) -> bool:
        """True once every connection has had its last probe."""
        return not (self._is_scanning or self._waiting or any(self._retries.values()))

    def pop_due(self, now: float, is_congested: bool) -> list[Connection]:
        """Return the connections to probe now. While the listeners are congested, only those probed before."""
        self._credit = self._credit % 1 + self._rate * min(now - self._last_tick_at, _MAX_BURST_S)
        self._last_tick_at = now
        first = [] if is_congested else list(islice(self._read_connections(), int(self._credit)))
        self.count += len(first)
        repeated = []
        for delay_s, queue in self._retries.items():
            while queue and queue[0][0] <= now:
                repeated.append(queue.popleft()[1])
            queue.extend((now + delay_s, connection) for connection in first)
        return first + repeated

    def _read_connections(self) -> Iterator[Connection]:
        for _ in range(_MAX_BATCHES_PER_TICK):
            while self._waiting:
                yield self._waiting.popleft()
            if (batch := next(self._batches, None)) is None:
                self._is_scanning = False
                return
            self._waiting.extend(batch)
