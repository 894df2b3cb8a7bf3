"""Finds in the sources what Cython cannot know, because it translates one module at a time.

That is the value of each integer constant, and the methods that no compiled subclass overrides. The
sources are parsed and not imported, because the build environment lacks sipherd's dependencies.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

CONSTANT_NAME = re.compile(r"_?[A-Z][A-Z0-9_]+")
# A module that imports nothing else has the same values on every machine, and can be executed.
PORTABLE_IMPORTS = {"__future__", "enum", "typing"}
PURE_BUILTINS = {function.__name__: function for function in (int, len, max, min, ord)}
PYX_IMPORT = re.compile(r"(?m)^from ([\w.]+) c?import (\([^)]*\)|.*)")
PYX_CLASS = re.compile(r"(?m)^cdef (class .*:)((?:\n(?: .*)?)*)")
PYX_METHOD = re.compile(r"(?m)^    c?p?def [^(\n]*\b(\w+)\(")
PYX_CONSTANT = re.compile(rf"(?m)^cdef [\w ]+ ({CONSTANT_NAME.pattern} = .*[^(\n])$")
SUBCLASS_DECLARATION = re.compile(r"(?m)^cdef class (\w+)\(")


class ClassName(NamedTuple):
    """A class of one of sipherd's modules."""

    module: str
    name: str


class DirectMethod(NamedTuple):
    """A method that has one implementation for all instances of `owner`: that of `definer`."""

    owner: ClassName
    name: str
    definer: ClassName


class Module:
    """The top-level names of one source file. Constants are its attributes and its items.

    A name that is bound more than once, or by anything but a simple expression, counts as unknown.
    """

    def __init__(self, project: Project, name: str, path: Path) -> None:
        self._project, self._name, self._path = project, name, path
        text = path.read_text(encoding="utf-8")
        self.is_pyx = path.suffix == ".pyx"
        self._tree = ast.parse(_pyx_outline(text) if self.is_pyx else text)
        self._bindings: dict[str, list[ast.stmt]] = defaultdict(list)
        for statement in _statements(self._tree.body):
            for bound_name in _bound_names(statement):
                self._bindings[bound_name].append(statement)
        for names in re.findall(r"  global (.*)", text):
            for bound_name in names.split(", "):
                self._bindings[bound_name] = []

    def __getitem__(self, name: str) -> Any:
        """Return the value of a top-level name; raise KeyError if it is unknown."""
        if name not in self._bindings:
            return PURE_BUILTINS[name]
        if self._executed_namespace is not None:
            return self._executed_namespace[name]
        match self._bindings[name]:
            case [ast.ImportFrom(module=str(source), names=aliases)]:
                return self._project.imported_value(source, _original_name(aliases, name))
            case [ast.Assign(targets=[target], value=value) | ast.AnnAssign(target, value=value)]:
                code = compile(ast.Expression(value or ast.Constant(None)), self._path, "eval")
                result = eval(code, {"__builtins__": {}}, self)  # type: ignore[arg-type]
                if isinstance(target, ast.Tuple):
                    result = list(result)[list(_target_names(target)).index(name)]
                # other types may be mutated later
                if isinstance(result, int | bytes | str | tuple):
                    return result
        raise KeyError(name)

    def __getattr__(self, name: str) -> Any:
        return self[name]

    @cached_property
    def _executed_namespace(self) -> dict[str, Any] | None:
        """The module's values if it imports only `PORTABLE_IMPORTS`, otherwise None."""
        for statement in _statements(self._tree.body):
            is_portable = getattr(statement, "module", None) in PORTABLE_IMPORTS
            if isinstance(statement, ast.Import | ast.ImportFrom) and not is_portable:
                return None
        namespace: dict[str, Any] = {"__name__": self._name}
        exec(compile(self._tree, self._path, "exec"), namespace)
        return namespace

    def integer_constants(self) -> dict[str, int]:
        """Return the upper-case names whose values are known integers."""
        constants = {}
        for name in filter(CONSTANT_NAME.fullmatch, list(self._bindings)):
            try:
                value = self[name]
            except (KeyError, NameError, TypeError):  # it depends on something unknown
                continue
            if isinstance(value, int) and self._bindings[name]:
                constants[name] = int(value)
        return constants

    def class_definitions(self) -> list[ast.ClassDef]:
        """Return the module's classes."""
        statements = _statements(self._tree.body)
        return [statement for statement in statements if isinstance(statement, ast.ClassDef)]

    def declared_subclasses(self) -> list[str]:
        """Return the names of the classes that the .pxd or .pyx file declares with a base class."""
        paths = filter(Path.exists, map(self._path.with_suffix, (".pxd", ".pyx")))
        return SUBCLASS_DECLARATION.findall("".join(path.read_text("utf-8") for path in paths))

    def resolve_class(self, name: str) -> ClassName | None:
        """Return the class that a name in this module refers to; None unless it is sipherd's."""
        for statement in self._bindings.get(name, ()):
            if isinstance(statement, ast.ClassDef):
                return ClassName(self._name, name)
            if isinstance(statement, ast.ImportFrom):
                source = self._project.find_module(statement.module or "")
                if source is not None:
                    return source.resolve_class(_original_name(statement.names, name))
        return None


