"""Who calls what in a routing script, and in the modules of its own that it imports.

Names are looked up in what the script has become by running, so what is known is known for certain;
of everything else nothing is said.
"""

from __future__ import annotations

import ast
import builtins
import inspect
from collections.abc import Iterator
from pathlib import Path
from types import FunctionType
from typing import Final, NamedTuple

from proxy.api.server import Server
from proxy.core.reply import Reply
from proxy.routing.request import Request
from workers.settings.policy_script import Script, source_of
from workers.settings.script_modules import modules_of
from workers.settings.script_types import Function, Member, members

HANDLERS: Final = {
    "on_request": (Request,),
    "on_reply": (Request, Reply),
    "find_password": (Server, bytes, bytes),
}
NAMES: Final = {"find_password": "server, name, realm"}  # where the kinds do not tell
KINDS: Final = {each.__name__: each for each in (Server, Request, Reply)}


class Text(NamedTuple):
    """A file, read, and what its names mean."""

    path: Path
    tree: ast.Module
    names: dict[str, object]


class ScriptCalls:
    """A script and its modules; `calls` are all calls in them, `kinds` what parameters hold."""

    def __init__(self, script: Script, path: Path) -> None:
        self.texts = [Text(path, ast.parse(source_of(path)), script.namespace)]
        for file, names in modules_of(script.namespace).items():
            self.texts.append(Text(file, ast.parse(source_of(file)), names))
        self._parents: dict[ast.AST, ast.AST] = {}
        self._homes: dict[ast.AST, Text] = {}
        self._functions: dict[tuple[str, int], Function] = {}
        self._inner: dict[tuple[ast.AST, str], Function] = {}  # within others
        self._own: dict[ast.AST, set[str]] = {}  # the parameters and variables of each function
        self._set: dict[ast.AST, set[str]] = {}  # those of them that are assigned to
        self._given: dict[ast.AST, dict[str, list[ast.expr | None]]] = {}  # and to what; None: ?
        self._types: dict[ast.AST, type | None] = {}
        self.kinds: dict[ast.AST, dict[str, type]] = {}
        self.calls: list[ast.Call] = []
        self.uses: dict[tuple[ast.AST, str], list[ast.Name]] = {}  # of each function's variables
        self.generators: set[ast.AST | None] = set()
        self.last_await: dict[ast.AST, int] = {}  # the line, in each function
        for text in self.texts:
            self._homes[text.tree] = text
            for node in ast.walk(text.tree):
                self._parents.update((child, node) for child in ast.iter_child_nodes(node))
            for node in ast.walk(text.tree):
                self._enter(node, text)
            for node in ast.walk(text.tree):
                if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
                    self.uses.setdefault((self.owner(node), node.id), []).append(node)
                elif isinstance(node, ast.Yield):
                    self.generators.add(self.function_around(node))
                elif isinstance(node, ast.Await):
                    for function in self.scopes(node):
                        last = max(node.lineno, self.last_await.get(function, 0))
                        self.last_await[function] = last
                elif isinstance(node, ast.Global | ast.Nonlocal):
                    self._own.get(self.function_around(node), set()).difference_update(node.names)
                    for function in self.scopes(node):
                        self._set.setdefault(function, set()).update(node.names)
                        self._given.get(function, {}).update({each: [] for each in node.names})
        inside: dict[ast.AST, list[ast.Call]] = {}
        for call in self.calls:
            for scope in self.scopes(call):
                inside.setdefault(scope, []).append(call)
        waiting = [*self.calls]
        while waiting:
            if told := self._pass_on(waiting.pop()):
                waiting += inside.get(told, ())

    def _enter(self, node: ast.AST, text: Text) -> None:
        if isinstance(node, ast.Call):
            self.calls.append(node)
        elif isinstance(node, Function):
            first = min([node.lineno, *(each.lineno for each in node.decorator_list)])
            self._functions[str(text.path), first] = node
            is_handler = text is self.texts[0] and node in text.tree.body
            self.kinds[node] = declared(node, is_handler)
            around = self.function_around(node)
            self._own.setdefault(around, set()).add(node.name)
            self._inner.setdefault((around, node.name), node)
        elif isinstance(node, ast.arg):
            self._own.setdefault(next(self.scopes(node)), set()).add(node.arg)
            self._give(node, node.arg)
        elif isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
            function = self.function_around(node)
            self._own.setdefault(function, set()).add(node.id)
            self._set.setdefault(function, set()).add(node.id)
            above = self._parents[node]
            whole = above if isinstance(above, ast.Assign | ast.AnnAssign | ast.NamedExpr) else None
            self._give(node, node.id, None if whole is None else whole.value)
        elif isinstance(name := getattr(node, "name", None), str):  # of `except` and `case`
            self._give(node, name)

    def _give(self, node: ast.AST, name: str, value: ast.expr | None = None) -> None:
        """A variable of the function around a node gets a value."""
        self._given.setdefault(self.function_around(node), {}).setdefault(name, []).append(value)

    def parent(self, node: ast.AST) -> ast.AST | None:
        """What a node is a part of."""
        return self._parents.get(node)

    def around(self, node: ast.AST) -> Iterator[ast.AST]:
        """Everything that a node is a part of, from inside."""
        above = self._parents.get(node)
        while above is not None:
            yield above
            above = self._parents.get(above)

    def home(self, node: ast.AST) -> Text:
        """The file in which a node stands."""
        return self._homes[[node, *self.around(node)][-1]]

    def scopes(self, node: ast.AST) -> Iterator[ast.AST]:
        """The functions in which a node stands, from inside, then the module."""
        scopes = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.Module)
        return (each for each in self.around(node) if isinstance(each, scopes))

    def function_around(self, node: ast.AST) -> ast.AST:
        """The function in which a node stands; at the top level the module."""
        return next(each for each in self.scopes(node) if not isinstance(each, ast.Lambda))

    def owner(self, name: ast.Name) -> ast.AST:
        """The function whose variable a name is, or the module."""
        *functions, module = self.scopes(name)
        return next((each for each in functions if name.id in self._own.get(each, ())), module)

    def kind(self, node: ast.expr) -> type | None:
        """Server, Request or Reply, where a name surely stands for one."""
        if not isinstance(node, ast.Name):
            return None
        owner = self.owner(node)
        changes = node.id in self._set.get(owner, ())  # then it may mean something else
        return None if changes else self.kinds.get(owner, {}).get(node.id)

    def type_of(self, node: ast.expr) -> type | None:
        """What an expression within a handler surely gives, be it one of our classes or text.

        None besides may be what it gives.
        """
        if node not in self._types:
            self._types[node] = None  # of a variable that is made from itself
            self._types[node] = self._find_type(node)
        return self._types[node]

    def _find_type(self, node: ast.expr) -> type | None:
        if isinstance(node, ast.Name):
            given = self._given.get(self.owner(node), {}).get(node.id, [])
            value = given[0] if len(given) == 1 else None
            return self.kind(node) or (None if value is None else self.type_of(value))
        if isinstance(node, ast.NamedExpr):
            return self.type_of(node.value)
        if isinstance(node, ast.Subscript) and (whole := self.type_of(node.value)) in (bytes, str):
            return int if whole is bytes and not isinstance(node.slice, ast.Slice) else whole
        is_awaited = isinstance(node, ast.Await)
        call = node.value if isinstance(node, ast.Await) else node
        member = self.member(call.func if isinstance(call, ast.Call) else call)
        if member is None or isinstance(call, ast.Call) == (member.signature is None):
            return None
        is_outcome = hasattr(member.gives, "__await__")  # which gives itself
        return member.gives if is_awaited == member.is_awaited or is_outcome else None

    def member(self, node: ast.expr) -> Member | None:
        """What is known of an attribute of one of our classes."""
        if not isinstance(node, ast.Attribute) or (owner := self.type_of(node.value)) is None:
            return None
        return members(owner).get(node.attr)

    def meaning(self, node: ast.expr) -> object:
        """What an expression stands for, if it is known without running it; else None."""
        if isinstance(node, ast.Constant):
            return node.value
        if isinstance(node, ast.Name):
            owner = self.owner(node)
            if not isinstance(owner, ast.Module):
                return self._within(owner, node.id)
            return self.home(node).names.get(node.id, getattr(builtins, node.id, None))
        if isinstance(node, ast.Attribute):
            base = self.meaning(node.value)
            found = None if base is None else inspect.getattr_static(base, node.attr, None)
            return found.__func__ if isinstance(found, staticmethod | classmethod) else found
        return None

    def _within(self, function: ast.AST, name: str) -> object:
        """A function inside a function; for the `self` of a method its class."""
        if inner := self._inner.get((function, name)):
            return inner
        above = self._parents[function]
        if name == "self" and isinstance(above, ast.ClassDef):
            return self.home(function).names.get(above.name)
        return None

    def called(self, call: ast.Call) -> Function | None:
        """The function of these files that a call runs."""
        meaning = self.meaning(call.func)
        if isinstance(meaning, FunctionType):
            code = meaning.__code__
            return self._functions.get((code.co_filename, code.co_firstlineno))
        return meaning if isinstance(meaning, Function) else None

    def _pass_on(self, call: ast.Call) -> ast.AST | None:
        """The function that gets a request or a reply from this call; None: that was known."""
        given = [(place, self.kind(each)) for place, each in enumerate(call.args)]
        named = [(each.arg, self.kind(each.value)) for each in call.keywords if each.arg]
        if not any(kind for _, kind in (*given, *named)):
            return None
        function = self.called(call)
        if function is None or any(isinstance(each, ast.Starred) for each in call.args):
            return None
        takes = [each.arg for each in function.args.posonlyargs + function.args.args]
        if self._is_bound(call.func, function):
            takes = takes[1:]
        known, news = self.kinds[function], False
        for name, kind in [(takes[at], kind) for at, kind in given if at < len(takes)] + named:
            if kind is not None and name not in known:
                known[name], news = kind, True
        return function if news else None

    def _is_bound(self, called: ast.expr, function: Function) -> bool:
        """Whether Python fills the first parameter itself, with an object or its class."""
        marks = set(map(ast.unparse, function.decorator_list))
        is_method = (
            isinstance(self._parents[function], ast.ClassDef) and "staticmethod" not in marks
        )
        if not is_method or not isinstance(called, ast.Attribute):
            return False
        is_class = isinstance(self.meaning(called.value), type)
        return "classmethod" in marks or not is_class or ast.unparse(called.value) == "self"


def is_every(decorator: ast.expr) -> bool:
    """Whether it has a function run by the clock."""
    return isinstance(decorator, ast.Call) and ast.unparse(decorator.func).endswith("every")


def declared(function: Function, is_top: bool) -> dict[str, type]:
    """The parameters that are requests or replies: by place in a handler, or as annotated."""
    arguments = [*function.args.posonlyargs, *function.args.args]
    if is_top and function.name in HANDLERS:
        kinds = HANDLERS[function.name]
        given = zip(arguments, kinds, strict=False)
        return {each.arg: kind for each, kind in given if kind is not bytes}
    if any(map(is_every, function.decorator_list)):
        return {each.arg: Server for each in arguments[:1]}
    found: dict[str, type] = {}
    for each in (*arguments, *function.args.kwonlyargs):
        name = getattr(each.annotation, "id", getattr(each.annotation, "value", None))
        if isinstance(name, str) and name in KINDS:
            found[each.arg] = KINDS[name]
    return found
