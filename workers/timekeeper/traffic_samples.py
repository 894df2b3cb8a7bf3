"""Collects the last hour of traffic for the console's graphs."""

from __future__ import annotations

from typing import Final

from proxy.limits.counters import ANSWERED_DIALOGS, CREATED_DIALOGS, FAILED_DIALOGS
from proxy.shm.node_health import CONSOLE_OPENED_KEY, read_health_indicator
from workers.runtime.child import ChildProcessContext
from workers.runtime.metric_samples import (
    HOUR_S,
    TRAFFIC_SAMPLE_INTERVAL_S,
    TrafficSample,
    count_calls_and_users,
    load_traffic_samples,
    save_samples,
)
from workers.tables.runtime_dir import HOURLY_STATS_FILE

_COUNTERS: Final = (CREATED_DIALOGS, ANSWERED_DIALOGS, FAILED_DIALOGS)


class TrafficSampler:
    """Stores a sample every ten seconds in a file, if the console is configured or has been opened."""

    def __init__(self, context: ChildProcessContext) -> None:
        self._context = context
        self._path = context.config.node.runtime_dir / HOURLY_STATS_FILE
        self._samples = load_traffic_samples(self._path)
        self._totals: list[int] = []
        self._ticked_at = self._samples[-1].at if self._samples else 0

    def tick(self, now: int) -> None:
        """Add a sample if one is due at the Unix time `now`, and drop those outside the last hour."""
        context, samples = self._context, self._samples
        if 0 <= now - self._ticked_at < TRAFFIC_SAMPLE_INTERVAL_S:
            return
        self._ticked_at = now
        is_opened = read_health_indicator(context.tables.periodic_task_runs, CONSOLE_OPENED_KEY)
        if context.config.control.http is None and not is_opened:
            return
        totals = [context.tables.process_table.counter_total(column) for column in _COUNTERS]
        # A total that has decreased was reset by `reset_statistics`.
        increases = [new - old if new >= old else new for old, new in zip(self._totals or totals, totals, strict=True)]
        self._totals = totals
        self._samples = [each for each in samples if now - HOUR_S < each.at < now]
        self._samples.append(TrafficSample(now, *count_calls_and_users(context), *increases))
        save_samples(context, self._path, self._samples)