class Project:
    """The sources below the current directory; `compiled_modules` names those that are compiled."""

    def __init__(self, compiled_modules: Iterable[str]) -> None:
        self._modules: dict[str, Module | None] = {}
        self._compiled_modules = sorted(compiled_modules)

    def find_module(self, name: str) -> Module | None:
        """Return a module by its dotted name; None if it is not one of the project's."""
        if name not in self._modules:
            stem = name.replace(".", "/")
            paths = (Path(stem + suffix) for suffix in (".pyx", ".py", "/__init__.py"))
            path = next(filter(Path.exists, paths), None)
            self._modules[name] = None if path is None else Module(self, name, path)
        return self._modules[name]

    def imported_value(self, source: str, name: str) -> Any:
        """Return what `from source import name` gives; raise KeyError if that is unknown."""
        submodule, module = self.find_module(f"{source}.{name}"), self.find_module(source)
        if submodule is not None:
            return submodule
        if module is None:
            raise KeyError(name)
        return module[name]

    @cached_property
    def direct_methods(self) -> list[DirectMethod]:
        """For each compiled class, its own and inherited methods that no subclass overrides.

        Subclasses in interpreted modules do not matter: a `cpdef` method looks for their overrides
        itself. Methods in .pyx files are left out, because they may be inline.
        """
        parents: dict[ClassName, ClassName | None] = {}
        methods: dict[ClassName, set[str]] = {}
        pyx_modules = set()
        for name in self._compiled_modules:
            module = self.find_module(name)
            assert module is not None
            if module.is_pyx:
                pyx_modules.add(name)
            for node in module.class_definitions():
                # only the first base can be compiled
                base = ast.unparse(node.bases[0]) if node.bases else ""
                parents[ClassName(name, node.name)] = module.resolve_class(base)
                methods[ClassName(name, node.name)] = {
                    item.name for item in _statements(node.body) if isinstance(item, ast.FunctionDef)
                }
            for subclass in module.declared_subclasses():
                if parents.get(ClassName(name, subclass)) is None:
                    raise SystemExit(f"{name}: the base class of {subclass} cannot be determined")
        overridden: dict[ClassName, set[str]] = defaultdict(set)
        for owner in parents:
            for ancestor in _lineage(owner, parents)[1:]:
                overridden[ancestor] |= methods[owner]
        direct = []
        for owner in parents:
            lineage = reversed(_lineage(owner, parents))
            definers = {name: ancestor for ancestor in lineage for name in methods[ancestor]}
            names = definers.keys() - overridden[owner]
            direct += [DirectMethod(owner, name, definers[name]) for name in sorted(names)]
        return [method for method in direct if method.definer.module not in pyx_modules]


def _pyx_outline(text: str) -> str:
    """Return Python source with the imports, constants, classes and method names of a .pyx file."""
    lines = [f"from {source} import {names}" for source, names in PYX_IMPORT.findall(text)]
    for header, body in PYX_CLASS.findall(text):
        lines += [header, " pass", *(f" def {name}(): pass" for name in PYX_METHOD.findall(body))]
    return "\n".join(lines + PYX_CONSTANT.findall(text))


def _lineage(owner: ClassName, parents: dict[ClassName, ClassName | None]) -> list[ClassName]:
    """Return a class and its compiled ancestors, the nearest first."""
    parent = parents[owner]
    return [owner, *(_lineage(parent, parents) if parent and parent in parents else ())]


def _statements(body: Iterable[ast.AST]) -> Iterator[ast.stmt]:
    """Yield the statements of a module or class, including those in `if`, `for` and `try`."""
    for node in body:
        if isinstance(node, ast.stmt):
            yield node
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef | ast.expr):
            yield from _statements(ast.iter_child_nodes(node))


def _bound_names(statement: ast.stmt) -> list[str]:
    """Return the names that a statement itself binds."""
    match statement:
        case ast.Import(aliases) | ast.ImportFrom(names=aliases):
            return [alias.asname or alias.name for alias in aliases]
        case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
            return [name]
        case ast.Assign(targets):
            return [name for target in targets for name in _target_names(target)]
        case ast.AnnAssign(target) | ast.AugAssign(target) | ast.For(target):
            return list(_target_names(target))
    return []


def _target_names(target: ast.expr) -> Iterator[str]:
    return (node.id for node in ast.walk(target) if isinstance(node, ast.Name))


def _original_name(aliases: list[ast.alias], name: str) -> str:
    """Return the name in the source module of what an import statement binds to `name`."""
    return next(alias.name for alias in aliases if (alias.asname or alias.name) == name)
