"""Finds the CDRs that another CDR of the same call repeats or supersedes (docs/billing.md#cdrs-in-a-cluster).

The CDRs of a call have the same call key, and nearly the same start. So it is enough to compare the hashes of the keys
around the starts of a query's results. Only where two are equal are the lines read, and `DistinctCalls` decides.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from proxy.dialog.billing.duplicate_cdrs import DistinctCalls, parse_cdr_line, summarize_cdr
from proxy.dialog.replication.call_identity import MAX_START_DIFFERENCE_MS
from workers.cdrs.completeness import Period
from workers.cdrs.index_part import ROW_BITS, ROW_MASK, IndexPart, split_period

_MINUTE_MS: Final = 60_000
_ROWS_PER_COMPARISON: Final = 50_000
_GROUPS_PER_READ: Final = 2_000
# What is known of a row. It stays 0 if no other row has its hash.
_BEST: Final = 1
_DROPPED: Final = 2


class _Row(NamedTuple):
    start_ms: int
    part: IndexPart
    number: int


class DuplicateFinder:
    """Compares the CDRs of some parts, each minute of starts when it is first needed."""

    def __init__(self, parts: Collection[IndexPart]) -> None:
        self._parts = parts
        self._compared_minutes: set[int] = set()
        self._verdicts: dict[IndexPart, bytearray] = {}
        self.duplicate_count = 0
        self.superseded_count = 0

    def select_best(self, part: IndexPart, rows: Sequence[int]) -> Sequence[int]:
        """Return those of some ascending rows that no other repeats or supersedes."""
        minutes = {start_ms // _MINUTE_MS for start_ms in part.starts.read(rows)} - self._compared_minutes
        self._compared_minutes |= minutes
        for period in _join_minutes(minutes):
            self._compare(period)
        verdicts = self._verdicts.get(part)
        if verdicts is None or not rows or verdicts.find(_DROPPED, rows[0], rows[-1] + 1) < 0:
            return rows
        return [row for row in rows if verdicts[row] != _DROPPED]

    def forget_before(self, end_ms: int) -> None:
        """Free the memory for the parts whose calls all end before a time. Their rows cannot be selected any more."""
        self._verdicts = {part: each for part, each in self._verdicts.items() if part.ends.last_ms >= end_ms}

    def _compare(self, period: Period) -> None:
        parts = self._list_parts(period)
        for piece, _ in split_period(parts, period, lambda x, y: len(x.sorted_starts.find(y)), _ROWS_PER_COMPARISON):
            hashes = [
                entry >> ROW_BITS
                for part, positions in self._find_starts(piece.widen(MAX_START_DIFFERENCE_MS))
                for entry in part.calls_by_start.read(positions)
            ]
            if len(set(hashes)) < len(hashes):
                groups = self._iter_groups({each for each, count in Counter(hashes).items() if count > 1}, piece)
                while batch := list(islice(groups, _GROUPS_PER_READ)):
                    self._decide(batch)

    def _list_parts(self, period: Period) -> list[IndexPart]:
        from_ms, to_ms = period
        return [x for x in self._parts if x.sorted_starts.first_ms < to_ms and x.sorted_starts.last_ms >= from_ms]

    def _find_starts(self, period: Period) -> list[tuple[IndexPart, range]]:
        return [(part, part.sorted_starts.find(period)) for part in self._list_parts(period)]

    def _iter_groups(self, hashes: set[int], period: Period) -> Iterator[list[_Row]]:
        """Yield the rows of each hash that has an undecided row in the period, with all that can affect them.

        A caller who repeats a call key can form a chain, in which each CDR's fate depends on the one before.
        """
        margin_ms = MAX_START_DIFFERENCE_MS
        while hashes:
            safe = period.widen(margin_ms - MAX_START_DIFFERENCE_MS)
            rows_by_hash, hashes = self._collect(hashes, period.widen(margin_ms)), set()
            for call_hash, rows in rows_by_hash.items():
                if not any(period.has(row.start_ms) and not self._read_verdict(row) for row in rows):
                    continue
                if all(safe.has(row.start_ms) for row in rows):
                    yield rows
                else:
                    hashes.add(call_hash)
            margin_ms *= 2

    def _collect(self, hashes: set[int], period: Period) -> dict[int, list[_Row]]:
        rows_by_hash = defaultdict(list)
        for part, positions in self._find_starts(period):
            starts_ms, entries = part.sorted_starts.column.read(positions), part.calls_by_start.read(positions)
            for start_ms, entry in zip(starts_ms, entries, strict=True):
                if entry >> ROW_BITS in hashes:
                    rows_by_hash[entry >> ROW_BITS].append(_Row(start_ms, part, entry & ROW_MASK))
        return rows_by_hash

    def _decide(self, groups: list[list[_Row]]) -> None:
        line_by_row = _read_lines(row for rows in groups for row in rows)
        for rows in groups:
            calls, seen_lines = DistinctCalls(), set()
            cdrs = [(summarize_cdr(parse_cdr_line(line)), line, row) for row in rows if (line := line_by_row[row])]
            # Among CDRs of equal rank, the longer line wins, because it has more fields filled in.
            for summary, line, row in sorted(cdrs, key=lambda each: (-each[0].rank, -len(each[1]), each[1])):
                self._record(row, calls.add(summary), line in seen_lines)
                seen_lines.add(line)

    def _read_verdict(self, row: _Row) -> int:
        return self._verdicts[row.part][row.number] if row.part in self._verdicts else 0

    def _record(self, row: _Row, is_best: bool, is_repeated: bool) -> None:
        if self._read_verdict(row):
            return
        if row.part not in self._verdicts:
            self._verdicts[row.part] = bytearray(row.part.row_count)
        self._verdicts[row.part][row.number] = _BEST if is_best else _DROPPED
        if is_repeated:
            self.duplicate_count += 1
        elif not is_best:
            self.superseded_count += 1


def _join_minutes(minutes: set[int]) -> Iterator[Period]:
    """Yield a period for each run of consecutive minutes."""
    firsts = sorted(minute for minute in minutes if minute - 1 not in minutes)
    lasts = sorted(minute for minute in minutes if minute + 1 not in minutes)
    for first, last in zip(firsts, lasts, strict=True):
        yield Period(first * _MINUTE_MS, (last + 1) * _MINUTE_MS)


def _read_lines(rows: Iterable[_Row]) -> dict[_Row, bytes]:
    rows_by_part = defaultdict(list)
    for row in rows:
        rows_by_part[row.part].append(row)
    line_by_row: dict[_Row, bytes] = {}
    for part, own in rows_by_part.items():
        line_by_row.update(zip(own, part.read_lines([row.number for row in own]), strict=True))
    return line_by_row
