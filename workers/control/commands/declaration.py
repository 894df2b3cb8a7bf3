"""`@command`, which declares everything about a management command: its permission, scope, secrets and help."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, TypeVar

from workers.runtime.internal_messages import InternalMessage

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])

ISSUE_TIME_PARAMETER: Final = "before_ms"  # of a lasting command; by default the Unix time at which it was issued

# The help for parameters that mean the same in several commands.
_COMMON_PARAMETERS: Final = {
    "aor": "The address of record, as user@domain, as a URI, or as a user of the first local domain.",
    "capability": "The name of a replicated table, as clusterer_list_cap shows it.",
    "cluster_id": "The number of the cluster.",
    "contact": "The Contact URI.",
    "counter": "The maximum number of entries to list; 0 lists all.",
    "destination_id": "The gateway's name, or its id in the load_balancer table.",
    "dlg_id": "The dialog's ID, db_id or Call-ID.",
    "index": "The number of entries to skip.",
    "inherit_state": "With 0, gateways from tables lose their manual and health check states.",
    "partition": "Accepted for compatibility with OpenSIPS. There is only one partition.",
    "partition_name": "Accepted for compatibility with OpenSIPS. There is only one partition.",
    "pipe": "The name of the rate limit.",
    "profile": "The name of the dialog profile.",
    "registrar": "The registrar's URI, as reg_list shows it.",
    "statistics": 'Names of statistics, groups such as "usrloc:", or "all".',
    "table": "The NAME of a [tables.NAME] section.",
    "table_name": 'Always "location".',
    "value": "The value under which calls are counted in the profile, such as an account.",
}


class Scope(Enum):
    """The nodes on which a changing command runs, so that any node can receive it."""

    THIS_NODE = "this node"  # it concerns this node's processes, connections, databases or cluster links
    EVERY_NODE = "every node"  # each node has its own copy of the state
    ACTIVE_NODE = "active node"  # a standby forwards it to the node with the dialogs' tag, or its parameter `tag`
    REPLICATED = "replicated"  # it writes to a replicated table, and waits until the peers have the change


@dataclass(frozen=True)
class Declaration:
    """The properties of a command. `command` explains them."""

    changes: bool | str
    scope: Scope
    is_for_support: bool
    is_removal: bool
    lasts_per: tuple[str, ...] | None
    ends: str
    worker_message: InternalMessage | None
    secret: str
    is_fast: bool
    opensips4_name: str
    parameters: Mapping[str, str]
    result: str
    fields: Mapping[str, str]

    def is_change(self, arguments: Mapping[str, object]) -> bool:
        """Return True if the command may change something when it gets these converted arguments."""
        return bool(arguments.get(self.changes)) if isinstance(self.changes, str) else self.changes

    def build_lasting_key(self, name: str, arguments: Mapping[str, object]) -> str:
        """Return what identifies the command's lasting effect; empty if it has none."""
        if self.lasts_per is None and not self.ends:
            return ""
        return " ".join([name, *(str(arguments.get(parameter)) for parameter in self.lasts_per or ())])

    def lacks_issue_time(self, arguments: Mapping[str, object]) -> bool:
        """Return True if a lasting command needs `ISSUE_TIME_PARAMETER`, because a returning node runs it later."""
        has_parameter = self.lasts_per is not None and ISSUE_TIME_PARAMETER in self.parameters
        return has_parameter and bool(arguments) and not arguments.get(ISSUE_TIME_PARAMETER)

    def hide_secrets(self, arguments: Mapping[str, object]) -> dict[str, object]:
        """Return the command's arguments as they may be logged."""
        return {name: "***" if name == self.secret else value for name, value in arguments.items()}


def command(
    *,
    changes: bool | str,
    scope: Scope | None = None,
    is_for_support: bool = False,
    is_removal: bool = False,
    lasts_per: tuple[str, ...] | None = None,
    ends: str = "",
    worker_message: InternalMessage | None = None,
    secret: str = "",
    is_fast: bool = False,
    opensips4_name: str = "",
    parameters: Mapping[str, str] | None = None,
    result: str = "",
    fields: Mapping[str, str] | None = None,
) -> Callable[[FunctionT], FunctionT]:
    """Declare a method of a `CommandGroup` as a management command. Its docstring is its help.

    Args:
        changes: False if it only reads. A change is audited. A parameter's name: it changes only if it gets that.
        scope: The nodes on which a change runs. A command that can change something must have one.
        is_for_support: It changes one customer and diverts no call, so it needs `support` access, not `full`.
        is_removal: It removes something that only some nodes may have, so "not found" on a peer is no failure.
        lasts_per: Its effect lasts in each node's memory, so a node that was down or has restarted runs it later.
            It replaces an earlier one with the same values of these parameters.
        ends: The command with `lasts_per` whose effects this one ends.
        worker_message: Makes the workers apply a change of `Scope.EVERY_NODE` at once, instead of within a second.
        secret: A parameter that may hold a PIN or a token, and so is not logged.
        is_fast: Its run time does not grow with the data, so it runs in the control process instead of a fork.
        opensips4_name: Its name in OpenSIPS 4, unless that follows from its prefix.
        parameters: The help for each parameter, unless `_COMMON_PARAMETERS` has it.
        result: One sentence about the result as a whole. Without it and `fields`, the result is "OK".
        fields: The help for each field of the result, at any depth.

    Raises:
        TypeError: The declaration is incomplete, or names a parameter that the method lacks.
    """

    def declare(function: FunctionT) -> FunctionT:
        if bool(changes) != (scope is not None):
            raise TypeError(f"{function.__name__} must have a scope if, and only if, it changes something")
        mentioned = {*(parameters or ()), *(lasts_per or ()), secret, changes if isinstance(changes, str) else ""}
        function.declaration = Declaration(  # type: ignore[attr-defined]
            changes=changes,
            scope=scope or Scope.THIS_NODE,
            is_for_support=is_for_support,
            is_removal=is_removal,
            lasts_per=lasts_per,
            ends=ends,
            worker_message=worker_message,
            secret=secret,
            is_fast=is_fast,
            opensips4_name=opensips4_name,
            parameters=_describe_parameters(function, parameters or {}, mentioned - {""}),
            result=result or ("The following fields." if fields else '"OK".'),
            fields=fields or {},
        )
        return function

    return declare


def _describe_parameters(function: Callable[..., Any], own: Mapping[str, str], mentioned: set[str]) -> dict[str, str]:
    """Return the help for each parameter. Raise TypeError if one has none, or if a `mentioned` one does not exist."""
    names = [name for name in inspect.signature(function).parameters if name != "self"]
    texts = {**_COMMON_PARAMETERS, **own}
    if unknown := mentioned.difference(names):
        raise TypeError(f"{function.__name__} has no parameter {', '.join(sorted(unknown))}")
    if undescribed := [name for name in names if name not in texts]:
        raise TypeError(f"{function.__name__} has no help for {', '.join(undescribed)}")
    return {name: texts[name] for name in names}


def is_command(member: object) -> bool:
    """Return True if a member of a class is a management command."""
    return hasattr(member, "declaration")


def get_declaration(method: Callable[..., Any]) -> Declaration:
    """Return the declaration of a command's method."""
    declaration: Declaration = method.declaration  # type: ignore[attr-defined]
    return declaration
