"""Tables that survive a restart: attach and verify, resize, or replace a corrupt file."""

from __future__ import annotations

import mmap
import os
import secrets
import shutil
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from proxy.errors import OtherLayout, ShmError, ShmUnavailable, TableFull
from proxy.shm.attach import FileBackedHashTable
from proxy.shm.cipher_switch import NO_TRANSITION, postpone_switch
from proxy.shm.layout import HEADER_BYTES, compute_table_layout
from proxy.shm.table_copy import export_table, import_table
from proxy.shm.table_integrity import init_intact_since_timestamp, mark_loss_found_by_recovery
from workers.settings.sections import Config
from workers.tables.file_specs import SharedFileSpec, TableSetupContext, make_reopen_function_for_upgrade

_MAX_QUARANTINED_FILES: Final = 3
# Corrupt files are kept only while a quarter of the disk, or this much, stays free.
_RESERVED_DISK_DIVISOR: Final = 4
_MAX_RESERVED_DISK_BYTES: Final = 2 << 30
FileT = TypeVar("FileT")
TableType = TypeVar("TableType", bound=FileBackedHashTable)


def make_persistent_file_spec(
    shared_tables_field: str,
    file_name: str,
    table_class: type[TableType],
    capacity: int | Callable[[Config], int],
    change_table_id: int = 0,
) -> SharedFileSpec:
    """Declare a shared-memory table whose file survives a restart.

    Args:
        shared_tables_field: The `SharedTables` field that will hold the opened table.
        file_name: The file's name in the runtime directory.
        table_class: The class as which the file is opened.
        capacity: The number of records, or a function that reads it from the configuration. With 0
            the table is not opened.
        change_table_id: The table's ID in the shared log of table writes, or 0 if they are not logged.
    """

    def open_table(context: TableSetupContext) -> TableType | None:
        table_capacity = capacity if isinstance(capacity, int) else capacity(context.config)
        return open_persistent_table(context, file_name, table_class, table_capacity) if table_capacity else None

    return SharedFileSpec(
        shared_tables_field,
        file_name,
        open_table,
        make_reopen_function_for_upgrade(table_class),
        is_persistent=True,
        table_id_in_change_log=change_table_id,
    )


def open_persistent_table(
    context: TableSetupContext,
    name: str,
    table_class: type[TableType],
    capacity: int,
) -> TableType:
    """Open or create a shared table that survives a server restart.

    The table stores the time since which it has lost no records. An intact file keeps that time,
    and a new or damaged file gets the current time.
    """
    table = open_and_resize_table(context, name, table_class, capacity)
    init_intact_since_timestamp(table, time.time())
    return table


def open_and_resize_table(
    context: TableSetupContext,
    name: str,
    table_class: type[TableType],
    capacity: int,
) -> TableType:
    """Open or create a persistent table, and resize it to `capacity` records.

    A file from a version that reserved less space per record is enlarged. The table keeps its size if its records would
    not fit.
    """
    path, log = context.directory / name, context.log
    table = open_shared_file_or_quarantine(path, partial(_open_table_file, table_class, context.boot_id), log.error)
    if table is None:
        return create_table_file(context, table_class, capacity, str(path))
    recovery = table.crash_recovery_result
    log.info("table attached", file=path, **({} if recovery is None else recovery._asdict()))
    _, min_file_bytes = compute_table_layout(capacity, table_class.EXPECTED_BYTES_PER_RECORD)
    if table.capacity == capacity and table.file_size_bytes >= min_file_bytes:
        return table
    reason = "more records than the new capacity"
    if table.count <= capacity:
        try:
            return _resize_table(context, table, capacity, path)
        except (ShmError, OSError) as error:
            reason = "the records are too large" if isinstance(error, TableFull) else str(error)
    log.warning("table not resized", reason=reason, file=path, have=table.count, want=capacity)
    return table


def _open_table_file(table_class: type[TableType], boot_id: bytes, path: str) -> TableType:
    """Open a table. An intact one of another version stops the start, because its records must not be dropped."""
    try:
        return table_class.open_and_recover(path, boot_id=boot_id)
    except OtherLayout as error:
        remedy = "start the version that wrote it, or move the file away to start without its records"
        raise ShmUnavailable(f"{error}: {remedy}.") from None


def _resize_table(context: TableSetupContext, table: TableType, capacity: int, path: Path) -> TableType:
    """Replace a table by a copy with another capacity. After an error or a crash, the old file is still there."""
    new_path = Path(f"{path}.new")
    new_path.unlink(missing_ok=True)
    resized = create_table_file(context, type(table), capacity, str(new_path))
    try:
        mark_loss_found_by_recovery(table)
        import_table(resized, export_table(table))
        os.fsync(resized.arena.descriptor)
        new_path.rename(path)
    except (ShmError, OSError):
        resized.close()
        new_path.unlink()
        raise
    context.log.info("table resized", file=path, records=resized.count, capacity=capacity)
    table.close()
    return resized


def create_table_file(context: TableSetupContext, table_class: type[TableType], capacity: int, path: str) -> TableType:
    """Create the shared-memory file `path` for an empty hash table of `table_class` with room for
    `capacity` records. The table gets a random hash seed.
    """
    seed, now = secrets.randbits(63), int(time.time())
    table = table_class.create(path, capacity, seed=seed, boot_id=context.boot_id, created_at=now)
    postpone_switch(table.arena, NO_TRANSITION)
    return table


def open_shared_file_or_quarantine(
    path: Path, open_file: Callable[[str], FileT], log_error: Callable[..., None]
) -> FileT | None:
    """Open an existing shared file by calling `open_file`; return None if it is missing or corrupt.

    A corrupt file is renamed, so that a new one can be created. Raise ShmUnavailable if the file
    may be intact but cannot be opened.
    """
    if not path.exists():
        return None
    try:
        return open_file(str(path))
    except ShmUnavailable:
        raise
    except ShmError as error:
        log_error(
            "table file refused", reason=error, kept_as=quarantine_file(path) or "nothing, for lack of disk space"
        )
        return None


def quarantine_file(path: Path) -> Path | None:
    """Rename a corrupt file to `.bad-1`, moving older ones to `.bad-2` and `.bad-3`, and return its new path.

    The oldest are deleted while they would crowd out the file's replacement or the CDRs. Return None if all are.
    """
    size = path.stat().st_size
    for number in range(_MAX_QUARANTINED_FILES, 1, -1):
        older = Path(f"{path}.bad-{number - 1}")
        if older.exists():
            older.rename(f"{path}.bad-{number}")
    kept = path.rename(f"{path}.bad-1")
    for number in range(_MAX_QUARANTINED_FILES, 0, -1):
        disk = shutil.disk_usage(path.parent)
        if disk.free >= size + min(disk.total // _RESERVED_DISK_DIVISOR, _MAX_RESERVED_DISK_BYTES):
            return kept
        Path(f"{path}.bad-{number}").unlink(missing_ok=True)
    return None


def sync_header(path: Path) -> None:
    """Write a shared file's header to the disk. Without it, a power cut would lose all records of a new file."""
    with path.open("r+b") as file, mmap.mmap(file.fileno(), HEADER_BYTES) as header:
        header.flush()
