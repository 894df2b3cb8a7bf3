"""Checks for the optional packages that only some settings require."""

from __future__ import annotations

import sys
from importlib.util import find_spec


def install_hint_for_missing_packages(pip_extra: str, **packages: str) -> str:
    """Return a message that tells the operator how to install missing optional packages with pip,
    or an empty string if all are installed. `pip_extra` is the name of the pip extra that provides
    them.

    `packages` maps import names to PyPI names.
    """
    names = [name for module, name in packages.items() if find_spec(module) is None]
    if not names:
        return ""
    kind = "package" if len(names) == 1 else "packages"
    name_list = " and ".join(names)
    return f"needs the {kind} {name_list}: {sys.executable} -m pip install 'sipherd[{pip_extra}]'"
