"""The clocks of this machine in milliseconds, as shared files have them."""

from __future__ import annotations

import time


def wall_ms() -> int:
    """The time by which nodes agree."""
    return time.time_ns() // 1_000_000


def monotonic_ms() -> int:
    """The time since the machine started, which nobody sets."""
    return time.monotonic_ns() // 1_000_000
