"""Flow analysis: what is known about a request at one point of the script.

Facts are kept per method and per in-dialog or out-of-dialog. So `is_method("INVITE")` after `if
(!is_method("INVITE")) return;` folds to True.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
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
RequestKind = tuple[str, bool]  # a request kind: its method and whether it is in-dialog
NEW_CALL: Final = ("INVITE", False)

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
MEDIA_SET: Final = "a set of media relays is selected"
Facts = frozenset[str]


class FlowState:
    """The facts that may hold at one point of the script, for each kind of request that gets there.

    An empty state is false, and means that the point is unreachable.
    """

    __slots__ = ("facts",)

    def __init__(self, facts: Mapping[RequestKind, Facts]) -> None:
        self.facts = dict(facts)

    def __bool__(self) -> bool:
        return bool(self.facts)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, FlowState) and self.facts == other.facts

    __hash__ = None  # type: ignore[assignment]

    def copy(self) -> FlowState:
        """Return an independent copy of this state."""
        return FlowState(self.facts)

    def merged_with(self, other: FlowState) -> FlowState:
        """Return the state where two paths join, as after the branches of an `if`."""
        merged = FlowState(self.facts)
        if self.facts != other.facts:
            for kind, facts in other.facts.items():
                mine = self.facts.get(kind, facts)
                merged.facts[kind] = mine if mine is facts else _changed(mine, facts, frozenset())
        return merged

    def filter_request_kinds(self, holds: Callable[[RequestKind], bool]) -> FlowState:
        """Return a copy of this state with only the kinds of request that satisfy `holds`."""
        return FlowState({kind: facts for kind, facts in self.facts.items() if holds(kind)})

    def changed(self, added: Iterable[str] = (), removed: Iterable[str] = ()) -> FlowState:
        """Return a copy of this state in which `added` may hold and `removed` no longer does."""
        change = frozenset(added), frozenset(removed)
        return FlowState({kind: _changed(facts, *change) for kind, facts in self.facts.items()})

    def may(self, *facts: str) -> bool:
        """Return True if any of these facts may hold."""
        return any(not each.isdisjoint(facts) for each in self.facts.values())

    def facts_like(self, prefix: str) -> list[str]:
        """Return the facts that may hold and start with `prefix`, such as "failure_route["."""
        facts = frozenset().union(*set(self.facts.values()))
        return sorted(each for each in facts if each.startswith(prefix))

    @property
    def methods(self) -> set[str]:
        """The request methods that can reach this point."""
        return {method for method, _ in self.facts}

    @property
    def in_dialog(self) -> bool | None:
        """True if only in-dialog requests get here, False if only initial ones do, else None."""
        found = {up for _, up in self.facts}
        return found.pop() if len(found) == 1 else None


@lru_cache(4_096)  # most kinds of request share their facts
def _changed(facts: Facts, added: Facts, removed: Facts) -> Facts:
    return facts - removed | added


def initial_flow_state() -> FlowState:
    """Return the state at the start of a script, which allows every kind of request."""
    facts = frozenset({UNHANDLED})
    return FlowState({(method, up): facts for method in METHODS for up in (False, True)})


def methods_tested_by_condition(value: Expression, defined: Mapping[str, str]) -> set[str] | None:
    """Return the methods that a condition tests for, or None if it is not a plain method test."""
    if isinstance(value, Call) and value.name == "is_method" and value.arguments:
        words = _constant_text(value.arguments[0], defined).upper().split("|")
        return {each.strip() for each in words} if all(map(_WORD.fullmatch, words)) else None
    if not isinstance(value, BinaryOperation) or value.operator not in ("==", "=~"):
        return None
    if not isinstance(value.left, Literal | Variable) or value.left.text not in ("method", "$rm"):
        return None
    text = _constant_text(value.right, defined).upper()
    if value.operator == "==":
        return {text} if text.isalpha() else None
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
        named = asked & set(METHODS)
        if asked == named or holds:
            return path.filter_request_kinds(
                lambda key: (key[0] in named or _matches_other_method(asked, key)) == holds
            )
        return path.filter_request_kinds(lambda key: key[0] not in named)
    if isinstance(test, Call) and test.name == "has_totag":
        return path.filter_request_kinds(lambda key: key[1] == holds)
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
    return path.copy()


def _matches_other_method(asked: set[str], key: RequestKind) -> bool:
    """Return True if a method test may match the requests that are tracked as method "other".

    The analysis groups all uncommon SIP methods under "other". `key` must be that group, and the
    tested methods in `asked` must include an uncommon one.
    """
    return key[0] == "other" and bool(asked - set(METHODS) - {"ACK", "CANCEL"})
