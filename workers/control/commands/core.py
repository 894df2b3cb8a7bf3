"""Commands for the server itself: processes, log levels, statistics and connections."""

from __future__ import annotations

import time
from typing import Any

from proxy.constants import TRANSPORT_NAMES
from proxy.shm.worker_table import WorkerPhase
from proxy.sip.address import address_from_sockaddr
from workers.control.commands.command import (
    INVALID_PARAMS,
    NOT_FOUND,
    SERVER_ERROR,
    SERVICE_UNAVAILABLE,
    CommandError,
    CommandGroup,
    command,
    runs_inline,
)
from workers.control.health import database_not_loaded_reason, get_health_sources
from workers.control.statistics import NodeStatistics
from workers.runtime.child import ChildProcessContext
from workers.runtime.log_levels import FIRST_WORKER_PROCESS_TABLE_ROW, LEVEL_NUMBER_BY_NAME
from workers.system.version import VERSION


class CoreCommands(CommandGroup):
    """Management commands for processes, log levels and statistics."""

    def __init__(self, child: ChildProcessContext) -> None:
        super().__init__(child)
        self._process_table = child.tables.process_table
        self._statistics = NodeStatistics(child)

    @runs_inline
    @command
    def version(self) -> dict[str, str]:
        """Show the server's name and version."""
        return {"Server": f"sipherd ({VERSION})"}

    @runs_inline
    @command
    def uptime(self) -> dict[str, str]:
        """Show the start time and uptime. Fails until the database has been loaded."""
        if reason := database_not_loaded_reason(get_health_sources(self._child.tables)):
            raise CommandError(SERVICE_UNAVAILABLE, f"Not serving yet: {reason}")
        now, since = int(time.time()), self._process_table.read_row(0).started_at
        return {
            "Now": time.ctime(now),
            "Up since": time.ctime(since),
            "Up time": f"{now - since} [sec]",
        }

    @runs_inline
    @command
    def ps(self) -> dict[str, list[dict[str, Any]]]:
        """List the processes of this node."""
        return {
            "Processes": [
                {
                    "ID": row.row,
                    "PID": row.pid,
                    "Type": row.role,
                    "Started": row.started_at,
                    "Starts": row.start_count,
                    "Edition": self._child.config_reload_state.get_active_revision(row.row),
                    "Version": row.version,
                    "Folder": row.program_directory,
                    **self._worker_state(row.row - FIRST_WORKER_PROCESS_TABLE_ROW),
                }
                for row in self._process_table.occupied_rows()
            ]
        }

    def _worker_state(self, worker_index: int) -> dict[str, Any]:
        """Return a worker's generation and state for the output of `ps`.

        For a draining worker, the number of calls still active is included. `worker_index` is
        negative for a process that is not a worker, and the result is then empty.
        """
        if worker_index < 0:
            return {}
        worker_table = self._child.tables.worker_table
        phase = worker_table.phase(worker_index)
        found = {"Generation": worker_table.generation(worker_index), "State": phase.name.lower()}
        return (
            {**found, "Calls": worker_table.active_calls(worker_index)}
            if phase is WorkerPhase.DRAINING
            else found
        )

    @runs_inline
    @command
    def log_level(self, level: str = "", pid: int = 0) -> dict[str, Any]:
        """Show or set the log level of all processes, or of the process `pid`."""
        rows = [row for row in self._process_table.occupied_rows() if pid in {0, row.pid}]
        if not rows:
            raise CommandError(NOT_FOUND, "Unknown process")
        if not level:
            return {"Processes": [self._format_log_level(row) for row in rows]}
        number = _parse_log_level(level)
        if pid:
            self._child.log_levels.set_level(number, rows[0].row)
            return {"Log level": number, "PID": pid}
        self._child.log_levels.set_level(number)
        return {"New global log level": number}

    def _format_log_level(self, row: Any) -> dict[str, Any]:
        return {
            "PID": row.pid,
            "Log level": self._child.log_levels.get_level(row.row),
            "Type": row.role,
        }

    @runs_inline
    @command
    def get_statistics(self, statistics: list[str]) -> dict[str, int]:
        """Show statistics, selected by "all", by "group:" or by name."""
        found = self._statistics.select_values(statistics)
        if not found:
            raise CommandError(NOT_FOUND, "Statistics Not Found", "`list_statistics` lists them.")
        return found

    @runs_inline
    @command
    def list_statistics(self, statistics: list[str] | None = None) -> dict[str, str]:
        """List statistics with their type: incremental (counter) or non-incremental (gauge)."""
        return self._statistics.select_statistic_types(statistics or ["all"])

    @runs_inline
    @command
    def reset_statistics(self, statistics: list[str]) -> str:
        """Reset the given counters to zero."""
        if not self._statistics.reset(statistics):
            raise CommandError(NOT_FOUND, "Statistics Not Found", "`list_statistics` lists them.")
        return "OK"


def _parse_log_level(level: str) -> int:
    if level in LEVEL_NUMBER_BY_NAME:
        return LEVEL_NUMBER_BY_NAME[level]
    try:
        number = int(level)
    except ValueError:
        raise CommandError(INVALID_PARAMS, f"Invalid params: unknown log level {level}") from None
    return max(known for known in LEVEL_NUMBER_BY_NAME.values() if known <= max(-1, min(number, 4)))


class ConnectionCommands(CommandGroup):
    """Management commands for TCP, TLS and WebSocket connections."""

    @command
    def streams_list(self, transport: str = "") -> list[dict[str, Any]]:
        """List the open TCP, TLS and WebSocket connections, optionally of one transport."""
        transport_name = transport.lower().encode()
        if transport_name not in {b"", *TRANSPORT_NAMES}:
            names = b", ".join(TRANSPORT_NAMES).decode()
            raise CommandError(INVALID_PARAMS, f"Invalid params: transport must be one of {names}")
        streams = self._child.stream_tables
        if streams is None:
            return []
        return [
            {
                "flow": f"{flow.flow_id:x}",
                "transport": TRANSPORT_NAMES[flow.transport].decode(),
                "address": address_from_sockaddr(flow.sockaddr).hostport.decode(),
                "opened": flow.opened_at,
                "registered": flow.has_registration,
                "ours": flow.is_outbound,
            }
            for table in streams.flow_tables.tables
            for flow in table.list_open_flows()
            if transport_name in (b"", TRANSPORT_NAMES[flow.transport])
        ]

    @runs_inline
    @command
    def streams_close(self, flow: str) -> str:
        """Close the connection with the given flow ID, as shown by streams_list."""
        streams = self._child.stream_tables
        try:
            number = int(flow, 16)
        except ValueError:
            number = 0
        if streams is None or not 0 <= number < 1 << 64 or not streams.flow_tables.is_open(number):
            raise CommandError(NOT_FOUND, "no such connection")
        if not streams.mailboxes[number >> 56].put(number.to_bytes(8, "little")):
            raise CommandError(SERVER_ERROR, "The streams process is busy: try again")
        return "OK"
