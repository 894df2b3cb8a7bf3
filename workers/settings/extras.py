"""Checks for the optional packages that only some settings require."""

from __future__ import annotations

import sys
from importlib.util import find_spec


def missing_packages_hint(extra: str, **packages: str) -> str:
    """Return an installation hint for the missing packages, or "" if all are installed.

    `packages` maps import names to PyPI names.
    """
    names = [name for module, name in packages.items() if find_spec(module) is None]
    if not names:
        return ""
    kind = "package" if len(names) == 1 else "packages"
    name_list = " and ".join(names)
    return f"needs the {kind} {name_list}: {sys.executable} -m pip install 'sipherd[{extra}]'"
