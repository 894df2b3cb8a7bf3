"""The shared files for gateways: the local gateway table and the replicated states."""

from __future__ import annotations

from typing import Final

from proxy.cluster.merge import extract_record_payload
from proxy.limits import bounds
from proxy.shm import table_ids
from proxy.shm.destination_table import DestinationHealthTable
from proxy.shm.gateway_table import GatewayTable
from workers.tables.file_specs import declare_transient_file
from workers.tables.persistent import declare_persistent_file


def _count_undeleted_gateway_state(body: bytes) -> int:
    """Return how many gateway states a stored record counts as: 1, or 0 if it only marks a
    deletion.
    """
    return int(extract_record_payload(body) is not None)


SHARED_FILE_SPECS: Final = (
    declare_persistent_file(
        *(
            "destinations",
            "destinations.table",
            DestinationHealthTable,
            bounds.MAX_GATEWAY_TABLE_ROWS,
        ),
        *(_count_undeleted_gateway_state, table_ids.GATEWAY_STATES),
    ),
    declare_transient_file("gateways", "gateways.table", GatewayTable, bounds.MAX_GATEWAYS),
)
