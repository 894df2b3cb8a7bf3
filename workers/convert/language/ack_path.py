"""Finds the parts of a script that the ACK for a 2xx runs through in the original server.

The flow analysis cannot tell, because it covers only the requests that reach a policy.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from workers.convert.language.flow_state import methods_tested_by_condition
from workers.convert.script.grammar import (
    AssignStatement,
    BinaryOperation,
    Call,
    Expression,
    ExpressionStatement,
    IfStatement,
    JumpStatement,
    RouteBlock,
    Statement,
    SwitchStatement,
    UnaryOperation,
    WhileStatement,
    walk_expression,
)
from workers.convert.script.index import ScriptIndex, expression_text

_MAX_ROUTE_DEPTH: Final = 50


class AckPath:
    """The assignments and function calls of a script that an ACK may execute."""

    def __init__(self, routes: Mapping[tuple[str, str], RouteBlock], script: ScriptIndex) -> None:
        self._routes, self._defines = routes, script.defines
        self._true_functions = {"has_totag"}
        if script.calls_matching(r"record_route\w*"):  # then the ACK has this server's Route
            self._true_functions |= {"loose_route", "loose_route_mode"}
        self._node_ids: set[int] = set()
        self._may_return_by_route: dict[str, bool] = {}
        self._depth = 0
        self._visit_route("")

    def __contains__(self, statement: object) -> bool:
        """Return True if an ACK may execute this assignment, or a call in this statement."""
        parts = (getattr(statement, name, None) for name in ("target", "test", "value"))
        nodes = (node for part in parts if part for node in walk_expression(part))
        return not self._node_ids.isdisjoint(map(id, nodes))

    def _visit_route(self, name: str) -> bool:
        """Follow the ACK through a route. Return False if it always exits there."""
        block = self._routes.get(("route", name))
        if block and name not in self._may_return_by_route and self._depth < _MAX_ROUTE_DEPTH:
            self._may_return_by_route[name] = True  # for a recursive call
            self._depth += 1
            self._may_return_by_route[name] = bool(self._visit_block(block.body) - {"exit", "drop"})
            self._depth -= 1
        return self._may_return_by_route.get(name, True)

    def _visit_block(self, statements: list[Statement]) -> set[str]:
        """Return the jumps by which the ACK may leave a block, and "end" if it needs none."""
        endings = {"end"}
        for statement in statements:
            if "end" in endings:
                endings = endings - {"end"} | self._visit_statement(statement)
        return endings

    def _visit_statement(self, statement: Statement) -> set[str]:
        if isinstance(statement, JumpStatement):
            return {statement.kind}
        if isinstance(statement, IfStatement):
            bodies = {True: statement.then_body, False: statement.else_body}
            results = self._evaluate(statement.test)
            return set().union(*(self._visit_block(bodies[result]) for result in results))
        if isinstance(statement, SwitchStatement):
            return self._visit_switch(statement)
        if isinstance(statement, WhileStatement):
            is_entered = True in self._evaluate(statement.test)
            return self._visit_block(statement.body if is_entered else []) - {"break"} | {"end"}
        assert isinstance(statement, AssignStatement | ExpressionStatement)
        if isinstance(statement, AssignStatement):
            self._node_ids.add(id(statement.target))
        return {"end"} if self._evaluate(statement.value) else set()

    def _visit_switch(self, statement: SwitchStatement) -> set[str]:
        endings, may_match_none, falls_through = set[str](), True, False
        entered = []
        for labels, _ in statement.cases:
            tests = [BinaryOperation("==", statement.value, label) for label in labels if label]
            results = [self._evaluate(test) for test in tests]
            entered.append(any(True in each for each in results))
            may_match_none &= {True} not in results
        for (labels, body), is_entered in zip(statement.cases, entered, strict=True):
            if is_entered or falls_through or (None in labels and may_match_none):
                case_endings = self._visit_block(body)
                falls_through = "end" in case_endings
                endings |= case_endings - {"end"}
        is_skipped = may_match_none and not any(None in labels for labels, _ in statement.cases)
        continues = is_skipped or falls_through or "break" in endings
        return endings - {"break"} | ({"end"} if continues else set())

    def _evaluate(self, value: Expression) -> set[bool]:
        """Return the truth values that an expression may have for the ACK; none if it exits."""
        if (methods := methods_tested_by_condition(value, self._defines)) is not None:
            return {"ACK" in methods}
        if isinstance(value, UnaryOperation) and value.operator == "!":
            return {not result for result in self._evaluate(value.operand)}
        if isinstance(value, BinaryOperation) and value.operator == "!=":
            equal = self._evaluate(BinaryOperation("==", value.left, value.right))
            return {not result for result in equal}
        if isinstance(value, BinaryOperation) and value.operator in ("&&", "||"):
            left, undecided = self._evaluate(value.left), value.operator == "&&"
            return left - {undecided} | self._evaluate(value.right) if undecided in left else left
        if isinstance(value, Call) and value.name in self._true_functions:
            return {True}
        for call in (node for node in walk_expression(value) if isinstance(node, Call)):
            self._node_ids.add(id(call))
            is_route_call = call.name in ("route", "route_if_exists") and call.arguments
            if is_route_call and not self._visit_route(self._route_name(call)):
                return set()
        return {True, False}

    def _route_name(self, call: Call) -> str:
        name = expression_text(call.arguments[0], {})
        is_defined = ("route", name) in self._routes
        return name if is_defined else expression_text(call.arguments[0], self._defines)
