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


class ValueSet(NamedTuple):
    """The values that an expression can have."""

    types: tuple[type, ...]
    is_optional: bool = False  # it can also be None
    literals: tuple[object, ...] = ()  # all its values, if they are few
    bounds: tuple[int, int] | None = None  # the lowest and the highest number
    element: ValueSet | None = None  # the items of a list or tuple, or the values of a mapping

    @property
    def only_type(self) -> type | None:
        """The class of all values but None; None if there are several."""
        return self.types[0] if len(self.types) == 1 else None

    @property
    def is_sequence(self) -> bool:
        """True for a list or a tuple."""
        return self.only_type in (list, tuple)


# What the annotations of the policy API cannot say: the range of a number, by the name of its class and property.
BOUNDS_BY_MEMBER: Final = {
    "RequestFields.source_group": (0, 2**32 - 1),
    "RequestFields.max_forwards": (0, 2**32 - 1),
    "Uri.port": (1, 65_535),
    "Snapshot.via_port": (1, 65_535),
    "Target.q": (0, 1),
    "Budget.tenant_daily_cents": (0, 2**63 - 1),
    "Budget.max_cents_per_minute": (0, 2**63 - 1),
}
_ELEMENT_BY_MAPPING_NAME: Final = {"Headers": ValueSet((str,)), "Table": ValueSet((str, int))}


class AttributeOrMethodTypeInfo(NamedTuple):
    """What the linter knows about an attribute or method of a class.

    `result` has the attribute's values or the method's results, or is None if they are unknown.
    Only a method has a `signature`, whose annotations are a `ValueSet` or None.
    """

    result: ValueSet | None = None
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
        return {name: AttributeOrMethodTypeInfo(_values_of(changed.get(name)), Signature()) for name in methods}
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
        name.strip(): AttributeOrMethodTypeInfo(_values_of(_find_class_by_name(kind, owner, names)))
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
            result = _resolve_annotation(node.annotation, owner, names)[0]
            bounds = BOUNDS_BY_MEMBER.get(f"{owner.__name__}.{node.target.id}")
            yield node.target.id, AttributeOrMethodTypeInfo(result and result._replace(bounds=bounds))
        elif isinstance(node, FunctionNode):
            result, is_awaited = _resolve_annotation(node.returns, owner, names)
            result = result and result._replace(bounds=BOUNDS_BY_MEMBER.get(f"{owner.__name__}.{node.name}"))
            decorators = [ast.unparse(item) for item in node.decorator_list]
            if f"{node.name}.setter" in decorators:
                continue
            if any(isinstance(item, ast.Name) and "prop" in item.id for item in node.decorator_list):
                yield (node.name, AttributeOrMethodTypeInfo(result, is_read_only=node.name not in with_setter))
            else:
                is_awaited |= isinstance(node, ast.AsyncFunctionDef)
                kinds = {
                    item.arg: _resolve_annotation(item.annotation, owner, names)[0]
                    for item in (*node.args.args, *node.args.kwonlyargs)
                }
                yield (
                    node.name,
                    AttributeOrMethodTypeInfo(result, _build_method_signature(node.args, kinds), is_awaited),
                )


def _resolve_annotation(node: ast.expr | None, owner: type, names: Mapping[str, str]) -> tuple[ValueSet | None, bool]:
    """Return the values that a type annotation allows, and whether the annotated value is awaitable.

    For an awaitable, the values are those of its result. They are None if they cannot be determined.

    Args:
        owner: The class in whose source code the annotation appears.
        names: The module from which that source file imports each name.
    """
    match node:
        case ast.Constant(value=str(text)):
            return _resolve_annotation(ast.parse(text, mode="eval").body, owner, names)
        case ast.BinOp(left=left, right=ast.Constant(value=None)):
            values, is_awaitable = _resolve_annotation(left, owner, names)
            return values and values._replace(is_optional=True), is_awaitable
        case ast.BinOp(left=left, right=right):
            first, second = (_resolve_annotation(part, owner, names)[0] for part in (left, right))
            return first and second and ValueSet(first.types + second.types), False
        case ast.Subscript(value=ast.Name(id=name) as generic, slice=inner):
            arguments = inner.elts if isinstance(inner, ast.Tuple) else [inner]
            if name == "Literal":
                literals = tuple(map(ast.literal_eval, arguments))
                return ValueSet((type(literals[0]),), literals=literals), False
            is_uniform = name != "tuple" or ast.unparse(arguments[-1]) == "..."
            element = _resolve_annotation(arguments[0 if name == "tuple" else -1], owner, names)[0]
            if name in _AWAITABLE_TYPES:
                return element, True
            values = _resolve_annotation(generic, owner, names)[0]
            return values and values._replace(element=element if is_uniform else None), False
        case ast.Name(id=name):
            return _values_of(_find_class_by_name(name, owner, names)), False
    return None, False


def _values_of(kind: type | None) -> ValueSet | None:
    return None if kind is None else ValueSet((kind,), element=_ELEMENT_BY_MAPPING_NAME.get(kind.__name__))


def _find_class_by_name(name: str, owner: type, names: Mapping[str, str]) -> type | None:
    """Return the class that `name` refers to in the source file of the class `owner`, or None if it is unknown.

    `names` maps each name that the file imports to its module.
    """
    if name in _BUILTIN_TYPES:
        return _BUILTIN_TYPES[name]
    module = names.get(name, owner.__module__)
    resolved = getattr(import_module(module), name, None) if module.startswith(SIPHERD_MODULE_PREFIXES) else None
    return resolved if isinstance(resolved, type) else None


def _build_method_signature(arguments: ast.arguments, parameter_types: Mapping[str, ValueSet | None]) -> Signature:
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
