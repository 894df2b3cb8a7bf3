"""Finds the best CDR of each selected call in the parts of an index, in memory that does not depend on their size."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final

import orjson

from workers.cdrs.completeness import Period
from workers.cdrs.duplicates import DuplicateFinder
from workers.cdrs.fields import read_cost
from workers.cdrs.index_part import IndexPart, split_period
from workers.cdrs.selection import Selection
from workers.system.progress import report_progress
from workers.system.terminal_json import terminal_safe_json

# A call's end in ms, its CDR without the line feed, its duration in ms and its cost; see `fields.py`.
# It is a plain tuple, because an export makes millions.
Call = tuple[int, bytes, int, int]

_CALLS_PER_BATCH: Final = 5_000


def search(
    parts: Collection[IndexPart],
    period: Period,
    selection: Selection,
    duplicates: DuplicateFinder | None = None,
    batch_size: int | None = None,
) -> Iterator[list[Call]]:
    """Yield the selected calls of a period in batches, ordered by end and then by line.

    The parts must also have the CDRs outside the period that may supersede one in it. A small `batch_size` saves
    work if only the first calls are needed.
    """
    duplicates, choices = duplicates or DuplicateFinder(parts), selection.list_term_choices()

    def count_rows(part: IndexPart, piece: Period) -> int:
        return part.count_rows(part.ends.find(piece), choices)

    done, total = 0, sum(count_rows(part, period) for part in parts)
    for piece, parts_with_rows in split_period(parts, period, count_rows, batch_size or _CALLS_PER_BATCH):
        duplicates.forget_before(piece.from_ms)
        calls = []
        for part in parts_with_rows:
            rows = duplicates.select_best(part, part.find_rows(part.ends.find(piece), choices))
            calls += _read_calls(part, rows)
            done += count_rows(part, piece)
        if selection != Selection():
            calls = [*_apply(selection, calls)]
        calls.sort()
        report_progress("reading CDR", done, total)
        if calls:
            yield calls


def _read_calls(part: IndexPart, rows: Sequence[int]) -> list[Call]:
    lines = part.read_lines(rows) if rows else []
    calls = zip(part.ends.column.read(rows), lines, part.durations.read(rows), part.costs.read(rows), strict=True)
    return list(calls) if all(lines) else [call for call in calls if call[1]]


def _apply(selection: Selection, calls: list[Call]) -> Iterator[Call]:
    for end_ms, line, duration_ms, cost in calls:
        cdr = orjson.loads(line)
        shown = selection.apply(cdr)
        if shown is cdr:
            yield end_ms, line, duration_ms, cost
        elif shown is not None:
            yield end_ms, terminal_safe_json(orjson.dumps(shown)), duration_ms, read_cost(shown)
