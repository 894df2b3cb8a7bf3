"""Builds what a supervisor would give a worker, from a snapshot and in a directory of its own."""

from __future__ import annotations

import os
import shutil
import socket
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from proxy.constants import FIRST_STREAM_LISTENER_ID
from proxy.shm.flows import FlowTable, FlowTables
from proxy.shm.table_copy import import_table
from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_STORAGE
from proxy.sip.address import Address
from sipherd.explain.snapshot import NodeSnapshot
from sipherd.testing.fake_gateways import NEVER_EXPIRES
from sipherd.testing.fake_worker import SIGNING_SECRET
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateway_pools import read_pool_addresses, write_pool_addresses
from workers.runtime.gateways import gateway_snapshot_path
from workers.runtime.log_levels import SharedLogLevels
from workers.runtime.logs import Log, LoggerSettings
from workers.runtime.rate_tables import RATE_FILE_PATTERN
from workers.runtime.revision import SUPERVISOR_PROCESS_TABLE_ROW, ConfigReloadCoordinator, ConfigRevision
from workers.settings.sections import Config
from workers.system.stream_listeners import StreamListener, stream_endpoints
from workers.tables.shared_files import SharedTables, open_shared_tables
from workers.tables.streams import StreamListenersAndQueues

_SPARE_RECORDS: Final = 1_000
_MAX_CACHED_USERS: Final = 100_000
_BYTES_PER_SMALL_RECORD: Final = 150


class CollectingLog(Log):
    """A log that keeps its events in a list."""

    def __init__(self, levels: SharedLogLevels) -> None:
        super().__init__(LoggerSettings("explain", 0, False), levels, lambda _: True)
        self.events: list[tuple[str, dict[str, object]]] = []

    def find_error(self) -> str:
        """Return the location and text of the first logged exception; empty if there is none."""
        for event, fields in self.events:
            if event in ("policy failed", "internal error"):
                return f"{fields.get('at', event)}: {fields.get('error')}"
        return ""

    def _emit(self, level: str, event: str, fields: dict[str, object]) -> None:
        if level != "debug":
            self.events.append((event, fields))


def create_context(
    snapshot: NodeSnapshot, revision: ConfigRevision, directory: Path, cleanup: ExitStack
) -> ChildProcessContext:
    """Return the context of a worker that has no listening socket, no other process and only private tables."""
    config = _adapt_config(revision.config, snapshot, directory)
    levels, reload_state, unread_fd = SharedLogLevels("info"), ConfigReloadCoordinator(), os.eventfd(0)
    for fd in (levels.fd, reload_state.fd, unread_fd):
        cleanup.callback(os.close, fd)
    log = CollectingLog(levels)
    tables = open_shared_tables(config, log)  # the user directory stays empty, so users are read from the database
    _fill_tables(tables, snapshot, directory)
    return ChildProcessContext(
        ready=lambda: None,
        config=config,
        policy_bytecode=revision.policy_bytecode,
        config_reload_state=reload_state,
        role="explain",
        index=0,
        is_first_process_of_role=False,
        process_table_row=SUPERVISOR_PROCESS_TABLE_ROW,
        predecessor_last_heartbeat_at=0.0,
        listeners=[Address.parse(item.host.encode(), item.port) for item in config.listen.udp],
        listener_ids_by_draining_worker={},
        sockets=[],
        stream_tables=_create_stream_tables(config, snapshot, cleanup),
        tables=tables,
        inbox_eventfds=[unread_fd for _ in tables.inboxes],
        eventfds_of_change_readers=[unread_fd] * (CHANGE_LOG_READER_ID_FOR_STORAGE + 1),
        wakeup_fd=unread_fd,
        stop_fd=unread_fd,
        supervisor_liveness_fd=unread_fd,
        task_request_fd=unread_fd,
        clusterer_mailbox=None,
        lookups_mailbox=None,
        secret=SIGNING_SECRET,  # not the node's, so that no printed Route header is valid there
        log=log,
        log_levels=levels,
    )


def _adapt_config(config: Config, snapshot: NodeSnapshot, directory: Path) -> Config:
    """Return the settings of a single node with small tables. Thus a standby routes as if it were active."""
    registrations = snapshot.hash_tables["location"].records
    location_size = sum(1 + len(record.payload) // _BYTES_PER_SMALL_RECORD for record in registrations)
    changes: dict[str, dict[str, Any]] = {
        "node": {"runtime_dir": directory},
        "workers": {"udp": 1},
        "location": {"capacity": _SPARE_RECORDS + location_size},
        "dialog": {"capacity": _SPARE_RECORDS + len(snapshot.memory.calls_by_profile_key), "sharing_tag": ""},
        "auth": {"bind_source": False, "nonces": _SPARE_RECORDS, "cache": min(config.auth.cache, _MAX_CACHED_USERS)},
        "control": {"history_hours": 0},
    }
    sections = {name: getattr(config, name).model_copy(update=values) for name, values in changes.items()}
    return config.model_copy(update={**sections, "cluster": type(config.cluster)()})


def _fill_tables(tables: SharedTables, snapshot: NodeSnapshot, directory: Path) -> None:
    wall = snapshot.wall_ms // 1_000
    for name, table in tables.hash_tables.items():
        if name in snapshot.hash_tables:
            import_table(table, snapshot.hash_tables[name])
    for name, lists in snapshot.database_lists.items() if tables.access_control_tables else ():
        for index, data in enumerate(lists):
            getattr(tables, name).publish_encoded_rows(index, data)
    runtime_dir = snapshot.memory.revision.config.node.runtime_dir
    write_pool_addresses(directory, read_pool_addresses(runtime_dir))
    if version := snapshot.route_table_version:
        shutil.copy(gateway_snapshot_path(runtime_dir, version), directory)
        for path in runtime_dir.glob(RATE_FILE_PATTERN):
            (directory / path.name).symlink_to(path.absolute())
        tables.gateways.publish_gateway_list_version(version)
    if tables.dialog_profiles is not None:
        for key, calls in snapshot.memory.calls_by_profile_key.items():  # as a peer's, which need no dialog records
            tables.dialog_profiles.store_peer_dialog_count(key, 1, 1, calls, NEVER_EXPIRES, wall)


def _create_stream_tables(
    config: Config, snapshot: NodeSnapshot, cleanup: ExitStack
) -> StreamListenersAndQueues | None:
    unbound = cleanup.enter_context(socket.socket())
    endpoints = enumerate(stream_endpoints(config), FIRST_STREAM_LISTENER_ID)
    listeners = tuple(StreamListener(number, *endpoint, unbound) for number, endpoint in endpoints)
    flow_tables = []
    for index, memory in enumerate(snapshot.memory.flow_tables):
        flow_tables.append(FlowTable.create(index, 0))
        flow_tables[-1].arena.put(0, memory)
    return StreamListenersAndQueues(listeners, (), FlowTables(flow_tables)) if listeners else None
