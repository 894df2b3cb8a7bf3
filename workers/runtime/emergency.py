"""Shares the policy's country with the processes that recognise emergency calls but do not run the policy."""

from __future__ import annotations

from typing import Final

from proxy.core.emergency import EmergencyMatcher
from proxy.shm.node_health import publish_health_value, read_health_indicator
from workers.runtime.child import ChildProcessContext
from workers.settings.routing_rules import build_emergency_matcher

_COUNTRY_KEY: Final = b"@country"  # one of the node's health values


def publish_country(process_context: ChildProcessContext, country: str) -> None:
    """Publish the policy's country, or "" for none, unless this worker's reload is still undecided."""
    if process_context.has_committed_revision:
        publish_health_value(process_context.tables.periodic_task_runs, _COUNTRY_KEY, int.from_bytes(country.encode()))


def read_emergency_matcher(process_context: ChildProcessContext) -> EmergencyMatcher:
    """Return the matcher that the workers currently use."""
    code = read_health_indicator(process_context.tables.periodic_task_runs, _COUNTRY_KEY)
    return build_emergency_matcher(process_context.config.routing.emergency, code.to_bytes(2).decode() if code else "")
