"""Merges a gateway selection and the test of its return code into one condition."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise, takewhile
from typing import Final, NamedTuple

from workers.convert.code import BOOL, PythonExpression
from workers.convert.grammar import (
    AssignStatement,
    BinaryOperation,
    Call,
    Expression,
    ExpressionStatement,
    IfStatement,
    Statement,
    UnaryOperation,
    format_expression,
    walk_expression,
)
from workers.convert.layout import (
    IfNode,
    LineNode,
    Nodes,
    all_paths_reach_text,
    always_ends_in_jump,
    collect_jump_kinds,
    flatten_code,
    has_side_effect_condition,
    is_log_line,
    iter_statement_texts,
)
from workers.convert.mappings import CALLS, COMFORT
from workers.convert.report import DECIDE
from workers.convert.scope import GATEWAY_SELECTION_CALLS, TranslationScope

# These calls become separate statements, so they cannot be the second operand of a condition.
STATEMENT_CALLS: Final = frozenset(["topology_hiding", "record_route", "b2b_init_request"])
RETURN_CODE_NAMES: Final = ("$rc", "$retcode", "$?", "retcode")
NOTE_503: Final = "relay_to() responds 503 if no gateway is available"
NOTE_CONTINUES: Final = "the original continues if no gateway is available; relay_to() responds 503"
NOTE_RUNS_TOO_EARLY: Final = (
    "changes for the gateway also apply if none is available: undo them there"
)
NOTE_NOT_CHECKED: Final = "gateway availability is checked only for requests that are relayed"
_RELAY: Final = "way = await request.relay_to("
_CHOSEN: Final = re.compile(
    r'(?:request\.values\[")?(gateways|needed)(?:"\])? = (?!request\.values\.pop)'
)
_SET: Final = re.compile(r'(?:request\.values\[")?(\w+)(?:"\])? = ')


class GatewaySelectionSite(NamedTuple):
    """A place where the script selects a gateway in a condition, as in `if (!ds_select_dst(...))`.

    It records where the code generated for that `if` lies in the current block, and the code that
    handles the case that no gateway is available.
    """

    source_line: int
    first_node_index: int
    end_node_index: int
    no_gateway_nodes: Nodes
    falls_through: bool  # the following nodes also run when no gateway is free


def merge_gateway_checks(statements: list[Statement]) -> list[Statement]:
    """Rewrite `ds_select_dst(1, 4); if ($retcode < 0) ...` as `if (!ds_select_dst(1, 4)) ...`."""
    statements = [
        _split_condition(each) if isinstance(each, IfStatement) else each for each in statements
    ]
    joined = dict(_merged_checks(statements))
    return [joined.get(at, each) for at, each in enumerate(statements) if at + 1 not in joined]


def _split_condition(asked: IfStatement) -> IfStatement:
    """Split a compound condition so that a gateway selection is the only test of its `if`.

    For example, `if (a && ds_select_dst(1, 4))` becomes two nested `if` statements.
    """
    test = asked.test
    call = test.left if isinstance(test, BinaryOperation) else None
    if isinstance(call, Call) and call.name in GATEWAY_SELECTION_CALLS:
        found = _tests_for_free_gateway(test, (format_expression(call),))
        if found is not None:
            return replace(asked, test=call if found else UnaryOperation("!", call))
    if not any(
        isinstance(each, Call) and _needs_own_statement(each) for each in walk_expression(test)
    ):
        return asked
    if (
        isinstance(test, UnaryOperation)
        and test.operator == "!"
        and isinstance(test.operand, BinaryOperation)
    ):
        return _split_condition(
            replace(asked, test=test.operand, then=asked.other, other=asked.then)
        )
    if not isinstance(test, BinaryOperation) or test.operator not in ("&&", "||"):
        return asked
    inner: list[Statement] = [replace(asked, test=test.right, comments=[])]
    if test.operator == "&&":
        return _split_condition(replace(asked, test=test.left, then=inner))
    return _split_condition(replace(asked, test=test.left, other=inner))


def _needs_own_statement(call: Call) -> bool:
    """Return True if a script call translates to a Python statement rather than an expression.

    That statement is placed before the enclosing `if`, so the call cannot stay inside a compound
    condition.
    """
    if call.name in GATEWAY_SELECTION_CALLS or call.name in STATEMENT_CALLS:
        return True
    given = call.arguments[1:2] if call.name == "check_source_address" else call.arguments[4:5]
    return call.name in ("check_source_address", "check_address") and bool(given)


def _merged_checks(statements: list[Statement]) -> Iterator[tuple[int, IfStatement]]:
    """Find each gateway selection that is directly followed by an `if` on its return code.

    Yield the index of that `if` and a replacement that has the selection call as its condition.
    """
    for at, (choice, asked) in enumerate(pairwise(statements), 1):
        if not isinstance(asked, IfStatement) or not isinstance(
            choice, ExpressionStatement | AssignStatement
        ):
            continue
        call = choice.value
        if not isinstance(call, Call) or call.name not in GATEWAY_SELECTION_CALLS:
            continue
        names = (
            RETURN_CODE_NAMES
            if isinstance(choice, ExpressionStatement)
            else (*RETURN_CODE_NAMES, format_expression(choice.target))
        )
        found = _tests_for_free_gateway(asked.test, names)
        if found is not None:
            test = call if found else UnaryOperation("!", call)
            made = IfStatement(choice.first_line, asked.last_line, test, asked.then, asked.other)
            made.comments = choice.comments + asked.comments
            yield at, made


def _tests_for_free_gateway(test: Expression, names: tuple[str, ...]) -> bool | None:
    """Determine whether a test of a gateway selection's return code checks success or failure.

    Return True for a success test such as `$rc > 0`, False for a failure test such as `$rc < 0`,
    and None for any other condition. `names` lists the expressions that stand for the return code.
    """
    if not isinstance(test, BinaryOperation) or format_expression(test.left) not in names:
        return None
    asked = re.sub(r"[\"'()]|(?<=-)\s", "", f"{test.operator} {format_expression(test.right)}")
    if re.fullmatch(r"== -\d", asked):  # any error code
        return False
    if asked in ("> 0", ">= 0", ">= 1", "== 1", "!= -1"):
        return True
    return False if asked in ("< 0", "<= 0", "<= -1", "< 1", "!= 1") else None


def report_unsupported_result_use(scope: TranslationScope, value: Expression) -> None:
    """Add a report note if a gateway selection's result is used in an unsupported way."""
    if isinstance(value, Call) and value.name in GATEWAY_SELECTION_CALLS:
        scope.add_report_note(f"{format_expression(value)}: {NOTE_503}", CALLS)


