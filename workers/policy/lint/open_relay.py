"""Lint check for open relays: `relay()` calls that a forged in-dialog request can reach.

A request is in-dialog as soon as its To header has a tag, which any sender can invent. This module
follows the policy's control flow for such a request from an unauthenticated, unknown source. Where
a condition cannot be evaluated, both branches are followed.

Only an `on_every_request` handler gets such a request. The server rejects it before any other handler runs.
"""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from proxy.api.public.request import Request
from workers.policy.lint.analysis import ScriptAnalysis
from workers.policy.lint.api_types import FunctionNode

_UNKNOWN_VALUE: Final = object()
_UNTRUSTED_SOURCE_SENTINEL: Final = object()  # differs from every address that the policy names
# What the attributes and methods of `Request` return for the forged request.
_SIMULATED_REQUEST_ATTRIBUTES: Final[dict[str, object]] = {
    "in_dialog": True,
    "came_by_our_route": False,
    "is_for_us": False,
    "dialog": None,
    "gateway": None,
    "certificate_names": (),
    "source": _UNTRUSTED_SOURCE_SENTINEL,
    "source_group": None,
    "authorize": None,
    "check_source_address": None,
}
_FUNCTION_BY_COMPARISON_OPERATOR: Final[dict[type, Callable[[Any, Any], object]]] = {
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Is: operator.is_,
    ast.IsNot: operator.is_not,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
}

_ValuesByVariableName = dict[str, object]


def find_open_relays(analysis: ScriptAnalysis) -> list[ast.Call]:
    """Return the `relay()` calls that would forward a forged in-dialog request to any host."""
    calls = find_reachable_calls(analysis, analysis.list_handlers("on_every_request"), _SIMULATED_REQUEST_ATTRIBUTES)
    return [call for call, method in calls.items() if method == "relay" and _lacks_targets(call)]


def _lacks_targets(call: ast.Call) -> bool:
    routing_arguments = [item.value for item in call.keywords if item.arg in ("targets", "next_hop", None)]
    return all(ast.unparse(item) == "None" for item in (*call.args[:1], *routing_arguments))


def find_reachable_calls(
    analysis: ScriptAnalysis, handlers: Iterable[FunctionNode], attributes: Mapping[str, object]
) -> dict[ast.Call, str]:
    """Return the calls of `Request` methods that a request can reach in `handlers`, each with the method's name.

    `attributes` are the known results of that request's attributes and methods.
    """
    tracer = _RequestPathTracer(analysis, attributes)
    for handler in handlers:
        tracer.trace_return_values(handler)
    return tracer.reached_calls


