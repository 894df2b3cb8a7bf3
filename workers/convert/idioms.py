"""Finds actions that would be lost in the parts of a script that are not converted to code.

An example is the handling of ACK and CANCEL, which sipherd's core does itself.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from workers.convert.flow_state import methods_tested_by_condition
from workers.convert.grammar import (
    AssignStatement,
    BinaryOperation,
    Call,
    Expression,
    IfStatement,
    RouteBlock,
    Statement,
    format_expression,
    walk_expression,
)
from workers.convert.mappings import FUNCTION_MAP, split_words
from workers.convert.scope import LOG_FUNCTIONS

# The modes of the functions that only test something, or whose work the core does for the messages
# that it handles itself.
_NO_ACTION_MODES: Final = frozenset(
    split_words(
        "done bool is_method has_totag loose_route is_direction route_type is_first_hop"
        " check_transaction is_local is_next_hop_set nat_test has_body max_forwards flag t_is_set"
        " arm relay reply reply_error challenge record_route route_parameter anchor_media"
        " accounting fix_contact find_gateway check_address registered"
    )
)
_ACK_OR_CANCEL: Final = {"ACK", "CANCEL"}
_NO_ACTION_VARIABLE_PATTERN: Final = re.compile(r"\$\(?(?:(?:var|x?avp)\(|du\b|fs\b)")


def is_authentication(value: Expression) -> bool:
    """Return True for a call such as `auth_check()`."""
    row = FUNCTION_MAP.get(value.name) if isinstance(value, Call) else None
    return row is not None and row.conversion_mode == "authorize"


def _tested_methods(test: Expression) -> set[str] | None:
    """Return the methods for which a condition can hold; None if it does not limit them."""
    if isinstance(test, BinaryOperation) and test.operator in ("&&", "||"):
        left, right = _tested_methods(test.left), _tested_methods(test.right)
        return left | right if left and right else left or right
    return methods_tested_by_condition(test, {})


def names_ack_or_cancel(test: Expression) -> bool:
    """Return True if a condition selects ACK or CANCEL requests by name."""
    return bool((_tested_methods(test) or set()) & _ACK_OR_CANCEL)


def find_unconverted_actions(
    statements: list[Statement], routes: Mapping[tuple[str, str], RouteBlock] | None = None
) -> Iterator[tuple[int, str]]:
    """Yield (line, text) for each action that is lost if these statements do not run.

    With `routes`, the statements run for ACK or CANCEL, and the routes that they call are searched.
    """
    waiting, seen = statements[::-1], set()
    while waiting:
        each = waiting.pop()
        if routes and isinstance(each, IfStatement) and _tested_methods(each.test):
            waiting += (each.then if names_ack_or_cancel(each.test) else each.else_body)[::-1]
            continue
        for name in ("other", "then", "body"):
            waiting += getattr(each, name, [])[::-1]
        waiting += [inner for _, body in getattr(each, "cases", ()) for inner in body][::-1]
        if isinstance(each, AssignStatement) and not _NO_ACTION_VARIABLE_PATTERN.match(
            format_expression(each.target)
        ):
            yield (
                each.first_line,
                f"{format_expression(each.target)} = {format_expression(each.value)}",
            )
        value = getattr(each, "test", None) or getattr(each, "value", None)
        for call in (
            (part for part in walk_expression(value) if isinstance(part, Call)) if value else ()
        ):
            name = format_expression(call.arguments[0]).strip("\"'") if call.arguments else ""
            if call.name == "route" and routes and ("route", name) in routes:
                waiting += [] if name in seen else routes["route", name].body[::-1]
                seen.add(name)
            elif not _is_call_safe_to_omit(call, name):
                yield each.first_line, format_expression(call)


def is_called_conditionally(name: str, routes: Mapping[tuple[str, str], RouteBlock]) -> bool:
    """Return True unless the main route reaches route[name] by calls that are in no `if`."""
    reached = [""]
    for caller in reached:  # the list grows by the routes that are called
        for statement in routes["route", caller].body if ("route", caller) in routes else ():
            call = getattr(statement, "value", None)
            if isinstance(call, Call) and call.name == "route" and call.arguments:
                called = format_expression(call.arguments[0]).strip("\"'")
                reached += [] if called in reached else [called]
    return name not in reached


def _is_call_safe_to_omit(call: Call, first_argument: str) -> bool:
    row = FUNCTION_MAP.get(call.name)
    if row is None:
        return call.name in (*LOG_FUNCTIONS, "is_present_hf", "is_avp_set", "pv_isset")
    is_limited = row.conversion_mode == "done" and row.arguments[:1] not in ((), ("*",), ("...",))
    if is_limited and first_argument:
        return bool(re.fullmatch(row.arguments[0], first_argument))
    return row.conversion_mode in _NO_ACTION_MODES
