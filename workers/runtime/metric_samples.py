"""Samples of the last hour and the last 24 hours. The timekeeper saves them, and the console draws them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import orjson

from workers.runtime.child import ChildProcessContext

METRIC_SAMPLE_INTERVAL_S: Final = 300
TRAFFIC_SAMPLE_INTERVAL_S: Final = 10
HOUR_S: Final = 3_600
DAY_S: Final = 24 * HOUR_S
# start time (s); peak of concurrent calls; registered users at the end; failures during it
MetricSample = list[int]


class TrafficSample(NamedTuple):
    """The concurrent calls and registered users at a Unix time, and the tracked calls since the previous sample."""

    at: int
    calls: int
    users: int
    attempts: int
    answered: int
    failed: int


def count_calls_and_users(context: ChildProcessContext) -> tuple[int, int]:
    """Return the number of ringing or established calls, and of registered AoRs."""
    tables = context.tables
    calls = 0 if tables.dialogs is None else sum(tables.dialogs.count_early_and_active())
    return calls, tables.location.count_aors_and_bindings()[0]


def load_metric_samples(path: Path, columns: int = 4) -> list[MetricSample]:
    """Load the stored samples; return an empty list if the file is missing or invalid."""
    try:
        samples = orjson.loads(path.read_bytes())
        return [[int(number) for number in item][:columns] for item in samples if len(item) >= columns]
    except (OSError, ValueError, TypeError):
        return []


def load_traffic_samples(path: Path) -> list[TrafficSample]:
    """Load the samples of the last hour; return an empty list if the file is missing or invalid."""
    return [TrafficSample(*row) for row in load_metric_samples(path, len(TrafficSample._fields))]


def save_samples(context: ChildProcessContext, path: Path, samples: Iterable[Sequence[int]]) -> None:
    """Replace a sample file atomically; on failure, only log a warning."""
    draft = path.with_suffix(".new")
    try:
        draft.write_bytes(orjson.dumps([list(sample) for sample in samples]))
        draft.replace(path)
    except OSError as error:
        context.log.warning("cannot write console graphs", reason=error.strerror)
