"""A file that is written on and on, and what logrotate has made of it."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

RENAMED: Final = 3  # files that are looked into beside the one that is written


def latest_files(path: Path) -> list[Path]:
    """Those renamed last, the oldest first, then the file itself; what we cannot read is none."""
    beside = [
        each
        for each in path.parent.glob(f"{path.name}?*")
        if each.is_file() and os.access(each, os.R_OK, effective_ids=True)
    ]
    beside.sort(key=lambda each: (each.stat().st_mtime_ns, each))
    return [*beside[-RENAMED:], path]
