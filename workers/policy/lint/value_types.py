"""Lint errors for values of the wrong type or range: comparisons whose result is fixed, and unusable arguments.

Python raises no error for `request.uri.user == b"110"` or `request.source_group != -1`. The first is always false and
the second always true, so a block list lets every call through and every sender is trusted.
"""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable, Collection, Iterator
from inspect import Parameter
from itertools import pairwise
from typing import Any, Final

from proxy.api.public.values import Address, Gateway, Uri, User
from workers.policy.lint.analysis import Finding, ScriptAnalysis
from workers.policy.lint.api_types import ValueSet

_NUMBERS: Final = (bool, int, float)
# The classes with whose objects a value can be equal, for the classes whose rules of equality are known.
_COMPARABLE_TYPES: Final[dict[type, tuple[type, ...]]] = {
    **dict.fromkeys(_NUMBERS, _NUMBERS),
    **{kind: (kind,) for kind in (bytes, Address, Gateway, User)},
    str: (str, Uri),
    Uri: (str, Uri),
}
_FUNCTION_BY_ORDERING: Final[dict[type, Callable[[Any, Any], bool]]] = {
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
}
_METHODS_WITH_OTHER_ARGUMENTS: Final = {"decode", "hex", "format"}  # of str and bytes; the others take their own type


def find_value_errors(analysis: ScriptAnalysis, node: ast.AST) -> Iterator[Finding]:
    """Yield the errors of one node of a syntax tree."""
    match node:
        case ast.Compare(left=first, ops=comparisons, comparators=others):
            for comparison, (left, right) in zip(comparisons, pairwise([first, *others]), strict=True):
                yield from _check_comparison(analysis, left, comparison, right)
        case ast.Match(subject=subject, cases=cases):
            for pattern in (pattern for case in cases for pattern in _list_alternatives(case.pattern)):
                if isinstance(pattern, ast.MatchValue):
                    findings = _check_equality(analysis, subject, [pattern.value])
                    yield from ((pattern.value, message) for _, message in findings)
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            yield from _check_string_operand(analysis, left, right)
            yield from _check_string_operand(analysis, right, left)
        case ast.Assign(targets=[ast.Subscript(value=container)], value=value):
            yield from _check_item_assignment(analysis, container, value)
        case ast.Subscript(value=container, slice=key):
            yield from _check_key(analysis, container, key)
        case ast.Call(func=ast.Attribute(value=owner, attr=name), args=arguments):
            yield from _check_arguments(analysis, node)
            if name == "get" and arguments:
                yield from _check_key(analysis, owner, arguments[0])
            for argument in () if name in _METHODS_WITH_OTHER_ARGUMENTS else arguments:
                yield from _check_string_operand(analysis, owner, argument)


def _list_alternatives(pattern: ast.pattern) -> list[ast.pattern]:
    return pattern.patterns if isinstance(pattern, ast.MatchOr) else [pattern]


# -- Comparisons ----------------------------------------------------------------------------------


def _check_comparison(
    analysis: ScriptAnalysis, left: ast.expr, comparison: ast.cmpop, right: ast.expr
) -> Iterator[Finding]:
    if isinstance(comparison, ast.Eq | ast.NotEq):
        if analysis.infer_values(left) is None:
            left, right = right, left
        yield from _check_equality(analysis, left, [right])
    elif isinstance(comparison, ast.In | ast.NotIn):
        yield from _check_membership(analysis, left, right)
    elif compare := _FUNCTION_BY_ORDERING.get(type(comparison)):
        yield from _check_ordering(analysis, left, compare, right)
        yield from _check_ordering(analysis, right, lambda a, b: compare(b, a), left)


def _check_equality(analysis: ScriptAnalysis, node: ast.expr, others: list[ast.expr]) -> Iterator[Finding]:
    """Report that `node` can equal none of the expressions `others`."""
    values = analysis.infer_values(node)
    if values is None:
        return
    yield from _check_constants(node, values, [analysis.static_value(other) for other in others])
    other_values = analysis.infer_values(others[0]) if len(others) == 1 else None
    if other_values is not None and not any(_is_comparable(values, kind) for kind in other_values.types):
        other = f"`{ast.unparse(others[0])}`, which is {_describe(other_values)}"
        yield node, f"`{ast.unparse(node)}` is {_describe(values)} and can never equal {other}"


