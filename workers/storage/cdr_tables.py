"""Copies CDRs to the `acc` and `missed_calls` tables.

The CDR file has one line per call. Each database follows the file at its own pace and stores its
position in the same transaction as the rows. Every call is therefore written exactly once, even
after a crash, and a database that was down catches up. The index (cdr_index.py) keeps a call that is
read again from being inserted again. CDRs that cannot be read any more are recorded as a gap.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from sqlalchemy import Connection, inspect

from proxy.storage import schema
from workers.runtime.cdr_follower import CdrFileReader, read_file_signature
from workers.runtime.cdr_journal import CDR_JOURNAL_FILE, find_skipped_files, read_journal
from workers.runtime.child import ChildProcessContext
from workers.storage.cdr_index import CDR_INDEX_RETENTION_S, DuplicateCheck
from workers.storage.cdr_progress import CdrProgress, describe_gaps
from workers.storage.cdr_rows import CdrInserter
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, SqlStatementRejected

_CDR_FILE_POLL_INTERVAL_S: Final = 1.0
# delay before retrying a database that rejected the rows
_REJECTED_WRITE_RETRY_DELAY_S: Final = 30.0
# without new CDRs; finds a database that was restored, and gaps that were filled
_POSITION_CHECK_INTERVAL_S: Final = 10.0


class CdrCopier:
    """Copies the CDR files of one node to one database."""

    def __init__(self, node: int, cdr_file: Path, runtime_dir: Path, clock: Callable[[], float]) -> None:
        self._node = node
        self._journal_path = runtime_dir / CDR_JOURNAL_FILE
        self._reader = CdrFileReader(cdr_file)
        self._inserter = CdrInserter()
        self._clock = clock
        self._started_at = clock()
        self.gap_description = ""  # "" if the database lacks no CDRs

    def copy_batch(self, connection: Connection, ascii_only: bool = False, needs_index: bool = True) -> bool:
        """Copy the next batch; return False if there was none. Raise OSError if the files are being rotated."""
        progress, journal = CdrProgress(connection), read_journal(self._journal_path)
        if progress.position_by_node.keys() - {self._node}:
            progress.adopt_position(
                self._node, [*self._reader.list_file_ids(), *(end.dialog_id_of_first_cdr for end in journal)]
            )
        before = progress.position_by_node.get(self._node)
        cdrs, after = self._reader.read_next_cdr_batch(before)
        skipped = find_skipped_files(journal, before, after)
        for file in skipped:
            progress.add_gap(file)
        if skipped and after == before:
            after = skipped[-1]
        self.gap_description = describe_gaps(progress.gaps)
        if after is None or after == before:  # foreign lines also advance the position
            return False
        indexed_since = max(self._started_at, self._clock() - CDR_INDEX_RETENTION_S / 2)
        check = (
            DuplicateCheck.INDEX if all(cdr["end"] > indexed_since for cdr in cdrs) else DuplicateCheck.INDEX_AND_ROWS
        )
        if not needs_index and not inspect(connection).has_table(schema.cdr_index_table.name):
            check = DuplicateCheck.NONE
        self._inserter.insert(connection, cdrs, check, ascii_only)
        progress.store_position(self._node, after)
        return True


class CdrTableWriter:
    """Copies new lines of the CDR file to every SQL database."""

    def __init__(self, process_context: ChildProcessContext, databases: list[Database]) -> None:
        self._process_context = process_context
        dialog = process_context.config.dialog
        self._cdr_file_path = dialog.cdr_file if dialog.cdr_tables else None
        self._next_copy_at_by_database = dict.fromkeys(databases, 0.0)
        node = process_context.config.node
        self._copiers = {
            database: CdrCopier(node.id, self._cdr_file_path, node.runtime_dir, time.time)
            for database in databases
            if self._cdr_file_path
        }
        # the `read_file_signature` when each database last caught up, and when to check it anyway
        self._caught_up: dict[Database, tuple[tuple[int, int, int], float]] = {}
        # why a database has not taken the latest CDRs
        self.write_error_by_database: dict[Database, str] = {}

    def describe_problem(self) -> str:
        """Return why a database lacks CDRs, or "" if none does."""
        errors = [
            f"CDRs cannot be copied to {database.name}: {error}"
            for database, error in self.write_error_by_database.items()
        ]
        gaps = [
            f"{database.name}: {copier.gap_description}"
            for database, copier in self._copiers.items()
            if copier.gap_description
        ]
        return "; ".join(errors + gaps)

    def copy_now(self, database: Database) -> None:
        """Copy new CDRs without waiting for the poll interval, unless the database is rejecting them."""
        if database in self._copiers and database not in self.write_error_by_database:
            self._next_copy_at_by_database[database] = 0.0
            self.tick(time.monotonic())

    def tick(self, now: float) -> bool:
        """Copy new CDRs from the CDR file to each database whose poll interval has passed.

        Return True if more CDRs may be waiting.
        """
        has_more = False
        for database, next_copy_at in self._next_copy_at_by_database.items():
            if self._cdr_file_path is None or now < next_copy_at or not database.is_available():
                continue
            self._next_copy_at_by_database[database] = now + _CDR_FILE_POLL_INTERVAL_S
            try:
                state = read_file_signature(self._cdr_file_path)
                known_state, check_at = self._caught_up.get(database, (None, 0.0))
                if state == known_state and now < check_at:
                    continue
                if not database.is_writable():
                    continue
                has_written = self._write_batch(database)
                self.write_error_by_database.pop(database, None)
                if has_written:
                    self._next_copy_at_by_database[database] = now
                    has_more = True
                else:
                    self._caught_up[database] = state, now + _POSITION_CHECK_INTERVAL_S
            except SqlStatementRejected as error:
                self._next_copy_at_by_database[database] = now + _REJECTED_WRITE_RETRY_DELAY_S
                self.write_error_by_database[database] = str(error)
                self._process_context.log.error("cannot write CDRs, will retry", database=database.name, reason=error)
            except DatabaseUnavailable as error:  # for example, its disk is full
                if not error.is_expected:
                    self.write_error_by_database[database] = str(error)
            except OSError:
                continue
        return has_more

    def _write_batch(self, database: Database) -> bool:
        """Write the next batch of CDRs to a database. Return False if there was nothing to write.

        If the database rejects the batch, it is written again with non-ASCII characters escaped. A node without
        peers also does without the index if it may not create that table.
        """
        copier, context = self._copiers[database], self._process_context
        known_gaps = copier.gap_description
        retry = partial(copier.copy_batch, needs_index=context.config.is_data_kind_replicated("dialogs"))
        try:
            for attempt in (copier.copy_batch, retry):
                with suppress(SqlStatementRejected):
                    return database.run_in_transaction(attempt)
            return database.run_in_transaction(partial(retry, ascii_only=True))
        finally:
            if copier.gap_description not in ("", known_gaps):
                context.log.error("gap in the CDR tables", database=database.name, reason=copier.gap_description)
