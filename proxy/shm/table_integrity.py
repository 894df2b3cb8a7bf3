"""Tracking of the time since which a shared memory table has lost no records.

A power cut or corruption can lose records. That time tells such a loss from a deliberate removal: a
missing record that was created after it must have been removed on purpose. For example, a dialog
that is in the database but not in the table has then ended.
"""

from __future__ import annotations

from typing import Final

from proxy.shm import layout
from proxy.shm.table import SharedHashTable

# rounded up to seconds; 0 if records were lost
_NO_LOSS_SINCE_SECONDS_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 40
_CLEAN_SHUTDOWN_TOKEN_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 48
_CLEAN_SHUTDOWN_TIME_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 56
_NO_LOSS_SINCE_MILLISECONDS_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 80
_KNOWN_UNTIL_MS_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 1_040
_LACKS_STORED_RECORDS_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 1_200


def table_intact_since_ms(table: SharedHashTable) -> int:
    """Return the time since which a table has lost no records to a power cut or corruption.

    The time is in Unix ms, or 0 if it is unknown.
    """
    since_s = table.arena.u64(_NO_LOSS_SINCE_SECONDS_OFFSET)
    exact_ms = table.arena.u64(_NO_LOSS_SINCE_MILLISECONDS_OFFSET)
    since_ms: int = exact_ms if exact_ms // 1_000 + 1 == since_s else since_s * 1_000
    return since_ms


def set_intact_since_timestamp_if_unset(table: SharedHashTable, now: float) -> None:
    """Store `now` as the time since which a table has lost no records to a power cut or corruption.

    If the table already has such a time, that time is kept.
    """
    if table_intact_since_ms(table) == 0:
        now_ms = int(now * 1_000)
        table.arena.put_u64(_NO_LOSS_SINCE_MILLISECONDS_OFFSET, now_ms)
        table.arena.put_u64(_NO_LOSS_SINCE_SECONDS_OFFSET, now_ms // 1_000 + 1)


def init_intact_since_timestamp(table: SharedHashTable, now: float) -> None:
    """Initialise, at server start, the time since which a shared table has lost no records.

    If records were lost through a power cut or corruption, the time is set to `now`. Otherwise the
    stored time is kept.
    """
    mark_loss_found_by_recovery(table)
    set_intact_since_timestamp_if_unset(table, now)
    if not table.arena.u64(_KNOWN_UNTIL_MS_OFFSET):
        table.arena.put_u64(_KNOWN_UNTIL_MS_OFFSET, int(now * 1_000))


def note_record_creation(table: SharedHashTable, created_ms: int) -> None:
    """Record that the table holds a record of this creation time, before that record is written to a database."""
    if 0 < table.arena.u64(_KNOWN_UNTIL_MS_OFFSET) < created_ms:
        table.arena.put_u64(_KNOWN_UNTIL_MS_OFFSET, created_ms)


def is_newer_than_table(table: SharedHashTable, created_ms: int) -> bool:
    """Return True if a record in a database shows that the table is an older copy, which has never held it."""
    return 0 < table.arena.u64(_KNOWN_UNTIL_MS_OFFSET) < created_ms


def mark_records_lost(table: SharedHashTable) -> None:
    """Record that a table may lack records, so that no missing one counts as removed on purpose."""
    table.arena.put_u64(_NO_LOSS_SINCE_SECONDS_OFFSET, 0)
    write_clean_shutdown_marker(table, 0, 0)
    set_lacks_stored_records(table, True)


def set_lacks_stored_records(table: SharedHashTable, is_lacking: bool) -> None:
    """Record whether a database is likely to have records that the table lacks. A finished load clears this."""
    table.arena.put_u64(_LACKS_STORED_RECORDS_OFFSET, is_lacking)


def lacks_stored_records(table: SharedHashTable) -> bool:
    """Return True if a table is new, damaged or outdated, and has not been loaded from its database since."""
    return table.arena.u64(_LACKS_STORED_RECORDS_OFFSET) != 0


def mark_loss_found_by_recovery(table: SharedHashTable) -> None:
    """Call `mark_records_lost` if the table was opened after a power cut, or had corrupt records."""
    if not _all_records_survived_restart(table):
        mark_records_lost(table)


def write_clean_shutdown_marker(table: SharedHashTable, random_id: int, now: int) -> None:
    """Store a random token and the time in a table when the server stops cleanly.

    The token is also written to the databases. A database that has the same token at the next start
    is known to hold all of the table's records.
    """
    table.arena.put_u64(_CLEAN_SHUTDOWN_TIME_OFFSET, now)
    table.arena.put_u64(_CLEAN_SHUTDOWN_TOKEN_OFFSET, random_id)


def read_clean_shutdown_marker(table: SharedHashTable) -> tuple[int, int]:
    """Return the random token and the time that were written to a shared table at the server's last clean shutdown.

    Both are 0 if the table has been used since, or was lost.
    """
    if not _all_records_survived_restart(table):
        return 0, 0
    return table.arena.u64(_CLEAN_SHUTDOWN_TOKEN_OFFSET), table.arena.u64(_CLEAN_SHUTDOWN_TIME_OFFSET)


def _all_records_survived_restart(table: SharedHashTable) -> bool:
    recovery = table.crash_recovery_result
    return recovery is None or ((recovery.was_clean or recovery.same_boot) and not recovery.dropped)
