"""Replaces all workers of a running server."""

from __future__ import annotations

import os
import signal

from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.phone import WAIT_TIMEOUT_S


def are_replaced(server: Sipherd, workers: list[int]) -> bool:
    """Return True if all these workers have been replaced."""
    current = server.worker_pids()
    return len(current) == len(workers) and not set(current) & set(workers)


def replace_workers(server: Sipherd) -> None:
    """Kill all workers and wait for their replacements."""
    workers = server.worker_pids()
    for worker in workers:
        os.kill(worker, signal.SIGKILL)
    assert wait_until(lambda: are_replaced(server, workers), WAIT_TIMEOUT_S)
