"""Regression limits for the benchmarks, derived from the figures in docs/performance.md.

A goal is where a ratio should be, and missing it is only reported. A benchmark fails if it misses its goal and is also
clearly worse than the published figure.
"""

from __future__ import annotations

import re
from typing import Final

from loadtests.nodes.servers import PROJECT_ROOT

_NOISE_FACTOR: Final = 1.15  # the rounds of one run differ by about this much


def published_ratio(title: str) -> float:
    """Return the first number in the last cell of the table row with this title; 0 if there is no such row."""
    page = (PROJECT_ROOT / "docs/performance.md").read_text()
    row = re.search(rf"(?m)^\| {re.escape(title)} (?:\|.*)?\| (\d+\.\d+)[^|\n]*\|$", page)
    return float(row[1]) if row else 0.0


def regression_limit(title: str, goal: float) -> float:
    """Return the highest ratio at which a benchmark passes."""
    return max(goal, round(published_ratio(title) * _NOISE_FACTOR, 2))
