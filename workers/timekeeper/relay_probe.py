"""Pings the media relays, and reports to the node's health check if a relay set has none that responds.

The workers notice a dead relay only when a call needs it, so they cannot tell whether a standby could take calls.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from typing import Final

from proxy.gateways.gateway import GatewayEntry
from proxy.shm.gateway_table import IS_DISABLED_FIELD, IS_DOWN_FIELD
from proxy.shm.node_health import NO_MEDIA_RELAY_KEY, publish_health_value, read_health_indicator
from workers.runtime.child import ChildProcessContext
from workers.runtime.media_relays import MediaRelaySets, iter_media_relays
from workers.settings.host_values import is_host_name
from workers.settings.media import DEFAULT_RTPENGINE_NG_PORT
from workers.settings.value_types import parse_remote_endpoint

# Pings are counted instead of seconds, so that a stall of this process is not taken for one of the relay.
# The limit is longer than a relay's stall of three seconds, and than its restart by systemd.
MAX_MISSED_PINGS: Final = 4
_MAX_RESPONSES_PER_TICK: Final = 16


class MediaRelayProbe:
    """Sends each relay one ping per tick, and publishes the result."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._tables = process_context.tables
        self._sockets: dict[str, socket.socket] = {}
        self._missed_pings: dict[str, int] = {}
        self._was_impaired = bool(read_health_indicator(self._tables.periodic_task_runs, NO_MEDIA_RELAY_KEY))

    def tick(self, relay_sets: MediaRelaySets) -> None:
        """Read the responses to the last pings, and send the next ones; runs once a second."""
        relays = {relay.uri: relay for relay in iter_media_relays(relay_sets)}
        for address in self._sockets.keys() - relays.keys():
            self._sockets.pop(address).close()
        # A restart of this process must not clear the fault.
        initial_count, self._was_impaired = MAX_MISSED_PINGS if self._was_impaired else -1, False
        self._missed_pings = {
            address: 0 if self._has_responded(relay) else self._missed_pings.get(address, initial_count) + 1
            for address, relay in relays.items()
        }
        is_impaired = any(map(self._lacks_working_relay, relay_sets.values()))
        publish_health_value(self._tables.periodic_task_runs, NO_MEDIA_RELAY_KEY, is_impaired)

    def close(self) -> None:
        """Close the sockets."""
        while self._sockets:
            self._sockets.popitem()[1].close()

    def _lacks_working_relay(self, relays: list[GatewayEntry]) -> bool:
        """Return True if a set has enabled relays, and all of them are silent."""
        counts = [self._missed_pings[relay.uri] for relay in relays if not self._read_flag(relay, IS_DISABLED_FIELD)]
        return min(counts, default=0) >= MAX_MISSED_PINGS

    def _has_responded(self, relay: GatewayEntry) -> bool:
        """Send the next ping, and return True if the relay has responded since the last one."""
        endpoint = parse_remote_endpoint(relay.uri, DEFAULT_RTPENGINE_NG_PORT)
        if is_host_name(endpoint.host):  # only the workers have a resolver that does not block
            return not self._read_flag(relay, IS_DOWN_FIELD)
        has_responded = False
        with suppress(OSError):  # no route; or the port is closed, which the next call on the socket reports
            if (sock := self._sockets.get(relay.uri)) is None:
                family = socket.AF_INET6 if ":" in endpoint.host else socket.AF_INET
                sock = self._sockets[relay.uri] = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            with suppress(OSError):
                for _ in range(_MAX_RESPONSES_PER_TICK):
                    has_responded |= b"pong" in sock.recv(1_024)
            sock.connect((endpoint.host, endpoint.port))  # each time, because the route may have changed
            sock.send(b"%b d7:command4:pinge" % os.urandom(8).hex().encode())
        return has_responded

    def _read_flag(self, relay: GatewayEntry, field: int) -> bool:
        row = self._tables.gateways.find_row(relay.name.encode())
        return row >= 0 and self._tables.gateways.read_u32(row, field) != 0