def _check_constants(node: ast.expr, values: ValueSet, constants: list[object]) -> Iterator[Finding]:
    """Report that `node`, which has one of `values`, can equal none of `constants`. None stands for an unknown one."""
    if constants and not any(_may_equal(values, constant) for constant in constants):
        hint = _suggest(values, constants[0])
        yield node, f"`{ast.unparse(node)}` is {_describe(values)} and can never equal {constants[0]!r}{hint}"


def _check_membership(analysis: ScriptAnalysis, item: ast.expr, container: ast.expr) -> Iterator[Finding]:
    container_values, item_values = analysis.infer_values(container), analysis.infer_values(item)
    if container_values is not None:
        yield from _check_key(analysis, container, item)
        yield from _check_string_operand(analysis, container, item)
        element, constant = container_values.element, analysis.static_value(item)
        if element is not None and container_values.is_sequence and not _may_equal(element, constant):
            hint = _suggest(element, constant)
            yield item, f"each item of `{ast.unparse(container)}` is {_describe(element)}, never {constant!r}{hint}"
    elif isinstance(container, ast.Tuple | ast.List | ast.Set):
        yield from _check_equality(analysis, item, container.elts)
    elif item_values is not None:
        yield from _check_constants(item, item_values, _list_constants(analysis, container))


def _check_ordering(
    analysis: ScriptAnalysis, node: ast.expr, compare: Callable[[Any, Any], bool], other: ast.expr
) -> Iterator[Finding]:
    """Report that `compare(node, other)` raises TypeError, or has the same result for all values of `node`."""
    values, constant = analysis.infer_values(node), analysis.static_value(other)
    if values is None or not isinstance(constant, str | bytes | int | float):
        return
    subject = f"`{ast.unparse(node)}` is {_describe(values)}"
    if not _is_comparable(values, _base_type(constant)):
        yield node, f"{subject} and cannot be compared with {constant!r}{_suggest(values, constant)}"
    elif values.bounds and len(results := {compare(bound, constant) for bound in values.bounds}) == 1:
        outcome = "true" if results.pop() else "false"
        yield node, f"{subject}, so its comparison with {constant!r} is always {outcome}{_suggest(values, constant)}"


def _may_equal(values: ValueSet, constant: Any) -> bool:
    """Return False only if none of `values` equals `constant`."""
    if not _is_comparable(values, _base_type(constant)):
        return False
    if values.bounds and isinstance(constant, int | float):
        return values.bounds[0] <= constant <= values.bounds[1]
    return not (values.literals and isinstance(constant, str)) or constant in values.literals


def _is_comparable(values: ValueSet, kind: type) -> bool:
    """Return False only if an object of the class `kind` equals none of `values`."""
    return kind not in _COMPARABLE_TYPES or any(kind in _COMPARABLE_TYPES.get(own, (kind,)) for own in values.types)


def _base_type(constant: object) -> type:
    """Return the class by whose rules a constant is compared, such as int for a member of an IntEnum."""
    return next((kind for kind in _COMPARABLE_TYPES if isinstance(constant, kind)), object)


def _list_constants(analysis: ScriptAnalysis, node: ast.expr) -> list[object]:
    """Return the items of a collection that cannot change; none for any other expression."""
    value = analysis.static_value(node)
    is_fixed = isinstance(value, set | list | dict) and _is_never_modified(analysis, node)
    return [*value] if isinstance(value, Collection) and (is_fixed or isinstance(value, tuple | frozenset)) else []


def _is_never_modified(analysis: ScriptAnalysis, node: ast.expr) -> bool:
    """Return True if `node` is a variable that the script only compares, searches, iterates or indexes."""
    if not isinstance(node, ast.Name):
        return False
    for use in analysis.variable_reads.get((analysis.defining_scope(node), node.id), ()):
        match analysis.parent_node(use):
            case ast.Compare() | ast.Subscript(ctx=ast.Load()) | ast.For() | ast.comprehension():
                pass
            case ast.Attribute(attr="get" | "items" | "keys" | "values"):
                pass
            case _:
                return False
    return True


# -- Keys, operands and arguments -----------------------------------------------------------------


def _check_key(analysis: ScriptAnalysis, container: ast.expr, key: ast.expr) -> Iterator[Finding]:
    """Report a key that the parameters of a URI or a header never have."""
    is_params = isinstance(container, ast.Attribute) and container.attr == "params"
    constant = analysis.static_value(key)
    if is_params and analysis.infer_expression_type(container) is dict and isinstance(constant, str | bytes):
        name = _convert(constant, str).lower()
        if name != constant:
            yield key, f"the keys of `{ast.unparse(container)}` are str in lower case: write {name!r}"


