"""Erases a stopped server's files, as the loss of its disk would."""

from __future__ import annotations

import shutil
from collections.abc import Container
from pathlib import Path


def empty_directory(directory: Path, kept_names: Container[str] = ()) -> None:
    """Delete the files and subdirectories in a directory."""
    for path in directory.iterdir():
        if path.name in kept_names:
            continue
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
