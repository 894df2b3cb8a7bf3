"""Metric samples of the last 24 hours. The timekeeper process, which runs the periodic maintenance,
saves them to a file, and the status page displays them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import orjson

METRIC_SAMPLE_INTERVAL_S: Final = 300
DAY_S: Final = 24 * 3_600
# start time (s); calls and registered phones at the end; failures during it
MetricSample = list[int]


def load_metric_samples(path: Path) -> list[MetricSample]:
    """Load the stored samples; return an empty list if the file is missing or invalid."""
    try:
        samples = orjson.loads(path.read_bytes())
        return [[int(number) for number in item][:4] for item in samples if len(item) >= 4]
    except (OSError, ValueError, TypeError):
        return []
