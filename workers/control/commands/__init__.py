"""Management commands, with the names and result formats of the OpenSIPS MI functions.

Each command group is a module. A method's annotations define the command's parameters, and `@command` all else.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from workers.control.commands.auth import AccessCommands
from workers.control.commands.b2b import B2bCommands
from workers.control.commands.change_entries import CommandChange
from workers.control.commands.cluster import ClusterCommands
from workers.control.commands.cluster_wide import ClusterWideChange, involves_peers
from workers.control.commands.command import (
    FORBIDDEN,
    HELP_COMMAND_HINT,
    METHOD_NOT_FOUND,
    NOT_FOUND,
    CommandError,
    CommandGroup,
    bind_arguments,
    invoke_command,
)
from workers.control.commands.core import ConnectionCommands, CoreCommands
from workers.control.commands.declaration import ISSUE_TIME_PARAMETER, Scope, command, get_declaration, is_command
from workers.control.commands.dialog import DialogCommands
from workers.control.commands.gateway_quality import GatewayQualityCommands
from workers.control.commands.gateways import GatewayCommands
from workers.control.commands.history import HistoryCommands
from workers.control.commands.limits import LimitCommands
from workers.control.commands.location import LocationCommands
from workers.control.commands.media import MediaCommands
from workers.control.commands.media_moves import MediaMoveCommands
from workers.control.commands.parking import ParkingCommands
from workers.control.commands.recording import RecordingCommands
from workers.control.commands.script_tables import ScriptTableCommands
from workers.control.commands.spending import SpendingCommands
from workers.control.commands.status_report import StatusReportCommands
from workers.control.commands.stir import StirCommands
from workers.control.commands.storage import DatabaseCommands
from workers.control.commands.tracing import TraceCommands
from workers.control.number_matching import is_spaced_term
from workers.control.operators import Operator
from workers.control.statistics import statistic_descriptions
from workers.control.warning_monitor import WarningMonitor
from workers.runtime.change_log_notices import submit_edits
from workers.runtime.child import ChildProcessContext
from workers.runtime.peer_commands import PeerRequest
from workers.settings.config_warnings import describe_policy
from workers.system.clocks import wall_ms

COMMAND_GROUPS: Final[tuple[type[CommandGroup], ...]] = (
    CoreCommands,
    AccessCommands,
    B2bCommands,
    ClusterCommands,
    ConnectionCommands,
    DatabaseCommands,
    DialogCommands,
    GatewayCommands,
    GatewayQualityCommands,
    LimitCommands,
    MediaMoveCommands,
    StirCommands,
    ParkingCommands,
    RecordingCommands,
    HistoryCommands,
    LocationCommands,
    ScriptTableCommands,
    SpendingCommands,
    StatusReportCommands,
    TraceCommands,
)


# OpenSIPS 4 renames dlg_list to dialog:list. This maps each module to the prefix it replaces.
COMMAND_PREFIX_BY_OPENSIPS_MODULE: Final = {
    "b2b_logic": "b2b_",
    "clusterer": "clusterer_",
    "dialog": "dlg_",
    "dialplan": "dp_",
    "dispatcher": "ds_",
    "domain": "domain_",
    "drouting": "dr_",
    "load_balancer": "lb_",
    "pike": "pike_",
    "ratelimit": "rl_",
    "rtpengine": "rtpengine_",
    "tracer": "trace_",
    "uac_registrant": "reg_",
    "usrloc": "ul_",
}
# OpenSIPS and Kamailio commands whose equivalent is a `sipherd` subcommand.
SUBCOMMAND_BY_LEGACY_COMMAND: Final = {
    "reload": "sipherd reload",
    "reload_routes": "sipherd reload",
    "kill": "sipherd stop",
}
MIN_SUGGESTION_SIMILARITY: Final = 0.7
UNKNOWN_COMMAND_MESSAGE: Final = "unknown MI command"
STATISTICS_HELP_TOPIC: Final = "statistics"  # the `help` topic that explains the statistics


class CommandRegistry(CommandGroup):
    """The registry of all commands that `sipherd ctl` can run."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        super().__init__(process_context)
        self.warning_monitor = WarningMonitor(process_context)
        self.recreate_command_groups()

    def recreate_command_groups(self) -> None:
        """Recreate the command groups, because some of them cache values from the configuration."""
        self._commands = self.commands()
        for group in COMMAND_GROUPS:
            self._commands |= group(self._process_context).commands()

    def call(self, name: str, params: list[Any] | dict[str, Any]) -> Any:
        """Run the command `name` and return its result. Raise CommandError on failure."""
        method = self._find_command(name)
        if method is None:
            raise CommandError(METHOD_NOT_FOUND, f"Method not found: {name}", self._suggest_command(name))
        return invoke_command(method, _join_spaced_term(method, params))

    def call_as(
        self, operator: Operator, name: str, params: list[Any] | dict[str, Any], pending: list[str] | None = None
    ) -> Any:
        """Run a command for an operator. A change needs the access that it declares, and is logged in any case.

        A change goes to the nodes that it concerns. `pending` receives why it is not known to be in effect on some.
        The caller must check that the command concerns only the operator's tenant, if there is one.
        """
        change, pending = self.describe_change(name, params), [] if pending is None else pending
        if change is None and operator.is_peer:
            raise CommandError(FORBIDDEN, "This command is not accepted from another node")
        if change is None:
            return self.call(name, params)
        result: object = "failed"
        try:
            declaration = get_declaration(self._commands[change[0]])
            if not operator.may_change_customers:
                raise CommandError(FORBIDDEN, f"The account {operator.name} is read-only")
            if not (operator.may_change_server or declaration.is_for_support):
                raise CommandError(FORBIDDEN, f"The account {operator.name} may change customers, but not the server")
            key = declaration.build_lasting_key(*change)
            if declaration.lacks_issue_time(change[1]):
                params = {**change[1], ISSUE_TIME_PARAMETER: wall_ms()}
            tag = str(change[1].get("tag", "")) if declaration.scope == Scope.ACTIVE_NODE else ""
            request = PeerRequest(change[0], params, operator.name_for_peers, False, key, declaration.ends, tag)
            call = partial(self.call, name, params)
            run = ClusterWideChange(self._process_context, declaration, request, call, pending)
            if operator.is_peer:  # the operator's own node writes the change log
                response = run.run_for_peer()
            else:
                effect = CommandChange(self._process_context, self.call, *change, declaration.secret)
                response = run.run()
                submit_edits(self._process_context, operator, effect.list_edits())
            result = "OK"
        except CommandError as error:
            result = error.code  # its text may quote a secret parameter
            raise
        finally:
            notes = {"pending": "; ".join(pending)} if pending else {}
            operator.audit(self._process_context.log, change[0], result, notes | change[1])
        return response

    def describe_change(self, name: str, params: list[Any] | dict[str, Any]) -> tuple[str, dict[str, object]] | None:
        """Return a command's name and its arguments for the audit log, or None if it changes nothing."""
        method = self._find_command(name)
        if method is None:
            return None
        try:
            arguments = bind_arguments(method, params)
        except CommandError:  # it will not run
            arguments = {}
        declaration = get_declaration(method)
        return (method.__name__, declaration.hide_secrets(arguments)) if declaration.is_change(arguments) else None

    def can_run_without_subprocess(self, name: str) -> bool:
        """Return True if the command is fast enough to run without forking."""
        method = self._find_command(name)
        if method is None:
            return False
        declaration = get_declaration(method)
        return declaration.is_fast and not involves_peers(self._process_context, declaration)

    def _find_command(self, name: str) -> Callable[..., Any] | None:
        return _resolve_command(name, self._commands)

    def _suggest_command(self, name: str) -> str:
        """Return a hint for an unknown command, such as ds_list for Kamailio's dispatcher.list."""
        from difflib import get_close_matches  # imported lazily to keep startup fast

        if name in SUBCOMMAND_BY_LEGACY_COMMAND:
            return f"Use `{SUBCOMMAND_BY_LEGACY_COMMAND[name]}` instead."
        opensips4_name = name.replace(".", ":")
        command = self._find_command(opensips4_name)
        names = [command.__name__] if command else []
        names = names or get_close_matches(opensips4_name, self._commands, 3, MIN_SUGGESTION_SIMILARITY)
        return f"Did you mean {' or '.join(names)}? {HELP_COMMAND_HINT}" if names else HELP_COMMAND_HINT

    @command(
        changes=False,
        is_fast=True,
        opensips4_name="core:which",
        parameters={"command": "List the parameters of this command instead."},
        result="A list of names.",
    )
    def which(self, command: str = "") -> list[Any]:
        """List all command names, including aliases, or the parameters of one command."""
        if not command:
            return sorted({*self._commands, *map(_opensips4_name, self._commands, self._commands.values())})
        method = self._find_command(command)
        if method is None:
            raise CommandError(NOT_FOUND, UNKNOWN_COMMAND_MESSAGE)
        return [list(inspect.signature(method).parameters)]

    @command(
        changes=False,
        is_fast=True,
        opensips4_name="core:help",
        parameters={"mi_cmd": 'A command, or "statistics".'},
        result="Texts by command, parameter or statistic.",
    )
    def help(self, mi_cmd: str = "") -> dict[str, str]:
        """Describe all commands, or one command with its parameters and result fields.

        `help statistics` describes the statistics.
        """
        return command_help(mi_cmd)

    @command(
        changes=True,
        scope=Scope.THIS_NODE,
        is_fast=True,
        parameters={"text": "What was changed.", "outcome": "The result of that change."},
    )
    def audit_note(self, text: str, outcome: str = "") -> str:
        """Write a line to the audit log, for a change that was made by other means than a command."""
        return "OK"  # `call_as` logs the arguments

    @command(
        changes=False,
        is_fast=True,
        fields={
            "Policy": "The path of the policy in use.",
            "Warnings": "One sentence per warning. They are checked twice a minute and after each reload.",
        },
    )
    def warnings(self) -> dict[str, Any]:
        """Show the policy in use and the current warnings, such as a setting that has no effect."""
        return {"Policy": describe_policy(self._process_context.config), "Warnings": self.warning_monitor.warnings}


