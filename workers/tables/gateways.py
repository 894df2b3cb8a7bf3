"""The shared files for gateways: the local gateway table and the replicated states."""

from __future__ import annotations

from typing import Final

from proxy.cluster.merge import payload_of
from proxy.limits import bounds
from proxy.shm import table_ids
from proxy.shm.destination_table import DestinationTable
from proxy.shm.gateway_table import GatewayTable
from workers.tables.opening import made_anew
from workers.tables.persistent import lasting


def live_destinations(body: bytes) -> int:
    """Return 1 if a stored destination record is live, or 0 if it is a tombstone."""
    return int(payload_of(body) is not None)


FILES: Final = (
    lasting(
        *("destinations", "destinations.table", DestinationTable, bounds.DESTINATIONS),
        *(live_destinations, table_ids.DESTINATIONS),
    ),
    made_anew("gateways", "gateways.table", GatewayTable, bounds.GATEWAYS),
)
