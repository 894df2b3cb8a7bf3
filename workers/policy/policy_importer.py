"""Imports a policy's local modules from its compiled snapshot, and its libraries from `site-packages` next to it."""

from __future__ import annotations

import importlib
import site
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any, cast

from workers.policy.local_modules import LIBRARY_DIRECTORY_NAME
from workers.policy.policy_code import ModuleCode


class PolicyImporter:
    """The import finder and loader of one loaded policy. Each load gets its own copies of the local modules."""

    def __init__(self, code_by_name: Mapping[str, ModuleCode]) -> None:
        self._code_by_name = code_by_name
        self.modules: dict[str, ModuleType] = {}  # those that were imported

    def activate(self) -> None:
        """Make `import` find this policy's modules, instead of those of the policy that was active before."""
        for previous in [finder for finder in sys.meta_path if isinstance(finder, PolicyImporter)]:
            sys.meta_path.remove(previous)
            for name in previous.modules:
                sys.modules.pop(name, None)
        if self._code_by_name:
            sys.meta_path.insert(0, self)
            sys.modules.update(self.modules)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the spec of a local module; None for any other, or if an installed module has the same name."""
        if name not in self._code_by_name:
            return None
        file = Path(self._code_by_name[name][0])
        if name.partition(".")[0] not in self.modules and ("." in name or is_shadowed(name, file)):
            return None
        spec = ModuleSpec(name, cast("Any", self), origin=str(file))
        spec.has_location = True
        if file.name == "__init__.py":
            spec.submodule_search_locations = [str(file.parent)]
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create the module object."""

    def exec_module(self, module: ModuleType) -> None:
        """Run a local module's code."""
        name = module.__name__
        code = self._code_by_name[name][1]
        if isinstance(code, str):
            raise ImportError(code)
        self.modules[name] = module
        try:
            exec(code, vars(module))
        except BaseException:
            del self.modules[name]
            raise


def is_shadowed(name: str, file: Path) -> bool:
    """Return True if an installed module has this name. It takes precedence, because the server may need it."""
    installed = PathFinder.find_spec(name)
    return installed is not None and installed.origin is not None and Path(installed.origin).resolve() != file.resolve()


def add_library_directory(script: Path) -> None:
    """Append the policy's library directory to the module search path, if it exists."""
    importlib.invalidate_caches()  # a library may have been installed since the last load
    directory = script.absolute().with_name(LIBRARY_DIRECTORY_NAME)
    if directory.is_dir() and str(directory) not in sys.path:
        site.addsitedir(str(directory))


def import_error_advice(error: BaseException, script: Path) -> str:
    """Return a sentence, after a space, that says how to fix a failed import; "" for other errors."""
    module = error.obj if isinstance(error, AttributeError) else None
    failed = module.__name__ if isinstance(module, ModuleType) else error.name if isinstance(error, ImportError) else ""
    name = (failed or "").partition(".")[0]
    if not name:
        return ""
    file, loaded = script.with_name(f"{name}.py"), sys.modules.get(name)
    if loaded is not None:
        is_hidden = file.exists() and getattr(loaded, "__file__", "") != str(file)
        return f" Rename {file.name}, because an installed module has the same name." if is_hidden else ""
    if file == script:
        return " A module cannot import the routing script: move what they share into another module."
    if isinstance(error, ModuleNotFoundError) and not file.exists() and not script.with_name(name).exists():
        directory = script.absolute().with_name(LIBRARY_DIRECTORY_NAME)
        return f" To install a library, run `{sys.executable} -m pip install --upgrade --target {directory} PACKAGE`."
    return ""


def find_unusable_libraries(names: Iterable[str], script: Path) -> Iterator[str]:
    """Import the libraries that a policy needs, and yield a message for each that fails."""
    for name in names:
        try:
            importlib.import_module(name)
        except Exception as error:  # noqa: BLE001 - a library may raise anything
            yield f"The policy imports {name}, which fails: {error}.{import_error_advice(error, script)}"
