"""Writing of an AoR's bindings to the shared location table."""

from __future__ import annotations

from proxy.registrar.binding import Binding, encode_bindings
from proxy.registrar.record import binding_count, count_bindings_without_tombstones, next_binding_cleanup_time
from proxy.shm.table import SharedHashTable


def commit_location_record(table: SharedHashTable, aor: bytes, cas_token: int, record: bytes | None) -> bool:
    """Replace an AoR's location record, or delete it if `record` is None.

    Return False without writing if another process has changed the record since it was read. Such a
    change is detected through `cas_token`, which the table returned with the record (see
    `SharedHashTable.commit`).
    """
    if record is None:
        return table.commit(aor, cas_token, None, 0, 0)
    count = binding_count(record)
    return table.commit(
        aor,
        cas_token,
        record,
        next_binding_cleanup_time(record, count),
        count_bindings_without_tombstones(record, count),
    )


def commit_bindings(table: SharedHashTable, aor: bytes, cas_token: int, bindings: list[Binding]) -> bool:
    """Write an AoR's bindings to the location table. `cas_token` is the change marker that was
    returned when the record was read. Return False without writing if another process has changed
    the record since.
    """
    return commit_location_record(table, aor, cas_token, encode_bindings(bindings) if bindings else None)
