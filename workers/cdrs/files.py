"""Reads CDR files for a query."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import orjson

from proxy.dialog.billing.duplicate_cdrs import CdrFields
from proxy.errors import SipherdError
from workers.cdrs.completeness import Period
from workers.cdrs.fields import read_end_ms
from workers.cdrs.reader import PROBLEM_DAMAGED_DATA, CdrReader, UnreadableCdrLine
from workers.runtime.cdr_follower import CdrFileReader
from workers.runtime.cdr_journal import CdrFilePosition
from workers.system.rotated_files import MAX_ROTATED_FILES, list_recent_rotated_files
from workers.system.terminal_json import terminal_safe_json

_MAX_PROBLEMS_SHOWN: Final = 20  # per file
_STANDARD_INPUT: Final = "-"


def encode_cdr(cdr: CdrFields) -> tuple[int, bytes]:
    """Return a CDR's end in ms, and its line as the copies would have it."""
    return read_end_ms(cdr), terminal_safe_json(orjson.dumps(cdr))


class CdrFiles:
    """Reads files in any form that `CdrReader` accepts. `report` gets a message for what it skips."""

    def __init__(
        self,
        encoding: str | None,
        report: Callable[[str], object],
        on_cdr: Callable[[CdrFields], object] = lambda _: None,
    ) -> None:
        self._encoding, self._report, self._on_cdr = encoding, report, on_cdr
        self._problem_count = 0  # in the current file
        self.has_read_all_cdrs = True  # False if a CDR may have been skipped

    def read(self, name: str) -> Iterator[tuple[int, bytes]]:
        """Yield the CDRs of a file, or for "-" of standard input, as `encode_cdr` returns them."""
        self._problem_count = 0
        try:
            with open(os.dup(0) if name == _STANDARD_INPUT else name, "rb") as file:
                for cdr in CdrReader(file, self._encoding, lambda problem: self._report_problem(name, problem)):
                    try:
                        encoded = encode_cdr(cdr)
                    except orjson.JSONEncodeError as error:
                        text = f"invalid CDR {cdr['did']!a}: {error}"
                        self._report_problem(name, UnreadableCdrLine(0, text, PROBLEM_DAMAGED_DATA))
                        continue
                    self._on_cdr(cdr)
                    yield encoded
        except OSError as error:
            raise SipherdError(f"{name}: {error.strerror}") from None

    def _report_problem(self, name: str, problem: UnreadableCdrLine) -> None:
        self.has_read_all_cdrs &= problem.kind != PROBLEM_DAMAGED_DATA
        self._problem_count += 1
        location = f"{name}:{problem.line}" if problem.line else name
        if self._problem_count <= _MAX_PROBLEMS_SHOWN:
            self._report(f"{location}: {problem.text}")
        elif self._problem_count == _MAX_PROBLEMS_SHOWN + 1:
            self._report(f"{name}: further problems are not shown")


def list_files_of_periods(cdr_file: Path, periods: Collection[Period], disorder_ms: int) -> Iterator[Path]:
    """Yield the current and rotated files that may have CDRs of these periods, by their first CDR and last change."""
    for path in list_recent_rotated_files(cdr_file, MAX_ROTATED_FILES) if periods else ():
        with suppress(FileNotFoundError), path.open("rb") as file:
            last_ms = round(os.fstat(file.fileno()).st_mtime * 1_000)
            if any(last_ms >= each.from_ms for each in periods):
                first_ms = read_end_ms(next(iter(CdrReader(file, None, lambda _: None)), {}))
                if any(each.overlaps(first_ms - disorder_ms, last_ms) for each in periods):
                    yield path


def read_cdrs_after(cdr_file: Path, position: CdrFilePosition) -> Iterator[tuple[int, bytes]]:
    """Yield the CDRs after a position, as `encode_cdr` returns them. Raise OSError also during a rotation."""
    reader = CdrFileReader(cdr_file)
    while True:
        cdrs, after = reader.read_next_cdr_batch(position)
        yield from map(encode_cdr, cdrs)
        if after is None or after == position:
            return
        position = after
