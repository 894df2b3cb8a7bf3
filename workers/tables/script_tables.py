"""The shared files of the policy's key-value tables (`[tables.NAME]`), called script tables.

Each table has its own file, which survives a restart. Flood protection uses one more such table for
the source addresses that are banned cluster-wide, and a pair with connections one for TCP handshakes.
"""

from __future__ import annotations

import time
from typing import Final

from proxy.limits.bounds import MAX_BANNED_ADDRESSES
from proxy.limits.source_keys import TrustedNetworks
from proxy.script_tables.bans import apply_ban_record
from proxy.shm import table_ids
from proxy.shm.batch_scan import iter_batches
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.script_records import SharedKeyValueStore
from workers.settings.ban_exemptions import list_ban_exemptions
from workers.settings.sections import Config
from workers.settings.streams import MAX_CONNECTIONS
from workers.tables.file_specs import SharedFileSpec
from workers.tables.persistent import make_persistent_file_spec

BANS_TABLE_NAME: Final = ""  # name of the flood guard's ban table
HANDSHAKES_TABLE_NAME: Final = "tcp.handshakes"  # no policy's table has a dot in its name
RECORDS_PER_TABLE_SCAN_BATCH: Final = 1_000


def build_script_table_file_specs(config: Config) -> list[SharedFileSpec]:
    """Return the declarations of the shared files for the policy's key-value (script) tables.

    Each table has its own file. If flood bans are enabled, a table for the bans is included.
    """
    capacities = {name: item.compute_capacity(config.location.capacity) for name, item in config.tables.items()}
    if config.flood.can_ban:
        capacities[BANS_TABLE_NAME] = MAX_BANNED_ADDRESSES
    if config.resets_lost_connections:
        # After a takeover, each phone has a record of its old and of its new connection.
        capacities[HANDSHAKES_TABLE_NAME] = 2 * min(
            config.location.capacity, config.streams.processes * MAX_CONNECTIONS
        )
    return [
        make_persistent_file_spec(
            name,
            script_table_file_name(name),
            SharedKeyValueStore,
            item,
            table_ids.SCRIPT_TABLES_TABLE_ID,
        )
        for name, item in capacities.items()
    ]


def script_table_file_name(name: str) -> str:
    """Return the file name of a script table."""
    return f"table-{name}.table" if name else "bans.table"


def restore_bans(
    config: Config, script_tables: dict[str, SharedKeyValueStore], source_table: FloodSourceTable | None
) -> None:
    """Restore the source address bans that were in effect when the server stopped. They are copied
    from the persistent bans table in `script_tables` to `source_table`, the table that flood
    protection checks.
    """
    if source_table is None:
        return
    trusted = TrustedNetworks(list_ban_exemptions(config))
    for records in iter_batches(script_tables[BANS_TABLE_NAME].scan, RECORDS_PER_TABLE_SCAN_BATCH):
        for name, body in records:
            times = time.time_ns() // 1_000_000, time.monotonic_ns() // 1_000_000
            apply_ban_record(source_table, trusted, name, body, *times)
