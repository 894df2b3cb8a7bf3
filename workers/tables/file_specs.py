"""Declarations of how shared files are opened at startup or inherited in an upgrade."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from proxy.shm.arena import Arena
from workers.runtime.logs import Log
from workers.settings.sections import Config
from workers.tables.runtime_dir import read_boot_id


@dataclass(frozen=True, slots=True)
class TableSetupContext:
    """The inputs for opening a node's shared-memory files: the runtime directory, the
    configuration, the log and the tables that have already been opened.
    """

    directory: Path
    config: Config
    log: Log
    boot_id: bytes = field(default_factory=read_boot_id)
    opened_tables: dict[str, Any] = field(default_factory=dict)  # by field name of `SharedTables`

    def delete_old_file_and_get_path(self, name: str) -> str:
        """Delete any old file with this name and return the path for a new one."""
        path = self.directory / name
        path.unlink(missing_ok=True)
        return str(path)


@dataclass(frozen=True, slots=True)
class SharedFileSpec:
    """The declaration of one shared memory file, which says how to obtain its table object.

    `startup_opener` opens or creates the file, and returns None if the configuration does not need
    it. `upgrade_opener` is used in an in-place upgrade instead, and wraps the running server's
    mapping without modifying it.
    """

    shared_tables_field_name: str  # field name in `SharedTables`
    file_name: str
    startup_opener: Callable[[TableSetupContext], Any]
    upgrade_opener: Callable[[Arena, Config], Any]
    is_persistent: bool = False  # survives a server restart
    # table ID in the change ring, for storage and replication; 0: none
    table_id_in_change_log: int = 0


def make_non_persistent_file_spec(
    shared_tables_field: str, file_name: str, table_class: Any, *size: int
) -> SharedFileSpec:
    """Return the `SharedFileSpec` for a shared-memory file of fixed size that is recreated at every
    start. The file is opened as a `table_class` object and stored in the `SharedTables` field named
    `shared_tables_field`.
    """
    return SharedFileSpec(
        shared_tables_field,
        file_name,
        lambda context: table_class.create(context.delete_old_file_and_get_path(file_name), *size),
        make_reopen_function_for_upgrade(table_class),
    )


def make_reopen_function_for_upgrade(table_class: Any) -> Callable[[Arena, Config], Any]:
    """Return a function that opens a table of class `table_class` during an in-place upgrade.

    The function takes the memory mapping inherited from the running server and does not modify it.
    """
    return lambda arena, _: table_class.from_shared_memory(arena)
