"""Opens the event files that the timekeeper writes."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from proxy.shm.event_file import EventFile
from workers.tables.persistent import attach_existing_file

File = TypeVar("File", bound=EventFile)


def open_event_file(
    kind: type[File], path: Path, size: int, log_error: Callable[..., None]
) -> File:
    """Open an event file, recreating it with its old events if its size differs from `size`."""
    before = attach_existing_file(path, kind.open_exclusive, log_error)
    if before is not None and before.file_bytes == size:
        return before
    beside = path.with_suffix(".new")
    beside.unlink(missing_ok=True)
    kind.create(str(beside), size).close()
    file = kind.open_exclusive(str(beside))
    if before is not None:
        file.copy_from(before)
    beside.rename(path)
    return file
