"""Wall-clock and monotonic time in milliseconds, the unit that the shared files use."""

from __future__ import annotations

import time


def wall_ms() -> int:
    """Return the wall-clock time in milliseconds, which is comparable between nodes."""
    return time.time_ns() // 1_000_000


def monotonic_ms() -> int:
    """Return the monotonic time in milliseconds, unaffected by clock adjustments."""
    return time.monotonic_ns() // 1_000_000
