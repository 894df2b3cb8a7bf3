"""Reports to the node's health check if a relay set has no relay that responds to the workers' pings."""

from __future__ import annotations

from typing import Final

from proxy.gateways.gateway import GatewayEntry
from proxy.shm.gateway_table import IS_DISABLED_FIELD, IS_DOWN_FIELD
from proxy.shm.node_health import NO_MEDIA_RELAY_KEY, publish_health_value, read_health_indicator
from workers.runtime.child import ChildProcessContext
from workers.runtime.media_relays import MediaRelaySets

# The limit is longer than a relay's stall of three seconds, and than its restart by systemd.
MAX_TICKS_WITHOUT_RELAY: Final = 4


class MediaRelayProbe:
    """Counts the seconds for which all enabled relays of a set have been down."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._tables = process_context.tables
        # A restart of this process must not clear the fault.
        was_impaired = bool(read_health_indicator(self._tables.periodic_task_runs, NO_MEDIA_RELAY_KEY))
        self._ticks_without_relay = MAX_TICKS_WITHOUT_RELAY * was_impaired

    def tick(self, relay_sets: MediaRelaySets) -> None:
        """Publish the result; runs once a second."""
        is_lacking = any(map(self._lacks_working_relay, relay_sets.values()))
        self._ticks_without_relay = self._ticks_without_relay + 1 if is_lacking else 0
        is_impaired = self._ticks_without_relay >= MAX_TICKS_WITHOUT_RELAY
        publish_health_value(self._tables.periodic_task_runs, NO_MEDIA_RELAY_KEY, is_impaired)

    def _lacks_working_relay(self, relays: list[GatewayEntry]) -> bool:
        enabled = [relay for relay in relays if not self._read_flag(relay, IS_DISABLED_FIELD)]
        return bool(enabled) and all(self._read_flag(relay, IS_DOWN_FIELD) for relay in enabled)

    def _read_flag(self, relay: GatewayEntry, field: int) -> bool:
        row = self._tables.gateways.find_row(relay.name.encode())
        return row >= 0 and self._tables.gateways.read_u32(row, field) != 0
