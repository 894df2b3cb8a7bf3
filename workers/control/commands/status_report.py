"""The OpenSIPS status_report commands (`sr_*`), which the OpenSIPS Control Panel uses for its status page.

They report on components, such as a gateway, which OpenSIPS calls identifiers. Components are
arranged in groups, such as "gateways". A status above 0 means that the component is ready.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from workers.control.commands.cluster import ClusterCommands
from workers.control.commands.command import NOT_FOUND, CommandError, CommandGroup
from workers.control.commands.declaration import command
from workers.control.commands.gateways import GatewayCommands
from workers.control.commands.storage import DatabaseCommands
from workers.control.health import HealthStatus, collect_health_check_inputs, evaluate_current_health
from workers.runtime.child import ChildProcessContext

_STATUS_NOT_READY: Final = -1
_STATUS_READY: Final = 1
_STATUS_READY_AND_LOADING: Final = 2
_OPENSIPS_STATUS_BY_HEALTH_STATUS: Final = {
    HealthStatus.SERVING: _STATUS_READY,
    HealthStatus.NOT_SYNCED: _STATUS_READY_AND_LOADING,
    HealthStatus.NOT_SERVING: _STATUS_NOT_READY,
    HealthStatus.HANDING_OVER: _STATUS_NOT_READY,
}
_WILDCARD_IDENTIFIER: Final = "all"

_STATUS_FIELDS: Final = {
    "Readiness": "Whether it can do its job.",
    "Status": "1 if it is ready, 2 if it is ready but still synchronising, -1 if it is not ready.",
    "Details": "The state or the error, as text.",
}


class StatusReportEntry(NamedTuple):
    """The status of one component, which OpenSIPS' status_report module calls an identifier.

    `timestamped_messages` holds (Unix time in seconds, text) pairs.
    """

    name: str
    status: int
    details: str
    timestamped_messages: tuple[tuple[int, str], ...] = ()


class StatusReportCommands(CommandGroup):
    """Management commands that report whether the server's components are ready.

    They cover the server itself, its gateways, its databases and its clusters.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        super().__init__(process_context)
        self._status_function_by_group_name = {
            "core": self._server_status,
            "gateways": self._gateway_statuses,
            "databases": self._database_statuses,
            "clusterer": self._cluster_statuses,
        }

    @command(
        changes=False,
        opensips4_name="status_report:get",
        parameters={
            "group": "core, gateways, databases or clusterer.",
            "identifier": 'A member of the group, as sr_list_identifiers shows it, or "all".',
        },
        fields=_STATUS_FIELDS,
    )
    def sr_get_status(self, group: str, identifier: str = "") -> dict[str, Any]:
        """Show whether a component (`identifier`) of a status group is ready; "all" checks each."""
        parts = self._component_statuses(group)
        if identifier.lower() == _WILDCARD_IDENTIFIER or (not identifier and len(parts) != 1):
            is_ready = all(part.status > 0 for part in parts)
            return _format_status(
                StatusReportEntry(_WILDCARD_IDENTIFIER, _STATUS_READY if is_ready else _STATUS_NOT_READY, "aggregated")
            )
        return _format_status(_find_component_status(parts, identifier or parts[0].name))

    @command(
        changes=False,
        opensips4_name="status_report:status",
        parameters={"group": "Only this group."},
        fields={"Name": "The group or the identifier.", **_STATUS_FIELDS},
    )
    def sr_list_status(self, group: str = "") -> list[dict[str, Any]]:
        """List the status of all components, such as gateways, or of those in one status group."""
        return self._format_group(group, lambda part: {"Name": part.name, **_format_status(part)})

    @command(
        changes=False,
        opensips4_name="status_report:reports",
        parameters={"group": "Only this group.", "identifier": "Only this member of the group."},
        fields={
            "Name": "The group or the identifier.",
            "Timestamp": "When the event happened, as a Unix time.",
            "Date": "The same as local time.",
            "Log": "The event.",
        },
    )
    def sr_list_reports(self, group: str = "", identifier: str = "") -> list[dict[str, Any]]:
        """List the status events of all components, of one status group or of one component."""
        if identifier:
            return _format_reports(_find_component_status(self._component_statuses(group), identifier))
        return self._format_group(group, lambda part: {"Name": part.name, "Reports": _format_reports(part)})

    @command(
        changes=False,
        opensips4_name="status_report:identifiers",
        parameters={"group": "Only this group."},
        fields={"Group": "The group.", "Identifiers": "Its members."},
    )
    def sr_list_identifiers(self, group: str = "") -> Any:
        """List the component names (identifiers) in all status groups or in one."""
        if group:
            return {"Group": group, "Identifiers": [component.name for component in self._component_statuses(group)]}
        return [self.sr_list_identifiers(status_reader) for status_reader in self._status_function_by_group_name]

    def _format_group(
        self, group: str, formatter: Callable[[StatusReportEntry], dict[str, Any]]
    ) -> list[dict[str, Any]]:
        """Format the status of each component in a status group, such as "gateways".

        If `group` is empty, format all groups.
        """
        if group:
            return [formatter(component) for component in self._component_statuses(group)]
        return [
            {"Name": status_reader, "Identifiers": self._format_group(status_reader, formatter)}
            for status_reader in self._status_function_by_group_name
        ]

    def _component_statuses(self, status_group: str) -> list[StatusReportEntry]:
        """Return the status of each component in a status group, such as each gateway in "gateways".

        The list is empty if the server does not use the feature that the group reports on. Raise
        CommandError if the group is unknown.
        """
        if status_group not in self._status_function_by_group_name:
            raise CommandError(NOT_FOUND, "Group not found", "`sr_list_identifiers` lists them.")
        with suppress(CommandError):
            return list(self._status_function_by_group_name[status_group]())
        return []

    def _server_status(self) -> Iterator[StatusReportEntry]:
        health = evaluate_current_health(collect_health_check_inputs(self._process_context.tables))
        start_events = tuple(
            (row.started_at, f"{row.role} started with PID {row.pid}")
            for row in self._process_context.tables.process_table.occupied_rows()
        )
        yield StatusReportEntry("main", _OPENSIPS_STATUS_BY_HEALTH_STATUS[health.status], health.reason, start_events)

    def _gateway_statuses(self) -> Iterator[StatusReportEntry]:
        for gateway in GatewayCommands(self._process_context).gateway_list()["Gateways"]:
            state = "up" if gateway["up"] else f"down: {gateway['reason']}"
            is_ready = gateway["enabled"] and gateway["up"]
            details = state if gateway["enabled"] else "disabled by an operator"
            changes = ((gateway["since"], state),) if gateway["since"] else ()
            yield StatusReportEntry(gateway["name"], _STATUS_READY if is_ready else _STATUS_NOT_READY, details, changes)

    def _database_statuses(self) -> Iterator[StatusReportEntry]:
        for index, database in enumerate(DatabaseCommands(self._process_context).db_status()["databases"]):
            is_up = database["state"] == "up"
            details = database["url"] if is_up else f"{database['url']}: {database['error']}"
            yield StatusReportEntry(str(index), _STATUS_READY if is_up else _STATUS_NOT_READY, details)

    def _cluster_statuses(self) -> Iterator[StatusReportEntry]:
        for cluster in ClusterCommands(self._process_context).cluster_status()["Clusters"]:
            status = _STATUS_READY if cluster["synced"] else _STATUS_NOT_READY
            yield StatusReportEntry(str(cluster["cluster_id"]), status, cluster["why"])


def _find_component_status(entries: list[StatusReportEntry], name: str) -> StatusReportEntry:
    """Return the status entry of the component with the given name, or raise CommandError."""
    for component in entries:
        if component.name == name:
            return component
    raise CommandError(NOT_FOUND, "Identifier not found")


def _format_status(entry: StatusReportEntry) -> dict[str, Any]:
    """Format a component's readiness, status code and details as the `sr_*` commands show them."""
    return {"Readiness": entry.status > 0, "Status": entry.status, "Details": entry.details}


def _format_reports(entry: StatusReportEntry) -> list[dict[str, Any]]:
    """Format a component's status events for the output of `sr_list_reports`, oldest first."""
    return [
        {"Timestamp": timestamp, "Date": time.ctime(timestamp), "Log": event}
        for timestamp, event in sorted(entry.timestamped_messages)
    ]
