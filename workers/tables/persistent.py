"""Tables that survive a restart: attach and verify, resize, or replace a corrupt file."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from proxy.errors import ShmError, ShmUnavailable, TableFull
from proxy.shm.attach import FileBackedHashTable
from proxy.shm.batch_scan import iter_batches
from proxy.shm.table_integrity import copy_data_loss_detection_fields, init_intact_since_timestamp
from workers.settings.sections import Config
from workers.tables.file_specs import SharedFileSpec, TableSetupContext, make_reopen_function_for_upgrade

_MAX_QUARANTINED_FILES: Final = 3
_RECORDS_PER_COPY_BATCH: Final = 1_000
FileT = TypeVar("FileT")
TableType = TypeVar("TableType", bound=FileBackedHashTable)
UnitsPerRecordFunction = Callable[[bytes], int]  # returns the units that a record adds to its table


def make_persistent_file_spec(
    shared_tables_field: str,
    file_name: str,
    table_class: type[TableType],
    capacity: int | Callable[[Config], int],
    count_items_in_record: UnitsPerRecordFunction,
    change_table_id: int,
) -> SharedFileSpec:
    """Declare a shared-memory table whose file survives a restart.

    Args:
        shared_tables_field: The `SharedTables` field that will hold the opened table.
        file_name: The file's name in the runtime directory.
        table_class: The class as which the file is opened.
        capacity: The number of records, or a function that reads it from the configuration. With 0
            the table is not opened.
        count_items_in_record: Returns what a record adds to the table's running total, such as its
            number of contacts.
        change_table_id: The table's ID in the shared log of table writes.
    """

    def open_table(context: TableSetupContext) -> TableType | None:
        table_capacity = capacity if isinstance(capacity, int) else capacity(context.config)
        return (
            open_persistent_table(context, file_name, table_class, table_capacity, count_items_in_record)
            if table_capacity
            else None
        )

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
    count_items_in_record: UnitsPerRecordFunction,
) -> TableType:
    """Open or create a shared table that survives a server restart.

    The table stores the time since which it has lost no records. An intact file keeps that time,
    and a new or damaged file gets the current time. `count_items_in_record` returns what a record
    adds to the table's running total.
    """
    table = open_and_resize_table(context, name, table_class, capacity, count_items_in_record)
    init_intact_since_timestamp(table, time.time())
    return table


def open_and_resize_table(
    context: TableSetupContext,
    name: str,
    table_class: type[TableType],
    capacity: int,
    count_items_in_record: UnitsPerRecordFunction,
) -> TableType:
    """Open or create a persistent table, and resize it to `capacity` records.

    The table keeps its size if its records would not fit. `count_items_in_record` returns what a
    record adds to the table's running total, such as its number of contacts.
    """
    path, log = context.directory / name, context.log
    table = open_shared_file_or_quarantine(
        path, partial(table_class.open_and_recover, boot_id=context.boot_id), log.error
    )
    if table is None:
        return create_table_file(context, table_class, capacity, str(path))
    recovery = table.crash_recovery_result
    log.info("table attached", file=path, **({} if recovery is None else recovery._asdict()))
    if table.capacity == capacity:
        return table
    if table.count > capacity:
        reason, record_count = "more records than the new capacity", table.count
        log.warning("table not resized", reason=reason, file=path, have=record_count, want=capacity)
        return table
    new_path = Path(f"{path}.new")
    new_path.unlink(missing_ok=True)
    resized = create_table_file(context, table_class, capacity, str(new_path))
    try:
        for records in iter_batches(table.scan, _RECORDS_PER_COPY_BATCH):
            for key, payload in records:
                resized.commit(key, 0, payload, table.expires_at(key), count_items_in_record(payload))
    except TableFull:
        resized.close()
        new_path.unlink()
        reason, record_count = "the records are too large", table.count
        log.warning("table not resized", reason=reason, file=path, have=record_count, want=capacity)
        return table
    copy_data_loss_detection_fields(table, resized)
    log.info("table resized", file=path, records=resized.count, capacity=capacity)
    table.close()
    new_path.rename(path)
    return resized


def create_table_file(context: TableSetupContext, table_class: type[TableType], capacity: int, path: str) -> TableType:
    """Create the shared-memory file `path` for an empty hash table of `table_class` with room for
    `capacity` records. The table gets a random hash seed.
    """
    seed, now = secrets.randbits(63), int(time.time())
    return table_class.create(path, capacity, seed=seed, boot_id=context.boot_id, created_at=now)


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
        log_error("table file refused", reason=error, kept_as=quarantine_file(path))
        return None


def quarantine_file(path: Path) -> Path:
    """Rename a corrupt file to `.bad-1`, moving older ones to `.bad-2` and `.bad-3`."""
    for number in range(_MAX_QUARANTINED_FILES, 1, -1):
        older = Path(f"{path}.bad-{number - 1}")
        if older.exists():
            older.rename(f"{path}.bad-{number}")
    return path.rename(f"{path}.bad-1")
