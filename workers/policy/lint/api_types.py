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

from workers.system.pure_python import SOURCE_ROOT_DIRECTORY

FunctionNode = ast.FunctionDef | ast.AsyncFunctionDef
SIPHERD_MODULE_PREFIXES: Final = ("proxy.", "workers.")
_AWAITABLE_TYPES: Final = {"Awaitable", "Coroutine"}
_BUILTIN_TYPES: Final[dict[str, type]] = {
    each.__name__: each for each in (bool, bytes, dict, float, int, list, str, tuple)
} | {"bint": bool, "double": float, "long": int, "Py_ssize_t": int}
_TYPE_PRESERVING_METHODS: Final = {  # str and bytes methods that return the same type
    *("lower", "upper", "strip", "lstrip", "rstrip", "replace", "removeprefix", "removesuffix"),
    *("translate", "zfill"),
}
_PXD_FIELD_PATTERN: Final = re.compile(r"^    cdef (?:readonly|public) (?:unsigned )?(\w+) ([\w, ]+)", re.M)
_CIMPORT_PATTERN: Final = re.compile(r"^from ([\w.]+) cimport (?:\(([^)]*)\)|(.*))", re.M)
_NO_DEFAULT: Final = Parameter.empty


class AttributeOrMethodTypeInfo(NamedTuple):
    """What the linter knows about an attribute or method of a class.

    `result_type` is the attribute's type or the method's return type, or None if it is unknown.
    Only a method has a `signature`.
    """

    result_type: type | None = None
    signature: Signature | None = None
    is_awaitable: bool = False  # the result must be awaited
    is_read_only: bool = False  # a property without a setter


@cache
def describe_class_members(cls: type) -> dict[str, AttributeOrMethodTypeInfo]:
    """Return the attributes and methods of `cls` by name. The result is empty unless `cls` is
    `str`, `bytes` or one of sipherd's classes.
    """
    members: dict[str, AttributeOrMethodTypeInfo] = {}
    if cls in (bytes, str):
        changed = {"decode": str, "encode": bytes} | dict.fromkeys(_TYPE_PRESERVING_METHODS, cls)
        methods = (name for name in dir(cls) if callable(getattr(cls, name)))
        return {name: AttributeOrMethodTypeInfo(changed.get(name), Signature()) for name in methods}
    if not cls.__module__.startswith(SIPHERD_MODULE_PREFIXES):
        return members
    for base in reversed(cls.__bases__):
        if base.__module__.startswith(SIPHERD_MODULE_PREFIXES):
            members |= describe_class_members(base)
    source = SOURCE_ROOT_DIRECTORY.joinpath(*cls.__module__.split(".")).with_suffix(".py")
    if not source.exists():
        return members
    tree, pxd_path = ast.parse(source.read_bytes()), source.with_suffix(".pxd")
    names = dict(_imported_names(tree.body))
    if pxd_path.exists():
        text = pxd_path.read_text(encoding="utf-8")
        names |= {
            name.strip(): module
            for module, name_list, single_name in _CIMPORT_PATTERN.findall(text)
            for name in (name_list or single_name).split(",")
        }
        members |= _parse_public_fields_from_pxd(text, cls, names)
    for node in tree.body:
        if isinstance(node, ast.ClassDef) and node.name == cls.__name__:
            members |= dict(_members_defined_in_class_body(node, cls, names, members))
    return members


def _imported_names(body: list[ast.stmt]) -> Iterator[tuple[str, str]]:
    """Yield (name, module) for each name imported with `from ... import`."""
    for node in body:
        if isinstance(node, ast.ImportFrom) and node.module:
            yield from ((name.asname or name.name, node.module) for name in node.names)
        elif isinstance(node, ast.If):  # TYPE_CHECKING
            yield from _imported_names(node.body)


def _parse_public_fields_from_pxd(
    text: str, owner: type, names: Mapping[str, str]
) -> dict[str, AttributeOrMethodTypeInfo]:
    """Return the public attributes of the class `owner`, as declared in `text`, a Cython .pxd file.

    `names` maps each imported name to its module, for resolving the attributes' types.
    """
    _, _, body = text.partition(f"cdef class {owner.__name__}")
    return {
        name.strip(): AttributeOrMethodTypeInfo(_find_class_by_name(kind, owner, names))
        for kind, name_list in _PXD_FIELD_PATTERN.findall(body.partition("\ncdef class ")[0])
        for name in name_list.split(",")
    }


