"""Lint warnings for a routing script: valid Python that is almost certainly a bug.

Examples are comparing bytes with str, naming a method without calling it, and blocking calls that
stall a worker. Only `sipherd check` reports them; a running server still accepts the script.
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator
from difflib import get_close_matches
from typing import Final

from proxy.api.public.values import User
from workers.policy.lint.analysis import ScriptAnalysis
from workers.policy.lint.blocking_calls import blocking_call_warnings

_STRING_TYPES: Final[tuple[type, ...]] = (str, bytes)
_TYPE_DESCRIPTIONS: Final[dict[type, str]] = {str: "str", bytes: "bytes", int: "an int"}
_DESCRIPTION_BY_PARAMETER_TYPE: Final[dict[object, str]] = {int: "a number", float: "a number", list: "a list"}
# types that are not callable
_NON_CALLABLE_TYPES: Final = {bool, bytes, dict, float, int, list, str, tuple}
_BYTES_METHODS_TAKING_STR: Final = {"decode", "hex"}  # bytes methods that take str arguments
# IANA's registry. A policy may handle other methods too, so only one that resembles these is a typing error.
_SIP_METHODS: Final = (
    *("ACK", "BYE", "CANCEL", "INFO", "INVITE", "MESSAGE", "NOTIFY"),
    *("OPTIONS", "PRACK", "PUBLISH", "REFER", "REGISTER", "SUBSCRIBE", "UPDATE"),
)
_VENDOR_METHODS: Final = ("BENOTIFY", "SERVICE", "KDMQ", "PING")
_MIN_METHOD_SIMILARITY: Final = 0.65
LintWarning = tuple[ast.expr, str]


def find_lint_warnings(analysis: ScriptAnalysis) -> Iterator[LintWarning]:
    """Yield every lint warning as (AST node, message)."""
    yield from _check_user_parameters(analysis)
    for text in analysis.sources:
        for node in ast.walk(text.tree):
            if isinstance(node, ast.Compare) and len(node.ops) == 1:
                yield from _check_str_bytes_mix_in_comparison(analysis, node.left, node.ops[0], node.comparators[0])
            elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
                yield from _check_str_bytes_mix_in_concatenation(analysis, node, node.left, node.right)
                yield from _check_str_bytes_mix_in_concatenation(analysis, node, node.right, node.left)
            elif isinstance(node, ast.BinOp | ast.FormattedValue):
                yield from _check_bytes_in_string_formatting(analysis, node)
            elif isinstance(node, ast.Attribute):
                yield from _check_uncalled_method(analysis, node)
            elif isinstance(node, ast.Call):
                yield from _check_bytes_in_string_formatting(analysis, node)
                yield from _check_str_bytes_mix_in_arguments(analysis, node)
                yield from _check_argument_types(analysis, node)
                yield from _check_called_property(analysis, node)
                yield from _check_handler_methods(analysis, node)
                yield from blocking_call_warnings(analysis, node)
            elif isinstance(node, ast.Match):
                yield from _check_match_statement(analysis, node)


def _check_user_parameters(analysis: ScriptAnalysis) -> Iterator[LintWarning]:
    """Warn about a misspelt attribute of a parameter to which every call passes the authenticated user, or None."""
    types_by_parameter: dict[tuple[ast.AST, str], set[type | None]] = {}
    for call in analysis.call_nodes:
        if isinstance(call.func, ast.Name) and (function := analysis.resolve_called_function(call)):
            names = [parameter.arg for parameter in (*function.args.posonlyargs, *function.args.args)]
            arguments = [*zip(names, call.args, strict=False), *((x.arg or "", x.value) for x in call.keywords)]
            for name, argument in arguments:
                if not (isinstance(argument, ast.Constant) and argument.value is None):
                    types_by_parameter.setdefault((function, name), set()).add(analysis.infer_expression_type(argument))
    for (scope, name), types in types_by_parameter.items():
        uses = [node for node in ast.walk(scope) if isinstance(node, ast.Name) and node.id == name]
        if types != {User} or not all(isinstance(use.ctx, ast.Load) for use in uses):
            continue
        for use in (use for use in uses if analysis.defining_scope(use) is scope):
            parent = analysis.parent_node(use)
            if isinstance(parent, ast.Attribute) and not hasattr(User, parent.attr):
                hint = "".join(f": write `{each}`" for each in get_close_matches(parent.attr, dir(User), 1))
                yield parent, f"`{name}` has no attribute `{parent.attr}`{hint}"


def _check_handler_methods(analysis: ScriptAnalysis, call: ast.Call) -> Iterator[LintWarning]:
    """Warn about a misspelt method in `@on_request` or `@on_in_dialog`, whose handler would never run."""
    if ast.unparse(call.func).rpartition(".")[2] not in ("on_request", "on_in_dialog"):
        return
    for argument in call.args:
        value = analysis.static_value(argument.value if isinstance(argument, ast.Starred) else argument)
        for method in value if isinstance(value, tuple | list | set | frozenset) else [value]:
            if isinstance(method, str) and method not in (*_SIP_METHODS, *_VENDOR_METHODS):
                for similar in get_close_matches(method, _SIP_METHODS, 1, _MIN_METHOD_SIMILARITY):
                    yield argument, f'"{method}" is not a SIP method, so its handler never runs: write "{similar}"'


def _check_str_bytes_mix_in_comparison(
    analysis: ScriptAnalysis, left: ast.expr, operator: ast.cmpop, right: ast.expr
) -> Iterator[LintWarning]:
    if isinstance(operator, ast.Eq | ast.NotEq) and analysis.infer_expression_type(left) is None:
        left, right = right, left
    elif not isinstance(operator, ast.Eq | ast.NotEq | ast.In | ast.NotIn):
        return
    kind, values = (analysis.infer_expression_type(left), _values_known_without_running(analysis, right))
    if kind in _TYPE_DESCRIPTIONS and _are_all_of_opposite_string_type(values, kind):
        if kind is int and isinstance(left, ast.Subscript):
            explanation, suggestion = ("an element of bytes is an int,", f"{ast.unparse(left.value)}[:1]")
        else:
            explanation, suggestion = (_describe_type(left, kind), _format_as_str_or_bytes_literal(kind, values[0]))
        yield left, f"{explanation} and can never equal {values[0]!r}: write {suggestion}"


def _check_bytes_in_string_formatting(analysis: ScriptAnalysis, node: ast.expr) -> Iterator[LintWarning]:
    """Warn about bytes in an f-string, or in the arguments of `%`, `str` or `str.format`."""
    for value in _formatted_values(analysis, node):
        if analysis.infer_expression_type(value) is bytes:
            name = ast.unparse(value)
            yield value, f"`{name}` is bytes and is formatted as b'...': write `{name}.decode()`"


def _formatted_values(analysis: ScriptAnalysis, node: ast.expr) -> list[ast.expr]:
    """Return the expressions that `node` formats as text, with an f-string, `%`, `str.format` or
    `str()`. Return [] if the format asks for `repr()`, as `!r` and `%r` do.
    """
    match node:
        case ast.FormattedValue(value=value) if node.conversion not in (ord("r"), ord("a")):
            return [value]
        case ast.BinOp(left=left, op=ast.Mod(), right=right):
            if isinstance(text := analysis.static_value(left), str) and "%r" not in text:
                return right.elts if isinstance(right, ast.Tuple) else [right]
        case ast.Call(func=ast.Attribute(value=owner, attr="format")):
            if isinstance(text := analysis.static_value(owner), str) and "!r" not in text:
                return [*node.args, *(keyword.value for keyword in node.keywords)]
        case ast.Call(args=[value], keywords=[]) if analysis.static_value(node.func) is str:
            return [value]
    return []


def _check_match_statement(analysis: ScriptAnalysis, node: ast.Match) -> Iterator[LintWarning]:
    for part in (part for case in node.cases for part in ast.walk(case.pattern)):
        if isinstance(part, ast.MatchValue):
            for _, message in _check_str_bytes_mix_in_comparison(analysis, node.subject, ast.Eq(), part.value):
                yield part.value, message


def _values_known_without_running(analysis: ScriptAnalysis, node: ast.expr) -> list[object]:
    """Return the values of the expression `node`, as far as they are known without running the script.

    A collection that cannot change gives a list of its elements. Any other expression gives a
    one-element list. An unknown value is None.
    """
    if isinstance(node, ast.Tuple | ast.List | ast.Set):
        return [analysis.static_value(element) for element in node.elts]
    value = analysis.static_value(node)
    is_fixed = isinstance(value, set | list | dict) and _is_collection_never_modified(analysis, node)
    if isinstance(value, Collection) and (is_fixed or isinstance(value, tuple | frozenset)):
        return [*value]
    return [value]


def _is_collection_never_modified(analysis: ScriptAnalysis, node: ast.expr) -> bool:
    """Return True if `node` is a variable whose list, set or dict the script never modifies. That
    is assumed if the script only compares, searches, iterates or indexes it.
    """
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


def _are_all_of_opposite_string_type(values: list[object], kind: type) -> bool:
    """Return True if none of the values can equal a string of the type `kind` because str and bytes are mixed.

    That is the case if `kind` is str and all values are bytes, or if `kind` is bytes and all values
    are str. An empty list gives False.
    """
    return bool(values) and {type(value) for value in values} <= {*_STRING_TYPES} - {kind}


def _check_str_bytes_mix_in_concatenation(
    analysis: ScriptAnalysis, node: ast.expr, left: ast.expr, right: ast.expr
) -> Iterator[LintWarning]:
    kind, values = analysis.infer_expression_type(left), [analysis.static_value(right)]
    if kind in _STRING_TYPES and _are_all_of_opposite_string_type(values, kind):
        yield (node, f"{_describe_type(left, kind)}: write {_format_as_str_or_bytes_literal(kind, values[0])}")


def _check_str_bytes_mix_in_arguments(analysis: ScriptAnalysis, call: ast.Call) -> Iterator[LintWarning]:
    function = call.func
    if not isinstance(function, ast.Attribute) or function.attr in _BYTES_METHODS_TAKING_STR:
        return
    kind = analysis.infer_expression_type(function.value)
    if kind is None or kind not in _STRING_TYPES:
        return
    for argument in call.args:
        values = _values_known_without_running(analysis, argument)
        if _are_all_of_opposite_string_type(values, kind):
            yield (
                call,
                f"{_describe_type(function.value, kind)}: write {_format_as_str_or_bytes_literal(kind, values[0])}",
            )


def _check_uncalled_method(analysis: ScriptAnalysis, node: ast.Attribute) -> Iterator[LintWarning]:
    member, parent = analysis.resolve_api_member(node), analysis.parent_node(node)
    if member is None or member.signature is None:
        return
    is_condition = isinstance(parent, ast.If | ast.IfExp | ast.While) and node is parent.test
    is_condition |= isinstance(parent, ast.UnaryOp | ast.Await | ast.Expr)
    if isinstance(parent, ast.BoolOp) and isinstance(parent.op, ast.And):
        is_condition = node is not parent.values[-1]
    if is_condition:
        name = ast.unparse(node)
        yield node, f"`{name}` is not called: write `{name}()`"


def _check_argument_types(analysis: ScriptAnalysis, call: ast.Call) -> Iterator[LintWarning]:
    """Warn about a string passed to a parameter that takes a number or a list."""
    member = analysis.resolve_api_member(call.func)
    if member is None or member.signature is None or any(map(is_starred_argument, call.args)):
        return
    parameters = member.signature.parameters
    pairs = [*zip(parameters, call.args, strict=False)]
    pairs += [(str(keyword.arg), keyword.value) for keyword in call.keywords if keyword.arg in parameters]
    for name, node in pairs:
        kind, value = parameters[name].annotation, analysis.static_value(node)
        if kind in _DESCRIPTION_BY_PARAMETER_TYPE and isinstance(value, _STRING_TYPES):
            text = _format_as_str_or_bytes_literal(int, value)
            hint = f"write {text}" if text.isdigit() else f"{value!r} is not one"
            yield (call, f"`{ast.unparse(call.func)}` takes {_DESCRIPTION_BY_PARAMETER_TYPE[kind]} as `{name}`: {hint}")


def _check_called_property(analysis: ScriptAnalysis, call: ast.Call) -> Iterator[LintWarning]:
    member = analysis.resolve_api_member(call.func)
    if member is not None and member.signature is None and member.result_type in _NON_CALLABLE_TYPES:
        name = ast.unparse(call.func)
        yield call, f"`{name}` is not a method: remove the `()`"


def is_starred_argument(node: ast.expr) -> bool:
    """Return True if a call argument is unpacked with `*`."""
    return isinstance(node, ast.Starred)


def _describe_type(node: ast.expr, kind: type) -> str:
    return f"`{ast.unparse(node)}` is {_TYPE_DESCRIPTIONS[kind]}"


def _format_as_str_or_bytes_literal(string_type: type, literal: object) -> str:
    """Format a string value as a Python literal of type `string_type`, for a suggested fix in a lint warning."""
    text = literal.decode(errors="replace") if isinstance(literal, bytes) else str(literal)
    return text if string_type is int else repr(text.encode() if string_type is bytes else text)
