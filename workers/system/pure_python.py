"""Ensures that a process runs either all compiled modules or only plain Python.

The two cannot be mixed, because a compiled module cannot use the objects of an uncompiled module.

`setup.py` installs the compiled `MODULE_PROVING_BUILD_IS_COMPLETE` last, so its presence shows that
the build is complete. A process that starts without it imports only Python sources, even if the
build finishes later.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Final

# environment equivalent of [workers] pure, for ./run while it compiles
PURE_PYTHON_ENV_VAR: Final = "SIPHERD_PURE"
MODULE_PROVING_BUILD_IS_COMPLETE: Final = "proxy.sip.message"
SOURCE_ROOT_DIRECTORY: Final = Path(__file__).resolve().parents[2]


class PurePythonImportFinder:
    """Import finder that loads sipherd's modules from source even if a compiled one exists."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the import spec for the .py file of a sipherd module.

        Return None for other packages and for modules without a .py file, so that Python imports
        them as usual.
        """
        source = SOURCE_ROOT_DIRECTORY.joinpath(*fullname.split(".")).with_suffix(".py")
        if not fullname.startswith(("proxy.", "workers.")) or not source.exists():
            return None
        return spec_from_file_location(fullname, source)


def is_compiled() -> bool:
    """Return True if this process runs the compiled modules."""
    spec = find_spec(MODULE_PROVING_BUILD_IS_COMPLETE)
    return spec is not None and not str(spec.origin).endswith(".py")


def use_pure_python_unless_fully_compiled() -> None:
    """Import only Python sources unless all compiled modules are present."""
    if not is_compiled():
        sys.meta_path.insert(0, PurePythonImportFinder())


def unset_pure_python_env_var() -> None:
    """Remove SIPHERD_PURE from the environment if this process runs the compiled modules.

    The variable permits running as plain Python. A version started by a live upgrade inherits the
    environment, so removing the variable makes that version require compiled modules too.
    """
    if is_compiled():
        os.environ.pop(PURE_PYTHON_ENV_VAR, None)
