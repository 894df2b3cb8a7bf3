"""A process runs compiled modules or plain Python, never some of each.

A compiled module cannot use the objects of one that is not. `setup.py` puts LAST into place after
all others, so what runs without it goes on without them, whatever is compiled meanwhile.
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

PURE: Final = "SIPHERD_PURE"  # in the environment: as [workers] pure, for ./run while it compiles
LAST: Final = "proxy.sip.message"
ROOT: Final = Path(__file__).resolve().parents[2]


class PlainSources:
    """Finds our modules as Python sources, also where a compiled one lies beside them."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """None where there is no such source: Python looks for a compiled module then."""
        source = ROOT.joinpath(*fullname.split(".")).with_suffix(".py")
        if not fullname.startswith(("proxy.", "workers.")) or not source.exists():
            return None
        return spec_from_file_location(fullname, source)


def is_compiled() -> bool:
    """Whether this process runs compiled modules."""
    spec = find_spec(LAST)
    return spec is not None and not str(spec.origin).endswith(".py")


def choose_form() -> None:
    """Stay with the sources where the compiled modules are not all there."""
    if not is_compiled():
        sys.meta_path.insert(0, PlainSources())


def end_permission() -> None:
    """Where compiled modules serve, let no later program serve without them."""
    if is_compiled():
        os.environ.pop(PURE, None)
