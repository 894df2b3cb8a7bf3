"""Committing an AoR's record to the location table, with its expiry time and binding count."""

from __future__ import annotations

from proxy.registrar.binding import Binding, encode
from proxy.registrar.record import binding_count, due_at, units_of
from proxy.shm.table import Table


def commit_record(table: Table, aor: bytes, stamp: int, record: bytes | None) -> bool:
    """Replace the location record that `stamp` identifies, or delete it if `record` is None.

    Return False if the record has changed in the meantime (see `Table.commit`).
    """
    if record is None:
        return table.commit(aor, stamp, None, 0, 0)
    count = binding_count(record)
    return table.commit(aor, stamp, record, due_at(record, count), units_of(record, count))


def commit_bindings(table: Table, aor: bytes, stamp: int, bindings: list[Binding]) -> bool:
    """Encode and commit an AoR's bindings; return False if the record changed meanwhile."""
    return commit_record(table, aor, stamp, encode(bindings) if bindings else None)
