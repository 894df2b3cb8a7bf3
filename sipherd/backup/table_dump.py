"""A shared hash table as a sequence of records, which does not depend on the machine or on the table's layout."""

from __future__ import annotations

import secrets
import struct
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from proxy.errors import TableFull
from proxy.shm import table_ids
from proxy.shm.arena import Arena
from proxy.shm.attach import FileBackedHashTable
from proxy.shm.destination_table import DestinationHealthTable
from proxy.shm.dialog_table import DialogTable
from proxy.shm.location_table import LocationTable
from proxy.shm.script_records import SharedKeyValueStore
from proxy.shm.table_copy import StoredRecord, TableState, export_table, import_table
from proxy.shm.table_integrity import mark_records_lost
from workers.settings.sections import Config
from workers.tables.script_tables import build_script_table_file_specs
from workers.tables.shared_files import SHARED_FILE_SPECS

_DUMP_HEADER: Final = struct.Struct("<QI")  # capacity, and the length of the table's header state
_RECORD_HEADER: Final = struct.Struct("<IIQI")  # lengths of key and payload, expiry, item count
# Stored requests are left out, because they expire within minutes.
TABLE_CLASS_BY_ID: Final[dict[int, type[FileBackedHashTable]]] = {
    table_ids.LOCATION_TABLE_ID: LocationTable,
    table_ids.SUBSCRIPTIONS_TABLE_ID: LocationTable,
    table_ids.DIALOGS_TABLE_ID: DialogTable,
    table_ids.GATEWAY_STATES_TABLE_ID: DestinationHealthTable,
    table_ids.SCRIPT_TABLES_TABLE_ID: SharedKeyValueStore,
}


def list_table_files(config: Config) -> dict[str, int]:
    """Return the table IDs of the files in `runtime_dir` that a backup holds, by file name."""
    specs = (*SHARED_FILE_SPECS, *build_script_table_file_specs(config))
    return {
        spec.file_name: spec.table_id_in_change_log
        for spec in specs
        if spec.table_id_in_change_log in TABLE_CLASS_BY_ID
    }


def dump_table(table_class: type[FileBackedHashTable], path: Path, dump: Path) -> None:
    """Write the state of the table in `path`, which a server may be using, to the file `dump`."""
    table = table_class.from_shared_memory(Arena.open_shared(str(path)))
    state = export_table(table)
    with dump.open("wb") as file:
        file.write(_DUMP_HEADER.pack(table.capacity, len(state.header)) + state.header)
        for key, payload, expires_at, item_count in state.records:
            file.write(_RECORD_HEADER.pack(len(key), len(payload), expires_at, item_count) + key + payload)
    table.close()


def read_dump(dump: Path) -> tuple[int, TableState]:
    """Return the capacity and the state of a dumped table."""

    def iter_records(offset: int) -> Iterator[StoredRecord]:
        with dump.open("rb") as file:
            file.seek(offset)
            while fields := file.read(_RECORD_HEADER.size):
                key_length, payload_length, expires_at, item_count = _RECORD_HEADER.unpack(fields)
                yield StoredRecord(file.read(key_length), file.read(payload_length), expires_at, item_count)

    with dump.open("rb") as file:
        capacity, header_length = _DUMP_HEADER.unpack(file.read(_DUMP_HEADER.size))
        return capacity, TableState(file.read(header_length), iter_records(file.tell()))


def load_table(
    table_class: type[FileBackedHashTable], dump: Path, path: Path, is_wanted: Callable[[StoredRecord], bool] = bool
) -> None:
    """Create the table file `path` from a dump. The next start gives it the configured capacity."""
    scale = 1
    while True:
        capacity, state = read_dump(dump)
        path.unlink(missing_ok=True)
        table = table_class.create(str(path), capacity * scale, seed=secrets.randbits(63), created_at=int(time.time()))
        try:
            import_table(table, state._replace(records=filter(is_wanted, state.records)))
            mark_records_lost(table)  # those that were written after the backup
            return
        except TableFull:  # the dump of a full table may have both a record and the one that took its place
            scale *= 2
        finally:
            table.close(is_clean_shutdown=True)
