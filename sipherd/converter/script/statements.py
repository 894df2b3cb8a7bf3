"""Iterates over the nested statements of a parsed route."""

from __future__ import annotations

from collections.abc import Iterator

from sipherd.converter.script.grammar import Statement


def child_statements(statement: Statement) -> list[Statement]:
    """Return the statements directly inside an `if`, `while` or `switch`, in script order."""
    blocks = [getattr(statement, name, []) for name in ("then_body", "else_body", "body")]
    blocks += [body for _, body in getattr(statement, "cases", ())]
    return [inner for block in blocks for inner in block]


def nested_statements(statements: list[Statement]) -> Iterator[Statement]:
    """Yield the statements and those in their blocks, in script order."""
    waiting = statements[::-1]
    while waiting:
        yield (current := waiting.pop())
        waiting += reversed(child_statements(current))
