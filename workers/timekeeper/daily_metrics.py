"""Collects the last 24 hours of metric samples for the status page's graphs."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import orjson

from workers.runtime.child import ChildProcessContext
from workers.runtime.metric_samples import DAY_S, METRIC_SAMPLE_INTERVAL_S, load_metric_samples
from workers.tables.runtime_dir import DAILY_STATS_FILE

_SAMPLE_UPDATE_INTERVAL_S: Final = 10


class DailyMetricsSampler:
    """Records call, registration and failure counts for the status page's 24-hour graphs.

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
        tables = self._process_context.tables
        calls = 0 if tables.dialogs is None else sum(tables.dialogs.count_early_and_active())
        now = [calls, tables.location.count_aors_and_bindings()[0]]
        samples = [item for item in self._samples if wall_time - DAY_S < item[0] <= wall_time]
        if samples and wall_time < samples[-1][0] + METRIC_SAMPLE_INTERVAL_S:
            sample_time, *_, failures = samples.pop()
            sample = [sample_time, *now, failures + self.failure_events_since_update]
        else:
            sample = [wall_time, *now, self.failure_events_since_update]
        self.failure_events_since_update = 0
        if self._samples[-1:] != [sample]:
            self._samples = [*samples, sample]
            self._write()

    def _write(self) -> None:
        """Replace the sample file atomically; on failure, only log a warning."""
        path = self._sample_file_path.with_suffix(".new")
        try:
            path.write_bytes(orjson.dumps(self._samples))
            os.replace(path, self._sample_file_path)
        except OSError as error:
            self._process_context.log.warning("cannot write status page graphs", reason=error.strerror)
