"""Commands for the server itself: processes, log levels, statistics and connections."""

from __future__ import annotations

import time
from typing import Any

from proxy.constants import TRANSPORTS
from proxy.shm.worker_table import WorkerPhase
from proxy.sip.address import address_from
from workers.control.commands.command import (
    INVALID_PARAMS,
    NOT_FOUND,
    NOT_YET,
    SERVER_ERROR,
    CommandError,
    CommandGroup,
    at_once,
    command,
)
from workers.control.health import not_loaded, pages_of
from workers.control.statistics import Statistics
from workers.runtime.child import Child
from workers.runtime.log_levels import FIRST_WORKER_ROW, LEVELS
from workers.system.version import VERSION


class Core(CommandGroup):
    """Management commands for processes, log levels and statistics."""

    def __init__(self, child: Child) -> None:
        super().__init__(child)
        self._slots = child.tables.slots
        self._statistics = Statistics(child)

    @at_once
    @command
    def version(self) -> dict[str, str]:
        """Show the server's name and version."""
        return {"Server": f"sipherd ({VERSION})"}

    @at_once
    @command
    def uptime(self) -> dict[str, str]:
        """Show the start time and uptime. Fails until the database has been loaded."""
        if why := not_loaded(pages_of(self._child.tables)):
            raise CommandError(NOT_YET, f"Not serving yet: {why}")
        now, since = int(time.time()), self._slots.row(0).started_at
        return {
            "Now": time.ctime(now),
            "Up since": time.ctime(since),
            "Up time": f"{now - since} [sec]",
        }

    @at_once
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
                    "Starts": row.starts,
                    "Edition": self._child.board.active(row.row),
                    "Version": row.version,
                    "Folder": row.folder,
                    **self._duty_of(row.row - FIRST_WORKER_ROW),
                }
                for row in self._slots.live()
            ]
        }

    def _duty_of(self, place: int) -> dict[str, Any]:
        """Return a worker's generation, state and, while it drains, its remaining calls.

        The result is empty for a process that is not a worker.
        """
        if place < 0:
            return {}
        places = self._child.tables.places
        phase = places.phase(place)
        found = {"Generation": places.generation(place), "State": phase.name.lower()}
        return {**found, "Calls": places.live(place)} if phase is WorkerPhase.DRAINING else found

    @at_once
    @command
    def log_level(self, level: str = "", pid: int = 0) -> dict[str, Any]:
        """Show or set the log level of all processes, or of the process `pid`."""
        rows = [row for row in self._slots.live() if pid in {0, row.pid}]
        if not rows:
            raise CommandError(NOT_FOUND, "Unknown process")
        if not level:
            return {"Processes": [self._level_of(row) for row in rows]}
        number = _level_number(level)
        if pid:
            self._child.page.set_level(number, rows[0].row)
            return {"Log level": number, "PID": pid}
        self._child.page.set_level(number)
        return {"New global log level": number}

    def _level_of(self, row: Any) -> dict[str, Any]:
        return {"PID": row.pid, "Log level": self._child.page.level(row.row), "Type": row.role}

    @at_once
    @command
    def get_statistics(self, statistics: list[str]) -> dict[str, int]:
        """Show statistics, selected by "all", by "group:" or by name."""
        found = self._statistics.values(statistics)
        if not found:
            raise CommandError(NOT_FOUND, "Statistics Not Found", "`list_statistics` lists them.")
        return found

    @at_once
    @command
    def list_statistics(self, statistics: list[str] | None = None) -> dict[str, str]:
        """List statistics with their type: incremental (counter) or non-incremental (gauge)."""
        return self._statistics.kinds(statistics or ["all"])

    @at_once
    @command
    def reset_statistics(self, statistics: list[str]) -> str:
        """Reset the given counters to zero."""
        if not self._statistics.reset(statistics):
            raise CommandError(NOT_FOUND, "Statistics Not Found", "`list_statistics` lists them.")
        return "OK"


def _level_number(level: str) -> int:
    if level in LEVELS:
        return LEVELS[level]
    try:
        number = int(level)
    except ValueError:
        raise CommandError(INVALID_PARAMS, f"Invalid params: unknown log level {level}") from None
    return max(known for known in LEVELS.values() if known <= max(-1, min(number, 4)))


class Connected(CommandGroup):
    """Management commands for TCP, TLS and WebSocket connections."""

    @command
    def streams_list(self, transport: str = "") -> list[dict[str, Any]]:
        """List the open TCP, TLS and WebSocket connections, optionally of one transport."""
        wanted = transport.lower().encode()
        if wanted not in {b"", *TRANSPORTS}:
            names = b", ".join(TRANSPORTS).decode()
            raise CommandError(INVALID_PARAMS, f"Invalid params: transport must be one of {names}")
        streams = self._child.streams
        if streams is None:
            return []
        return [
            {
                "flow": f"{flow.number:x}",
                "transport": TRANSPORTS[flow.transport].decode(),
                "address": address_from(flow.sockaddr).hostport.decode(),
                "opened": flow.opened_at,
                "registered": flow.is_bound,
                "ours": flow.is_ours,
            }
            for table in streams.flows.tables
            for flow in table.flows()
            if wanted in (b"", TRANSPORTS[flow.transport])
        ]

    @at_once
    @command
    def streams_close(self, flow: str) -> str:
        """Close the connection with the given flow ID, as shown by streams_list."""
        streams = self._child.streams
        try:
            number = int(flow, 16)
        except ValueError:
            number = 0
        if streams is None or not 0 <= number < 1 << 64 or not streams.flows.is_open(number):
            raise CommandError(NOT_FOUND, "no such connection")
        if not streams.mailboxes[number >> 56].put(number.to_bytes(8, "little")):
            raise CommandError(SERVER_ERROR, "The streams process is busy: try again")
        return "OK"
