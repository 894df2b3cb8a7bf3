"""Restores the clocks that the benchmarks replace."""

from __future__ import annotations

import sys
import time

import pytest


@pytest.fixture(autouse=True)
def _real_clocks():
    yield
    for name in ("udp.event_loop", "udp.loop_io", "udp.process", "streams.event_loop"):
        if module := sys.modules.get(f"workers.{name}"):
            module.time = time
