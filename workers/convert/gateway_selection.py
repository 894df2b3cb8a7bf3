"""Merges a gateway selection and the test of its return code into one condition."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise, takewhile
from typing import Final, NamedTuple

from workers.convert.code import BOOL, Code
from workers.convert.grammar import (
    Action,
    Assign,
    Binary,
    Call,
    Expression,
    If,
    Statement,
    Unary,
    parts_of,
    text_of,
)
from workers.convert.layout import (
    Fork,
    Line,
    Nodes,
    always_says,
    asks_with_effect,
    ends,
    flat,
    is_log,
    leaves,
    lines_in,
)
from workers.convert.mappings import CALLS, COMFORT
from workers.convert.report import DECIDE
from workers.convert.scope import CHOICES, Scope

# These calls become separate statements, so they cannot be the second operand of a condition.
DONE_BEFORE: Final = frozenset(["topology_hiding", "record_route", "b2b_init_request"])
RESULTS: Final = ("$rc", "$retcode", "$?", "retcode")
ANSWERS_503: Final = "relay_to() responds 503 if no gateway is available"
GOES_ON: Final = "the original continues if no gateway is available; relay_to() responds 503"
TOO_EARLY: Final = "changes for the gateway also apply if none is available: undo them there"
NOT_ASKED: Final = "gateway availability is checked only for requests that are relayed"
_RELAY: Final = "way = await request.relay_to("
_CHOSEN: Final = re.compile(
    r'(?:request\.values\[")?(gateways|needed)(?:"\])? = (?!request\.values\.pop)'
)
_SET: Final = re.compile(r'(?:request\.values\[")?(\w+)(?:"\])? = ')


class Choice(NamedTuple):
    """A condition that selects a gateway, with the positions of its nodes in the block."""

    row: int
    first: int
    behind: int
    none_free: Nodes
    goes_on: bool  # the following nodes also run when no gateway is free


def with_choices(statements: list[Statement]) -> list[Statement]:
    """Rewrite `ds_select_dst(1, 4); if ($retcode < 0) ...` as `if (!ds_select_dst(1, 4)) ...`."""
    statements = [_apart(each) if isinstance(each, If) else each for each in statements]
    joined = dict(_joined(statements))
    return [joined.get(at, each) for at, each in enumerate(statements) if at + 1 not in joined]


def _apart(asked: If) -> If:
    """Split `if (a && ds_select_dst(1, 4))` into nested ifs, so the selection has its own."""
    test = asked.test
    call = test.left if isinstance(test, Binary) else None
    if isinstance(call, Call) and call.name in CHOICES:
        found = _is_free(test, (text_of(call),))
        if found is not None:
            return replace(asked, test=call if found else Unary("!", call))
    if not any(isinstance(each, Call) and _stands_alone(each) for each in parts_of(test)):
        return asked
    if isinstance(test, Unary) and test.sign == "!" and isinstance(test.value, Binary):
        return _apart(replace(asked, test=test.value, then=asked.other, other=asked.then))
    if not isinstance(test, Binary) or test.sign not in ("&&", "||"):
        return asked
    inner: list[Statement] = [replace(asked, test=test.right, comments=[])]
    if test.sign == "&&":
        return _apart(replace(asked, test=test.left, then=inner))
    return _apart(replace(asked, test=test.left, other=inner))


def _stands_alone(call: Call) -> bool:
    """Return True if a call becomes a statement before the condition that contains it."""
    if call.name in CHOICES or call.name in DONE_BEFORE:
        return True
    given = call.arguments[1:2] if call.name == "check_source_address" else call.arguments[4:5]
    return call.name in ("check_source_address", "check_address") and bool(given)


def _joined(statements: list[Statement]) -> Iterator[tuple[int, If]]:
    """Yield (index, merged `If`) for each test of the preceding gateway selection's result."""
    for at, (choice, asked) in enumerate(pairwise(statements), 1):
        if not isinstance(asked, If) or not isinstance(choice, Action | Assign):
            continue
        call = choice.value
        if not isinstance(call, Call) or call.name not in CHOICES:
            continue
        names = RESULTS if isinstance(choice, Action) else (*RESULTS, text_of(choice.target))
        found = _is_free(asked.test, names)
        if found is not None:
            test = call if found else Unary("!", call)
            made = If(choice.first, asked.last, test, asked.then, asked.other)
            made.comments = choice.comments + asked.comments
            yield at, made


