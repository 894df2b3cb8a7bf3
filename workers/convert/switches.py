"""A switch as the conditions that it stands for."""

from __future__ import annotations

from dataclasses import replace

from workers.convert.grammar import Binary, Expression, If, Jump, Statement, Switch


def as_conditions(statement: Switch, value: Expression) -> list[Statement]:
    """Its cases as a chain that asks for this value."""
    cases = _whole_cases(statement)
    chain = next((body for labels, body in cases if None in labels), [])  # wherever it stands
    for labels, body in reversed(cases):
        if None in labels:
            continue
        test: Expression | None = None
        for label in labels:
            assert label is not None
            is_asked = isinstance(label, Binary) and label.sign == "=~"
            one = label if is_asked else Binary("==", value, label)
            test = one if test is None else Binary("||", test, one)
        assert test is not None
        first = body[0].first if body else statement.first
        last = body[-1].last if body else statement.last
        chain = [If(first, last, test, body, chain)]
    return chain


def _whole_cases(statement: Switch) -> list[tuple[list[Expression | None], list[Statement]]]:
    """Cases with what they fall through to, and without `break`."""
    made: list[tuple[list[Expression | None], list[Statement]]] = []
    following: list[Statement] = []
    for labels, body in reversed(statement.cases):
        following = _unbroken(body, following)
        made.insert(0, (labels, following))
    return made


def _unbroken(statements: list[Statement], following: list[Statement]) -> list[Statement]:
    """These and what follows them; what a `break` within a condition skips goes into its ways."""
    for at, each in enumerate(statements):
        if isinstance(each, Jump):
            return statements[:at] if each.kind == "break" else statements
        if isinstance(each, If) and _breaks(each):
            rest = _unbroken(statements[at + 1 :], following)
            then, other = (_unbroken(way, rest) for way in (each.then, each.other))
            return [*statements[:at], replace(each, then=then, other=other)]
    return [*statements, *following]


def _breaks(statement: Statement) -> bool:
    """Whether it may leave the case in which it stands."""
    if isinstance(statement, If):
        return any(map(_breaks, [*statement.then, *statement.other]))
    return isinstance(statement, Jump) and statement.kind == "break"