# The topics under which `sipherd ctl help` and the manual list the commands.
COMMAND_GROUPS_BY_HELP_TOPIC: Final[dict[str, tuple[type[CommandGroup], ...]]] = {
    "Server and statistics": (CommandRegistry, CoreCommands, StatusReportCommands),
    "Registrations": (LocationCommands,),
    "Authentication and access": (AccessCommands,),
    "Dialogs": (DialogCommands,),
    "Transfers, B2BUA and call parking": (B2bCommands, ParkingCommands),
    "Gateways and routing": (GatewayCommands, GatewayQualityCommands),
    "Rate limits and blocking": (LimitCommands,),
    "Media relays": (MediaCommands, MediaMoveCommands, RecordingCommands),
    "STIR/SHAKEN": (StirCommands,),
    "Connections": (ConnectionCommands,),
    "Spending caps": (SpendingCommands,),
    "Policy tables": (ScriptTableCommands,),
    "Databases": (DatabaseCommands,),
    "Cluster": (ClusterCommands,),
    "Tracing and history": (TraceCommands, HistoryCommands),
}


def commands_by_topic() -> dict[str, dict[str, Callable[..., Any]]]:
    """Return the unbound method of every command, by topic and then by name."""
    return {
        topic: {name: method for group in groups for name, method in vars(group).items() if is_command(method)}
        for topic, groups in COMMAND_GROUPS_BY_HELP_TOPIC.items()
    }


