"""Finds the local modules that a routing script imports and the names that they use."""

from __future__ import annotations

import dis
import inspect
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from types import CodeType, ModuleType
from typing import Final

SIPHERD_PACKAGES: Final = {"proxy", "sipherd", "workers"}
LIBRARY_DIRECTORY_NAME: Final = "site-packages"  # next to the routing script
PYTHON_LIBRARY_DIRECTORIES: Final = [Path(sysconfig.get_path(name)) for name in ("stdlib", "purelib", "platlib")]


def collect_identifiers_used_by_script(
    files: Iterable[CodeType], local_modules: Iterable[dict[str, object]]
) -> frozenset[str]:
    """Return all names and attributes used by a policy's compiled files and by its local modules' functions."""
    codes = [*files]
    for names in local_modules:
        local_objects = [item for item in names.values() if defining_module_name(item) == names["__name__"]]
        classes = [item for item in local_objects if isinstance(item, type)]
        for values in (names, *map(vars, classes)):
            codes += _function_code_objects(values.values())
    return frozenset(name for code in codes for item in walk_code_objects(code) for name in item.co_names)


def collect_first_arguments(files: Iterable[CodeType], method: str) -> frozenset[str]:
    """Return the string literals with which a policy's compiled files call a method as its first argument."""
    codes = [item for code in files for item in walk_code_objects(code) if method in item.co_names]
    literals = set()
    for code in codes:
        instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
        for load, argument in pairwise(instructions):
            is_method = load.opname in ("LOAD_METHOD", "LOAD_ATTR") and load.argval == method
            if is_method and argument.opname == "LOAD_CONST" and isinstance(argument.argval, str):
                literals.add(argument.argval)
    return frozenset(literals)


def find_instruction_line(code: CodeType, opname: str, argument: str) -> int:
    """Return the first line at which a compiled file has an instruction such as STORE_NAME; 1 if it has none."""
    instructions = (each for item in walk_code_objects(code) for each in dis.get_instructions(item))
    matches = (each.positions for each in instructions if (each.opname, each.argval) == (opname, argument))
    return min((positions.lineno for positions in matches if positions and positions.lineno), default=1)


def _function_code_objects(values: Iterable[object]) -> Iterator[CodeType]:
    """Yield the code of the functions in `values` and of the functions that they wrap."""
    pending, seen = [*values], set()
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if inspect.isfunction(value):
            yield value.__code__
            # a decorator keeps the wrapped function in its closure
            for cell in value.__closure__ or ():
                with suppress(ValueError):  # the cell is empty
                    pending.append(cell.cell_contents)
        if isinstance(value, staticmethod | classmethod):
            pending.append(value.__func__)
        elif callable(value) and (wrapped := inspect.getattr_static(value, "__wrapped__", None)):
            pending.append(wrapped)


def walk_code_objects(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object and those of all functions and classes nested in it."""
    yield code
    for co_const in code.co_consts:
        if isinstance(co_const, CodeType):
            yield from walk_code_objects(co_const)


def find_local_modules(names: dict[str, object], imported: Iterable[ModuleType]) -> dict[Path, dict[str, object]]:
    """Return the namespaces of a script's local modules, by file path.

    These are the `imported` ones next to the script, and any others that its variables lead to.
    The standard library, installed packages and sipherd itself are excluded.
    """
    namespaces: dict[Path, dict[str, object]] = {}
    seen: set[str] = set()
    pending: list[dict[str, object]] = [{module.__name__: module for module in imported}, names]
    while pending:
        for value in pending.pop().values():
            name = value.__name__ if isinstance(value, ModuleType) else defining_module_name(value)
            module = sys.modules.get(name)
            if name in seen or module is None or name.partition(".")[0] in SIPHERD_PACKAGES:
                continue
            seen.add(name)
            path = Path(getattr(module, "__file__", None) or "")
            if path.suffix == ".py" and not _is_library_file(path):
                namespaces[path] = vars(module)
                pending.append(vars(module))
            elif not path.name and hasattr(module, "__path__"):  # a namespace package
                pending.append(vars(module))
    return namespaces


def _is_library_file(path: Path) -> bool:
    return LIBRARY_DIRECTORY_NAME in path.parts or any(map(path.is_relative_to, PYTHON_LIBRARY_DIRECTORIES))


def defining_module_name(value: object) -> str:
    """Return the name of the module that defines a function, class or object, or ""."""
    name = getattr(value, "__module__", None)
    return name if isinstance(name, str) else ""
