"""Generator for the policy API reference.

Signatures and docstrings are parsed from the source files, because compiled classes expose them
differently from pure Python ones.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

from docgen.reference_markdown import code_block, page, paragraph

ROOT = Path(__file__).resolve().parent.parent
SIGNATURE_COLUMNS = 88
INTRODUCTION = """\
This page lists every decorator, class, method and property of the `sipherd` package, which routing
policies import. [The routing policy](../policy.md) explains how they work together."""
SECTION = re.compile(r"([A-Z][a-z]+):\n(.*)", re.DOTALL)
LIST_SECTIONS = {"Args": "Arguments", "Attributes": "Attributes", "Raises": "Raises"}
PRIVATE_BASES = {
    "RequestPbx": "proxy/api/public/request_pbx.py",
    "RequestDialog": "proxy/api/public/request_dialog.py",
    "RequestLookup": "proxy/api/public/request_lookup.py",
    "RequestEditor": "proxy/api/public/request_editor.py",
    "RequestFields": "proxy/api/public/request_fields.py",
}
PLAIN_FUNCTIONS = ("normalize_number", "parse_number", "service_settings")
SPECIAL_METHODS = {"__getitem__", "__setitem__", "__delitem__", "__contains__", "__iter__"}


def render_policy_api() -> str:
    """Render docs/reference/policy-api.md."""
    exported = dict(_exports("sipherd/policy_api.py"))
    blocks = [INTRODUCTION, "## Decorators"]
    functions = {name: nodes for name, nodes in exported.items() if isinstance(nodes[-1], ast.FunctionDef)}
    for name in sorted(functions, key=lambda name: name in PLAIN_FUNCTIONS):
        if name == PLAIN_FUNCTIONS[0]:
            blocks.append("## Functions")
        blocks += _function(f"sipherd.{name}", functions[name])
    exported |= _exports("sipherd/testing/__init__.py")
    classes = {name: n[-1] for name, n in exported.items() if isinstance(n[-1], ast.ClassDef)}
    testing = dict(_exports("sipherd/testing/__init__.py"))
    order = sorted(classes, key=lambda name: (name in testing, name != "Request", name))
    for name in order:
        module = "sipherd.testing" if name in testing else "sipherd"
        blocks += _class(module, classes[name], set(classes))
    return page("Policy API reference", blocks)


def _exports(file: str) -> Iterator[tuple[str, list[ast.stmt]]]:
    """Yield each function and class that a public module imports, with its definitions."""
    for node in ast.parse((ROOT / file).read_text()).body:
        if isinstance(node, ast.ImportFrom) and node.module:
            source = ROOT / f"{node.module.replace('.', '/')}.py"
            defined = _group_by_name(ast.parse(source.read_text()).body)
            for alias in node.names:
                if alias.name in defined:
                    yield alias.name, [_with_inherited(each) for each in defined[alias.name]]


def _with_inherited(node: ast.stmt) -> ast.stmt:
    """Return a class with the members of those base classes that are not public themselves."""
    while isinstance(node, ast.ClassDef) and node.bases:
        file = PRIVATE_BASES.get(ast.unparse(node.bases[0]))
        if file is None:
            break
        (base,) = (each for each in ast.parse((ROOT / file).read_text()).body if isinstance(each, ast.ClassDef))
        node.body[1:1] = base.body[1:]  # after the docstring
        node.bases = base.bases
    return node


def _group_by_name(body: list[ast.stmt]) -> dict[str, list[ast.stmt]]:
    """Group definitions by name: overloads and property setters share one."""
    found: dict[str, list[ast.stmt]] = {}
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            found.setdefault(node.name, []).append(node)
    return found


def _class(module: str, node: ast.ClassDef, public: set[str]) -> Iterator[str]:
    """Yield the blocks that describe a class and its public members."""
    yield f"## `{module}.{node.name}`"
    yield from _docstring(ast.get_docstring(node) or "")
    for base in map(ast.unparse, node.bases):
        if base in public:
            yield f"It also has all members of [`{base}`](#sipherd{base.lower()})."
    if fields := list(_fields(node)):
        yield code_block("\n".join(fields), "python")
    for name, nodes in _group_by_name(node.body).items():
        is_documented = any(map(_get_docstring, nodes))
        if name == "__init__" and is_documented:
            yield from _function(node.name, nodes)
        elif not name.startswith("_") or (name in SPECIAL_METHODS and is_documented):
            yield from _function(f"{node.name}.{name}", nodes)


def _fields(node: ast.ClassDef) -> Iterator[str]:
    """Yield the public fields of a record, or the members of an enumeration."""
    for member in node.body:
        if isinstance(member, ast.AnnAssign):
            text = f"{ast.unparse(member.target)}: {ast.unparse(member.annotation)}"
        elif isinstance(member, ast.Assign):
            text = ast.unparse(member)
        else:
            continue
        if not text.startswith("_"):
            yield text


def _get_docstring(node: ast.stmt) -> str:
    assert isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    return ast.get_docstring(node) or ""


def _function(title: str, nodes: list[ast.stmt]) -> Iterator[str]:
    """Yield the blocks that describe a function, method or property."""
    functions = [n for n in nodes if isinstance(n, ast.FunctionDef | ast.AsyncFunctionDef)]
    name = title.rpartition(".")[2]
    first = functions[0]
    if _has_decorator(first, "property"):
        access = "read and write" if len(functions) > 1 else "read-only"
        signature = f"{name}: {ast.unparse(first.returns or ast.Name('Any'))}  # {access}"
    else:
        shown = [each for each in functions if _has_decorator(each, "overload")] or functions
        signature = "\n".join(_signature(name, each) for each in shown)
    yield f"### `{title}`"
    yield code_block(signature, "python")
    yield from _docstring(next(filter(None, map(_get_docstring, nodes)), ""))


def _has_decorator(node: ast.FunctionDef | ast.AsyncFunctionDef, name: str) -> bool:
    return name in map(ast.unparse, node.decorator_list)


def _signature(name: str, node: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    """Format a signature without `self`, with one parameter per line if it is long."""
    parameters = [each for each in _parameters(node.args) if each not in {"self", "cls"}]
    start = f"{'async ' if isinstance(node, ast.AsyncFunctionDef) else ''}{name}("
    has_result = node.returns and node.name != "__init__"
    end = f") -> {ast.unparse(node.returns)}" if node.returns and has_result else ")"
    line = start + ", ".join(parameters) + end
    if len(line) <= SIGNATURE_COLUMNS:
        return line
    return "\n".join([start, *(f"    {each}," for each in parameters), end])


def _parameters(args: ast.arguments) -> Iterator[str]:
    """Yield each parameter with its type and default, and the `/` and `*` separators."""

    def describe(arg: ast.arg, default: ast.expr | None) -> str:
        return ast.unparse(arg) + (f" = {ast.unparse(default)}" if default else "")

    positional = [*args.posonlyargs, *args.args]
    defaults = [None] * (len(positional) - len(args.defaults)) + args.defaults
    for count, (arg, default) in enumerate(zip(positional, defaults, strict=True), 1):
        yield describe(arg, default)
        if count == len(args.posonlyargs):
            yield "/"
    if args.vararg or args.kwonlyargs:
        yield f"*{ast.unparse(args.vararg) if args.vararg else ''}"
    yield from map(describe, args.kwonlyargs, args.kw_defaults)
    if args.kwarg:
        yield f"**{ast.unparse(args.kwarg)}"


def _docstring(text: str) -> Iterator[str]:
    """Convert a Google-style docstring to Markdown blocks."""
    for block in re.split(r"\n\n(?=\S)", inspect.cleandoc(text)):
        if block.startswith("- "):
            yield "\n".join(paragraph(item, "- ") for item in block.removeprefix("- ").split("\n- "))
            continue
        section = SECTION.fullmatch(block)
        if section is None:
            yield paragraph(block)
            continue
        title, body = section[1], textwrap.dedent(section[2])
        if title.startswith("Example"):
            yield "Example:"
            yield code_block(body, "python")
        elif title in LIST_SECTIONS:
            items = (item.partition(":") for item in re.split(r"\n(?=\S)", body))
            yield f"{LIST_SECTIONS[title]}:"
            yield "\n".join(paragraph(f"`{name}`:{about}", "- ") for name, _, about in items)
        else:
            yield paragraph(f"{title}: {body}")
