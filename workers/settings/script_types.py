"""Reads the members of sipherd's classes from their source code, for the script linter.

Compiled classes expose neither types nor signatures at run time.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Mapping
from functools import cache
from importlib import import_module
from inspect import Parameter, Signature
from typing import Final, NamedTuple

from workers.system.pure_python import ROOT

Function = ast.FunctionDef | ast.AsyncFunctionDef
OURS: Final = ("proxy.", "workers.")
TO_AWAIT: Final = {"Awaitable", "Coroutine"}
KNOWN: Final[dict[str, type]] = {
    each.__name__: each for each in (bool, bytes, dict, float, int, list, str, tuple)
} | {"bint": bool, "double": float, "long": int, "Py_ssize_t": int}
SAME: Final = {  # str and bytes methods that return the same type
    *("lower", "upper", "strip", "lstrip", "rstrip", "replace", "removeprefix", "removesuffix"),
    *("translate", "zfill"),
}
FIELDS: Final = re.compile(r"^    cdef (?:readonly|public) (?:unsigned )?(\w+) ([\w, ]+)", re.M)
CIMPORTED: Final = re.compile(r"^from ([\w.]+) cimport (?:\(([^)]*)\)|(.*))", re.M)
_NONE: Final = Parameter.empty


class Member(NamedTuple):
    """An attribute or method of a class: its result type (None if unknown) and signature."""

    gives: type | None = None
    signature: Signature | None = None
    is_awaited: bool = False  # the result must be awaited


@cache
def members(kind: type) -> dict[str, Member]:
    """Return the attributes and methods of a sipherd class, str or bytes, by name."""
    found: dict[str, Member] = {}
    if kind in (bytes, str):
        changed = {"decode": str, "encode": bytes} | dict.fromkeys(SAME, kind)
        methods = (name for name in dir(kind) if callable(getattr(kind, name)))
        return {name: Member(changed.get(name), Signature()) for name in methods}
    if not kind.__module__.startswith(OURS):
        return found
    for base in reversed(kind.__bases__):
        if base.__module__.startswith(OURS):
            found |= members(base)
    source = ROOT.joinpath(*kind.__module__.split(".")).with_suffix(".py")
    if not source.exists():
        return found
    tree, declared = ast.parse(source.read_bytes()), source.with_suffix(".pxd")
    names = dict(_imported(tree.body))
    if declared.exists():
        text = declared.read_text(encoding="utf-8")
        names |= {
            name.strip(): module
            for module, several, one in CIMPORTED.findall(text)
            for name in (several or one).split(",")
        }
        found |= _fields(text, kind, names)
    for node in tree.body:
        if isinstance(node, ast.ClassDef) and node.name == kind.__name__:
            found |= dict(_written(node, kind, names, found))
    return found


def _imported(body: list[ast.stmt]) -> Iterator[tuple[str, str]]:
    """Yield (name, module) for each name imported with `from ... import`."""
    for node in body:
        if isinstance(node, ast.ImportFrom) and node.module:
            yield from ((each.asname or each.name, node.module) for each in node.names)
        elif isinstance(node, ast.If):  # TYPE_CHECKING
            yield from _imported(node.body)


def _fields(text: str, owner: type, names: Mapping[str, str]) -> dict[str, Member]:
    """Return the public attributes that a .pxd file declares for a class."""
    _, _, body = text.partition(f"cdef class {owner.__name__}")
    return {
        name.strip(): Member(_type(kind, owner, names))
        for kind, several in FIELDS.findall(body.partition("\ncdef class ")[0])
        for name in several.split(",")
    }


def _written(
    definition: ast.ClassDef, owner: type, names: Mapping[str, str], known: Mapping[str, Member]
) -> Iterator[tuple[str, Member]]:
    """Yield the members defined in a class body, including attributes assigned to `self`."""
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                yield name, known.get(name, Member())
    for node in definition.body:
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            yield node.target.id, Member(_annotated(node.annotation, owner, names)[0])
        elif isinstance(node, Function):
            gives, is_awaited = _annotated(node.returns, owner, names)
            if any(
                isinstance(each, ast.Name) and "prop" in each.id for each in node.decorator_list
            ):
                yield node.name, Member(gives)
            else:
                is_awaited |= isinstance(node, ast.AsyncFunctionDef)
                kinds = {
                    each.arg: _annotated(each.annotation, owner, names)[0]
                    for each in (*node.args.args, *node.args.kwonlyargs)
                }
                yield node.name, Member(gives, _signature(node.args, kinds), is_awaited)


def _annotated(
    node: ast.expr | None, owner: type, names: Mapping[str, str]
) -> tuple[type | None, bool]:
    """Return an annotation's type, ignoring `| None`, and whether it is awaitable."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        node = ast.parse(node.value, mode="eval").body
    if isinstance(node, ast.BinOp):
        parts = [each for each in (node.left, node.right) if not isinstance(each, ast.Constant)]
        return _annotated(parts[0], owner, names) if len(parts) == 1 else (None, False)
    if isinstance(node, ast.Subscript) and isinstance(node.value, ast.Name):
        if node.value.id not in TO_AWAIT:
            return _annotated(node.value, owner, names)
        last = node.slice.elts[-1] if isinstance(node.slice, ast.Tuple) else node.slice
        return _annotated(last, owner, names)[0], True
    return (_type(node.id, owner, names) if isinstance(node, ast.Name) else None), False


def _type(name: str, owner: type, names: Mapping[str, str]) -> type | None:
    """Resolve a class name in the module of `owner`. Return None if it is unknown."""
    if name in KNOWN:
        return KNOWN[name]
    module = names.get(name, owner.__module__)
    found = getattr(import_module(module), name, None) if module.startswith(OURS) else None
    return found if isinstance(found, type) else None


def _signature(arguments: ast.arguments, kinds: Mapping[str, type | None]) -> Signature:
    """Build a method's signature without `self`, annotated with the parameter types."""
    places = arguments.posonlyargs + arguments.args
    first = len(places) - len(arguments.defaults)  # index of the first optional parameter
    parameters = [
        Parameter(each.arg, Parameter.POSITIONAL_OR_KEYWORD, default=at if at >= first else _NONE)
        for at, each in enumerate(places)
    ][1:]
    parameters += [
        Parameter(each.arg, Parameter.KEYWORD_ONLY, default=_NONE if default is None else default)
        for each, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    ]
    if arguments.kwarg:
        parameters.append(Parameter(arguments.kwarg.arg, Parameter.VAR_KEYWORD))
    return Signature([each.replace(annotation=kinds.get(each.name)) for each in parameters])
