"""Commands for the server itself: processes, log levels, statistics and connections."""

from __future__ import annotations

import re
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
)
from workers.control.commands.declaration import Scope, command
from workers.control.health import collect_health_check_inputs, database_not_loaded_reason
from workers.control.statistics import NodeStatistics
from workers.control.task_processes import find_task_processes
from workers.runtime.child import ChildProcessContext
from workers.runtime.log_levels import FIRST_WORKER_PROCESS_TABLE_ROW, LEVEL_NUMBER_BY_NAME
from workers.runtime.memory_state import STATE_FILE_PREFIX, write_memory_state
from workers.system.version import VERSION


class CoreCommands(CommandGroup):
    """Management commands for processes, log levels and statistics."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        super().__init__(process_context)
        self._process_table = process_context.tables.process_table
        self._statistics = NodeStatistics(process_context)

    @command(
        changes=False,
        is_fast=True,
        opensips4_name="core:version",
        fields={"Server": "The program's name and version."},
    )
    def version(self) -> dict[str, str]:
        """Show the server's name and version."""
        return {"Server": f"sipherd ({VERSION})"}

    @command(
        changes=False,
        parameters={
            "file": "The name of an empty file in `runtime_dir` that the program has open.",
            "version": "The program's version, which must be the server's.",
        },
    )
    def explain_state(self, file: str, version: str) -> str:
        """Pass the running policy, settings and call counts to `sipherd explain`. Only that program can use it."""
        path = self._process_context.config.node.runtime_dir / file
        if not re.fullmatch(rf"{STATE_FILE_PREFIX}\w{{1,32}}", file) or not path.is_file():
            raise CommandError(404, "No such file")
        if version != VERSION:
            raise CommandError(409, f"The server runs version {VERSION}")
        write_memory_state(self._process_context, path)
        return "OK"

    @command(
        changes=False,
        is_fast=True,
        opensips4_name="core:uptime",
        fields={
            "Now": "The node's local time.",
            "Up since": "When the supervisor started.",
            "Up time": "The seconds since then.",
        },
    )
    def uptime(self) -> dict[str, str]:
        """Show the start time and uptime. Fails until the database has been loaded."""
        if reason := database_not_loaded_reason(collect_health_check_inputs(self._process_context.tables)):
            raise CommandError(SERVICE_UNAVAILABLE, f"Not serving yet: {reason}")
        now, started_at = int(time.time()), self._process_table.read_row(0).started_at
        return {"Now": time.ctime(now), "Up since": time.ctime(started_at), "Up time": f"{now - started_at} [sec]"}

    @command(
        changes=False,
        is_fast=True,
        opensips4_name="core:ps",
        fields={
            "Tasks": "The processes of the policy's tasks, if it has any. They have only PID and Type.",
            "ID": "The process' row in the process table.",
            "PID": "The process ID.",
            "Type": "Its role, such as udp, storage or clusterer.",
            "Started": "When it started, as a Unix time.",
            "Starts": "How often this row has been started. More than 1 means a crash or a replacement.",
            "Edition": "The configuration revision that it uses. Each reload increases it.",
            "Version": "The version of sipherd that it runs.",
            "Folder": "The directory of the program that it runs.",
            "Generation": "For a UDP worker: the set of workers that it belongs to.",
            "State": "For a UDP worker: beginning, ready, serving, draining or empty.",
            "Calls": "For a draining worker: the calls that it still has to finish.",
        },
    )
    def ps(self) -> dict[str, list[dict[str, Any]]]:
        """List the processes of this node."""
        tasks = [{"PID": pid, "Type": role} for pid, role in find_task_processes(self._process_table.read_row(0).pid)]
        return {
            "Processes": [
                {
                    "ID": row.row_index,
                    "PID": row.pid,
                    "Type": row.role,
                    "Started": row.started_at,
                    "Starts": row.start_count,
                    "Edition": self._process_context.config_reload_state.get_active_revision(row.row_index),
                    "Version": row.program_version,
                    "Folder": row.program_directory,
                    **self._worker_state(row.row_index - FIRST_WORKER_PROCESS_TABLE_ROW),
                }
                for row in self._process_table.occupied_rows()
            ],
            **({"Tasks": tasks} if tasks else {}),
        }

    def _worker_state(self, worker_index: int) -> dict[str, Any]:
        """Return the `Generation` and `State` fields of a SIP worker for the output of `ps`.

        The generation number distinguishes old workers from their replacements. A worker that is
        finishing its calls before it exits (draining) also gets a `Calls` field. Return {} if
        `worker_index` is negative, which means that the process is not a worker.
        """
        if worker_index < 0:
            return {}
        worker_table = self._process_context.tables.worker_table
        phase = worker_table.lifecycle_phase(worker_index)
        fields = {"Generation": worker_table.generation(worker_index), "State": phase.name.lower()}
        return {**fields, "Calls": worker_table.active_calls(worker_index)} if phase is WorkerPhase.DRAINING else fields

    @command(
        changes="level",
        scope=Scope.THIS_NODE,
        is_fast=True,
        opensips4_name="core:log_level",
        parameters={
            "level": "error, warning, notice, info, debug, or OpenSIPS' number from -1 to 4.",
            "pid": "Only this process.",
        },
        fields={
            "PID": "The process ID.",
            "Type": "The process' role.",
            "Log level": "Its level: -1 error, 1 warning, 2 notice, 3 info, 4 debug.",
            "New global log level": "The level that all processes now have.",
        },
    )
    def log_level(self, level: str = "", pid: int = 0) -> dict[str, Any]:
        """Show or set the log level of all processes, or of the process `pid`."""
        rows = [row for row in self._process_table.occupied_rows() if pid in {0, row.pid}]
        if not rows:
            raise CommandError(NOT_FOUND, "Unknown process")
        if not level:
            return {"Processes": [self._format_log_level(row) for row in rows]}
        level_number = _parse_log_level(level)
        if pid:
            self._process_context.log_levels.set_level(level_number, rows[0].row_index)
            return {"Log level": level_number, "PID": pid}
        self._process_context.log_levels.set_level(level_number)
        return {"New global log level": level_number}

    def _format_log_level(self, row: Any) -> dict[str, Any]:
        return {
            "PID": row.pid,
            "Log level": self._process_context.log_levels.get_level(row.row_index),
            "Type": row.role,
        }

    @command(
        changes=False,
        is_fast=True,
        opensips4_name="statistics:get",
        result="The value of each statistic, by name. `help statistics` explains them.",
    )
    def get_statistics(self, statistics: list[str]) -> dict[str, int]:
        """Show statistics, selected by "all", by "group:" or by name."""
        values = self._statistics.select_values(statistics)
        if not values:
            raise CommandError(NOT_FOUND, "Statistics Not Found", "`list_statistics` lists them.")
        return values

    @command(
        changes=False,
        is_fast=True,
        opensips4_name="statistics:list",
        result="The type of each statistic, by name.",
    )
    def list_statistics(self, statistics: list[str] | None = None) -> dict[str, str]:
        """List statistics with their type: incremental (counter) or non-incremental (gauge)."""
        return self._statistics.metric_type_by_statistic(statistics or ["all"])

    @command(changes=True, scope=Scope.THIS_NODE, is_fast=True, opensips4_name="statistics:reset")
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
    return max(
        level_number for level_number in LEVEL_NUMBER_BY_NAME.values() if level_number <= max(-1, min(number, 4))
    )


