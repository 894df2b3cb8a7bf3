"""Waiting for a real server's health check to give a result."""

from __future__ import annotations

from tests.support.servers.process_harness import Server, wait_for
from workers.control.health import HealthStatus, check_health


def wait_for_health(server: Server, status: HealthStatus, words: str) -> str:
    """Wait for a health status whose reason contains `words`, and return the reason."""

    def found() -> str:
        seen = check_health(server.runtime_dir)
        return seen.reason if seen.status is status and words in seen.reason else ""

    return str(wait_for(found))
