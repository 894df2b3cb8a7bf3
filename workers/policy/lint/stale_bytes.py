"""Lint errors for constant bytes that are matched against text, as in a block list of the first API.

Such a match is never true, and Python raises no error. `value_types` reports it where a type is declared. This rule
traces both operands back through variables, local modules, and the parameters and results of helper functions. It
reports only if all origins of one operand are text and all origins of the other are constant bytes. So anything that
may come from a body, from `encode()` or from a library is left alone.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from enum import Enum
from itertools import pairwise
from typing import Final

from proxy.api.public.values import Uri
from workers.policy.lint.analysis import Finding, ScriptAnalysis
from workers.policy.lint.api_types import FunctionNode

_MATCHING_METHODS: Final = {"count", "endswith", "find", "get", "index", "pop", "startswith"}
_TYPE_PRESERVING_METHODS: Final = {*dir(str), "keys"} - {"encode"}


class _Origin(Enum):
    TEXT = "text"  # from the policy API, `str()` or an f-string
    TEXT_CONSTANT = "text_constant"
    BYTES = "bytes"  # constant bytes, or a collection of them
    BYTES_KEYS = "bytes_keys"  # a constant mapping whose keys are bytes
    UNKNOWN = "unknown"


def _list_matched_operands(node: ast.AST) -> list[tuple[ast.expr, ast.expr]]:
    """Return the pairs of expressions that a node compares, or of which it searches one in the other."""
    match node:
        case ast.Compare(left=first, comparators=others):
            return [*pairwise([first, *others])]
        case ast.Subscript(value=container, slice=key, ctx=ast.Load()):
            return [(key, container)]
        case ast.Call(func=ast.Attribute(value=owner, attr=name), args=[argument, *_]) if name in _MATCHING_METHODS:
            return [(argument, owner)]
        case ast.Match(subject=subject, cases=cases):
            patterns = (pattern for case in cases for pattern in ast.walk(case.pattern))
            return [(subject, pattern.value) for pattern in patterns if isinstance(pattern, ast.MatchValue)]
    return []


class OriginTracer:
    """Traces expressions of a policy back to the values that they are made from."""

    def __init__(self, analysis: ScriptAnalysis) -> None:
        self._analysis = analysis
        self._calls_by_function: dict[ast.AST | None, list[ast.Call]] = {}
        for call in analysis.call_nodes:
            self._calls_by_function.setdefault(analysis.resolve_called_function(call), []).append(call)
        nodes = [node for source in analysis.sources for node in ast.walk(source.tree)]
        # Globals and attributes that may get another value than they have after loading.
        self._rebound_names = {name for node in nodes if isinstance(node, ast.Global) for name in node.names}
        self._rebound_names |= {x.attr for x in nodes if isinstance(x, ast.Attribute) and isinstance(x.ctx, ast.Store)}

    def find_stale_bytes(self, node: ast.AST) -> Iterator[Finding]:
        """Yield an error if a node matches text against constant bytes."""
        for left, right in _list_matched_operands(node):
            for text, constant in ((left, right), (right, left)):
                origins = self._trace([constant], set())
                is_bytes = origins and origins <= {_Origin.BYTES, _Origin.BYTES_KEYS}
                if is_bytes and self._trace([text], set()) - {_Origin.TEXT_CONSTANT} == {_Origin.TEXT}:
                    problem = f"`{ast.unparse(text)}` is str and never matches the bytes of `{ast.unparse(constant)}`"
                    yield text, f"{problem}: write them without the prefix b"

    def _trace(self, nodes: Iterable[ast.expr | None], visited: set[ast.AST]) -> set[_Origin]:
        """Return the origins of all `nodes`, among which None stands for an unknown value."""
        origins: set[_Origin] = set()
        for node in nodes:
            if _Origin.UNKNOWN in origins or node is None:
                return {_Origin.UNKNOWN}
            if node not in visited:
                visited.add(node)
                origins |= self._trace_expression(node, visited)
        return origins

    def _trace_expression(self, node: ast.expr, visited: set[ast.AST]) -> set[_Origin]:
        analysis = self._analysis
        if values := analysis.infer_values(node):
            types = values.element.types if values.is_sequence and values.element else values.types
            return {_Origin.TEXT if {*types} <= {str, Uri} else _Origin.UNKNOWN}
        match node:
            case ast.JoinedStr() | ast.Call(func=ast.Name(id="str")):
                return {_Origin.TEXT}
            case ast.Constant(value=None):
                return set()
            case ast.Name() if not isinstance(analysis.defining_scope(node), ast.Module):
                return self._trace(self._list_variable_values(node), visited)
            case ast.Name(id=name) | ast.Attribute(attr=name) if name in self._rebound_names:
                return {_Origin.UNKNOWN}
            case ast.Constant() | ast.Name() | ast.Attribute():
                return _classify_constant(analysis.static_value(node))
            case ast.Tuple(elts=items) | ast.List(elts=items) | ast.Set(elts=items):
                return {_Origin.BYTES if self._trace(items, visited) == {_Origin.BYTES} else _Origin.UNKNOWN}
            case ast.Dict(keys=keys):
                return {_Origin.BYTES_KEYS if self._trace(keys, visited) == {_Origin.BYTES} else _Origin.UNKNOWN}
            case ast.Subscript(value=container):
                origins = self._trace([container], visited)
                return {_Origin.UNKNOWN} if _Origin.BYTES_KEYS in origins else origins
        return self._trace(self._list_operands(node), visited)

    def _list_operands(self, node: ast.expr) -> Iterable[ast.expr | None]:
        """Return the expressions from which an operation or a call takes the type of its result."""
        match node:
            case ast.Await(value=value) | ast.NamedExpr(value=value):
                return [value]
            case ast.BinOp(left=first, right=second) | ast.IfExp(body=first, orelse=second):
                return [first, second]
            case ast.BoolOp(values=values):
                return values
            case ast.Call() if function := self._analysis.resolve_called_function(node):
                results = [each.value for each in ast.walk(function) if isinstance(each, ast.Return) and each.value]
                return results if results and not function.decorator_list else [None]
            case ast.Call(func=ast.Attribute(value=owner, attr=name)) if name in _TYPE_PRESERVING_METHODS:
                return [owner]
        return [None]

    def _list_variable_values(self, variable: ast.Name) -> Iterator[ast.expr | None]:
        """Yield each expression whose value, or an item of it, a local variable is given."""
        scope = self._analysis.defining_scope(variable)
        for node in ast.walk(scope):
            match node:
                case ast.Name(id=variable.id, ctx=ast.Store()) if self._analysis.defining_scope(node) is scope:
                    yield self._find_assigned_value(node)
                case ast.arg(arg=variable.id) if next(self._analysis.enclosing_scopes(node)) is scope:
                    yield from self._list_arguments(scope, variable.id)
                case _ if getattr(node, "name", None) == variable.id:  # bound by `except`, `case`, `def` or `import`
                    yield None

    def _find_assigned_value(self, target: ast.AST) -> ast.expr | None:
        match parent := self._analysis.parent_node(target):
            case ast.Tuple():
                return self._find_assigned_value(parent)
            case ast.For() | ast.comprehension():
                return parent.iter
            case ast.Assign() | ast.AnnAssign() | ast.AugAssign() | ast.NamedExpr():
                return parent.value
        return None

    def _list_arguments(self, function: ast.AST, parameter: str) -> Iterator[ast.expr | None]:
        """Yield what each call of a function passes for a parameter."""
        if not isinstance(function, FunctionNode) or function not in self._calls_by_function:
            yield None
            return
        for call in self._calls_by_function[function]:
            arguments = dict(zip(self._analysis.list_positional_parameters(call, function), call.args, strict=False))
            arguments |= {str(keyword.arg): keyword.value for keyword in call.keywords}
            yield None if any(isinstance(each, ast.Starred) for each in call.args) else arguments.get(parameter)


def _classify_constant(value: object) -> set[_Origin]:
    """Return the origin of a value that the loaded policy holds."""
    if isinstance(value, str):
        return {_Origin.TEXT_CONSTANT}
    items = value if isinstance(value, tuple | list | set | frozenset | dict) else [value]
    if not items or not all(isinstance(item, bytes) for item in items):
        return {_Origin.UNKNOWN}
    return {_Origin.BYTES_KEYS if isinstance(value, dict) else _Origin.BYTES}
