"""The persistent shared files of the policy's script tables, one file per table.

The flood guard has its own script table, which holds the cluster-wide bans.
"""

from __future__ import annotations

import time
from typing import Final

from proxy.limits.bounds import BANS
from proxy.limits.source import Trusted
from proxy.script_tables.bans import follow
from proxy.script_tables.table import read
from proxy.shm import table_ids
from proxy.shm.in_parts import in_parts
from proxy.shm.script_records import ScriptRecords
from proxy.shm.sources import Sources
from workers.settings.sections import Config
from workers.tables.opening import SharedFile
from workers.tables.persistent import lasting

BANNED: Final = ""  # name of the flood guard's ban table
SCAN_BATCH: Final = 1_000


def script_files(config: Config) -> list[SharedFile]:
    """Declare a shared file for each script table, with the table's name as its field."""
    capacities = {name: each.capacity for name, each in config.tables.items()}
    if config.flood.bans:
        capacities[BANNED] = BANS
    return [
        lasting(name, file_of(name), ScriptRecords, each, holding, table_ids.SCRIPTS)
        for name, each in capacities.items()
    ]


def file_of(name: str) -> str:
    """Return the file name of a script table."""
    return f"table-{name}.table" if name else "bans.table"


def ban_again(config: Config, scripts: dict[str, ScriptRecords], sources: Sources | None) -> None:
    """Restore the bans that were in effect when the server stopped."""
    if sources is None:
        return
    trusted = Trusted(config.flood.trusted)
    for records in in_parts(scripts[BANNED].scan, SCAN_BATCH):
        for name, body in records:
            times = time.time_ns() // 1_000_000, time.monotonic_ns() // 1_000_000
            follow(sources, trusted, name, body, *times)


def holding(body: bytes) -> int:
    """Return 1 if a stored script record has a value, or 0 if it is a tombstone."""
    return int(len(read(body).parts) > 0)
