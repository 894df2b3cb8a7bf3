"""Finds the files next to a policy that an `import` does not reach, because a module of the server has their name."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

from workers.policy.local_modules import SIPHERD_PACKAGES
from workers.policy.policy_code import PolicyCode
from workers.policy.policy_importer import is_shadowed
from workers.policy.policy_script import RoutingScript


def find_hidden_modules(policy: PolicyCode, script: RoutingScript, path: Path) -> Iterator[tuple[Path, str]]:
    """Yield the file and an error message for each hidden module or package that the policy at `path` imports."""
    imported = {*policy.find_dependencies(script.importer.modules)}
    if "import_module" in script.referenced_identifiers:
        imported |= SIPHERD_PACKAGES
    for name in sorted({name.partition(".")[0] for name in imported} - script.importer.modules.keys()):
        stem = path.with_name(name)
        # A directory without __init__.py may be anything, so it counts only if the policy names one of its modules.
        members = [
            file
            for file in sorted(stem.glob("*.py"))
            if f"{name}.{file.stem}" in imported or file.stem in script.referenced_identifiers
        ]
        files = [file for file in (stem / "__init__.py", stem.with_suffix(".py"), *members) if file.is_file()]
        if files and not files[0].samefile(path) and _is_hidden(name, files[0]):
            owner = "sipherd" if name in SIPHERD_PACKAGES else "Python or a library"
            local = files[0].relative_to(path.parent).parts[0]
            yield files[0], f"`import {name}` gives a module of {owner}, and never this file: rename {local}."


def _is_hidden(name: str, file: Path) -> bool:
    loaded = getattr(sys.modules.get(name), "__file__", None)
    if loaded is not None:
        return Path(loaded).resolve() != file.resolve()
    return name in sys.stdlib_module_names or is_shadowed(name, file)
