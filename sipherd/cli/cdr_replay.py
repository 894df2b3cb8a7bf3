"""`sipherd cdr replay`: inserts the calls of CDR files that the CDR tables lack."""

from __future__ import annotations

import sys
from contextlib import ExitStack, suppress
from itertools import islice
from typing import Final

import orjson
from sqlalchemy import Engine
from sqlalchemy.exc import SQLAlchemyError

from proxy.dialog.billing.duplicate_cdrs import CdrFields
from sipherd.cli.cdr_merge import CdrMerger
from workers.cdrs.completeness import Period
from workers.cdrs.selection import Selection
from workers.runtime.cdr_follower import CDRS_PER_BATCH
from workers.runtime.cdr_journal import CdrFilePosition
from workers.storage.cdr_index import DuplicateCheck
from workers.storage.cdr_progress import CdrProgress, describe_gaps
from workers.storage.cdr_rows import CdrInserter
from workers.storage.setup import open_database, report_database_errors

_TEXT_FIELDS: Final = ("call_id", "caller_tag", "callee_tag")
_NUMBER_FIELDS: Final = ("start", "answer", "end", "duration", "code")


class _Replay:
    """The replay into one database."""

    def __init__(self, name: str, engine: Engine) -> None:
        self._name, self._engine = name, engine
        self._inserter = CdrInserter()
        self._inserted_count = self._call_count = 0
        with report_database_errors(engine), engine.begin() as connection:
            self._gap_by_dialog_id = {gap.dialog_id_of_first_cdr: gap for gap in CdrProgress(connection).gaps}
        self._found_gaps: set[CdrFilePosition] = set()

    def on_cdr_read(self, cdr: CdrFields) -> None:
        """Recognise the file of a gap by its first CDR."""
        if gap := self._gap_by_dialog_id.get(str(cdr["did"])):
            self._found_gaps.add(gap)

    def insert(self, cdrs: list[CdrFields]) -> None:
        """Insert the missing calls of a batch. A conflict with the running server is retried."""
        self._call_count += len(cdrs)
        for _ in range(2):
            with suppress(SQLAlchemyError, UnicodeEncodeError):
                self._inserted_count += self._insert_once(cdrs, ascii_only=False)
                return
        with report_database_errors(self._engine):
            self._inserted_count += self._insert_once(cdrs, ascii_only=True)

    def _insert_once(self, cdrs: list[CdrFields], ascii_only: bool) -> int:
        with self._engine.begin() as connection:
            return self._inserter.insert(connection, cdrs, DuplicateCheck.ROWS, ascii_only)

    def finish(self, is_complete: bool, forgets_gaps: bool) -> None:
        """Close the gaps that were filled, and print the result."""
        with report_database_errors(self._engine), self._engine.begin() as connection:
            progress = CdrProgress(connection)
            if forgets_gaps or is_complete:
                progress.remove_gaps(progress.gaps if forgets_gaps else self._found_gaps)
        present = self._call_count - self._inserted_count
        print(f"{self._name}: {self._inserted_count} calls inserted, {present} already present.")
        if progress.gaps:
            print(f"{self._name}: {describe_gaps(progress.gaps)}.")


def _has_valid_fields(cdr: CdrFields) -> bool:
    """Return True if a CDR has what a row needs; otherwise print what it lacks."""
    invalid = [name for name in _TEXT_FIELDS if not isinstance(cdr.get(name), str)]
    for name in _NUMBER_FIELDS:
        value = cdr.get(name, "")
        if not (isinstance(value, int | float) and 0 <= value < 1 << 32) and (name, value) != ("answer", None):
            invalid.append(name)
    if not isinstance(cdr.get("variables"), dict):
        invalid.append("variables")
    if invalid:
        print(f"CDR {cdr['did']!a} skipped: missing or invalid {', '.join(invalid)}.", file=sys.stderr)
    return not invalid


def replay_files(files: list[str], encoding: str | None, url_by_name: dict[str, str], forgets_gaps: bool) -> int:
    """Replay CDR files into databases. Return the exit status: 1 if some of the input could not be read."""
    with ExitStack() as stack:
        replays = [_Replay(name, stack.enter_context(open_database(url))) for name, url in url_by_name.items()]

        def on_cdr_read(cdr: CdrFields) -> None:
            for replay in replays:
                replay.on_cdr_read(cdr)

        merger = CdrMerger(encoding, on_cdr_read)
        cdrs = (orjson.loads(call[1]) for calls in merger.merge(files, Period(), Selection()) for call in calls)
        is_complete = True
        while batch := list(islice(cdrs, CDRS_PER_BATCH)):
            valid = list(filter(_has_valid_fields, batch))
            is_complete &= len(valid) == len(batch)
            for replay in replays:
                replay.insert(valid)
        is_complete &= merger.files.has_read_all_cdrs
        for replay in replays:
            replay.finish(is_complete, forgets_gaps)
    return 0 if is_complete else 1
