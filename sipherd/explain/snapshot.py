"""Reads the routing state of a running node, without locking or changing its tables."""

from __future__ import annotations

import pickle
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from proxy.errors import SipherdError
from proxy.features.auth.trunk_records import TRUNK_KEY_PREFIX
from proxy.shm import gateway_table
from proxy.shm.arena import Arena
from proxy.shm.database_table_cache import SharedDatabaseTableCache
from proxy.shm.gateway_table import GatewayTable
from proxy.shm.table_copy import TableState, export_table
from workers.control.client import send_command
from workers.runtime.memory_state import STATE_FILE_PREFIX, MemoryState
from workers.settings.sections import Config
from workers.system.clocks import wall_ms
from workers.system.version import VERSION
from workers.tables.file_specs import SharedFileSpec
from workers.tables.script_tables import build_script_table_file_specs
from workers.tables.shared_files import SHARED_FILE_SPECS

# by their field in `SharedTables`
_SPECS: Final = {spec.shared_tables_field_name: spec for spec in SHARED_FILE_SPECS}
_HASH_TABLES: Final = ("location", "gateway_states", "dns_results")
_DATABASE_LISTS: Final = ("domain_and_address_rows", "dialplan_rows")


class GatewayState(NamedTuple):
    """The state of a gateway or media relay that affects routing, except whether it is disabled."""

    call_limit_override: int = 0
    is_down: int = 0
    next_trial_at_ms: int = 0
    paused_until_ms: int = 0
    down_reason: bytes = b""

    @classmethod
    def read(cls, table: GatewayTable, row: int) -> GatewayState:
        """Return the state in a row."""
        return cls(
            table.read_u32(row, gateway_table.CALL_LIMIT_OVERRIDE_FIELD),
            table.read_u32(row, gateway_table.IS_DOWN_FIELD),
            table.read_u64(row, gateway_table.NEXT_TRIAL_CALL_AT_FIELD),
            table.read_u64(row, gateway_table.PAUSED_UNTIL_FIELD),
            table.down_reason(row),
        )

    def write(self, table: GatewayTable, row: int) -> None:
        """Give a row this state, and clear its count of failures."""
        table.write_u32(row, gateway_table.CALL_LIMIT_OVERRIDE_FIELD, self.call_limit_override)
        table.write_u32(row, gateway_table.IS_DOWN_FIELD, self.is_down)
        table.write_u32(row, gateway_table.CONSECUTIVE_TIMEOUTS_FIELD, 0)
        table.write_u64(row, gateway_table.NEXT_TRIAL_CALL_AT_FIELD, self.next_trial_at_ms)
        table.write_u64(row, gateway_table.PAUSED_UNTIL_FIELD, self.paused_until_ms)
        table.set_down_reason(row, self.down_reason)


@dataclass(frozen=True)
class NodeSnapshot:
    """A node's routing state at one time. Users are not included, because they are read from the database."""

    wall_ms: int
    memory: MemoryState
    hash_tables: dict[str, TableState]
    """By file name without `.table`."""
    database_lists: dict[str, list[bytes]]
    """The encoded domains, addresses and dial plan, by field of `SharedTables`."""
    gateway_states: dict[bytes, GatewayState]
    route_table_version: int


def take_snapshot(runtime_dir: Path) -> NodeSnapshot:
    """Return the state of the server that runs in this directory. Raise SipherdError if there is none."""
    memory = _fetch_memory_state(runtime_dir)
    config = memory.revision.config
    specs = [spec for spec in build_script_table_file_specs(config) if spec.shared_tables_field_name in config.tables]
    hash_tables = {}
    if config.auth.enabled and (runtime_dir / _SPECS["user_directory"].file_name).exists():
        header, records = export_table(_open_table(_SPECS["user_directory"], config))
        hash_tables["directory"] = TableState(
            header, [each for each in records if each[0].startswith(TRUNK_KEY_PREFIX)]
        )
    for spec in (*specs, *(_SPECS[name] for name in _HASH_TABLES)):
        header, records = export_table(_open_table(spec, config))
        hash_tables[spec.file_name.removesuffix(".table")] = TableState(header, list(records))
    list_names = _DATABASE_LISTS if config.needs_storage_process else ()
    lists = {name: _read_lists(_open_table(_SPECS[name], config)) for name in list_names}
    gateways: GatewayTable = _open_table(_SPECS["gateways"], config)
    rows = range(gateways.row_count)
    states = {name: GatewayState.read(gateways, row) for row in rows if (name := gateways.gateway_name(row))}
    return NodeSnapshot(wall_ms(), memory, hash_tables, lists, states, gateways.db_gateway_list_version)


def _fetch_memory_state(runtime_dir: Path) -> MemoryState:
    send_command(runtime_dir, "version", [])  # reports a stopped server or missing permissions as other commands do
    fd, name = tempfile.mkstemp(prefix=STATE_FILE_PREFIX, dir=runtime_dir)
    with open(fd, "rb") as file:
        try:
            response = send_command(runtime_dir, "explain_state", [Path(name).name, VERSION])
        finally:
            Path(name).unlink(missing_ok=True)
        if error := response.get("error"):
            raise SipherdError(f"explain needs the state of a server of version {VERSION}: {error['message']}")
        state: MemoryState = pickle.load(file)
    return state


def _open_table(spec: SharedFileSpec, config: Config) -> Any:
    return spec.upgrade_opener(Arena.open_shared(str(config.node.runtime_dir / spec.file_name)), config)


def _read_lists(cache: SharedDatabaseTableCache) -> list[bytes]:
    lists = []
    for index in range(cache.list_count):
        if (published := cache.read_encoded_rows(index)) is None:
            raise SipherdError("the server is reloading a database table: try again")
        lists.append(published[1])
    return lists