class _RequestPathTracer:
    """Simulates a policy on one request, without running it, and records the calls of `Request` methods."""

    def __init__(self, analysis: ScriptAnalysis, attributes: Mapping[str, object]) -> None:
        self._policy_analysis = analysis
        self._attributes = attributes
        self._return_values_by_call: dict[tuple[FunctionNode, tuple[str, ...]], list[object]] = {}
        self._return_value_stack: list[list[object]] = []  # return values of the functions being traced
        self.reached_calls: dict[ast.Call, str] = {}

    def trace_return_values(self, function: FunctionNode, none_parameters: tuple[str, ...] = ()) -> list[object]:
        """Simulate a policy function and return the values that it can return; the list is empty if
        it always raises. `none_parameters` are those that are known to be None.
        """
        key = function, none_parameters
        if key not in self._return_values_by_call:
            self._return_values_by_call[key] = [_UNKNOWN_VALUE]  # for recursive calls
            self._return_value_stack.append([])
            falls_through = self._trace_block(function.body, dict.fromkeys(none_parameters))
            self._return_values_by_call[key] = self._return_value_stack.pop() + ([None] if falls_through else [])
        return self._return_values_by_call[key]

    def _trace_call(self, call: ast.Call, variables: _ValuesByVariableName) -> list[object] | None:
        """Simulate a call, and return its possible results. Return None if it calls no function of the policy."""
        values = [self._evaluate(argument, variables) for argument in call.args]
        for keyword in call.keywords:
            self._evaluate(keyword.value, variables)
        if (function := self._policy_analysis.resolve_called_function(call)) is None:
            return None
        has_star = any(isinstance(argument, ast.Starred) for argument in call.args)
        names = [] if has_star else self._policy_analysis.list_positional_parameters(call, function)
        arguments = zip(names, values, strict=False)
        return self.trace_return_values(function, tuple(name for name, value in arguments if value is None))

    def _trace_block(self, block: list[ast.stmt], variables: _ValuesByVariableName) -> bool:
        """Simulate a block of policy statements. Return True if execution can reach the end of the block."""
        return all(self._trace_statement(statement, variables) for statement in block)

    def _trace_statement(self, statement: ast.stmt, variables: _ValuesByVariableName) -> bool:
        match statement:
            case ast.If(test=test, body=body, orelse=orelse):
                truth = _static_truth_value(self._evaluate(test, variables))
                blocks = [body, orelse] if truth is None else [body if truth else orelse]
                return self._trace_alternatives(blocks, variables)
            case ast.Return(value=value):
                result = None if value is None else self._evaluate(value, variables)
                self._return_value_stack[-1].append(result)
                return False
            case ast.Raise():
                return False
            case ast.Assign(targets=[ast.Name(id=name)], value=value):
                variables[name] = self._evaluate(value, variables)
            case ast.Expr(value=ast.Await(value=ast.Call() as call) | (ast.Call() as call)):
                if self._policy_analysis.resolve_called_function(call):
                    return bool(self._trace_call(call, variables))
                self._evaluate(call, variables)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                pass
            case _:
                self._trace_compound_statement(statement, variables)
        return True

    def _trace_compound_statement(self, node: ast.AST, variables: _ValuesByVariableName) -> None:
        """Simulate a loop, `try`, `match` or other compound statement of the policy, assuming that
        each of its blocks may or may not run.
        """
        for _, field in ast.iter_fields(node):
            parts = field if isinstance(field, list) else [field]
            if parts and isinstance(parts[0], ast.stmt):
                self._trace_alternatives([parts, []], variables)
                continue
            for part in parts:
                if isinstance(part, ast.expr):
                    self._evaluate(part, variables)
                elif isinstance(part, ast.AST):
                    self._trace_compound_statement(part, variables)

    def _trace_alternatives(self, blocks: list[list[ast.stmt]], variables: _ValuesByVariableName) -> bool:
        """Simulate alternative blocks, such as the branches of an `if`. Afterwards, a variable has
        a known value only if all blocks that continue agree on it.
        """
        outcomes = [dict(variables) for _ in blocks]
        continuing = [item for block, item in zip(blocks, outcomes, strict=True) if self._trace_block(block, item)]
        for name in {name for item in continuing for name in item}:
            variables[name] = _value_if_all_equal([item.get(name, _UNKNOWN_VALUE) for item in continuing])
        return bool(continuing)

    def _evaluate(self, node: ast.expr, variables: _ValuesByVariableName) -> object:
        match node:
            case ast.Constant(value=constant):
                return constant
            case ast.Name(id=name, ctx=ast.Load()) if name in variables:
                return variables[name]
            case ast.Name(id=name, ctx=ast.Store()):
                variables[name] = _UNKNOWN_VALUE
            case ast.Name():
                constant_value = self._policy_analysis.static_value(node)
                return constant_value if isinstance(constant_value, int) else _UNKNOWN_VALUE
            case ast.Await(value=value):
                return self._evaluate(value, variables)
            case ast.NamedExpr(target=ast.Name(id=name), value=value):
                variables[name] = self._evaluate(value, variables)
                return variables[name]
            case ast.UnaryOp(op=ast.Not(), operand=operand):
                truth = _static_truth_value(self._evaluate(operand, variables))
                return _UNKNOWN_VALUE if truth is None else not truth
            case ast.BoolOp():
                return self._evaluate_bool_op(node, variables)
            case ast.Compare(left=left, ops=[comparison], comparators=[right]):
                operands = self._evaluate(left, variables), self._evaluate(right, variables)
                return _evaluate_comparison(comparison, *operands)
            case ast.Attribute(value=owner, attr=name):
                if self._policy_analysis.infer_api_class(owner) is Request:
                    return self._attributes.get(name, _UNKNOWN_VALUE)
                if self._evaluate(owner, variables) is _UNTRUSTED_SOURCE_SENTINEL:
                    return _UNTRUSTED_SOURCE_SENTINEL
            case ast.Call():
                return self._evaluate_call(node, variables)
            case _:
                self._trace_compound_statement(node, variables)
        return _UNKNOWN_VALUE

    def _evaluate_bool_op(self, node: ast.BoolOp, variables: _ValuesByVariableName) -> object:
        short_circuit_value = isinstance(node.op, ast.Or)
        is_certain, value = True, _UNKNOWN_VALUE
        for operand in node.values:
            value = self._evaluate(operand, variables)
            if _static_truth_value(value) is short_circuit_value:
                return value if is_certain else short_circuit_value
            is_certain &= value is not _UNKNOWN_VALUE
        return value if is_certain else _UNKNOWN_VALUE

    def _evaluate_call(self, call: ast.Call, variables: _ValuesByVariableName) -> object:
        if (results := self._trace_call(call, variables)) is not None:
            return _value_if_all_equal(results)
        if isinstance(call.func, ast.Attribute) and self._policy_analysis.infer_api_class(call.func.value) is Request:
            self.reached_calls[call] = call.func.attr
        result = self._evaluate(call.func, variables)
        if result is _UNTRUSTED_SOURCE_SENTINEL and ast.unparse(call.func).endswith("startswith"):
            return False
        return result


def _static_truth_value(value: object) -> bool | None:
    return None if value is _UNKNOWN_VALUE else bool(value)


def _value_if_all_equal(values: list[object]) -> object:
    """Return the value that all `values` share, or `_UNKNOWN_VALUE` if they differ."""
    return values[0] if values and all(value is values[0] for value in values) else _UNKNOWN_VALUE


def _evaluate_comparison(comparison: ast.cmpop, left: object, right: object) -> object:
    if _UNTRUSTED_SOURCE_SENTINEL in (left, right):
        return isinstance(comparison, ast.NotEq | ast.NotIn | ast.IsNot)
    if _UNKNOWN_VALUE in (left, right) or type(comparison) not in _FUNCTION_BY_COMPARISON_OPERATOR:
        return _UNKNOWN_VALUE
    try:
        return _FUNCTION_BY_COMPARISON_OPERATOR[type(comparison)](left, right)
    except TypeError:
        return _UNKNOWN_VALUE