def _members_defined_in_class_body(
    definition: ast.ClassDef,
    owner: type,
    names: Mapping[str, str],
    known_members: Mapping[str, AttributeOrMethodTypeInfo],
) -> Iterator[tuple[str, AttributeOrMethodTypeInfo]]:
    """Yield (name, member) for each method, property and attribute that a class body defines,
    including attributes assigned to `self`.

    Args:
        definition: The syntax tree of the class `owner`.
        names: The module from which the class's source file imports each name.
        known_members: The members found so far, which supply the types of attributes assigned to
            `self`.
    """
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                yield name, known_members.get(name, AttributeOrMethodTypeInfo())
    with_setter = {
        node.name
        for node in definition.body
        if isinstance(node, FunctionNode) and f"{node.name}.setter" in map(ast.unparse, node.decorator_list)
    }
    for node in definition.body:
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            yield (node.target.id, AttributeOrMethodTypeInfo(_resolve_annotation(node.annotation, owner, names)[0]))
        elif isinstance(node, FunctionNode):
            result_type, is_awaited = _resolve_annotation(node.returns, owner, names)
            decorators = [ast.unparse(item) for item in node.decorator_list]
            if f"{node.name}.setter" in decorators:
                continue
            if any(isinstance(item, ast.Name) and "prop" in item.id for item in node.decorator_list):
                yield (node.name, AttributeOrMethodTypeInfo(result_type, is_read_only=node.name not in with_setter))
            else:
                is_awaited |= isinstance(node, ast.AsyncFunctionDef)
                kinds = {
                    item.arg: _resolve_annotation(item.annotation, owner, names)[0]
                    for item in (*node.args.args, *node.args.kwonlyargs)
                }
                yield (
                    node.name,
                    AttributeOrMethodTypeInfo(result_type, _build_method_signature(node.args, kinds), is_awaited),
                )


def _resolve_annotation(node: ast.expr | None, owner: type, names: Mapping[str, str]) -> tuple[type | None, bool]:
    """Return the class that a type annotation names, and whether the annotated value is awaitable.

    `| None` is ignored, and for an awaitable the class is that of its result. The class is None if
    it cannot be determined.

    Args:
        owner: The class in whose source code the annotation appears.
        names: The module from which that source file imports each name.
    """
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        node = ast.parse(node.value, mode="eval").body
    if isinstance(node, ast.BinOp):
        parts = [item for item in (node.left, node.right) if not isinstance(item, ast.Constant)]
        return _resolve_annotation(parts[0], owner, names) if len(parts) == 1 else (None, False)
    if isinstance(node, ast.Subscript) and isinstance(node.value, ast.Name):
        if node.value.id not in _AWAITABLE_TYPES:
            return _resolve_annotation(node.value, owner, names)
        last = node.slice.elts[-1] if isinstance(node.slice, ast.Tuple) else node.slice
        return _resolve_annotation(last, owner, names)[0], True
    return (_find_class_by_name(node.id, owner, names) if isinstance(node, ast.Name) else None), False


def _find_class_by_name(name: str, owner: type, names: Mapping[str, str]) -> type | None:
    """Return the class that `name` refers to in the source file of the class `owner`, or None if it is unknown.

    `names` maps each name that the file imports to its module.
    """
    if name in _BUILTIN_TYPES:
        return _BUILTIN_TYPES[name]
    module = names.get(name, owner.__module__)
    resolved = getattr(import_module(module), name, None) if module.startswith(SIPHERD_MODULE_PREFIXES) else None
    return resolved if isinstance(resolved, type) else None


def _build_method_signature(arguments: ast.arguments, parameter_types: Mapping[str, type | None]) -> Signature:
    """Build a method's signature without `self`, annotated with the parameter types."""
    positional = arguments.posonlyargs + arguments.args
    first_optional = len(positional) - len(arguments.defaults)
    parameters = [
        Parameter(
            parameter.arg, Parameter.POSITIONAL_OR_KEYWORD, default=index if index >= first_optional else _NO_DEFAULT
        )
        for index, parameter in enumerate(positional)
    ][1:]
    parameters += [
        Parameter(parameter.arg, Parameter.KEYWORD_ONLY, default=_NO_DEFAULT if default is None else default)
        for parameter, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    ]
    if arguments.kwarg:
        parameters.append(Parameter(arguments.kwarg.arg, Parameter.VAR_KEYWORD))
    return Signature([parameter.replace(annotation=parameter_types.get(parameter.name)) for parameter in parameters])
