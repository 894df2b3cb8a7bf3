"""Reads the CDR file of a server that may still be running."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any


def read_cdr_file(path: Path) -> list[dict[str, Any]]:
    """Return the CDRs in a file, or an empty list if it does not exist yet.

    A last line without a newline is left out, because a reader can see a write that is only partly done.
    """
    lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []
    return [json.loads(line) for line in lines]
