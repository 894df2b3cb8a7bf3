"""Writes and locates records in a shared-memory table."""

from __future__ import annotations

from proxy.errors import TableFull
from proxy.shm import layout
from proxy.shm.location_table import LocationTable


def put(table: LocationTable, key: bytes, payload: bytes | None, units: int = 1) -> None:
    assert table.commit(key, table.read_with_cas_token(key)[1], payload, 100, units)


def slot_of(table: LocationTable, key: bytes) -> int:
    return (table.read_with_cas_token(key)[1] & 0xFFFF_FFFF) << layout.SHIFT_FROM_SLOT_LINK_TO_FILE_OFFSET


def restarted(table: LocationTable) -> LocationTable:
    table.close()
    return LocationTable.open_and_recover(table.arena.path)


def fill(table: LocationTable, payload: bytes) -> int:
    """Insert records with `payload` until the table is full; return how many were stored."""
    stored = 0
    while True:
        try:
            put(table, b"%d" % stored, payload)
        except TableFull:
            return stored
        stored += 1
