"""Recognizes common script idioms from the syntax tree alone."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from workers.convert.calls import is_nat_flag
from workers.convert.gateway_selection import RETURN_CODE_NAMES
from workers.convert.grammar import (
    AssignStatement,
    BinaryOperation,
    Call,
    Expression,
    ExpressionStatement,
    IfStatement,
    JumpStatement,
    Statement,
    SwitchStatement,
    UnaryOperation,
    WhileStatement,
    format_expression,
    walk_expression,
)
from workers.convert.mappings import FUNCTION_MAP, split_words
from workers.convert.scope import EXTERNAL_LOOKUP_CALLS, GATEWAY_SELECTION_CALLS


def function_always_succeeds(name: str) -> bool:
    """Return True if a function always succeeds in sipherd or only logs."""
    word = FUNCTION_MAP.get(name)
    return word is not None and (
        word.conversion_mode == "done" or word.sipherd_equivalent.startswith("request.log(")
    )


def is_nat_test(test: Expression) -> bool:
    """Return True if a condition only tests whether a user agent is behind NAT."""
    if isinstance(test, UnaryOperation) and test.operator == "!":
        return is_nat_test(test.operand)
    if isinstance(test, BinaryOperation) and test.operator == "||":
        return is_nat_test(test.left) and is_nat_test(test.right)
    if not isinstance(test, Call):
        return False
    if test.name in ("nat_uac_test", "client_nat_test"):
        return True
    is_flag = "isflagset" in test.name.replace("isbflag", "isflag")
    return is_flag and is_nat_flag(format_expression(test))


def uses_media_relay(statements: list[Statement]) -> bool:
    """Return True if any of the statements calls a media relay function."""
    for each in statements:
        if (
            isinstance(each, ExpressionStatement)
            and isinstance(each.value, Call)
            and each.value.name in MEDIA_RELAY_CALLS
        ):
            return True
        if isinstance(each, IfStatement) and (
            uses_media_relay([*each.then, *each.other]) or _tests_media(each.test)
        ):
            return True
    return False


def select_media_relay_branch(choice: IfStatement) -> list[Statement]:
    """Return the branch of an `if` on NAT that the converted policy keeps.

    The policy relays the media of all calls, so it needs only one branch: the one that calls the
    media relay, or else the one for user agents behind NAT.
    """
    sides = [choice.then, choice.other]
    if isinstance(choice.test, UnaryOperation):
        sides.reverse()
    return sides[0] if uses_media_relay(sides[0]) or not uses_media_relay(sides[1]) else sides[1]


def is_other_branch_redundant(choice: IfStatement, jumps: tuple[str, ...]) -> bool:
    """Return True if an `if` on NAT can be reduced to one branch without losing behaviour.

    The branch to drop is the one that `select_media_relay_branch` does not return. It may contain
    only media relay calls, calls that need no code, and jumps of the kinds listed in `jumps`.
    """
    side = select_media_relay_branch(choice)
    return _has_only_media_calls(choice.other if side is choice.then else choice.then, jumps)


def _has_only_media_calls(statements: list[Statement], jumps: tuple[str, ...]) -> bool:
    for each in statements:
        call = each.value if isinstance(each, ExpressionStatement) else None
        if isinstance(call, Call) and (
            call.name in MEDIA_RELAY_CALLS or function_always_succeeds(call.name)
        ):
            continue
        if isinstance(each, IfStatement) and _has_only_media_calls(
            [*each.then, *each.other], jumps
        ):
            continue
        if not isinstance(each, JumpStatement) or each.kind not in jumps:
            return False
    return True


def _tests_media(test: Expression) -> bool:
    return any(
        isinstance(each, Call) and each.name in MEDIA_RELAY_CALLS for each in walk_expression(test)
    )


MEDIA_RELAY_CALLS: Final = frozenset(
    split_words(
        "rtpengine_manage rtpengine_offer rtpengine_answer rtpproxy_offer rtpproxy_answer"
        " rtpproxy_manage engage_rtp_proxy force_rtp_proxy unforce_rtp_proxy rtpengine_delete"
        " rtpproxy_unforce rtp_relay_engage"
    )
)


def has_unknown_side_effects(code: str) -> bool:
    """Return True if code calls an unsupported function that may have side effects."""
    return not all(map(_PREDICATE_NAME.search, _UNKNOWN.findall(code)))


_UNKNOWN: Final = re.compile(r"missing\(['\"]\S+ !?(\w+)\(")
_PREDICATE_NAME: Final = re.compile(
    r"^(?:is|has|str(?!ip|eam)|mmg_lookup)|(?<!remove_hf_)match"
    r"|(?:^|_)(?:is|has|was|get|check|allow|search|exists?|in|compare)(?:_|$)"
)


def has_external_lookup(value: Expression) -> bool:
    """Return True if an expression queries a database or a web server."""
    return any(
        isinstance(each, Call) and each.name in EXTERNAL_LOOKUP_CALLS
        for each in walk_expression(value)
    )


def reads_return_code(following: list[Statement]) -> bool:
    """Return True if the next statement reads the previous call's return code."""
    each = following[0] if following else None
    asked = each.test if isinstance(each, IfStatement) else getattr(each, "value", None)
    if not isinstance(asked, Expression):
        return False
    return any(format_expression(part) in RETURN_CODE_NAMES for part in walk_expression(asked))


