"""Flow analysis: what is known about a request at one point of the script.

Facts are kept per SIP method, and separately for initial and in-dialog requests. For example, after
`if (!is_method("INVITE")) return;`, the converter knows that `is_method("INVITE")` is true.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Final

from sipherd.converter.script.grammar import (
    BinaryOperation,
    Expression,
    FunctionCall,
    Literal,
    UnaryOperation,
    Variable,
)
from sipherd.converter.tables.mappings import split_words

TRACKED_SIP_METHODS: Final = split_words(
    "INVITE REGISTER OPTIONS MESSAGE SUBSCRIBE NOTIFY PUBLISH BYE UPDATE INFO REFER PRACK ACK other"
)
# Each method has two kinds of request, initial and in-dialog, with a bit for each.
_METHOD_MASKS: Final = {method: 3 << 2 * at for at, method in enumerate(TRACKED_SIP_METHODS)}
IN_DIALOG_REQUESTS_MASK: Final = sum(2 << 2 * at for at in range(len(TRACKED_SIP_METHODS)))
ACK_MASK: Final = _METHOD_MASKS["ACK"]


class DataFlowFact(StrEnum):
    """A condition, such as "the request has been relayed", that the converter's flow analysis tracks through a script.

    Facts are strings. Besides these, the flow analysis stores the key of each route that
    `t_on_failure()` or a similar function has set, such as "failure_route[X]".
    """

    NOT_YET_REPLIED_OR_RELAYED = "no final response has been sent, and the request has not been relayed"
    REQUEST_RELAYED = "the request has been relayed"
    RELAY_RESULT_AWAITED = "the policy has waited for the result of a relay"
    AUTH_REJECTION_ALREADY_SENT = "authorize() has responded, but the script has not yet done so"
    REPLY_HEADERS_ADDED = "append_to_reply() has added headers"
    NEXT_HOP_SET = "there is a next hop, a contact or an option for the relay"
    URI_OR_NEXT_HOP_CHANGED = "the Request-URI or the next hop has changed since the last relay"
    MULTIPLE_BRANCHES = "there is more than one target"
    GATEWAY_SELECTED = "a gateway is selected"
    GATEWAY_IN_REQUEST_URI = "the original has put the selected gateway into the Request-URI"
    NAT_CONTACT_FIXED = "the original has put the source address into the Contact"
    PRELOADED_ROUTE_UNCHECKED = "the script has neither followed nor removed a preloaded Route"
    ROUTE_HEADERS_REMOVED = "remove_hf() has removed the Route headers"
    OWN_ROUTE_UNCHECKED = "the ACK may lack this server's Route"
    MESSAGE_EDITED = "the script has changed a header, the body or the send socket"
    NOT_RECORD_ROUTED = "the script has neither record-routed the request nor hidden its topology"
    PATH_HEADER_NOT_ADDED = "the script has not added a Path header"
    NOT_AUTHENTICATED = "the script has not checked the credentials"
    DIALOG_TRACKED = "the policy tracks the call, and so record-routes it"
    NEXT_HOP_FROM_LOOSE_ROUTE = "loose_route() has made a further Route the next hop"
    IN_DEFAULT_REPLY_ROUTE = "the default reply route runs, or has called this route"
    IN_NAMED_REPLY_ROUTE = "a reply route from t_on_reply() runs, or has called this route"
    FINAL_RESPONSE = "the reply route runs for a final response"
    MSG_APPLY_CHANGES_CALLED = "msg_apply_changes() has run"


RequestFacts = frozenset[str]


class DataFlowState:
    """Flow analysis result: what may have happened to a request by one point of the script.

    It holds facts, such as "the request has been relayed", for each kind of request (SIP method,
    initial or in-dialog) that can reach the point. It is immutable. An empty state is false, and
    means that the point is unreachable.
    """

    __slots__ = ("reachable_request_types_mask", "request_type_mask_by_facts")

    def __init__(self, groups: Iterable[tuple[RequestFacts, int]] = ()) -> None:
        # the kinds of request, as a bit mask, by their facts
        self.request_type_mask_by_facts: dict[RequestFacts, int] = {}
        self.reachable_request_types_mask = 0
        for facts, kinds in groups:
            if kinds:
                self.request_type_mask_by_facts[facts] = self.request_type_mask_by_facts.get(facts, 0) | kinds
                self.reachable_request_types_mask |= kinds

    def __bool__(self) -> bool:
        return bool(self.reachable_request_types_mask)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, DataFlowState) and self.request_type_mask_by_facts == other.request_type_mask_by_facts

    __hash__ = None  # type: ignore[assignment]

    def merged_with(self, other: DataFlowState) -> DataFlowState:
        """Return the state where two paths join, as after the branches of an `if`."""
        if not self or not other or self == other:
            return self or other
        both = [
            (facts | other_facts, kinds & others)
            for facts, kinds in self.request_type_mask_by_facts.items()
            for other_facts, others in other.request_type_mask_by_facts.items()
            if kinds & others
        ]
        for one, two in ((self, other), (other, self)):  # the requests that take only one path
            both += one.restricted_to_request_types(
                ~two.reachable_request_types_mask
            ).request_type_mask_by_facts.items()
        return DataFlowState(both)

    def restricted_to_request_types(self, mask: int) -> DataFlowState:
        """Return a copy restricted to the kinds of request (method, initial or in-dialog) in `mask`."""
        return DataFlowState((facts, kinds & mask) for facts, kinds in self.request_type_mask_by_facts.items())

    def with_facts(self, added: Iterable[str] = (), removed: Iterable[str] = ()) -> DataFlowState:
        """Return a copy of this state with the facts `added` included and `removed` left out."""
        new, old = frozenset(added), frozenset(removed)
        return DataFlowState((facts - old | new, kinds) for facts, kinds in self.request_type_mask_by_facts.items())

    def request_types_where_fact_may_hold(self, fact: str) -> int:
        """Return a bit mask of the request types (SIP method, initial or in-dialog) for which
        `fact` may be true at this point of the script.
        """
        return sum(kinds for facts, kinds in self.request_type_mask_by_facts.items() if fact in facts)

    def facts_with_prefix(self, prefix: str) -> list[str]:
        """Return the facts that may be true at this point of the script and start with `prefix`,
        such as "failure_route[".
        """
        return sorted({fact for facts in self.request_type_mask_by_facts for fact in facts if fact.startswith(prefix)})

    @property
    def possible_sip_methods(self) -> set[str]:
        """The request methods that can reach this point."""
        return {method for method, mask in _METHOD_MASKS.items() if mask & self.reachable_request_types_mask}

    @property
    def in_dialog(self) -> bool | None:
        """True if only in-dialog requests get here, False if only initial ones do, else None."""
        is_in_dialog = bool(self.reachable_request_types_mask & IN_DIALOG_REQUESTS_MASK)
        is_initial = bool(self.reachable_request_types_mask & ~IN_DIALOG_REQUESTS_MASK)
        return None if is_in_dialog == is_initial else is_in_dialog

    @property
    def is_reachable_by_initial_invite(self) -> bool:
        """True if an initial INVITE can reach this point."""
        return bool(self.reachable_request_types_mask & _METHOD_MASKS["INVITE"] & ~IN_DIALOG_REQUESTS_MASK)


UNREACHABLE_CODE_STATE: Final = DataFlowState()
REQUEST_ARRIVAL_STATE: Final = DataFlowState(
    [
        (
            frozenset(
                {
                    DataFlowFact.NOT_YET_REPLIED_OR_RELAYED,
                    DataFlowFact.PRELOADED_ROUTE_UNCHECKED,
                    DataFlowFact.NOT_RECORD_ROUTED,
                    DataFlowFact.PATH_HEADER_NOT_ADDED,
                    DataFlowFact.NOT_AUTHENTICATED,
                }
            ),
            IN_DIALOG_REQUESTS_MASK >> 1,
        ),
        (frozenset({DataFlowFact.NOT_YET_REPLIED_OR_RELAYED}), IN_DIALOG_REQUESTS_MASK),
    ]
).restricted_to_request_types(~ACK_MASK)
# for a policy with `acks=True`, which gets only those that have a To tag
ACK_ARRIVAL_STATE: Final = DataFlowState(
    [(frozenset({DataFlowFact.NOT_YET_REPLIED_OR_RELAYED, DataFlowFact.OWN_ROUTE_UNCHECKED}), ACK_MASK)]
).restricted_to_request_types(IN_DIALOG_REQUESTS_MASK)


def methods_tested_by_condition(value: Expression, defines: Mapping[str, str]) -> set[str] | None:
    """Return the methods that a condition tests for, or None if it is not a plain method test."""
    if isinstance(value, FunctionCall) and value.name == "is_method" and value.arguments:
        words = _constant_text(value.arguments[0], defines).upper().split("|")
        return {item.strip() for item in words} if all(map(_METHOD_NAME_PATTERN.fullmatch, words)) else None
    if not isinstance(value, BinaryOperation) or value.operator not in ("==", "=~"):
        return None
    if not isinstance(value.left, Literal | Variable) or value.left.text not in ("method", "$rm"):
        return None
    text = _constant_text(value.right, defines)
    if value.operator == "==":  # only the keyword `method` ignores case
        is_plain = text.isupper() or value.left.text == "method"
        return {text.upper()} if text.isalpha() and is_plain else None
    known = {*TRACKED_SIP_METHODS[:-1], "CANCEL"}
    names = {item.strip("^$()") for item in text.upper().split("|")}
    if not names <= known or text.count("(") != text.count(")"):
        return None
    return {item for item in known if re.search(text, item, re.I)}


_LOOSE_ROUTE_FUNCTIONS: Final = ("loose_route", "loose_route_mode", "topology_hiding_match")
_METHOD_NAME_PATTERN: Final = re.compile(r" *[A-Z][A-Z_-]* *")


def _constant_text(value: Expression, defines: Mapping[str, str]) -> str:
    return defines.get(value.text, value.text).strip("\"'") if isinstance(value, Literal) else ""


def state_in_if_branch(
    state_before: DataFlowState, condition: Expression, condition_value: bool, defines: Mapping[str, str]
) -> DataFlowState:
    """Return what is known about the request inside one branch of an `if` statement.

    The result keeps only the kinds of request for which `condition` can evaluate to
    `condition_value`.
    """
    methods = methods_tested_by_condition(condition, defines)
    if methods is not None:
        mask = sum(_METHOD_MASKS.get(item, 0) for item in methods)
        is_uncommon = bool(methods - {*TRACKED_SIP_METHODS, "CANCEL"})
        return state_before.restricted_to_request_types(
            mask | _METHOD_MASKS["other"] * is_uncommon if condition_value else ~mask
        )
    if isinstance(condition, FunctionCall) and condition.name == "has_totag":
        return state_before.restricted_to_request_types(
            IN_DIALOG_REQUESTS_MASK if condition_value else ~IN_DIALOG_REQUESTS_MASK
        )
    if isinstance(condition, FunctionCall) and condition.name in _LOOSE_ROUTE_FUNCTIONS:
        disproved = DataFlowFact.OWN_ROUTE_UNCHECKED if condition_value else DataFlowFact.NEXT_HOP_FROM_LOOSE_ROUTE
        return state_before.with_facts(removed=[disproved])
    if isinstance(condition, FunctionCall) and condition.name == "t_check_trans" and condition_value:
        return state_before.restricted_to_request_types(~ACK_MASK)  # the core absorbs such an ACK
    if isinstance(condition, UnaryOperation) and condition.operator == "!":
        return state_in_if_branch(state_before, condition.operand, not condition_value, defines)
    if isinstance(condition, BinaryOperation) and condition.operator == "!=":
        return state_in_if_branch(
            state_before, BinaryOperation("==", condition.left, condition.right), not condition_value, defines
        )
    if isinstance(condition, BinaryOperation) and condition.operator in ("&&", "||"):
        if condition_value == (condition.operator == "&&"):
            return state_in_if_branch(
                state_in_if_branch(state_before, condition.left, condition_value, defines),
                condition.right,
                condition_value,
                defines,
            )
        flow_state = state_in_if_branch(state_before, condition.left, condition_value, defines)
        left = state_in_if_branch(state_before, condition.left, not condition_value, defines)
        return flow_state.merged_with(state_in_if_branch(left, condition.right, condition_value, defines))
    return state_before
