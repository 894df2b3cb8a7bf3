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
    """The converter's knowledge of a request on one execution path through the script.

    It records where the request would be relayed, which failure_route and branch_route are set, and
    whether the request has already been replied to or relayed.
    """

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
        """Return the routing states that are possible where two paths through the script join.

        The result is the union of both, as after the two branches of an `if`.
        """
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
        """Return a less precise flow state in which the fields of a `FlowFact` vary independently.

        It holds every combination of the field values found in this state or given in `ever`.
        Widening a state like this makes the repeated translation passes terminate.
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
        """Return a copy of this state with only the kinds of request that satisfy `holds`.

        The predicate receives a pair of a SIP method and whether the request is in-dialog.
        """
        return FlowState({key: facts for key, facts in self.facts.items() if holds(key)})

    def with_destination(self, where: Iterable[str]) -> FlowState:
        """Return this state with only the script paths that relay to certain destinations.

        `where` lists the accepted kinds of destination, such as "gateways" or "next_hop".
        """
        named = set(where)
        found = {
            key: frozenset(fact for fact in facts if fact.where in named)
            for key, facts in self.facts.items()
        }
        return FlowState({key: facts for key, facts in found.items() if facts})

    def map_facts(self, change: Callable[[FlowFact], Iterable[FlowFact]]) -> None:
        """Update what is known about the request on every script path that reaches this point.

        Each `FlowFact` is replaced, in place, with the one or more facts that `change` returns for
        it.
        """
        known: dict[FlowFacts, FlowFacts] = {}
        for key, facts in self.facts.items():
            if facts not in known:
                known[facts] = frozenset(new for fact in facts for new in change(fact))
            self.facts[key] = known[facts]

    def set_fact_fields(self, **fields: str | bool) -> None:
        """Record something that now holds on every script path, such as that a response was sent.

        The given fields are set, in place, in every `FlowFact` of this state.
        """
        self.map_facts(lambda fact: [fact._replace(**fields)])  # type: ignore[arg-type]

    @property
    def methods(self) -> set[str]:
        """The request methods that can reach this point."""
        return {method for method, _ in self.facts}

    @property
    def in_dialog(self) -> bool | None:
        """Whether the requests that reach this point of the script are in-dialog.

        The value is True if all of them are, False if none is, and None if both kinds occur.
        """
        found = {up for _, up in self.facts}
        return found.pop() if len(found) == 1 else None

    @property
    def destination_variables(self) -> set[str]:
        """The generated variables that may hold the relay destination at this point of the script.

        Examples are "targets", "next_hop" and "gateways". "" means that the request goes to its
        Request-URI.
        """
        return {fact.where for facts in set(self.facts.values()) for fact in facts}

    @property
    def uri_variables(self) -> set[str]:
        """The generated variables that may hold the Request-URI at this point of the script.

        "" in the set means that on some path the request's own URI still applies.
        """
        return {fact.uri for facts in set(self.facts.values()) for fact in facts}

    @property
    def armed_failure_routes(self) -> set[str]:
        """The names of the failure_routes that t_on_failure() may have set at this point.

        The set contains "" if there is a path through the script on which none was set.
        """
        return {fact.failure for facts in set(self.facts.values()) for fact in facts}

    @property
    def armed_branch_routes(self) -> set[str]:
        """The names of the branch_routes that t_on_branch() may have set at this point.

        The set contains "" if there is a path through the script on which none was set.
        """
        return {fact.branch for facts in set(self.facts.values()) for fact in facts}

    @property
    def replied_or_relayed_values(self) -> set[bool]:
        """Whether the request has already been replied to or relayed at this point of the script.

        The value is {True} if it has on every path, {False} if on no path, and {True, False} if it
        depends on the path.
        """
        return {fact.acted for facts in set(self.facts.values()) for fact in facts}

    @property
    def may_have_failed(self) -> bool:
        """True if this point of the script can be reached from a failure_route."""
        return any(fact.failed for facts in set(self.facts.values()) for fact in facts)

    @property
    def has_reply_headers_values(self) -> set[bool]:
        """Whether append_to_reply() has added response headers at this point of the script.

        The value is {True} if it has on every path, {False} if on no path, and {True, False} if it
        depends on the path.
        """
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
    """Return the SIP methods that a pattern such as `method =~ "INV|BYE"` matches.

    `words` holds the pattern's alternatives. One that is not part of any known method name is
    returned unchanged.
    """
    found = {word: {each for each in METHODS if word in each} or {word} for word in words}
    return {each for methods in found.values() for each in methods}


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