def _check_string_operand(analysis: ScriptAnalysis, string: ast.expr, operand: ast.expr) -> Iterator[Finding]:
    """Report bytes that are combined with a str, or the reverse."""
    kind = analysis.infer_expression_type(string)
    if kind not in (str, bytes):
        return
    parts = operand.elts if isinstance(operand, ast.Tuple) else [operand]
    for constant in [*map(analysis.static_value, parts), *_list_constants(analysis, operand)]:
        if isinstance(constant, str | bytes) and not isinstance(constant, kind):
            yield string, f"`{ast.unparse(string)}` is {kind.__name__}: write {_convert(constant, kind)!r}"
            return


def _check_arguments(analysis: ScriptAnalysis, call: ast.Call) -> Iterator[Finding]:
    """Report each argument of a method of the policy API that cannot have the parameter's type."""
    member = analysis.resolve_api_member(call.func)
    if member is None or member.signature is None or any(isinstance(each, ast.Starred) for each in call.args):
        return
    parameters = member.signature.parameters
    positional = [name for name, parameter in parameters.items() if parameter.kind == parameter.POSITIONAL_OR_KEYWORD]
    pairs = [*zip(positional, call.args, strict=False)]
    pairs += [(str(keyword.arg), keyword.value) for keyword in call.keywords if keyword.arg in parameters]
    for name, node in pairs:
        yield from _check_argument(analysis, call.func, parameters[name], node)


def _check_item_assignment(analysis: ScriptAnalysis, container: ast.expr, value: ast.expr) -> Iterator[Finding]:
    """Report a value of the wrong type in a statement such as `request.headers[name] = value`."""
    member = analysis.resolve_api_member(ast.Attribute(container, "__setitem__"))
    if member is not None and member.signature is not None:
        yield from _check_argument(analysis, container, [*member.signature.parameters.values()][-1], value)


def _check_argument(
    analysis: ScriptAnalysis, callee: ast.expr, parameter: Parameter, argument: ast.expr
) -> Iterator[Finding]:
    expected, constant = parameter.annotation, analysis.static_value(argument)
    given = analysis.infer_values(argument) or ValueSet((_base_type(constant),))
    if expected is None or any(_is_accepted(expected, kind) for kind in given.types):
        return
    is_object_for_text = constant is None and str in expected.types and bytes not in given.types
    hint = f": write `str({ast.unparse(argument)})`" if is_object_for_text else _suggest(expected, constant)
    problem = f"takes {_describe(expected)} as `{parameter.name}`, not {_describe(given)}"
    yield callee, f"`{ast.unparse(callee)}` {problem}{hint}"


def _is_accepted(expected: ValueSet, kind: type) -> bool:
    """Return False only if an object of the class `kind` is no valid argument."""
    if kind not in _COMPARABLE_TYPES or bool in expected.types:
        return True
    return kind in expected.types or (kind in _NUMBERS and not {*expected.types}.isdisjoint(_NUMBERS))


# -- Messages -------------------------------------------------------------------------------------


def _describe(values: ValueSet) -> str:
    if values.literals:
        return "one of " + ", ".join(map(repr, values.literals))
    if values.bounds:
        return f"a number from {values.bounds[0]:,} to {values.bounds[1]:,}" + " or None" * values.is_optional
    names = ("a number" if kind in (int, float) else kind.__name__ for kind in values.types)
    return " or ".join(dict.fromkeys(names))


def _suggest(values: ValueSet, constant: object) -> str:
    """Return advice, after a colon, on what to write in place of `constant`; "" if there is none."""
    if isinstance(constant, int | float):
        is_absence = values.is_optional and values.bounds and constant <= values.bounds[0]
        return ": test `is None` or `is not None`" if is_absence else ""
    if not isinstance(constant, str | bytes) or values.literals:
        return ""
    if not {*values.types}.isdisjoint(_NUMBERS) and str not in values.types:
        return f": write {int(constant)}" if constant.isdigit() else ""
    kind = bytes if bytes in values.types else str
    return f": write {_convert(constant, kind)!r}" if _is_comparable(values, kind) else ""


def _convert(text: str | bytes, kind: type) -> Any:
    decoded = text.decode(errors="replace") if isinstance(text, bytes) else text
    return decoded.encode() if kind is bytes else decoded
