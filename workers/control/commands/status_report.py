"""The OpenSIPS status_report commands (`sr_*`), used by the control panel's status page.

Each group contains identifiers. A status above 0 means that the identifier is ready.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from workers.control.commands.cluster import Clusters
from workers.control.commands.command import (
    NOT_FOUND,
    CommandError,
    CommandGroup,
    command,
)
from workers.control.commands.gateways import GatewayCommands
from workers.control.commands.storage import Databases
from workers.control.health import HealthStatus, judge_now, pages_of
from workers.runtime.child import Child

NOT_READY: Final = -1
READY: Final = 1
READY_AND_LOADING: Final = 2
OF_HEALTH: Final = {
    HealthStatus.SERVING: READY,
    HealthStatus.NOT_SYNCED: READY_AND_LOADING,
    HealthStatus.NOT_SERVING: NOT_READY,
}
EVERY: Final = "all"


class Part(NamedTuple):
    """A status_report identifier with its status and events (times in Unix seconds)."""

    name: str
    status: int
    details: str
    events: tuple[tuple[int, str], ...] = ()


class StatusReport(CommandGroup):
    """Management commands that report the readiness of server, gateways, databases, clusters."""

    def __init__(self, child: Child) -> None:
        super().__init__(child)
        self._groups = {
            "core": self._server,
            "gateways": self._gateways,
            "databases": self._databases,
            "clusterer": self._clusters,
        }

    @command
    def sr_get_status(self, group: str, identifier: str = "") -> dict[str, Any]:
        """Show whether an identifier of a status group is ready; "all" checks every one."""
        parts = self._parts(group)
        if identifier.lower() == EVERY or (not identifier and len(parts) != 1):
            is_ready = all(part.status > 0 for part in parts)
            return status_of(Part(EVERY, READY if is_ready else NOT_READY, "aggregated"))
        return status_of(found_in(parts, identifier or parts[0].name))

    @command
    def sr_list_status(self, group: str = "") -> list[dict[str, Any]]:
        """List the status of all identifiers, or of those in one group."""
        return self._listed(group, lambda part: {"Name": part.name, **status_of(part)})

    @command
    def sr_list_reports(self, group: str = "", identifier: str = "") -> list[dict[str, Any]]:
        """List the status reports (events) of all identifiers, of one group or of one
        identifier.
        """
        if identifier:
            return reports_of(found_in(self._parts(group), identifier))
        return self._listed(group, lambda part: {"Name": part.name, "Reports": reports_of(part)})

    @command
    def sr_list_identifiers(self, group: str = "") -> Any:
        """List the status identifiers of all groups or of one."""
        if group:
            return {"Group": group, "Identifiers": [part.name for part in self._parts(group)]}
        return [self.sr_list_identifiers(each) for each in self._groups]

    def _listed(self, group: str, told: Callable[[Part], dict[str, Any]]) -> list[dict[str, Any]]:
        """Format each identifier of a group, or of all groups if `group` is empty."""
        if group:
            return [told(part) for part in self._parts(group)]
        return [{"Name": each, "Identifiers": self._listed(each, told)} for each in self._groups]

    def _parts(self, group: str) -> list[Part]:
        """Return the identifiers of a group. The list is empty if that feature is not in use."""
        if group not in self._groups:
            raise CommandError(NOT_FOUND, "Group not found", "`sr_list_identifiers` lists them.")
        with suppress(CommandError):
            return list(self._groups[group]())
        return []

    def _server(self) -> Iterator[Part]:
        health = judge_now(pages_of(self._child.tables))
        starts = tuple(
            (row.started_at, f"{row.role} started with PID {row.pid}")
            for row in self._child.tables.slots.live()
        )
        yield Part("main", OF_HEALTH[health.status], health.why, starts)

    def _gateways(self) -> Iterator[Part]:
        for each in GatewayCommands(self._child).gateway_list()["Gateways"]:
            state = "up" if each["up"] else f"down: {each['reason']}"
            is_ready = each["enabled"] and each["up"]
            details = state if each["enabled"] else "disabled by an operator"
            changes = ((each["since"], state),) if each["since"] else ()
            yield Part(each["name"], READY if is_ready else NOT_READY, details, changes)

    def _databases(self) -> Iterator[Part]:
        for number, each in enumerate(Databases(self._child).db_status()["databases"]):
            is_up = each["state"] == "up"
            details = each["url"] if is_up else f"{each['url']}: {each['error']}"
            yield Part(str(number), READY if is_up else NOT_READY, details)

    def _clusters(self) -> Iterator[Part]:
        for each in Clusters(self._child).cluster_status()["Clusters"]:
            status = READY if each["synced"] else NOT_READY
            yield Part(str(each["cluster_id"]), status, each["why"])


def found_in(parts: list[Part], name: str) -> Part:
    """Return the identifier with the given name, or raise CommandError."""
    for part in parts:
        if part.name == name:
            return part
    raise CommandError(NOT_FOUND, "Identifier not found")


def status_of(part: Part) -> dict[str, Any]:
    """Format an identifier's readiness, status and details."""
    return {"Readiness": part.status > 0, "Status": part.status, "Details": part.details}


def reports_of(part: Part) -> list[dict[str, Any]]:
    """Format an identifier's events, oldest first."""
    return [
        {"Timestamp": at, "Date": time.ctime(at), "Log": event} for at, event in sorted(part.events)
    ]
