"""Waiting for a real server's health check to give a result."""

from __future__ import annotations

from tests.support.servers.process_harness import Server, wait_for
from workers.control.health import HealthStatus, check_health


def wait_for_health(server: Server, status: HealthStatus, text: str) -> str:
    """Wait for a health status whose reason contains `text`, and return the reason."""

    def matching_reason() -> str:
        health = check_health(server.runtime_dir)
        return health.reason if health.status is status and text in health.reason else ""

    return str(wait_for(matching_reason))
