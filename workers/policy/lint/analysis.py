"""Static analysis of the calls in a routing script and the local modules it imports.

Names are resolved in the namespace of the executed script, so every result is certain. Anything
that cannot be resolved is reported as unknown.
"""

from __future__ import annotations

import ast
import builtins
import inspect
from collections.abc import Callable, Iterator
from functools import cached_property
from pathlib import Path
from types import FunctionType
from typing import Final, NamedTuple

from proxy.api.public.decorators import PARAMETERS_BY_HANDLER_KIND
from proxy.api.public.request import Request
from proxy.api.public.server import Server
from workers.policy.lint.api_types import AttributeOrMethodTypeInfo, FunctionNode, ValueSet, describe_class_members
from workers.policy.policy_code import read_script_source
from workers.policy.policy_script import RoutingScript

# the classes whose methods may need `await` or a setting
API_SERVER_AND_REQUEST_CLASSES: Final = (Server, Request)
API_CLASS_BY_ANNOTATION_NAME: Final = {
    kind.__name__: kind for each in PARAMETERS_BY_HANDLER_KIND.values() for kind in each.values() if kind is not str
}
Finding = tuple[ast.expr, str]  # a message and the node that it concerns


class _LoopItem(ast.expr):
    """A node for the value that a `for` takes from `sequence`, which has no expression in the source."""

    _fields = ("sequence",)
    sequence: ast.expr

    def __init__(self, sequence: ast.expr) -> None:
        self.sequence = sequence


class ParsedSource(NamedTuple):
    """A parsed source file with its global namespace."""

    path: Path
    tree: ast.Module
    namespace: dict[str, object]


