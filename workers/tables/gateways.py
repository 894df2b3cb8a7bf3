"""The shared files for gateways.

This node's table of gateways is recreated at every start. The gateway states that are replicated between nodes, and the
last known DNS results, survive a restart.
"""

from __future__ import annotations

from typing import Final

from proxy.limits import bounds
from proxy.shm import table_ids
from proxy.shm.destination_table import DestinationHealthTable
from proxy.shm.gateway_table import GatewayTable
from proxy.shm.script_records import SharedKeyValueStore
from workers.tables.file_specs import make_non_persistent_file_spec
from workers.tables.persistent import make_persistent_file_spec

_DNS_RESULTS: Final = 25_000

SHARED_FILE_SPECS: Final = (
    make_persistent_file_spec(
        "gateway_states",
        "destinations.table",
        DestinationHealthTable,
        bounds.MAX_GATEWAY_TABLE_ROWS,
        table_ids.GATEWAY_STATES_TABLE_ID,
    ),
    make_non_persistent_file_spec("gateways", "gateways.table", GatewayTable, bounds.MAX_GATEWAYS),
    make_persistent_file_spec("dns_results", "dns.table", SharedKeyValueStore, _DNS_RESULTS),
)
