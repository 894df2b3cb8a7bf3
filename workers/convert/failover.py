"""Finds the status codes on which a failure_route fails over, for `relay_to()`'s arguments."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from operator import eq, ge, gt, le, lt, ne
from typing import Final

from workers.convert.arguments import argument_text, literal_text
from workers.convert.grammar import (
    BinaryOperation,
    Call,
    Expression,
    IfStatement,
    JumpStatement,
    Statement,
    SwitchStatement,
    UnaryOperation,
    WhileStatement,
    format_expression,
    walk_expression,
)
from workers.convert.mappings import split_words
from workers.convert.scope import TranslationScope
from workers.convert.switches import switch_to_if_chain
from workers.convert.variables import posix_to_python_regex

DEFAULT_FAILOVER_STATUSES: Final = {408, 500, 502, 503, 504}  # the default of relay_to()


@cache
def statuses_matching_regex(pattern: str) -> tuple[int, ...] | None:
    """Return the SIP status codes from 100 to 699 that a script's regular expression matches.

    Return None if the pattern is invalid or contains a script variable.
    """
    if re.search(r"\$\(?[A-Za-z]", pattern):
        return None
    try:
        found = re.compile(posix_to_python_regex(pattern))
    except re.error:
        return None
    return tuple(each for each in range(100, 700) if found.search(str(each)))


NEXT_GATEWAY_CALLS: Final = frozenset(
    split_words("ds_next_dst ds_next_domain lb_next use_next_gw next_gw next_routing")
)
MAX_ROUTE_DEPTH: Final = 8
_OPERATORS: Final[dict[str, Callable[[int, int], bool]]] = {
    "==": eq,
    "!=": ne,
    "<": lt,
    "<=": le,
    ">": gt,
    ">=": ge,
}


def _evaluate_for_status(scope: TranslationScope, test: Expression, status: int) -> bool | None:
    """Evaluate a failure_route condition at conversion time, assuming a given response status.

    Return None if the result depends on anything other than the status code.
    """
    if isinstance(test, UnaryOperation) and test.operator == "!":
        inner = _evaluate_for_status(scope, test.operand, status)
        return None if inner is None else not inner
    if isinstance(test, BinaryOperation) and test.operator in ("&&", "||"):
        one, other = (
            _evaluate_for_status(scope, test.left, status),
            _evaluate_for_status(scope, test.right, status),
        )
        decides = test.operator == "||"
        if decides in (one, other):
            return decides
        return None if None in (one, other) else not decides
    if (
        isinstance(test, BinaryOperation)
        and test.operator in _OPERATORS
        and format_expression(test.left) == "$T_reply_code"
    ):
        said = literal_text(scope, test.right)
        return _OPERATORS[test.operator](status, int(said)) if said.isdecimal() else None
    if not isinstance(test, Call):
        return None
    if test.name == "t_check_status":
        meant = statuses_matching_regex(argument_text(scope, test))
        return None if meant is None else status in meant
    if test.name in ("t_branch_timeout", "t_any_timeout"):
        return status == 408
    if test.name in ("t_branch_replied", "t_any_replied"):
        return status != 408
    return False if test.name in ("t_is_canceled", "t_was_cancelled", "t_is_cancelled") else None


def _tries_next_gateway(
    scope: TranslationScope, statements: list[Statement], status: int, depth: int = 0
) -> bool | None:
    """Return True if these statements try the next gateway after a response with `status`.

    False means that they exit without doing so; None means that execution may continue after them.
    """
    for each in statements:
        asked = (
            each.test
            if isinstance(each, IfStatement | WhileStatement)
            else getattr(each, "value", None)
        )
        holding = _evaluate_for_status(scope, asked, status) if asked else False
        if asked and holding is not False and _selects_next_gateway(scope, asked, status, depth):
            return True
        if isinstance(each, JumpStatement):
            return False
        found = [
            _tries_next_gateway(scope, way, status, depth)
            for way in _possible_branches(each, holding)
        ]
        if True in found:
            return True
        if None not in found:
            return False
    return None


def _possible_branches(statement: Statement, holding: bool | None) -> list[list[Statement]]:
    """Return the branches of an `if`, `switch` or `while` statement that may be executed.

    `holding` is the value of the statement's condition, or None if that is not known at conversion
    time.
    """
    if isinstance(statement, SwitchStatement):
        return [switch_to_if_chain(statement, statement.value)]
    if isinstance(statement, WhileStatement) and holding is not False:
        return [statement.body, []]
    if not isinstance(statement, IfStatement):
        return [[]]
    if holding is None:
        return [statement.then, statement.other]
    return [statement.then if holding else statement.other]


def _is_next_gateway_call(scope: TranslationScope, call: Call) -> bool:
    """Return True if a script call selects the next gateway of the same gateway set.

    Selecting from another set counts as a new relay.
    """
    if call.name not in ("load_balance", "lb_start"):
        return call.name in NEXT_GATEWAY_CALLS
    return argument_text(scope, call) in _load_balancer_groups(scope)


def _load_balancer_groups(scope: TranslationScope) -> set[str]:
    """Return the load_balancer groups that the script routes requests to."""
    kept = scope.previous_variables.get(LOAD_BALANCER_GROUPS)
    return kept.value_types if kept else set()


LOAD_BALANCER_GROUPS: Final = "groups of load_balancer"


def _selects_next_gateway(
    scope: TranslationScope, value: Expression, status: int, depth: int
) -> bool:
    """Return True if an expression selects the next gateway, directly or through a route."""
    for call in (each for each in walk_expression(value) if isinstance(each, Call)):
        if _is_next_gateway_call(scope, call):
            return True
        name = format_expression(call.arguments[0]).strip("\"'") if call.arguments else ""
        block = scope.blocks.get(("route", name)) if call.name == "route" else None
        if (
            block
            and depth < MAX_ROUTE_DEPTH
            and _tries_next_gateway(scope, block.body, status, depth + 1)
        ):
            return True
    return False


def format_status_set(statuses: set[int]) -> str:
    """Format status codes as a Python set literal, such as `{408, *range(500, 600)}`."""
    parts, rest = [], sorted(statuses)
    while rest:
        end = 1
        while end < len(rest) and rest[end] == rest[0] + end:
            end += 1
        if end > 4:
            parts.append(f"*range({rest[0]}, {rest[0] + end})")
        else:
            parts += [str(each) for each in rest[:end]]
        rest = rest[end:]
    return "{" + ", ".join(parts) + "}"


def format_failover_statuses_arg(scope: TranslationScope, armed: list[str]) -> str:
    """Return the argument for `relay_to()` that lists the status codes that cause failover.

    The codes are those for which the armed failure_routes try the next gateway.
    """
    key = ",".join([*armed, *sorted(_load_balancer_groups(scope))])
    if key not in scope.failover_statuses:
        bodies = [
            scope.blocks["failure_route", name].body
            for name in armed
            if ("failure_route", name) in scope.blocks
        ]
        scope.failover_statuses[key] = {
            status
            for status in range(300, 700)
            if any(_tries_next_gateway(scope, body, status) for body in bodies)
        }
    statuses = scope.failover_statuses[key]
    if not statuses:
        return "at_most=1"
    return (
        "" if statuses == DEFAULT_FAILOVER_STATUSES else f"try_next={format_status_set(statuses)}"
    )
