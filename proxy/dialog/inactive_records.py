"""Scans the dialog table without copying the calls in progress, which are nearly all of it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import chain
from typing import Final

from proxy.dialog.record import packed_early_and_active_count
from proxy.dialog.states import DialogState
from proxy.shm.batch_scan import iter_batches
from proxy.shm.dialog_table import DialogTable
from proxy.shm.selective_scan import scan_except

_ACTIVE_ITEM_COUNT: Final = packed_early_and_active_count(DialogState.CONFIRMED)
_RECORDS_PER_BATCH: Final = 500


def scan_inactive_records(table: DialogTable, cursor: int, limit: int) -> tuple[list[tuple[bytes, bytes]], int]:
    """Do as `table.scan` does, but skip most of the answered calls that have not ended."""
    return scan_except(table, _ACTIVE_ITEM_COUNT, cursor, limit)


def iter_inactive_records(table: DialogTable) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key and record of every unanswered or ended call and stored message, and of a few other calls."""
    return chain.from_iterable(iter_batches(partial(scan_inactive_records, table), _RECORDS_PER_BATCH))
