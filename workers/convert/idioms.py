"""Recognizes common script idioms from the syntax tree alone."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from workers.convert.calls import says_nat
from workers.convert.gateway_selection import RESULTS
from workers.convert.grammar import (
    Action,
    Assign,
    Binary,
    Call,
    Expression,
    If,
    Jump,
    Statement,
    Switch,
    Unary,
    While,
    parts_of,
    text_of,
)
from workers.convert.mappings import CALLED, words
from workers.convert.scope import CHOICES, OUTSIDE


def is_never_asked(name: str) -> bool:
    """Return True if a function always succeeds in sipherd or only logs."""
    word = CALLED.get(name)
    return word is not None and (word.how == "done" or word.ours.startswith("request.log("))


def asks_for_nat(test: Expression) -> bool:
    """Return True if a condition only tests whether a user agent is behind NAT."""
    if isinstance(test, Unary) and test.sign == "!":
        return asks_for_nat(test.value)
    if isinstance(test, Binary) and test.sign == "||":
        return asks_for_nat(test.left) and asks_for_nat(test.right)
    if not isinstance(test, Call):
        return False
    if test.name in ("nat_uac_test", "client_nat_test"):
        return True
    is_flag = "isflagset" in test.name.replace("isbflag", "isflag")
    return is_flag and says_nat(text_of(test))


def anchors(statements: list[Statement]) -> bool:
    """Return True if any of the statements calls a media relay function."""
    for each in statements:
        if isinstance(each, Action) and isinstance(each.value, Call) and each.value.name in MEDIA:
            return True
        if isinstance(each, If) and (anchors([*each.then, *each.other]) or _tests_media(each.test)):
            return True
    return False


def with_media(choice: If) -> list[Statement]:
    """Return the branch of a NAT test to keep when all calls use the media relay.

    That is the branch that calls the media relay, or else the behind-NAT branch.
    """
    sides = [choice.then, choice.other]
    if isinstance(choice.test, Unary):
        sides.reverse()
    return sides[0] if anchors(sides[0]) or not anchors(sides[1]) else sides[1]


def loses_nothing(choice: If, jumps: tuple[str, ...]) -> bool:
    """Return True if the branch `with_media()` drops has only media calls, no-ops and `jumps`."""
    side = with_media(choice)
    return _is_media_alone(choice.other if side is choice.then else choice.then, jumps)


def _is_media_alone(statements: list[Statement], jumps: tuple[str, ...]) -> bool:
    for each in statements:
        call = each.value if isinstance(each, Action) else None
        if isinstance(call, Call) and (call.name in MEDIA or is_never_asked(call.name)):
            continue
        if isinstance(each, If) and _is_media_alone([*each.then, *each.other], jumps):
            continue
        if not isinstance(each, Jump) or each.kind not in jumps:
            return False
    return True


def _tests_media(test: Expression) -> bool:
    return any(isinstance(each, Call) and each.name in MEDIA for each in parts_of(test))


MEDIA: Final = frozenset(
    words(
        "rtpengine_manage rtpengine_offer rtpengine_answer rtpproxy_offer rtpproxy_answer"
        " rtpproxy_manage engage_rtp_proxy force_rtp_proxy unforce_rtp_proxy rtpengine_delete"
        " rtpproxy_unforce rtp_relay_engage"
    )
)


def does_unknown(code: str) -> bool:
    """Return True if code calls an unsupported function that may have side effects."""
    return not all(map(_ASKS.search, _UNKNOWN.findall(code)))


_UNKNOWN: Final = re.compile(r"missing\(['\"]\S+ !?(\w+)\(")
_ASKS: Final = re.compile(
    r"^(?:is|has|str(?!ip|eam)|mmg_lookup)|(?<!remove_hf_)match"
    r"|(?:^|_)(?:is|has|was|get|check|allow|search|exists?|in|compare)(?:_|$)"
)


def asks_outside(value: Expression) -> bool:
    """Return True if an expression queries a database or a web server."""
    return any(isinstance(each, Call) and each.name in OUTSIDE for each in parts_of(value))


def asks_result(following: list[Statement]) -> bool:
    """Return True if the next statement reads the previous call's return code."""
    each = following[0] if following else None
    asked = each.test if isinstance(each, If) else getattr(each, "value", None)
    if not isinstance(asked, Expression):
        return False
    return any(text_of(part) in RESULTS for part in parts_of(asked))


def left_behind(statements: list[Statement]) -> Iterator[tuple[int, str]]:
    """Yield (line, text) for each action of an internal route that sipherd does not do itself."""
    for each in statements:
        if isinstance(each, If):
            asked = [each.test]
            yield from left_behind([*each.then, *each.other])
        elif isinstance(each, Switch):
            asked = [each.value]
            yield from left_behind([inner for _, body in each.cases for inner in body])
        elif isinstance(each, While):
            asked = [each.test]
            yield from left_behind(each.body)
        elif isinstance(each, Assign):
            asked = [each.value]
            if text_of(each.target).startswith(("$sht", "$shv")):
                yield each.first, f"{text_of(each.target)} = {text_of(each.value)}"
        else:
            asked = [each.value] if isinstance(each, Action) else []
        for part in (part for value in asked for part in parts_of(value)):
            word = CALLED.get(part.name) if isinstance(part, Call) else None
            usual = word and (word.how in ("done", "never") or word.ours.startswith(_USUAL))
            if isinstance(part, Call) and not usual:
                yield each.first, text_of(part)


# Tests, replies and logging, which the core already does for its own messages.
_USUAL: Final = (
    *("request.log(", "request.reply(", 'request.method == "INVITE"', "request.is_for_us"),
    *("request.in_dialog", "request.dialog", "a variable"),
)


def refuses(statements: list[Statement], status: str = "") -> bool:
    """Return True if the statements only reply (with `status`, if given), log and exit."""
    for each in statements:
        if isinstance(each, If):
            names = {part.name for part in parts_of(each.test) if isinstance(part, Call)}
            if names & CHOICES or not refuses([*each.then, *each.other], status):
                return False
        elif isinstance(each, Action) and isinstance(each.value, Call):
            word = CALLED.get(each.value.name)
            if not word or not word.ours.startswith(("request.reply(", "request.log(")):
                return False
            said = text_of(each.value.arguments[0]).strip("\"'") if each.value.arguments else ""
            if word.ours.startswith("request.reply(") and status not in ("", said):
                return False
        elif not isinstance(each, Jump):
            return False
    return True
