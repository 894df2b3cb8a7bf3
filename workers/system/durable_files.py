"""File operations whose result survives a power failure."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

STAGING_SUFFIX: Final = ".restoring"


def sync_to_disk(path: Path) -> None:
    """Wait until a file or directory would survive a power failure."""
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def create_staging_file(target: Path) -> Path:
    """Create and return a private, empty file from which `target` can be installed by a rename."""
    staged = target.with_name(f".{target.name}{STAGING_SUFFIX}")
    staged.unlink(missing_ok=True)
    staged.touch(0o600, exist_ok=False)
    return staged


def install_durably(staged: Path, target: Path) -> None:
    """Rename a finished file or directory to `target`. After a power failure, that is the old or the whole new one."""
    sync_to_disk(staged)
    staged.replace(target)
    sync_to_disk(target.parent)


def sync_new_entry(path: Path) -> None:
    """Wait until a new file or directory, and its name, would survive a power failure."""
    sync_to_disk(path)
    sync_to_disk(path.parent)