def find_unconverted_actions(statements: list[Statement]) -> Iterator[tuple[int, str]]:
    """Yield (line, text) for each call in a route such as timer_route that needs manual porting.

    Routes that no incoming request triggers are not converted. Calls whose work sipherd already
    does itself, such as logging, are left out.
    """
    for each in statements:
        if isinstance(each, IfStatement):
            asked = [each.test]
            yield from find_unconverted_actions([*each.then, *each.other])
        elif isinstance(each, SwitchStatement):
            asked = [each.value]
            yield from find_unconverted_actions([inner for _, body in each.cases for inner in body])
        elif isinstance(each, WhileStatement):
            asked = [each.test]
            yield from find_unconverted_actions(each.body)
        elif isinstance(each, AssignStatement):
            asked = [each.value]
            if format_expression(each.target).startswith(("$sht", "$shv")):
                yield (
                    each.first_line,
                    f"{format_expression(each.target)} = {format_expression(each.value)}",
                )
        else:
            asked = [each.value] if isinstance(each, ExpressionStatement) else []
        for part in (part for value in asked for part in walk_expression(value)):
            word = FUNCTION_MAP.get(part.name) if isinstance(part, Call) else None
            usual = word and (
                word.conversion_mode in ("done", "never")
                or word.sipherd_equivalent.startswith(_HANDLED_BY_CORE)
            )
            if isinstance(part, Call) and not usual:
                yield each.first_line, format_expression(part)


# Tests, replies and logging, which the core already does for its own messages.
_HANDLED_BY_CORE: Final = (
    *("request.log(", "request.reply(", 'request.method == "INVITE"', "request.is_for_us"),
    *("request.in_dialog", "request.dialog", "a variable"),
)


def only_rejects_request(statements: list[Statement], status: str = "") -> bool:
    """Return True if the statements only reply (with `status`, if given), log and exit."""
    for each in statements:
        if isinstance(each, IfStatement):
            names = {part.name for part in walk_expression(each.test) if isinstance(part, Call)}
            if names & GATEWAY_SELECTION_CALLS or not only_rejects_request(
                [*each.then, *each.other], status
            ):
                return False
        elif isinstance(each, ExpressionStatement) and isinstance(each.value, Call):
            word = FUNCTION_MAP.get(each.value.name)
            if not word or not word.sipherd_equivalent.startswith(
                ("request.reply(", "request.log(")
            ):
                return False
            said = (
                format_expression(each.value.arguments[0]).strip("\"'")
                if each.value.arguments
                else ""
            )
            if word.sipherd_equivalent.startswith("request.reply(") and status not in ("", said):
                return False
        elif not isinstance(each, JumpStatement):
            return False
    return True
