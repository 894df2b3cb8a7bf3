"""Flow analysis: what is known about a request at one point of the script.

Facts are kept per method and per in-dialog or out-of-dialog. So `is_method("INVITE")` after `if
(!is_method("INVITE")) return;` folds to True.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Final

from workers.convert.grammar import (
    BinaryOperation,
    Call,
    Expression,
    Literal,
    UnaryOperation,
    Variable,
)
from workers.convert.mappings import split_words

METHODS: Final = split_words(
    "INVITE REGISTER OPTIONS MESSAGE SUBSCRIBE NOTIFY PUBLISH BYE UPDATE INFO REFER PRACK other"
)
# Each method has two kinds of request, initial and in-dialog, with a bit for each.
_METHOD_MASKS: Final = {method: 3 << 2 * at for at, method in enumerate(METHODS)}
IN_DIALOG: Final = sum(2 << 2 * at for at in range(len(METHODS)))

# Facts that may hold on a path through the script. An armed route is a fact too, by its key, such
# as "failure_route[X]".
UNHANDLED: Final = "no final response has been sent, and the request has not been relayed"
RELAYED: Final = "the request has been relayed"
AWAITED: Final = "the policy has waited for the result of a relay"
REJECTED: Final = "authorize() has responded, but the script has not yet done so"
REPLY_HEADERS: Final = "append_to_reply() has added headers"
NEXT_HOP: Final = "there is a next hop, a contact or an option for the relay"
NEW_TARGET: Final = "the Request-URI or the next hop has changed since the last relay"
BRANCHES: Final = "there is more than one target"
GATEWAY: Final = "a gateway is selected"
GATEWAY_IN_URI: Final = "the original has put the selected gateway into the Request-URI"
DYNAMIC_ROUTING: Final = "the gateway is from dr_rules, so relay_to() changes the Request-URI"
SOCKET: Final = "the send socket is set"
FIXED_CONTACT: Final = "the original has put the source address into the Contact"
Facts = frozenset[str]


class FlowState:
    """The facts that may hold at one point of the script, for each kind of request that gets there.

    It is immutable. An empty state is false, and means that the point is unreachable.
    """

    __slots__ = ("groups", "kinds")

    def __init__(self, groups: Iterable[tuple[Facts, int]] = ()) -> None:
        self.groups: dict[Facts, int] = {}  # the kinds of request, as a bit mask, by their facts
        self.kinds = 0
        for facts, kinds in groups:
            if kinds:
                self.groups[facts] = self.groups.get(facts, 0) | kinds
                self.kinds |= kinds

    def __bool__(self) -> bool:
        return bool(self.kinds)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, FlowState) and self.groups == other.groups

    __hash__ = None  # type: ignore[assignment]

    def merged_with(self, other: FlowState) -> FlowState:
        """Return the state where two paths join, as after the branches of an `if`."""
        if not self or not other or self == other:
            return self or other
        both = [
            (facts | more, kinds & others)
            for facts, kinds in self.groups.items()
            for more, others in other.groups.items()
            if kinds & others
        ]
        apart = self.only(~other.kinds).groups.items(), other.only(~self.kinds).groups.items()
        return FlowState(chain(both, *apart))

    def only(self, mask: int) -> FlowState:
        """Return this state for the kinds of request in a bit mask."""
        return FlowState((facts, kinds & mask) for facts, kinds in self.groups.items())

    def changed(self, added: Iterable[str] = (), removed: Iterable[str] = ()) -> FlowState:
        """Return a state in which `added` may hold and `removed` no longer does."""
        new, old = frozenset(added), frozenset(removed)
        return FlowState((facts - old | new, kinds) for facts, kinds in self.groups.items())

    def may(self, fact: str) -> int:
        """Return the kinds of request for which a fact may hold; 0 if there is none."""
        return sum(kinds for facts, kinds in self.groups.items() if fact in facts)

    def facts_like(self, prefix: str) -> list[str]:
        """Return the facts that may hold and start with `prefix`, such as "failure_route["."""
        return sorted({each for facts in self.groups for each in facts if each.startswith(prefix)})

    @property
    def methods(self) -> set[str]:
        """The request methods that can reach this point."""
        return {method for method, mask in _METHOD_MASKS.items() if mask & self.kinds}

    @property
    def in_dialog(self) -> bool | None:
        """True if only in-dialog requests get here, False if only initial ones do, else None."""
        is_in_dialog, is_initial = bool(self.kinds & IN_DIALOG), bool(self.kinds & ~IN_DIALOG)
        return None if is_in_dialog == is_initial else is_in_dialog

    @property
    def has_new_call(self) -> bool:
        """True if an initial INVITE can reach this point."""
        return bool(self.kinds & _METHOD_MASKS["INVITE"] & ~IN_DIALOG)


UNREACHABLE: Final = FlowState()
INITIAL_STATE: Final = FlowState([(frozenset({UNHANDLED}), sum(_METHOD_MASKS.values()))])


def methods_tested_by_condition(value: Expression, defined: Mapping[str, str]) -> set[str] | None:
    """Return the methods that a condition tests for, or None if it is not a plain method test."""
    if isinstance(value, Call) and value.name == "is_method" and value.arguments:
        words = _constant_text(value.arguments[0], defined).upper().split("|")
        return {each.strip() for each in words} if all(map(_WORD.fullmatch, words)) else None
    if not isinstance(value, BinaryOperation) or value.operator not in ("==", "=~"):
        return None
    if not isinstance(value.left, Literal | Variable) or value.left.text not in ("method", "$rm"):
        return None
    text = _constant_text(value.right, defined)
    if value.operator == "==":  # only the keyword `method` ignores case
        is_plain = text.isupper() or value.left.text == "method"
        return {text.upper()} if text.isalpha() and is_plain else None
    text = text.upper()
    words = [each.strip("^$()") for each in text.split("|")]
    if not all(each.isalpha() for each in words) or text.count("(") != text.count(")"):
        return None
    known = [*METHODS[:-1], "ACK", "CANCEL"]
    unknown = [word for word in words if not any(word in each for each in known)]
    return {each for each in (*known, *unknown) if re.search(text, each)}


_WORD: Final = re.compile(r" *[A-Z]+ *")


def _constant_text(value: Expression, defined: Mapping[str, str]) -> str:
    return defined.get(value.text, value.text).strip("\"'") if isinstance(value, Literal) else ""


def narrow_state_by_condition(
    path: FlowState, test: Expression, holds: bool, defined: Mapping[str, str]
) -> FlowState:
    """Return what is known about the request inside one branch of an `if` statement.

    The result keeps only the kinds of request for which the condition `test` can have the truth
    value `holds`.
    """
    asked = methods_tested_by_condition(test, defined)
    if asked is not None:
        mask = sum(_METHOD_MASKS.get(each, 0) for each in asked)
        is_uncommon = bool(asked - {*METHODS, "ACK", "CANCEL"})
        return path.only(mask | _METHOD_MASKS["other"] * is_uncommon if holds else ~mask)
    if isinstance(test, Call) and test.name == "has_totag":
        return path.only(IN_DIALOG if holds else ~IN_DIALOG)
    if isinstance(test, UnaryOperation) and test.operator == "!":
        return narrow_state_by_condition(path, test.operand, not holds, defined)
    if isinstance(test, BinaryOperation) and test.operator == "!=":
        return narrow_state_by_condition(
            path, BinaryOperation("==", test.left, test.right), not holds, defined
        )
    if isinstance(test, BinaryOperation) and test.operator in ("&&", "||"):
        if holds == (test.operator == "&&"):
            return narrow_state_by_condition(
                narrow_state_by_condition(path, test.left, holds, defined),
                test.right,
                holds,
                defined,
            )
        one = narrow_state_by_condition(path, test.left, holds, defined)
        left = narrow_state_by_condition(path, test.left, not holds, defined)
        return one.merged_with(narrow_state_by_condition(left, test.right, holds, defined))
    return path
