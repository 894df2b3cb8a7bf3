"""The shared files for gateways.

One is this node's table of gateways, which is recreated at every start. The other holds the gateway
states that are replicated between nodes, and survives a restart.
"""

from __future__ import annotations

from typing import Final

from proxy.cluster.merge import strip_version_header
from proxy.limits import bounds
from proxy.shm import table_ids
from proxy.shm.destination_table import DestinationHealthTable
from proxy.shm.gateway_table import GatewayTable
from workers.tables.file_specs import make_non_persistent_file_spec
from workers.tables.persistent import make_persistent_file_spec


def _one_unless_gateway_state_deleted(body: bytes) -> int:
    """Return how many gateway states a stored record counts as: 1, or 0 if it only marks a deletion."""
    return int(strip_version_header(body) is not None)


SHARED_FILE_SPECS: Final = (
    make_persistent_file_spec(
        *("gateway_states", "destinations.table", DestinationHealthTable, bounds.MAX_GATEWAY_TABLE_ROWS),
        *(_one_unless_gateway_state_deleted, table_ids.GATEWAY_STATES_TABLE_ID),
    ),
    make_non_persistent_file_spec("gateways", "gateways.table", GatewayTable, bounds.MAX_GATEWAYS),
)
