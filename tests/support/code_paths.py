"""Compares the code paths in ARCHITECTURE.md with the functions that really run."""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

_ARCHITECTURE = (Path(__file__).resolve().parents[2] / "ARCHITECTURE.md").read_text()
CODE_PATHS = _ARCHITECTURE.partition("\n## Code paths\n")[2].partition("\n## ")[0]
FAILOVER_PATH = "A failover with a move"  # it needs whole nodes, so tests/simulation/nodes follows it
_STEP = re.compile(r"^- `(.+?)` \(`(.+?)`\): ", re.MULTILINE)


def assert_path_is_followed(title: str, scenario: Callable[[], object]) -> None:
    """Run a scenario, and assert that it calls the functions of a code path in their order."""
    left = _STEP.findall(CODE_PATHS.partition(f"### {title}\n")[2].partition("\n### ")[0])
    assert len(left) >= 5

    def follow(frame: Any, event: str, _: Any) -> None:
        if event == "call" and left:
            name, file = left[0]
            code = frame.f_code
            if code.co_qualname == name and code.co_filename.endswith(f"/{file}"):
                del left[0]

    threading.setprofile(follow)
    sys.setprofile(follow)
    try:
        scenario()
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
    assert not left, f"{left[0][0]} is not called, or is called too early"