def command_help(subject: str = "") -> dict[str, str]:
    """Return the output of the `help` command. No running server is needed.

    `subject` is a command name, "statistics" to describe the statistics, or empty to describe all
    commands.
    """
    if subject == STATISTICS_HELP_TOPIC:
        return statistic_descriptions()
    groups: tuple[type, ...] = (CommandRegistry, *COMMAND_GROUPS)
    methods = {
        name: method
        for group in groups
        for base in reversed(group.__mro__)
        for name, method in vars(base).items()
        if is_command(method)
    }
    if not subject:
        return {name: inspect.getdoc(method) or "" for name, method in methods.items()}
    method = _resolve_command(subject, methods)
    if method is None:
        raise CommandError(NOT_FOUND, UNKNOWN_COMMAND_MESSAGE, HELP_COMMAND_HINT)
    _, *parameters = inspect.signature(method).parameters.values()
    usage_words = [
        parameter.name if parameter.default is parameter.empty else f"[{parameter.name}]" for parameter in parameters
    ]
    declaration = get_declaration(method)
    return {
        "Help": inspect.getdoc(method) or "",
        "Parameters": " ".join(usage_words) or "none",
        **{f"  {name}": text for name, text in declaration.parameters.items()},
        "Result": declaration.result,
        **{f"  .{name}": text for name, text in declaration.fields.items()},
    }


def _join_spaced_term(method: Callable[..., Any], params: list[Any] | dict[str, Any]) -> list[Any] | dict[str, Any]:
    """Return the words of an unquoted search term, such as +49 30 555100, as one, unless they are valid parameters."""
    if isinstance(params, list) and is_spaced_term(params) and "about" in inspect.signature(method).parameters:
        try:
            bind_arguments(method, params)
        except CommandError:
            return [" ".join(map(str, params))]
    return params


def _resolve_command(name: str, commands: dict[str, Callable[..., Any]]) -> Callable[..., Any] | None:
    """Return the command with the given name, or None if there is no such command.

    Both spellings are accepted: `dlg_list`, as before OpenSIPS 4, and `dialog:list`, as in OpenSIPS
    4.
    """
    if name in commands:  # a page of the console may call a command for each of its rows
        return commands[name]
    by_opensips4_name = {_opensips4_name(command, method): command for command, method in commands.items()}
    return commands.get(by_opensips4_name.get(name, name.rpartition(":")[2]))


def _opensips4_name(name: str, method: Callable[..., Any]) -> str:
    """Return a command's OpenSIPS 4 name. Commands specific to sipherd keep their names."""
    for module, part in COMMAND_PREFIX_BY_OPENSIPS_MODULE.items():
        if name.startswith(part):
            return f"{module}:{name.removeprefix(part)}"
    return get_declaration(method).opensips4_name or name
