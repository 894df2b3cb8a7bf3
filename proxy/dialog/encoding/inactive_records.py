"""Scans the dialog table without copying the calls in progress, which are nearly all of it."""

from __future__ import annotations

from typing import Final

from proxy.dialog.encoding.record import packed_early_and_active_count
from proxy.dialog.states import DialogState
from proxy.shm.dialog_table import DialogTable
from proxy.shm.selective_scan import scan_except

_ACTIVE_ITEM_COUNT: Final = packed_early_and_active_count(DialogState.CONFIRMED)


def scan_inactive_records(table: DialogTable, cursor: int, limit: int) -> tuple[list[tuple[bytes, bytes]], int]:
    """Do as `table.scan` does, but skip most of the answered calls that have not ended."""
    return scan_except(table, _ACTIVE_ITEM_COUNT, cursor, limit)
