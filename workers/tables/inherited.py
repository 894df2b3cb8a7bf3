"""Adoption of a running server's shared files by a new version during an in-place upgrade.

The files are not modified, and the processes that use them keep running and keep their locks. A
file that the old version lacks is created; only processes of the new version need it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import count
from typing import Any

from proxy.errors import ShmError
from proxy.limits import measures
from proxy.shm.arena import Arena
from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.process_table import ProcessTable
from proxy.shm.worker_table import MAX_WORKER_SLOTS
from workers.tables.file_specs import SharedFileSpec, TableSetupContext
from workers.tables.script_tables import script_table_file_name
from workers.tables.shared_files import (
    SHARED_FILE_SPECS,
    SharedTables,
    draining_calls_file_name,
    inbox_file_name,
    open_all_shared_tables,
)


def mapped_files(tables: SharedTables) -> dict[str, Arena]:
    """Return the memory mapping (`Arena`) of each of the node's shared-memory files, by file name."""
    files = {file.file_name: getattr(tables, file.shared_tables_field_name) for file in SHARED_FILE_SPECS}
    overflow_table = tables.process_table.extra_counters_table
    for number in count(2):
        if overflow_table is None:
            break
        files[_counters_file_name(number)] = overflow_table
        overflow_table = overflow_table.extra_counters_table
    files |= {script_table_file_name(name): item for name, item in tables.script_tables.items()}
    files |= {inbox_file_name(worker_index): item for worker_index, item in enumerate(tables.inboxes)}
    files |= {
        draining_calls_file_name(worker_index): item
        for worker_index, item in enumerate(tables.calls_of_draining_workers)
    }
    return {name: item.arena for name, item in files.items() if item is not None}


def _counters_file_name(file_index: int) -> str:
    """Return the name of an additional shared file for statistics counters.

    Such files are needed after an in-place upgrade if the existing file has no room for the new
    version's counters. `file_index` numbers them, starting at 2.
    """
    return f"processes-{file_index}.table"


def inherit_tables(fds: Mapping[str, int], context: TableSetupContext) -> SharedTables:
    """Open the shared tables of the running server during an in-place upgrade.

    `fds` maps file names to the inherited file descriptors. Raise ShmError if a file's layout
    differs from what this version expects.
    """

    def inherit_file(name: str, wrap: Callable[[Arena], Any]) -> Any:
        try:
            return wrap(Arena.inherit(fds[name], name))
        except ShmError as error:
            raise ShmError(f"{error}: restart the server instead") from None

    def table_in(file: SharedFileSpec) -> Any:
        if file.file_name in fds:
            return inherit_file(file.file_name, lambda arena: file.upgrade_opener(arena, context.config))
        return file.startup_opener(context)

    tables = open_all_shared_tables(context, table_in)
    for index in range(MAX_WORKER_SLOTS):
        if inbox_file_name(index) in fds and draining_calls_file_name(index) in fds:
            tables.inboxes[index] = inherit_file(inbox_file_name(index), InterProcessQueue.from_shared_memory)
            tables.calls_of_draining_workers[index] = inherit_file(
                draining_calls_file_name(index), CallIdsOfDrainingWorker.from_shared_memory
            )
    last_table = tables.process_table
    for number in count(2):
        name, missing = (
            _counters_file_name(number),
            measures.SHM_COLUMNS_FOR_ALL_METRICS - tables.process_table.counters_per_process,
        )
        if name in fds:
            last_table.extra_counters_table = inherit_file(name, ProcessTable.from_shared_memory)
        elif missing > 0:
            last_table.extra_counters_table = ProcessTable.create(
                context.delete_old_file_and_get_path(name), tables.process_table.row_count, missing
            )
        else:
            break
        last_table = last_table.extra_counters_table
    return tables
