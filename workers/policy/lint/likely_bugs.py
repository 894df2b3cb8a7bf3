"""Lint errors for valid Python that is almost certainly a bug.

Examples are a comparison that is always true, a method that is named but not called, and a call that blocks the worker.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from difflib import get_close_matches
from typing import Final

from proxy.api.public.values import User
from workers.policy.lint.analysis import Finding, ScriptAnalysis
from workers.policy.lint.blocking_calls import blocking_call_warnings
from workers.policy.lint.stale_bytes import OriginTracer
from workers.policy.lint.value_types import find_value_errors

# types that are not callable
_NON_CALLABLE_TYPES: Final = {bool, bytes, dict, float, int, list, str, tuple}
# IANA's registry. A policy may handle other methods too, so only one that resembles these is a typing error.
_SIP_METHODS: Final = (
    *("ACK", "BYE", "CANCEL", "INFO", "INVITE", "MESSAGE", "NOTIFY"),
    *("OPTIONS", "PRACK", "PUBLISH", "REFER", "REGISTER", "SUBSCRIBE", "UPDATE"),
)
_VENDOR_METHODS: Final = ("BENOTIFY", "SERVICE", "KDMQ", "PING")
_MIN_METHOD_SIMILARITY: Final = 0.65


def find_likely_bugs(analysis: ScriptAnalysis) -> Iterator[Finding]:
    """Yield each likely bug as (AST node, message)."""
    yield from _check_user_parameters(analysis)
    tracer = OriginTracer(analysis)
    for text in analysis.sources:
        for node in ast.walk(text.tree):
            yield from [*find_value_errors(analysis, node)] or tracer.find_stale_bytes(node)
            if isinstance(node, ast.Attribute):
                yield from _check_uncalled_method(analysis, node)
            elif isinstance(node, ast.Call):
                yield from _check_called_property(analysis, node)
                yield from _check_handler_methods(analysis, node)
                yield from blocking_call_warnings(analysis, node)


def _check_user_parameters(analysis: ScriptAnalysis) -> Iterator[Finding]:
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


def _check_handler_methods(analysis: ScriptAnalysis, call: ast.Call) -> Iterator[Finding]:
    """Warn about a misspelt method in `@on_request` or `@on_in_dialog`, whose handler would never run."""
    if ast.unparse(call.func).rpartition(".")[2] not in ("on_request", "on_in_dialog"):
        return
    for argument in call.args:
        value = analysis.static_value(argument.value if isinstance(argument, ast.Starred) else argument)
        for method in value if isinstance(value, tuple | list | set | frozenset) else [value]:
            if isinstance(method, str) and method not in (*_SIP_METHODS, *_VENDOR_METHODS):
                for similar in get_close_matches(method, _SIP_METHODS, 1, _MIN_METHOD_SIMILARITY):
                    yield argument, f'"{method}" is not a SIP method, so its handler never runs: write "{similar}"'


def _check_uncalled_method(analysis: ScriptAnalysis, node: ast.Attribute) -> Iterator[Finding]:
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


def _check_called_property(analysis: ScriptAnalysis, call: ast.Call) -> Iterator[Finding]:
    member = analysis.resolve_api_member(call.func)
    if (
        member is not None
        and member.signature is None
        and analysis.infer_expression_type(call.func) in _NON_CALLABLE_TYPES
    ):
        name = ast.unparse(call.func)
        yield call, f"`{name}` is not a method: remove the `()`"
