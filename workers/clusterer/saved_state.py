"""Clusterer state that survives a restart, in one small file in the runtime directory.

The file holds the epoch, a number by which peers detect that the clusterer has restarted. At every
start, the new epoch is derived from the file, the cluster state in shared memory and the clock. It
therefore increases even if the file was lost or the clock was set back (but not both).

The file is written before the first frame is sent. If the write fails, for example on a full disk,
the node keeps running, because the next start can still use shared memory and the clock.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import orjson

from proxy.cluster.lease.connectivity import Reach
from workers.runtime.child import ChildProcessContext
from workers.settings.replicated_data import CLUSTER_CONTENTS_SCRIPT_TABLES, REPLICATED_DATA_KINDS
from workers.tables.runtime_dir import find_durable_path
from workers.tables.shared_files import SHARED_FILE_SPECS

_STATE_FILE_NAME: Final = "cluster.json"

MAX_START_EPOCH: Final = 1 << 62  # upper limit, so that an epoch always fits into a frame
WRITE_RETRY_DELAY_MS: Final = 5_000  # retry interval after a failed write

NodeRows = list[list[str | None]]
SavedOperatorCommand = tuple[str, dict[str, Any]]  # command name and arguments


@dataclass(slots=True)
class ClustererSavedState:
    """The state that the clusterer process keeps in a file so that it survives a restart.

    It records which clusters were synced, the last node list and the operator's persistent
    commands. Its epoch is a number that increases with every start, so that peers can detect a
    restart.
    """

    process_context: ChildProcessContext
    file: Path
    start_epoch: int
    replicated_table_hash_seeds: list[int] = field(default_factory=list)
    synced_clusters: list[int] = field(default_factory=list)
    reachable_peers: list[int] | None = None  # the peers that were reachable
    node_rows: NodeRows | None = None  # the node rows last read from the database
    # commands that persist until the server stops
    operator_commands_in_effect: list[SavedOperatorCommand] = field(default_factory=list)
    is_in_maintenance: bool = False
    # By SIP address: its router, and the `Reach` that this node expects. Version 1.2 saved one, here under "".
    routers: dict[str, tuple[str, int]] = field(default_factory=dict)
    write_error: str = ""  # error message of the last failed write

    def get_router(self, sip_address: str) -> tuple[str, int]:
        """Return the router of a SIP address and the expected `Reach`; "" and 0 if none was saved."""
        return self.routers.get(sip_address, self.routers.get("", ("", 0)))

    def set_router(self, sip_address: str, router: str, expected: int) -> bool:
        """Save the result of `get_router`. Return True if it has changed."""
        if self.get_router(sip_address) == (router, expected):
            return False
        self.routers[sip_address] = router, int(expected)
        self.write()
        return True

    def write(self) -> None:
        """Replace the state file atomically. A failure is logged once and retried later."""
        try:
            self._write_atomically()
        except OSError as error:
            if not self.write_error:
                self.process_context.log.error("cannot write cluster state file", file=self.file, reason=error)
            self.write_error = str(error)
        else:
            self.write_error = ""

    def _write_atomically(self) -> None:
        path = self.file.with_suffix(".new")
        data = {
            "epoch": self.start_epoch,
            "tables": self.replicated_table_hash_seeds,
            "synced": self.synced_clusters,
            "reached": self.reachable_peers,
            "nodes": self.node_rows,
            "standing": self.operator_commands_in_effect,
            "maintenance": self.is_in_maintenance,
            "routers": self.routers,
        }
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o640)
        with os.fdopen(fd, "wb") as output:
            output.write(orjson.dumps(data))
            output.flush()
            os.fsync(fd)
        path.rename(self.file)


def load_clusterer_state_file(process_context: ChildProcessContext, wall_time: int) -> ClustererSavedState:
    """Load the clusterer's state file at startup, keeping only the parts that are still valid.

    The state is then saved again with a higher epoch, the number that identifies this run of the
    process to its peers.
    """
    runtime_dir = process_context.config.node.runtime_dir
    file = find_durable_path(runtime_dir, runtime_dir / _STATE_FILE_NAME)  # maintenance lasts across a reboot
    saved = _read_state_file(file)
    epoch, cluster_state = saved.get("epoch"), process_context.tables.cluster_state
    saved_epoch = epoch if isinstance(epoch, int) and epoch < MAX_START_EPOCH else 0
    last_epoch = 0 if cluster_state is None else cluster_state.clusterer_instance_id()
    saved_state = ClustererSavedState(process_context, file, max(saved_epoch + 1, last_epoch + 1, wall_time))
    if last_epoch:  # only the clusterer has restarted, not the server
        saved_state.operator_commands_in_effect = _parse_commands(saved.get("standing"))
    saved_state.is_in_maintenance = saved.get("maintenance") is True
    saved_state.routers = _parse_routers(saved)
    reached = saved.get("reached")
    if isinstance(reached, list):
        saved_state.reachable_peers = [item for item in reached if isinstance(item, int)]
    saved_state.replicated_table_hash_seeds = read_replicated_table_hash_seeds(process_context)
    # Tables that were recreated since are empty, whatever was synced before.
    if saved.get("tables") == saved_state.replicated_table_hash_seeds:
        synced = saved.get("synced")
        saved_state.synced_clusters = [item for item in _as_list(synced) if isinstance(item, int)]
    nodes = saved.get("nodes")
    if isinstance(nodes, list) and all(map(_is_node_row, nodes)):
        saved_state.node_rows = nodes
    saved_state.write()
    return saved_state


def read_replicated_table_hash_seeds(process_context: ChildProcessContext) -> list[int]:
    """Return the hash seed of each replicated table. A changed seed shows that a table was recreated."""
    config, shared = process_context.config, process_context.tables
    tables = [
        getattr(shared, file.shared_tables_field_name)
        for kind in REPLICATED_DATA_KINDS  # the state file has the seeds in this order
        if kind.table_id and config.is_data_kind_replicated(kind.name)
        for file in SHARED_FILE_SPECS
        if file.table_id_in_change_log == kind.table_id
    ]
    if config.is_data_kind_replicated(CLUSTER_CONTENTS_SCRIPT_TABLES):
        tables += shared.script_tables.values()
    return [0 if table is None else table.hash_seed for table in tables]


def _parse_routers(saved: dict[str, Any]) -> dict[str, tuple[str, int]]:
    stored = saved.get("routers")
    entries = stored if isinstance(stored, dict) else {"": [saved.get("router"), saved.get("router_probe")]}
    return {
        address: (entry[0], entry[1])
        for address, entry in entries.items()
        if len(_as_list(entry)) == 2 and isinstance(entry[0], str) and entry[1] in tuple(Reach)
    }


def _as_list(value: object) -> list[Any]:
    return value if isinstance(value, list) else []


def _is_node_row(row: object) -> bool:
    return isinstance(row, list) and all(item is None or isinstance(item, str) for item in row)


def _parse_commands(stored: object) -> list[SavedOperatorCommand]:
    commands: list[SavedOperatorCommand] = []
    for item in _as_list(stored):
        with suppress(ValueError, TypeError):
            name, arguments = item
            if isinstance(name, str) and isinstance(arguments, dict):
                commands.append((name, arguments))
    return commands


def _read_state_file(file: Path) -> dict[str, Any]:
    try:
        content = orjson.loads(file.read_bytes())
    except (OSError, orjson.JSONDecodeError):
        return {}
    return content if isinstance(content, dict) else {}
