"""`sipherd cdr merge`: combines the CDR files of several nodes into one CDR per call.

The CDRs are sorted in a temporary SQLite file, so memory use does not depend on their number.
"""

from __future__ import annotations

import codecs
import os
import sqlite3
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from itertools import chain, groupby
from operator import itemgetter
from typing import Final, TextIO

import orjson

from proxy.dialog.billing.duplicate_cdrs import CdrFields, CdrSummary, DistinctCalls, summarize_cdr
from proxy.errors import SipherdError
from sipherd.cli.cdr_reader import PROBLEM_DAMAGED_DATA, CdrReader, UnreadableCdrLine
from workers.system.terminal_json import terminal_safe_json

_MAX_PROBLEMS_SHOWN: Final = 20  # per file
_STANDARD_INPUT: Final = "-"
# Among CDRs of equal rank, the longer line wins, because it has more fields filled in.
_SELECT_BY_KEY_AND_RANK_SQL: Final = """
    SELECT DISTINCT call, rank, start_ms, ended, line FROM cdrs ORDER BY call, rank DESC, length(line) DESC, line
"""
_Row = tuple[str, int, int, float, bytes]  # a `CdrSummary`, the end and the line


def _make_row(cdr: CdrFields) -> _Row:
    return (*summarize_cdr(cdr), float(cdr.get("end") or 0), terminal_safe_json(orjson.dumps(cdr)))


class CdrMerger:
    """Collects CDRs from files and yields one per call, dropping duplicate and superseded ones."""

    def __init__(
        self, encoding: str | None, messages: TextIO, on_cdr: Callable[[CdrFields], object] = lambda _: None
    ) -> None:
        try:
            codecs.lookup(encoding or "utf-8")
        except LookupError:
            raise SipherdError(f"unknown encoding {encoding}") from None
        self._on_cdr = on_cdr  # also gets the CDRs that are dropped
        self._encoding = encoding
        self._diagnostics_stream = messages
        self._input_cdr_count = 0
        self._superseded_count = 0
        self._problem_count = 0  # in the current file
        self.has_read_all_cdrs = True  # False if a CDR may have been skipped

    def merge(self, files: list[str], from_ms: int = 0, to_ms: int | None = None) -> Iterator[bytes]:
        """Yield one line per call that ended at `from_ms` or later and before `to_ms`, in the order of the ends."""
        calls = other_calls = 0
        for ended, line in self._sort(chain.from_iterable(map(self._read_rows, files))):
            calls += 1
            if (from_ms and round(ended * 1_000) < from_ms) or (to_ms is not None and round(ended * 1_000) >= to_ms):
                other_calls += 1
            else:
                yield line
        superseded = self._superseded_count
        duplicates = self._input_cdr_count - calls - superseded
        counts = f"{calls} calls, {duplicates} duplicate and {superseded} superseded CDRs"
        if other_calls:
            counts += f"; {other_calls} calls are outside the period"
        print(f"{self._input_cdr_count} CDRs read: {counts}.", file=self._diagnostics_stream)

    def merge_period(self, files: list[str], cdrs: Iterable[CdrFields], from_ms: int, to_ms: int) -> Iterator[bytes]:
        """Merge files and further CDRs. Yield the lines that end at `from_ms` or later, and before `to_ms`."""
        for ended, line in self._sort(chain(*map(self._read_rows, files), map(_make_row, cdrs))):
            if from_ms <= round(ended * 1_000) < to_ms:
                yield line

    def _sort(self, rows: Iterable[_Row]) -> Iterator[tuple[float, bytes]]:
        """Yield the end and the line of each call's best CDR, in the order of the ends."""
        try:
            with closing(sqlite3.connect("")) as database:
                database.execute("PRAGMA journal_mode = OFF")
                database.execute("CREATE TABLE cdrs (call, rank, start_ms, ended, line)")
                database.execute("CREATE TABLE best (ended, call, line)")
                database.executemany("INSERT INTO cdrs VALUES (?, ?, ?, ?, ?)", rows)
                best_rows = self._drop_superseded(database.execute(_SELECT_BY_KEY_AND_RANK_SQL))
                database.executemany("INSERT INTO best VALUES (?, ?, ?)", best_rows)
                database.execute("DROP TABLE cdrs")
                for ended, line in database.execute("SELECT ended, line FROM best ORDER BY ended, call, line"):
                    yield ended, line + b"\n"
        except sqlite3.Error as error:
            raise SipherdError(f"cannot sort the CDRs in a temporary file: {error}") from None

    def _drop_superseded(self, rows: Iterable[_Row]) -> Iterator[tuple[float, str, bytes]]:
        """Yield the best CDR of each call, from rows that are ordered by key and then by descending rank."""
        for _, rows_of_key in groupby(rows, itemgetter(0)):
            calls = DistinctCalls()
            for call_key, rank, start_ms, ended, line in rows_of_key:
                if calls.add(CdrSummary(call_key, rank, start_ms)):
                    yield ended, call_key, line
                else:
                    self._superseded_count += 1

    def _read_rows(self, name: str) -> Iterator[_Row]:
        self._problem_count = 0
        report = partial(self._report_problem, name)
        try:
            with open(os.dup(0) if name == _STANDARD_INPUT else name, "rb") as file:
                for cdr in CdrReader(file, self._encoding, report):
                    try:
                        row = _make_row(cdr)
                    except orjson.JSONEncodeError as error:
                        report(UnreadableCdrLine(0, f"invalid CDR {cdr['did']!a}: {error}", PROBLEM_DAMAGED_DATA))
                        continue
                    self._input_cdr_count += 1
                    self._on_cdr(cdr)
                    yield row
        except OSError as error:
            raise SipherdError(f"{name}: {error.strerror}") from None

    def _report_problem(self, name: str, problem: UnreadableCdrLine) -> None:
        self.has_read_all_cdrs &= problem.kind != PROBLEM_DAMAGED_DATA
        self._problem_count += 1
        location = f"{name}:{problem.line}" if problem.line else name
        if self._problem_count <= _MAX_PROBLEMS_SHOWN:
            print(f"{location}: {problem.text}.", file=self._diagnostics_stream)
        elif self._problem_count == _MAX_PROBLEMS_SHOWN + 1:
            print(f"{name}: further problems are not shown.", file=self._diagnostics_stream)


def merge_files(files: list[str], encoding: str | None, from_ms: int, to_ms: int | None) -> int:
    """Merge CDR files into one CDR per call of a period, written to standard output.

    Return the exit status: 1 if some of the input could not be read, otherwise 0.
    """
    merger = CdrMerger(encoding, sys.stderr)
    sys.stdout.buffer.writelines(merger.merge(files, from_ms, to_ms))
    sys.stdout.buffer.flush()
    return 0 if merger.has_read_all_cdrs else 1
