"""Tables that survive a restart: attach and verify, resize, or replace a corrupt file."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from proxy.errors import ShmError, ShmRefused, TableFull
from proxy.shm.attach import FileTable
from proxy.shm.continuity import hand_on, resume
from proxy.shm.in_parts import in_parts
from workers.settings.sections import Config
from workers.tables.opening import Opening, SharedFile, by

BAD_FILES: Final = 3
COPY_BATCH: Final = 1_000
File = TypeVar("File")
TableType = TypeVar("TableType", bound=FileTable)
Units = Callable[[bytes], int]  # returns the units that a record adds to its table


def lasting(
    field: str,
    name: str,
    kind: type[TableType],
    room: int | Callable[[Config], int],
    units: Units,
    notes: int,
) -> SharedFile:
    """Declare a table that survives a restart; `room` is its capacity, and 0 disables it."""

    def opened(opening: Opening) -> TableType | None:
        capacity = room if isinstance(room, int) else room(opening.config)
        return open_lasting(opening, name, kind, capacity, units) if capacity else None

    return SharedFile(field, name, opened, by(kind), lasts=True, notes=notes)


def open_lasting(
    opening: Opening, name: str, kind: type[TableType], capacity: int, units: Units
) -> TableType:
    """Open or create a persistent table and resume its continuity tracking."""
    table = open_sized(opening, name, kind, capacity, units)
    resume(table, time.time())
    return table


def open_sized(
    opening: Opening, name: str, kind: type[TableType], capacity: int, units: Units
) -> TableType:
    """Open a persistent table and resize it to `capacity`, unless its records would not fit."""
    path, log = opening.folder / name, opening.log
    table = as_left(path, partial(kind.attach, boot_id=opening.boot_id), log.error)
    if table is None:
        return new_table(opening, kind, capacity, str(path))
    loaded = table.loaded
    log.info("table attached", file=path, **({} if loaded is None else loaded._asdict()))
    if table.capacity == capacity:
        return table
    if table.count > capacity:
        reason, have = "more records than the new capacity", table.count
        log.warning("table not resized", reason=reason, file=path, have=have, want=capacity)
        return table
    beside = Path(f"{path}.new")
    beside.unlink(missing_ok=True)
    larger = new_table(opening, kind, capacity, str(beside))
    try:
        for records in in_parts(table.scan, COPY_BATCH):
            for key, payload in records:
                larger.commit(key, 0, payload, table.expires_at(key), units(payload))
    except TableFull:
        larger.close()
        beside.unlink()
        reason, have = "the records are too large", table.count
        log.warning("table not resized", reason=reason, file=path, have=have, want=capacity)
        return table
    hand_on(table, larger)
    log.info("table resized", file=path, records=larger.count, capacity=capacity)
    table.close()
    beside.rename(path)
    return larger


def new_table(opening: Opening, kind: type[TableType], capacity: int, path: str) -> TableType:
    """Create an empty table file with a random hash seed."""
    seed, now = secrets.randbits(63), int(time.time())
    return kind.create(path, capacity, seed=seed, boot_id=opening.boot_id, created_at=now)


def as_left(
    path: Path, attach: Callable[[str], File], complain: Callable[..., None]
) -> File | None:
    """Attach an existing file; return None if it is missing, or corrupt and thus renamed.

    Raise ShmRefused if the file may be intact but cannot be opened.
    """
    if not path.exists():
        return None
    try:
        return attach(str(path))
    except ShmRefused:
        raise
    except ShmError as error:
        complain("table file refused", reason=error, kept_as=put_aside(path))
        return None


def put_aside(path: Path) -> Path:
    """Rename a corrupt file to `.bad-1`, moving older ones to `.bad-2` and `.bad-3`."""
    for number in range(BAD_FILES, 1, -1):
        older = Path(f"{path}.bad-{number - 1}")
        if older.exists():
            older.rename(f"{path}.bad-{number}")
    return path.rename(f"{path}.bad-1")
