"""The modules of its own that a routing script imports, and the names that they all use."""

from __future__ import annotations

import inspect
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType, ModuleType
from typing import Final

OURS: Final = {"proxy", "workers"}
INSTALLED: Final = [Path(sysconfig.get_path(name)) for name in ("stdlib", "purelib", "platlib")]


def named_in(script: CodeType, namespace: dict[str, object]) -> frozenset[str]:
    """All names and attributes that a script uses, and the functions of its own modules."""
    codes = [script]
    for names in modules_of(namespace).values():
        own = [each for each in names.values() if module_name(each) == names["__name__"]]
        classes = [each for each in own if isinstance(each, type)]
        for values in (names, *map(vars, classes)):
            codes += _codes_of(values.values())
    return frozenset(name for code in codes for each in codes_in(code) for name in each.co_names)


def _codes_of(values: Iterable[object]) -> Iterator[CodeType]:
    """Of those that are functions, and of the functions that they stand before."""
    left, seen = [*values], set()
    while left:
        value = left.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if inspect.isfunction(value):
            yield value.__code__
            for cell in value.__closure__ or ():  # where a decorator keeps what it was given
                with suppress(ValueError):  # it is empty
                    left.append(cell.cell_contents)
        if isinstance(value, staticmethod | classmethod):
            left.append(value.__func__)
        elif callable(value) and (inner := inspect.getattr_static(value, "__wrapped__", None)):
            left.append(inner)


def codes_in(code: CodeType) -> Iterator[CodeType]:
    """A code, and that of each function and class that is written in it."""
    yield code
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from codes_in(each)


def modules_of(names: dict[str, object]) -> dict[Path, dict[str, object]]:
    """The modules that a script has from its own people, not from Python, packages or us."""
    found: dict[Path, dict[str, object]] = {}
    seen, left = set(), [names]
    while left:
        for value in left.pop().values():
            name = value.__name__ if isinstance(value, ModuleType) else module_name(value)
            module = sys.modules.get(name)
            if name in seen or module is None or name.partition(".")[0] in OURS:
                continue
            seen.add(name)
            path = Path(getattr(module, "__file__", None) or "")
            if path.suffix == ".py" and not any(path.is_relative_to(each) for each in INSTALLED):
                found[path] = vars(module)
                left.append(vars(module))
            elif not path.name and hasattr(module, "__path__"):  # a folder without __init__.py
                left.append(vars(module))
    return found


def module_name(value: object) -> str:
    """Where a function, a class or an object comes from."""
    name = getattr(value, "__module__", None)
    return name if isinstance(name, str) else ""
