"""Flow analysis: what is known about a request at one point of the script.

Facts are kept per method and per in-dialog or out-of-dialog. So `is_method("INVITE")` after `if
(!is_method("INVITE")) return;` folds to True.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import product
from typing import Final, NamedTuple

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


class FlowFact(NamedTuple):
    """The routing state of a request on one execution path through the script."""

    where: str = ""  # variable with the relay destination; "" for the Request-URI
    uri: str = ""  # variable with the current Request-URI; "" for the received one
    failure: str = ""  # the failure_route that is armed
    branch: str = ""
    acted: bool = False  # a final response was sent or the request was relayed
    extended: bool = False  # append_to_reply() has added response headers
    failed: bool = False  # in a failure_route, which may send another response


FlowFacts = frozenset[FlowFact]


class FlowState:
    """The routing states that a request can be in at one point of the converted script.

    It holds a set of `FlowFact` values per request kind (method, in-dialog or not). An empty state
    is false and means that the point is unreachable.
    """

    __slots__ = ("facts",)

    def __init__(self, facts: Mapping[RequestKind, FlowFacts]) -> None:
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
        """Return the union of two states, at a point where two paths merge."""
        made = dict(self.facts)
        # cache: most request kinds share their facts
        known: dict[tuple[FlowFacts, FlowFacts], FlowFacts] = {}
        for key, facts in other.facts.items():
            mine = made.get(key, facts)
            if mine is not facts:
                both = known.get((mine, facts))
                if both is None:
                    both = known[mine, facts] = mine | facts
                made[key] = both
            else:
                made[key] = facts
        return FlowState(made)

    def with_all_combinations(self, ever: Iterable[set[str | bool]] = ()) -> FlowState:
        """Return a flow state that allows every combination of the possible field values.

        The values are those in this state's facts and those given in `ever`.
        """
        known: dict[FlowFacts, FlowFacts] = {}
        more = list(ever) or [set()] * len(FlowFact._fields)
        for facts in self.facts.values():
            if facts not in known:
                found = zip(zip(*facts, strict=True), more, strict=True)
                values = ({*each, *others} for each, others in found)
                known[facts] = frozenset(map(FlowFact._make, product(*values)))
        return FlowState({key: known[facts] for key, facts in self.facts.items()})

    def filter_request_kinds(self, holds: Callable[[RequestKind], bool]) -> FlowState:
        """Return the state restricted to the request kinds that satisfy a predicate."""
        return FlowState({key: facts for key, facts in self.facts.items() if holds(key)})

    def with_destination(self, where: Iterable[str]) -> FlowState:
        """Return the state restricted to the paths whose destination is in `where`."""
        named = set(where)
        found = {
            key: frozenset(fact for fact in facts if fact.where in named)
            for key, facts in self.facts.items()
        }
        return FlowState({key: facts for key, facts in found.items() if facts})

    def map_facts(self, change: Callable[[FlowFact], Iterable[FlowFact]]) -> None:
        """Replace each fact, in place, with the facts that `change` returns for it."""
        known: dict[FlowFacts, FlowFacts] = {}
        for key, facts in self.facts.items():
            if facts not in known:
                known[facts] = frozenset(new for fact in facts for new in change(fact))
            self.facts[key] = known[facts]

    def set_fact_fields(self, **fields: str | bool) -> None:
        """Set the given fields in every fact, in place."""
        self.map_facts(lambda fact: [fact._replace(**fields)])  # type: ignore[arg-type]

    @property
    def methods(self) -> set[str]:
        """The request methods that can reach this point."""
        return {method for method, _ in self.facts}

    @property
    def in_dialog(self) -> bool | None:
        """True if all requests here are in-dialog, False if none is, None if both occur."""
        found = {up for _, up in self.facts}
        return found.pop() if len(found) == 1 else None

    @property
    def destination_variables(self) -> set[str]:
        """The variables that may hold the relay destination; "" means the Request-URI."""
        return {fact.where for facts in set(self.facts.values()) for fact in facts}

    @property
    def uri_variables(self) -> set[str]:
        """The variables that may hold the Request-URI; "" means the received one."""
        return {fact.uri for facts in set(self.facts.values()) for fact in facts}

    @property
    def armed_failure_routes(self) -> set[str]:
        """The failure_routes that may be armed; "" if there may be none."""
        return {fact.failure for facts in set(self.facts.values()) for fact in facts}

    @property
    def armed_branch_routes(self) -> set[str]:
        """The branch_routes that may be armed; "" if there may be none."""
        return {fact.branch for facts in set(self.facts.values()) for fact in facts}

    @property
    def replied_or_relayed_values(self) -> set[bool]:
        """The set of possible answers to whether the request was already replied to or relayed."""
        return {fact.acted for facts in set(self.facts.values()) for fact in facts}

    @property
    def may_have_failed(self) -> bool:
        """True if some paths come from a failure_route."""
        return any(fact.failed for facts in set(self.facts.values()) for fact in facts)

    @property
    def has_reply_headers_values(self) -> set[bool]:
        """The set of possible answers to whether append_to_reply() has added response headers."""
        return {fact.extended for facts in set(self.facts.values()) for fact in facts}


def collect_fact_field_values(paths: Iterable[FlowState | None]) -> list[set[str | bool]]:
    """Return the set of values that each `FlowFact` field has in any of the given states."""
    sets = {facts for path in paths if path for facts in path.facts.values()}
    facts = {fact for each in sets for fact in each}
    return [set(each) for each in zip(*facts, strict=True)]


def initial_flow_state(acted: bool = False) -> FlowState:
    """Return the flow analysis state at the start of a script, which allows every request kind."""
    facts = frozenset({FlowFact(acted=acted)})
    return FlowState({(method, up): facts for method in METHODS for up in (False, True)})


def methods_tested_by_condition(value: Expression, defined: Mapping[str, str]) -> set[str] | None:
    """Return the methods that a condition tests for, or None if it is not a method test."""
    if isinstance(value, Call) and value.name == "is_method" and value.arguments:
        return _methods_in(value.arguments[0], defined)
    if isinstance(value, BinaryOperation) and value.operator in ("==", "=~"):
        left = value.left.text if isinstance(value.left, Literal | Variable) else ""
        if left in ("method", "$rm"):
            named = _methods_in(value.right, defined)
            return named if value.operator == "==" or named is None else _methods_matching(named)
    return None


def _methods_in(value: Expression, defined: Mapping[str, str]) -> set[str] | None:
    if not isinstance(value, Literal):
        return None
    text = defined.get(value.text, value.text).strip("\"'^$()")
    words = {each.strip("^$() ").upper() for each in text.split("|")}
    return words if all(word.isalpha() for word in words) else None


def _methods_matching(words: set[str]) -> set[str]:
    """Return the methods whose name contains one of `words`; unmatched words are kept as is."""
    found = {word: {each for each in METHODS if word in each} or {word} for word in words}
    return {each for methods in found.values() for each in methods}


def narrow_state_by_condition(
    path: FlowState, test: Expression, holds: bool, defined: Mapping[str, str]
) -> FlowState:
    """Return the state narrowed to the requests for which `test` can evaluate to `holds`."""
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
    """Return True if `key` is the catch-all "other" method and `asked` has an unlisted method."""
    return key[0] == "other" and bool(asked - set(METHODS) - {"ACK", "CANCEL"})
