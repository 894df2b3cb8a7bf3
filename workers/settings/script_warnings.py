"""Lint warnings for a routing script: valid Python that is almost certainly a bug.

Examples are comparing bytes with str, naming a method without calling it, and blocking calls that
stall a worker. Only `sipherd check` reports them; a running server still accepts the script.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from typing import Final

from workers.settings.script_analysis import ScriptCalls
from workers.settings.script_blocking import waits_of

TEXTS: Final[tuple[type, ...]] = (str, bytes)
KINDS: Final[dict[type, str]] = {str: "str", bytes: "bytes", int: "an int"}
TAKEN: Final[dict[object, str]] = {int: "a number", float: "a number", list: "a list"}
VALUES: Final = {bool, bytes, dict, float, int, list, str, tuple}  # types that are not callable
TAKE_TEXT: Final = {"decode", "hex"}  # bytes methods that take str arguments
Doubt = tuple[ast.expr, str]


def doubts_of(calls: ScriptCalls) -> Iterator[Doubt]:
    """Yield every lint warning as (AST node, message)."""
    for text in calls.texts:
        for node in ast.walk(text.tree):
            if isinstance(node, ast.Compare) and len(node.ops) == 1:
                yield from _never_equal(calls, node.left, node.ops[0], node.comparators[0])
            elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
                yield from _mixed(calls, node, node.left, node.right)
                yield from _mixed(calls, node, node.right, node.left)
            elif isinstance(node, ast.Attribute):
                yield from _not_called(calls, node)
            elif isinstance(node, ast.Call):
                yield from _wrong_text(calls, node)
                yield from _wrong_kind(calls, node)
                yield from _called_value(calls, node)
                yield from waits_of(calls, node)
            elif isinstance(node, ast.Match):
                yield from _never_matched(calls, node)


def _never_equal(
    calls: ScriptCalls, one: ast.expr, operator: ast.cmpop, other: ast.expr
) -> Iterator[Doubt]:
    if isinstance(operator, ast.Eq | ast.NotEq) and calls.type_of(one) is None:
        one, other = other, one
    elif not isinstance(operator, ast.Eq | ast.NotEq | ast.In | ast.NotIn):
        return
    kind, wanted = calls.type_of(one), _values(calls, other)
    if kind in KINDS and _are_others(wanted, kind):
        if kind is int and isinstance(one, ast.Subscript):
            what, how = "an element of bytes is an int,", f"{ast.unparse(one.value)}[:1]"
        else:
            what, how = _is(one, kind), _as(kind, wanted[0])
        yield one, f"{what} and can never equal {wanted[0]!r}: write {how}"


def _never_matched(calls: ScriptCalls, node: ast.Match) -> Iterator[Doubt]:
    for part in (part for case in node.cases for part in ast.walk(case.pattern)):
        if isinstance(part, ast.MatchValue):
            for _, what in _never_equal(calls, node.subject, ast.Eq(), part.value):
                yield part.value, what


def _values(calls: ScriptCalls, node: ast.expr) -> list[object]:
    """Return an expression's static value, or those of its elements if it is a collection."""
    if isinstance(node, ast.Tuple | ast.List | ast.Set):
        return [calls.meaning(each) for each in node.elts]
    found = calls.meaning(node)
    return [*found] if isinstance(found, tuple | frozenset) else [found]


def _are_others(values: list[object], kind: type) -> bool:
    """Return True if all values are str or bytes and none is of type `kind`."""
    return bool(values) and {type(each) for each in values} <= {*TEXTS} - {kind}


def _mixed(calls: ScriptCalls, whole: ast.expr, one: ast.expr, other: ast.expr) -> Iterator[Doubt]:
    kind, found = calls.type_of(one), [calls.meaning(other)]
    if kind in TEXTS and _are_others(found, kind):
        yield whole, f"{_is(one, kind)}: write {_as(kind, found[0])}"


def _wrong_text(calls: ScriptCalls, call: ast.Call) -> Iterator[Doubt]:
    function = call.func
    if not isinstance(function, ast.Attribute) or function.attr in TAKE_TEXT:
        return
    kind = calls.type_of(function.value)
    if kind is None or kind not in TEXTS:
        return
    for each in call.args:
        found = _values(calls, each)
        if _are_others(found, kind):
            yield call, f"{_is(function.value, kind)}: write {_as(kind, found[0])}"


def _not_called(calls: ScriptCalls, node: ast.Attribute) -> Iterator[Doubt]:
    member, above = calls.member(node), calls.parent(node)
    if member is None or member.signature is None:
        return
    is_asked = isinstance(above, ast.If | ast.IfExp | ast.While) and node is above.test
    is_asked |= isinstance(above, ast.UnaryOp | ast.Await | ast.Expr)
    if isinstance(above, ast.BoolOp) and isinstance(above.op, ast.And):
        is_asked = node is not above.values[-1]
    if is_asked:
        name = ast.unparse(node)
        yield node, f"`{name}` is not called: write `{name}()`"


def _wrong_kind(calls: ScriptCalls, call: ast.Call) -> Iterator[Doubt]:
    """Warn about a string passed to a parameter that takes a number or a list."""
    member = calls.member(call.func)
    if member is None or member.signature is None or any(map(is_starred, call.args)):
        return
    takes = member.signature.parameters
    given = [*zip(takes, call.args, strict=False)]
    given += [(str(each.arg), each.value) for each in call.keywords if each.arg in takes]
    for name, node in given:
        kind, found = takes[name].annotation, calls.meaning(node)
        if kind in TAKEN and isinstance(found, TEXTS):
            text = _as(int, found)
            how = f"write {text}" if text.isdigit() else f"{found!r} is not one"
            yield call, f"`{ast.unparse(call.func)}` takes {TAKEN[kind]} as `{name}`: {how}"


def _called_value(calls: ScriptCalls, call: ast.Call) -> Iterator[Doubt]:
    member = calls.member(call.func)
    if member is not None and member.signature is None and member.gives in VALUES:
        name = ast.unparse(call.func)
        yield call, f"`{name}` is not a method: remove the `()`"


def is_starred(node: ast.expr) -> bool:
    """Return True if a call argument is unpacked with `*`."""
    return isinstance(node, ast.Starred)


def _is(node: ast.expr, kind: type) -> str:
    return f"`{ast.unparse(node)}` is {KINDS[kind]}"


def _as(kind: type, found: object) -> str:
    """Return the literal that expresses a string as type `kind`, for a suggested fix."""
    text = found.decode(errors="replace") if isinstance(found, bytes) else str(found)
    return text if kind is int else repr(text.encode() if kind is bytes else text)
