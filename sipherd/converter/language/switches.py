"""Rewrites a `switch` statement as a chain of `if` statements."""

from __future__ import annotations

import re
from dataclasses import replace

from sipherd.converter.script.grammar import (
    BinaryOperation,
    Expression,
    IfStatement,
    JumpStatement,
    Statement,
    SwitchStatement,
    contains_function_call,
    format_expression,
)


class CaseLabelComparison(BinaryOperation):
    """Syntax node that compares a `switch` value with a case label, as the label's type requires."""


def may_change_between_evaluations(value: Expression) -> bool:
    """Return True if evaluating an expression twice may give two results."""
    changing = r"\$\(?(?:sht|shv|RANDOM|T[sSV]|time|uuid)"
    return contains_function_call(value) or bool(re.search(changing, format_expression(value)))


def switch_to_if_chain(statement: SwitchStatement, value: Expression) -> list[Statement]:
    """Return a switch's cases as an if/else chain that tests `value`."""
    cases = _expand_fallthrough(statement)
    # the default case, wherever it is
    chain = next((body for labels, body in cases if None in labels), [])
    for labels, body in reversed(cases):
        if None in labels:
            continue
        test: Expression | None = None
        for label in labels:
            assert label is not None
            case_test = CaseLabelComparison("==", value, label)
            if isinstance(label, BinaryOperation) and label.operator == "=~":
                case_test = CaseLabelComparison("=~", value, label.right)
            test = case_test if test is None else BinaryOperation("||", test, case_test)
        assert test is not None
        first = body[0].first_line if body else statement.first_line
        last = body[-1].last_line if body else statement.last_line
        chain = [IfStatement(first, last, test, body, chain)]
    return chain


def _expand_fallthrough(statement: SwitchStatement) -> list[tuple[list[Expression | None], list[Statement]]]:
    """Return the cases of a `switch` rewritten so that each body is complete on its own.

    A case that falls through gets a copy of the following case's statements, and `break` is
    removed.
    """
    cases: list[tuple[list[Expression | None], list[Statement]]] = []
    statements: list[Statement] = []
    for labels, body in reversed(statement.cases):
        statements = _remove_breaks(body, statements)
        cases.insert(0, (labels, statements))
    return cases


def _remove_breaks(statements: list[Statement], following: list[Statement]) -> list[Statement]:
    """Return the body of a `switch` case rewritten without `break` statements.

    `following` holds the statements that the case falls through to. They are appended on each path
    that does not `break`.
    """
    for at, statement in enumerate(statements):
        if isinstance(statement, JumpStatement):
            return statements[:at] if statement.kind == "break" else statements
        if isinstance(statement, IfStatement) and _may_break(statement):
            rest = _remove_breaks(statements[at + 1 :], following)
            then, other = (
                _remove_breaks(branch_body, rest) for branch_body in (statement.then_body, statement.else_body)
            )
            return [*statements[:at], replace(statement, then_body=then, else_body=other)]
    return [*statements, *following]


def _may_break(statement: Statement) -> bool:
    """Return True if a statement may `break` out of its switch case."""
    if isinstance(statement, IfStatement):
        return any(map(_may_break, [*statement.then_body, *statement.else_body]))
    return isinstance(statement, JumpStatement) and statement.kind == "break"