class ConnectionCommands(CommandGroup):
    """Management commands for TCP, TLS and WebSocket connections."""

    @command(
        changes=False,
        parameters={"transport": "Only tcp, tls, ws or wss."},
        fields={
            "flow": "The connection's ID, for streams_close.",
            "transport": "Its transport.",
            "address": "The peer's address and port.",
            "opened": "When it was opened, as a Unix time.",
            "registered": "Whether a phone has registered over it.",
            "ours": "Whether this server opened it.",
        },
    )
    def streams_list(self, transport: str = "") -> list[dict[str, Any]]:
        """List the open TCP, TLS and WebSocket connections, optionally of one transport."""
        transport_name = transport.lower().encode()
        if transport_name not in {b"", *TRANSPORT_NAMES}:
            names = b", ".join(TRANSPORT_NAMES).decode()
            raise CommandError(INVALID_PARAMS, f"Invalid params: transport must be one of {names}")
        streams = self._process_context.stream_tables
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

    @command(
        changes=True,
        scope=Scope.THIS_NODE,
        is_fast=True,
        parameters={"flow": "The connection's ID, as streams_list shows it."},
    )
    def streams_close(self, flow: str) -> str:
        """Close the connection with the given flow ID, as shown by streams_list."""
        streams = self._process_context.stream_tables
        try:
            flow_id = int(flow, 16)
        except ValueError:
            flow_id = 0
        if streams is None or not 0 <= flow_id < 1 << 64 or not streams.flow_tables.is_open(flow_id):
            raise CommandError(NOT_FOUND, "no such connection")
        if not streams.outgoing_message_queues[flow_id >> 56].put(flow_id.to_bytes(8, "little")):
            raise CommandError(SERVER_ERROR, "The streams process is busy: try again")
        return "OK"