def insert_no_gateway_fallback(nodes: Nodes, none_free: Nodes) -> Nodes:
    """Move the script's "no gateway available" handling behind the generated `relay_to()` call.

    The code in `none_free` then runs if `relay_to()` could not try any gateway. Return the new
    block, or [] if it contains no such relay.
    """
    for at, node in enumerate(nodes):
        rest = nodes[at + 1 :]
        if isinstance(node, LineNode) and node.text.startswith(_RELAY):
            return [*nodes[: at + 1], IfNode(PythonExpression("way.tried", BOOL), rest, none_free)]
        if isinstance(node, LineNode) and _CHOSEN.match(node.text):
            break  # the rest of the block is for other gateways
        if isinstance(node, IfNode) and _RELAY in flatten_code([node]):
            ways = [
                way if always_ends_in_jump(way) else [*way, *rest]
                for way in (node.then, node.other)
            ]
            then, other = (insert_no_gateway_fallback(way, none_free) for way in ways)
            if then or other:
                return [*nodes[:at], replace(node, then=then or ways[0], other=other or ways[1])]
    return []


def warn_if_gateway_check_moved(
    scope: TranslationScope, choice: GatewaySelectionSite, is_left: bool
) -> None:
    """Warn in the report if generated code now runs even when no gateway is available.

    The script checks availability when it selects a gateway, but sipherd only in `relay_to()`, so
    the code between the two always runs. `is_left` is True if the script may continue after this
    block.
    """
    nodes = scope.nodes[choice.first_node_index :]
    if "relay_to(" not in flatten_code(nodes):
        return
    before = takewhile(lambda line: "relay_to(" not in line, iter_statement_texts(nodes))
    done = [line for line in before if not is_log_line(line) and not _is_for_relay(line)]
    fallback = [
        *choice.no_gateway_nodes,
        *(scope.nodes[choice.end_node_index :] if choice.falls_through else []),
    ]
    names = {found[1] for line in done if (found := _SET.match(line))}
    only_refuses = (
        not (choice.falls_through and is_left)
        and "return" not in collect_jump_kinds(fallback)
        and not has_side_effect_condition(fallback)
        and all(map(_only_replies_or_logs, iter_statement_texts(fallback)))
        and names.isdisjoint(re.findall(r"\w+", flatten_code(fallback)))
    )
    if done and not only_refuses:
        scope.report.record_verdict(
            choice.source_line, choice.source_line, DECIDE, NOTE_RUNS_TOO_EARLY, CALLS
        )
    elif not all_paths_reach_text(nodes, "relay_to(", choice.no_gateway_nodes):
        cost = COMFORT if only_refuses else CALLS
        scope.report.record_verdict(
            choice.source_line, choice.source_line, DECIDE, NOTE_NOT_CHECKED, cost
        )


def _only_replies_or_logs(line: str) -> bool:
    """Return True if a line only replies, drops the request or logs."""
    return is_log_line(line) or line.startswith(("request.reply(", "request.drop("))


def _is_for_relay(line: str) -> bool:
    found = _SET.match(line)
    return found is not None and found[1] in ("gateways", "needed", "on_failure")
