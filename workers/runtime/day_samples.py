"""The last 24 hours in a few numbers, as the timekeeper keeps them for the status page."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import orjson

STEP_S: Final = 300
DAY_S: Final = 24 * 3_600
Sample = list[int]  # since which second; calls and phones at its end, failures meanwhile


def samples_in(path: Path) -> list[Sample]:
    """What was kept; nothing of a file that is none."""
    try:
        found = orjson.loads(path.read_bytes())
        return [[int(number) for number in each][:4] for each in found if len(each) >= 4]
    except (OSError, ValueError, TypeError):
        return []
