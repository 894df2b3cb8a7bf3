"""Opens the webhook outbox, and recreates it if its configured size has changed."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from proxy.shm.event_file import EventRingFile
from workers.tables.persistent import open_shared_file_or_quarantine, sync_header

FileT = TypeVar("FileT", bound=EventRingFile)


def open_event_file(kind: type[FileT], path: Path, size: int, log_error: Callable[..., None]) -> FileT:
    """Open the webhook outbox as an object of the class `kind`.

    A missing file is created with `size` bytes. A file of another size is recreated, and its events
    are copied over.
    """
    existing = open_shared_file_or_quarantine(path, kind.open_exclusive, log_error)
    if existing is not None and existing.file_size_bytes == size:
        return existing
    temporary = path.with_suffix(".new")
    temporary.unlink(missing_ok=True)
    kind.create(str(temporary), size).close()
    file = kind.open_exclusive(str(temporary))
    if existing is not None:
        file.copy_events_from(existing)
    sync_header(temporary)
    temporary.rename(path)
    return file
