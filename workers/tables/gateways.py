"""The shared files for gateways: the local gateway table and the replicated states."""

from __future__ import annotations

from typing import Final

from proxy.cluster.merge import extract_record_payload
from proxy.limits import bounds
from proxy.shm import table_ids
from proxy.shm.destination_table import DestinationTable
from proxy.shm.gateway_table import GatewayTable
from workers.tables.opening import declare_transient_file
from workers.tables.persistent import declare_persistent_file


def _destination_units(body: bytes) -> int:
    """Return what a gateway state record adds to its table's count: 1, or 0 if it was deleted."""
    return int(extract_record_payload(body) is not None)


FILES: Final = (
    declare_persistent_file(
        *("destinations", "destinations.table", DestinationTable, bounds.MAX_DESTINATIONS),
        *(_destination_units, table_ids.DESTINATIONS),
    ),
    declare_transient_file("gateways", "gateways.table", GatewayTable, bounds.MAX_GATEWAYS),
)
