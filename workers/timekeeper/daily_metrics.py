"""Collects the last 24 hours of metric samples for the console's graphs."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from workers.runtime.child import ChildProcessContext
from workers.runtime.metric_samples import (
    DAY_S,
    METRIC_SAMPLE_INTERVAL_S,
    count_calls_and_users,
    load_metric_samples,
    save_samples,
)
from workers.tables.runtime_dir import DAILY_STATS_FILE

_SAMPLE_UPDATE_INTERVAL_S: Final = 10


class DailyMetricsSampler:
    """Records call, registration and failure counts for the console's 24-hour graphs.

    It stores one sample per five minutes in a file.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._sample_file_path: Path = process_context.config.node.runtime_dir / DAILY_STATS_FILE
        self._samples = load_metric_samples(self._sample_file_path)
        self._next_update_at = 0
        self.failure_events_since_update = 0  # since the last update

    def tick(self, wall_time: int) -> None:
        """Write the call, registration and failure counts into the latest five-minute sample.

        This is done every `_SAMPLE_UPDATE_INTERVAL_S` seconds. Samples that are older than a day or
        dated in the future are dropped.
        """
        if self._next_update_at - _SAMPLE_UPDATE_INTERVAL_S <= wall_time < self._next_update_at:
            return
        self._next_update_at = wall_time + _SAMPLE_UPDATE_INTERVAL_S
        calls, users = count_calls_and_users(self._process_context)
        samples = [item for item in self._samples if wall_time - DAY_S < item[0] <= wall_time]
        if samples and wall_time < samples[-1][0] + METRIC_SAMPLE_INTERVAL_S:
            sample_time, peak, _, failures = samples.pop()
            sample = [sample_time, max(peak, calls), users, failures + self.failure_events_since_update]
        else:
            sample = [wall_time, calls, users, self.failure_events_since_update]
        self.failure_events_since_update = 0
        if self._samples[-1:] != [sample]:
            self._samples = [*samples, sample]
            save_samples(self._process_context, self._sample_file_path, self._samples)