class ScriptAnalysis:
    """An index of the calls, scopes and types in a routing script and its local modules.

    `call_nodes` lists every call, and `parameter_types` holds the known parameter types of each
    function.
    """

    def __init__(self, script: RoutingScript, path: Path) -> None:
        self.has_tasks = bool(script.tasks)
        # the decorator of each handler, by the file and line at which its definition starts
        self._decorator_by_file_and_line = {
            _definition_location(item.function): item.decorator_name for item in script.handlers.registered_handlers
        }
        self.sources = [ParsedSource(path, ast.parse(read_script_source(path)), script.namespace)]
        for file, names in script.local_modules.items():
            if file.exists():  # a package needs no __init__.py
                self.sources.append(ParsedSource(file, ast.parse(read_script_source(file)), names))
        self._parents: dict[ast.AST, ast.AST] = {}
        self._source_by_tree: dict[ast.AST, ParsedSource] = {}
        self._functions: dict[tuple[str, int], FunctionNode] = {}
        # nested functions, by enclosing scope and name
        self._nested_functions: dict[tuple[ast.AST, str], FunctionNode] = {}
        # parameters and local variables of each function
        self._local_names: dict[ast.AST, set[str]] = {}
        self._assigned_names: dict[ast.AST, set[str]] = {}  # the locals that are assigned to
        # values assigned to each local; None if unknown
        self._values_assigned_to_locals: dict[ast.AST, dict[str, list[ast.expr | None]]] = {}
        self._values_by_node: dict[ast.AST, ValueSet | None] = {}
        self.parameter_types: dict[ast.AST, dict[str, type]] = {}
        self.call_nodes: list[ast.Call] = []
        # reads of each function's variables
        self.variable_reads: dict[tuple[ast.AST, str], list[ast.Name]] = {}
        self.generator_functions: set[ast.AST | None] = set()
        self.last_await_line_by_function: dict[ast.AST, int] = {}  # line of each function's last await
        for text in self.sources:
            self._source_by_tree[text.tree] = text
            for node in ast.walk(text.tree):
                self._parents.update((child, node) for child in ast.iter_child_nodes(node))
            for node in ast.walk(text.tree):
                self._index_node(node, text)
            for node in ast.walk(text.tree):
                if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
                    self.variable_reads.setdefault((self.defining_scope(node), node.id), []).append(node)
                elif isinstance(node, ast.Yield):
                    self.generator_functions.add(self.enclosing_function(node))
                elif isinstance(node, ast.Await):
                    for function in self.enclosing_scopes(node):
                        await_line = max(node.lineno, self.last_await_line_by_function.get(function, 0))
                        self.last_await_line_by_function[function] = await_line
                elif isinstance(node, ast.Global | ast.Nonlocal):
                    self._local_names.get(self.enclosing_function(node), set()).difference_update(node.names)
                    for function in self.enclosing_scopes(node):
                        self._assigned_names.setdefault(function, set()).update(node.names)
                        self._values_assigned_to_locals.get(function, {}).update({item: [] for item in node.names})
        self._infer_parameter_types()

    @cached_property
    def functions_in_workers(self) -> set[ast.AST]:
        """The functions that certainly run in a worker: handlers, and what they call other than through a task."""
        callees: dict[ast.AST, list[ast.AST]] = {}
        for call in self.call_nodes:
            if callee := self.resolve_called_function(call):
                callees.setdefault(self.enclosing_function(call), []).append(callee)
        pending = [function for function, types in self.parameter_types.items() if types]
        for function in pending:
            pending += callees.pop(function, ())
        return set(pending)

    def list_handlers(self, decorator: str) -> list[FunctionNode]:
        """Return the definitions of the functions that a decorator such as "on_reply" has registered."""
        decorators = self._decorator_by_file_and_line
        return [function for location, function in self._functions.items() if decorators.get(location) == decorator]

    def _infer_parameter_types(self) -> None:
        """Propagate the types of arguments to parameters until nothing changes."""
        calls_by_function: dict[ast.AST, list[ast.Call]] = {}
        for call in self.call_nodes:
            for scope in self.enclosing_scopes(call):
                calls_by_function.setdefault(scope, []).append(call)
        pending_calls = [*self.call_nodes]
        while pending_calls:
            if has_changed := self._propagate_types(pending_calls.pop()):
                pending_calls += calls_by_function.get(has_changed, ())

    def _index_node(self, node: ast.AST, source: ParsedSource) -> None:
        if isinstance(node, ast.Call):
            self.call_nodes.append(node)
        elif isinstance(node, FunctionNode):
            first_line = min([node.lineno, *(item.lineno for item in node.decorator_list)])
            self._functions[str(source.path), first_line] = node
            decorator = self._decorator_by_file_and_line.get((str(source.path), first_line), "")
            self.parameter_types[node] = _parameter_types_by_decorator(node, decorator)
            enclosing = self.enclosing_function(node)
            self._local_names.setdefault(enclosing, set()).add(node.name)
            self._nested_functions.setdefault((enclosing, node.name), node)
        elif isinstance(node, ast.arg):
            self._local_names.setdefault(next(self.enclosing_scopes(node)), set()).add(node.arg)
            self._record_assignment(node, node.arg)
        elif isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
            function = self.enclosing_function(node)
            self._local_names.setdefault(function, set()).add(node.id)
            self._assigned_names.setdefault(function, set()).add(node.id)
            self._record_assignment(node, node.id, self._find_assigned_value(node))
        # names bound by `except` and `case`
        elif isinstance(name := getattr(node, "name", None), str):
            self._record_assignment(node, name)

    def _find_assigned_value(self, target: ast.expr) -> ast.expr | None:
        """Return the expression that is assigned to `target`; None if it is unknown."""
        match self._parents[target]:
            case ast.For(iter=sequence) | ast.comprehension(iter=sequence):
                return _LoopItem(sequence)
            case ast.Assign(value=value) | ast.AnnAssign(value=value) | ast.NamedExpr(value=value):
                return value
            case ast.Tuple(elts=targets) as unpacking:
                values = self._find_assigned_value(unpacking)
                if isinstance(values, ast.Tuple) and len(values.elts) == len(targets):
                    has_star = any(isinstance(each, ast.Starred) for each in (*targets, *values.elts))
                    return None if has_star else values.elts[targets.index(target)]
        return None

    def _record_assignment(self, node: ast.AST, name: str, value: ast.expr | None = None) -> None:
        """Record that the local variable `name` is assigned the expression `value` in the function
        that encloses `node`.

        `value` is None if the assigned expression is not known.
        """
        self._values_assigned_to_locals.setdefault(self.enclosing_function(node), {}).setdefault(name, []).append(value)

    def parent_node(self, node: ast.AST) -> ast.AST | None:
        """Return an AST node's parent, or None for a module."""
        return self._parents.get(node)

    def ancestor_nodes(self, node: ast.AST) -> Iterator[ast.AST]:
        """Iterate over an AST node's ancestors, innermost first."""
        ancestor = self._parents.get(node)
        while ancestor is not None:
            yield ancestor
            ancestor = self._parents.get(ancestor)

    def source_file_of_node(self, node: ast.AST) -> ParsedSource:
        """Return the source file that contains an AST node."""
        return self._source_by_tree[[node, *self.ancestor_nodes(node)][-1]]

    def enclosing_scopes(self, node: ast.AST) -> Iterator[ast.AST]:
        """Iterate over the functions that enclose a node, innermost first, then the module."""
        scopes = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.Module)
        return (item for item in self.ancestor_nodes(node) if isinstance(item, scopes))

    def enclosing_function(self, node: ast.AST) -> ast.AST:
        """Return the function that encloses a node, or the module at top level."""
        return next(scope for scope in self.enclosing_scopes(node) if not isinstance(scope, ast.Lambda))

    def defining_scope(self, name: ast.Name) -> ast.AST:
        """Return the AST node of the scope that defines the variable `name`: the innermost
        enclosing function in which it is local, or else the module.
        """
        *functions, module = self.enclosing_scopes(name)
        return next((function for function in functions if name.id in self._local_names.get(function, ())), module)

    def infer_api_class(self, node: ast.expr) -> type | None:
        """Return the policy API class of a variable: `Server`, `Request` or `Reply`.

        Return None unless the analysis is certain that the variable holds an object of that class.
        """
        if not isinstance(node, ast.Name):
            return None
        owner = self.defining_scope(node)
        # a reassigned parameter may hold anything
        is_assigned = node.id in self._assigned_names.get(owner, ())
        return None if is_assigned else self.parameter_types.get(owner, {}).get(node.id)

    def infer_expression_type(self, node: ast.expr) -> type | None:
        """Return an expression's type if it is certain: a policy API class or a built-in type.

        The expression may still evaluate to None.
        """
        values = self.infer_values(node)
        return None if values is None else values.only_type

    def infer_values(self, node: ast.expr) -> ValueSet | None:
        """Return the values that an expression can have if it derives from the policy API; else None."""
        if node not in self._values_by_node:
            # stops the recursion for a variable defined in terms of itself
            self._values_by_node[node] = None
            self._values_by_node[node] = self._infer_values(node)
        return self._values_by_node[node]

    def _infer_values(self, node: ast.expr) -> ValueSet | None:
        match node:
            case ast.Name(id=name):
                if kind := self.infer_api_class(node):
                    return ValueSet((kind,))
                assigned = self._values_assigned_to_locals.get(self.defining_scope(node), {}).get(name, [])
                return self.infer_values(assigned[0]) if len(assigned) == 1 and assigned[0] else None
            case ast.NamedExpr(value=value):
                return self.infer_values(value)
            case _LoopItem(sequence=sequence):
                container = self.infer_values(sequence)
                return container.element if container and container.is_sequence else None
            case ast.Subscript(value=value, slice=index) if container := self.infer_values(value):
                if isinstance(index, ast.Slice) or container.only_type is str:
                    return container._replace(literals=())
                return ValueSet((int,)) if container.only_type is bytes else container.element
            case ast.Call(func=ast.Attribute(value=value, attr="get"), args=[_, *default], keywords=[]):
                return self._infer_mapping_value(self.infer_values(value), default)
        return self._infer_member_values(node)

    def _infer_mapping_value(self, mapping: ValueSet | None, default: list[ast.expr]) -> ValueSet | None:
        """Return the results of `mapping.get(key, *default)`."""
        element = None if mapping is None else mapping.element
        if element is None or (default and not isinstance(self.static_value(default[0]), element.types)):
            return None
        return element

    def _infer_member_values(self, node: ast.expr) -> ValueSet | None:
        """Return the values of an attribute, or the results of a method's call, which may be awaited."""
        is_awaited = isinstance(node, ast.Await)
        call = node.value if isinstance(node, ast.Await) else node
        member = self.resolve_api_member(call.func if isinstance(call, ast.Call) else call)
        if member is None or member.result is None or isinstance(call, ast.Call) == (member.signature is None):
            return None
        # awaiting such a result returns the result itself
        is_awaitable = hasattr(member.result.only_type, "__await__")
        return member.result if is_awaited == member.is_awaitable or is_awaitable else None

    def resolve_api_member(self, node: ast.expr) -> AttributeOrMethodTypeInfo | None:
        """Return the signature and type of a policy API attribute, or None if unknown."""
        if not isinstance(node, ast.Attribute) or (owner := self.infer_expression_type(node.value)) is None:
            return None
        return describe_class_members(owner).get(node.attr)

    def static_value(self, node: ast.expr) -> object:
        """Return the value of an expression if it is known without running it, else None."""
        if isinstance(node, ast.Constant):
            return node.value
        if isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.USub):
            number = self.static_value(node.operand)
            return -number if isinstance(number, int | float) else None
        if isinstance(node, ast.Name):
            owner = self.defining_scope(node)
            if not isinstance(owner, ast.Module):
                return self._resolve_local(owner, node.id)
            return self.source_file_of_node(node).namespace.get(node.id, getattr(builtins, node.id, None))
        if isinstance(node, ast.Attribute):
            base = self.static_value(node.value)
            value = None if base is None else inspect.getattr_static(base, node.attr, None)
            return value.__func__ if isinstance(value, staticmethod | classmethod) else value
        return None

    def _resolve_local(self, function: ast.AST, name: str) -> object:
        """Return the function or class that the local variable `name` refers to inside `function`.

        Only two cases are resolved: the name of a nested function gives its definition, and "self"
        gives the enclosing class. Return None for anything else.
        """
        if nested := self._nested_functions.get((function, name)):
            return nested
        parent = self._parents[function]
        if name == "self" and isinstance(parent, ast.ClassDef):
            return self.source_file_of_node(function).namespace.get(parent.name)
        return None

    def resolve_called_function(self, call: ast.Call) -> FunctionNode | None:
        """Return the definition that a call runs, or None if it is not in the analysed files."""
        callee = self.static_value(call.func)
        if isinstance(callee, FunctionType):
            code = callee.__code__
            return self._functions.get((code.co_filename, code.co_firstlineno))
        return callee if isinstance(callee, FunctionNode) else None

    def _propagate_types(self, call: ast.Call) -> ast.AST | None:
        """Infer parameter types of a called function from the arguments of `call`.

        If an argument is known to be a policy API object, such as a `Request`, its class is
        recorded for the matching parameter. Return the called function if that added a type,
        otherwise None.
        """
        positional = [(position, self.infer_api_class(item)) for position, item in enumerate(call.args)]
        keywords = [(item.arg, self.infer_api_class(item.value)) for item in call.keywords if item.arg]
        if not any(kind for _, kind in (*positional, *keywords)):
            return None
        function = self.resolve_called_function(call)
        if function is None or any(isinstance(item, ast.Starred) for item in call.args):
            return None
        parameter_names = self.list_positional_parameters(call, function)
        known_types, has_changed = self.parameter_types[function], False
        for name, kind in [
            (parameter_names[index], kind) for index, kind in positional if index < len(parameter_names)
        ] + keywords:
            if kind is not None and name not in known_types:
                known_types[name], has_changed = kind, True
        return function if has_changed else None

    def list_positional_parameters(self, call: ast.Call, function: FunctionNode) -> list[str]:
        """Return the names of the parameters of `function` that receive the positional arguments of `call`."""
        names = [item.arg for item in function.args.posonlyargs + function.args.args]
        return names[1:] if self._is_bound_method_call(call.func, function) else names

    def _is_bound_method_call(self, called: ast.expr, function: FunctionNode) -> bool:
        """Return True if calling the expression `called` passes `self` or `cls` implicitly to `function`."""
        decorators = set(map(ast.unparse, function.decorator_list))
        is_method = isinstance(self._parents[function], ast.ClassDef) and "staticmethod" not in decorators
        if not is_method or not isinstance(called, ast.Attribute):
            return False
        is_class = isinstance(self.static_value(called.value), type)
        return "classmethod" in decorators or not is_class or ast.unparse(called.value) == "self"


def _definition_location(function: Callable[..., object]) -> tuple[str, int]:
    code = inspect.unwrap(function).__code__
    return code.co_filename, code.co_firstlineno


def _parameter_types_by_decorator(function: FunctionNode, decorator: str) -> dict[str, type]:
    """Return the policy API classes of a function's parameters, as given by its `sipherd` decorator
    or its annotations.
    """
    arguments = [*function.args.posonlyargs, *function.args.args]
    if decorator:
        pairs = zip(arguments, PARAMETERS_BY_HANDLER_KIND[decorator].values(), strict=False)
        return {parameter.arg: kind for parameter, kind in pairs if kind is not str}
    types: dict[str, type] = {}
    for parameter in (*arguments, *function.args.kwonlyargs):
        annotation = ast.unparse(parameter.annotation).strip("'") if parameter.annotation else ""
        if kind := API_CLASS_BY_ANNOTATION_NAME.get(annotation.removeprefix("sipherd.")):
            types[parameter.arg] = kind
    return types