def _is_free(test: Expression, names: tuple[str, ...]) -> bool | None:
    """Return True if `test` checks for a free gateway, False if for none, None otherwise."""
    if not isinstance(test, Binary) or text_of(test.left) not in names:
        return None
    asked = re.sub(r"[\"'()]|(?<=-)\s", "", f"{test.sign} {text_of(test.right)}")
    if re.fullmatch(r"== -\d", asked):  # any error code
        return False
    if asked in ("> 0", ">= 0", ">= 1", "== 1", "!= -1"):
        return True
    return False if asked in ("< 0", "<= 0", "<= -1", "< 1", "!= 1") else None


def remark_on(scope: Scope, value: Expression) -> None:
    """Add a report note if a gateway selection's result is used in an unsupported way."""
    if isinstance(value, Call) and value.name in CHOICES:
        scope.remark(f"{text_of(value)}: {ANSWERS_503}", CALLS)


def with_fallback(nodes: Nodes, none_free: Nodes) -> Nodes:
    """Insert `none_free` after each relay that finds no gateway; return [] if there is no relay."""
    for at, node in enumerate(nodes):
        rest = nodes[at + 1 :]
        if isinstance(node, Line) and node.text.startswith(_RELAY):
            return [*nodes[: at + 1], Fork(Code("way.tried", BOOL), rest, none_free)]
        if isinstance(node, Line) and _CHOSEN.match(node.text):
            break  # the rest of the block is for other gateways
        if isinstance(node, Fork) and _RELAY in flat([node]):
            ways = [way if ends(way) else [*way, *rest] for way in (node.then, node.other)]
            then, other = (with_fallback(way, none_free) for way in ways)
            if then or other:
                return [*nodes[:at], replace(node, then=then or ways[0], other=other or ways[1])]
    return []


def remark_on_order(scope: Scope, choice: Choice, is_left: bool) -> None:
    """Warn if code before the relay now also runs when no gateway is free.

    `is_left` is True if the script may continue after this block.
    """
    nodes = scope.nodes[choice.first :]
    if "relay_to(" not in flat(nodes):
        return
    before = takewhile(lambda line: "relay_to(" not in line, lines_in(nodes))
    done = [line for line in before if not is_log(line) and not _is_for_relay(line)]
    fallback = [*choice.none_free, *(scope.nodes[choice.behind :] if choice.goes_on else [])]
    names = {found[1] for line in done if (found := _SET.match(line))}
    only_refuses = (
        not (choice.goes_on and is_left)
        and "return" not in leaves(fallback)
        and not asks_with_effect(fallback)
        and all(map(_only_tells, lines_in(fallback)))
        and names.isdisjoint(re.findall(r"\w+", flat(fallback)))
    )
    if done and not only_refuses:
        scope.account.mark(choice.row, choice.row, DECIDE, TOO_EARLY, CALLS)
    elif not always_says(nodes, "relay_to(", choice.none_free):
        cost = COMFORT if only_refuses else CALLS
        scope.account.mark(choice.row, choice.row, DECIDE, NOT_ASKED, cost)


def _only_tells(line: str) -> bool:
    """Return True if a line only replies, drops the request or logs."""
    return is_log(line) or line.startswith(("request.reply(", "request.drop("))


def _is_for_relay(line: str) -> bool:
    found = _SET.match(line)
    return found is not None and found[1] in ("gateways", "needed", "on_failure")
