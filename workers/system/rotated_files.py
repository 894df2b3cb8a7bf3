"""Finds a continuously written file and the copies that logrotate has renamed."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

RECENT_ROTATED_FILES: Final = 3  # rotated files to include besides the current one
MAX_ROTATED_FILES: Final = 400  # for a search that goes further back


def list_recent_rotated_files(path: Path, count: int = RECENT_ROTATED_FILES) -> list[Path]:
    """Return the `count` most recent readable rotated files, oldest first, followed by `path` itself."""
    paths = [
        item
        for item in path.parent.glob(f"{path.name}?*")
        if item.is_file() and os.access(item, os.R_OK, effective_ids=True)
    ]
    paths.sort(key=lambda item: (item.stat().st_mtime_ns, item))
    return [*paths[-count:], path]
