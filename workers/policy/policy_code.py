"""Compiles a policy together with the modules next to it that it imports, without running any of them.

All processes run this snapshot, so an edited file takes effect only at a reload, and then everywhere.
"""

from __future__ import annotations

import ast
import marshal
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import CodeType
from typing import Final, NamedTuple

from proxy.errors import ConfigError
from workers.policy.local_modules import SIPHERD_PACKAGES, walk_code_objects
from workers.settings.text_files import decode_text_file

_SCRIPT: Final = ""  # the routing script's key in `PolicyCode.imports`
_SERVICE_PACKAGE: Final = "sipherd.service"
_MAX_PACKAGE_DEPTH: Final = 8  # ends a loop of symbolic links

# A module's file, and its code. An error text in place of the code is raised only if the module is imported.
ModuleCode = tuple[str, CodeType | str]


class PolicyCode(NamedTuple):
    """A compiled policy."""

    script: CodeType
    modules: dict[str, ModuleCode]
    """The local modules, by dotted name."""
    imports: dict[str, list[tuple[str, bool]]]
    """What the script and each local module import. False marks an import under `try`, `with` or `if`."""

    def find_dependencies(self, loaded: Iterable[str], only_required: bool = False) -> list[str]:
        """Return the `loaded` local modules, and all that they or the script import, even inside a function.

        Other files of a local package, such as its tests, do not count.
        """
        names = [_SCRIPT, *loaded]
        for importer in names:
            for name, is_required in self.imports.get(importer, ()):
                if name not in names and (is_required or not only_required):
                    names.append(name)
        return names[1:]

    def find_libraries(self, loaded: Iterable[str], only_required: bool = False) -> list[str]:
        """Return the dependencies that are not local modules."""
        names = self.find_dependencies(loaded, only_required)
        return [name for name in names if name.partition(".")[0] not in self.modules]

    @property
    def uses_service(self) -> bool:
        """True if the policy imports `sipherd.service`."""
        return any(name.startswith(_SERVICE_PACKAGE) for name in self.find_dependencies(()))

    def encode(self) -> bytes:
        """Serialize the policy for other processes of this program version."""
        return marshal.dumps(tuple(self))

    @classmethod
    def decode(cls, data: bytes) -> PolicyCode:
        """Deserialize the result of `encode`."""
        return cls(*marshal.loads(data))


def compile_policy(path: Path) -> PolicyCode:
    """Compile a routing script and its local modules. Raise ConfigError if the script itself is invalid."""
    try:
        source = read_script_source(path)
        tree = ast.parse(source, path)
        policy = PolicyCode(compile(source, str(path), "exec"), {}, {})
    except OSError as error:
        raise ConfigError(
            [f"The routing script {path} cannot be read: {error.strerror}. Check [routing] script."]
        ) from None
    except (SyntaxError, ValueError) as error:
        line = getattr(error, "lineno", None) or 1
        raise ConfigError([f"{path}:{line}: the routing script is not valid Python: {error}."]) from None
    _add_imports(policy, path, _SCRIPT, tree, policy.script)
    return policy


def read_script_source(path: Path) -> str | bytes:
    """Read a script's source in a form that `compile` accepts."""
    source = path.read_bytes()
    # UTF-16; Python decodes other encodings itself
    return decode_text_file(source) if b"\0" in source else source


def _add_imports(policy: PolicyCode, script: Path, importer: str, tree: ast.Module, code: CodeType) -> None:
    """Record the imports of one file, and add the local modules among them."""
    imports = policy.imports[importer] = [*_find_imports(tree, True)]
    for name, _ in imports:
        _add_local_module(policy, script, name.partition(".")[0])
    if any("import_module" in each.co_names for each in walk_code_objects(code)):  # it may import any of them
        for name in _module_names(script.parent):
            _add_local_module(policy, script, name)


def _find_imports(node: ast.AST, is_required: bool) -> Iterator[tuple[str, bool]]:
    """Yield each absolute import below `node`, with False if it is under `try`, `with` or `if`."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Import):
            yield from ((alias.name, is_required) for alias in child.names)
        elif isinstance(child, ast.ImportFrom) and child.module and not child.level:
            yield child.module, is_required
            if any(f"{child.module}.{alias.name}" == _SERVICE_PACKAGE for alias in child.names):
                yield _SERVICE_PACKAGE, is_required
        elif not isinstance(child, ast.expr):
            yield from _find_imports(child, is_required and not isinstance(child, ast.Try | ast.If | ast.With))


def _add_local_module(policy: PolicyCode, script: Path, top_name: str) -> None:
    """Add the module, or the whole package, of this name next to the script, if there is one."""
    if top_name in policy.modules or top_name in sys.stdlib_module_names or top_name in SIPHERD_PACKAGES:
        return
    files = {name: file for name, file in _module_files(script.parent / top_name, top_name) if file != script}
    policy.modules.update((name, (str(file), "")) for name, file in files.items())  # ends circular imports
    for name, file in files.items():
        try:
            source = read_script_source(file) if file.exists() else b""
            code = compile(source, str(file), "exec", dont_inherit=True)
        except OSError as error:
            policy.modules[name] = str(file), f"{file} cannot be read: {error.strerror}"
        except (SyntaxError, ValueError) as error:
            policy.modules[name] = str(file), f"{file} is not valid Python: {error}"
        else:
            policy.modules[name] = str(file), code
            _add_imports(policy, script, name, ast.parse(source), code)


def _module_files(stem: Path, name: str) -> list[tuple[str, Path]]:
    """Return the names and files of the module or package at `stem`. A package's `__init__.py` need not exist."""
    children = _module_names(stem) if name.count(".") < _MAX_PACKAGE_DEPTH else []
    if "__init__" not in children and stem.with_suffix(".py").is_file():
        return [(name, stem.with_suffix(".py"))]
    files = [
        item for child in children if child != "__init__" for item in _module_files(stem / child, f"{name}.{child}")
    ]
    return [(name, stem / "__init__.py"), *files] if files or "__init__" in children else []


def _module_names(directory: Path) -> list[str]:
    """Return the names in a directory that could be imported; none if it is not a readable directory."""
    try:
        return sorted(filter(str.isidentifier, {entry.name.removesuffix(".py") for entry in directory.iterdir()}))
    except OSError:
        return []
