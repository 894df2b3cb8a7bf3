"""Opens the event files that the timekeeper writes."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from proxy.shm.event_file import EventFile
from workers.tables.persistent import as_left

File = TypeVar("File", bound=EventFile)


def open_events(kind: type[File], path: Path, size: int, complain: Callable[..., None]) -> File:
    """Open an event file, recreating it with its old events if its size differs from `size`."""
    before = as_left(path, kind.own, complain)
    if before is not None and before.file_bytes == size:
        return before
    beside = path.with_suffix(".new")
    beside.unlink(missing_ok=True)
    kind.create(str(beside), size).close()
    file = kind.own(str(beside))
    if before is not None:
        file.take_over(before)
    beside.rename(path)
    return file
