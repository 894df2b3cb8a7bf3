"""Loads the Python sources of compiled modules alongside them, for comparison."""

from __future__ import annotations

import importlib
import sys
from types import ModuleType

from workers.system.pure_python import PurePythonImportFinder


def load_pure(package: str, names: list[str]) -> dict[str, ModuleType]:
    """Import modules of a package from their .py files, leaving the compiled ones in place."""
    prefix = package + "."
    compiled = {name: sys.modules.pop(name) for name in list(sys.modules) if name.startswith(prefix)}
    parent = importlib.import_module(package)
    finder = PurePythonImportFinder()
    sys.meta_path.insert(0, finder)
    try:
        return {name: importlib.import_module(prefix + name) for name in names}
    finally:
        sys.meta_path.remove(finder)
        for name in [name for name in sys.modules if name.startswith(prefix)]:
            del sys.modules[name]
        sys.modules.update(compiled)
        for name, module in compiled.items():
            setattr(parent, name.removeprefix(prefix), module)
