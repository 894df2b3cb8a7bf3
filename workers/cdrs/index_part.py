"""One part of the index: sorted columns for the CDRs in a byte range of a segment.

A part depends only on those bytes, which never change. So it is written once, and anybody can rebuild it. It has one
row per CDR, in the order of the ends, and points to the lines instead of repeating them. The columns are:

    by row      end, start, duration, cost, and the line's place: its member's offset and its position there
    by start    start, and the hash of the call key with the row
    by term     the hash of each term with the row
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count
from typing import IO, Final
from zlib import crc32

from proxy.dialog.billing.duplicate_cdrs import call_key_of_cdr, parse_cdr_line, read_start_ms
from workers.cdrs.completeness import Period
from workers.cdrs.fields import read_cost, read_duration_ms, read_end_ms
from workers.cdrs.members import iter_members
from workers.cdrs.pages import Column, FileOpener, PagedFile, encode_pages
from workers.cdrs.terms import list_terms

PART_BYTES: Final = 8 << 20  # of a segment, or about 60,000 CDRs; this bounds the memory for building a part
ROW_BITS: Final = 31
ROW_MASK: Final = (1 << ROW_BITS) - 1
_LINE_BITS: Final = 20
_HEADER_VALUES: Final = 6
_ROW_COLUMNS: Final = 7

DamageHandler = Callable[[OSError | None], None]  # None stands for a wrong checksum


def _hash(text: str) -> int:
    return crc32(text.encode()) << ROW_BITS


def build_part(segment: IO[bytes], start: int, limit: int) -> tuple[int, bytes]:
    """Index the intact members from `start`, for about `PART_BYTES` or up to `limit`. Return their end and the part."""
    rows, stop = [], start
    for end_offset, lines in iter_members(segment, start):
        if end_offset > limit:
            break
        for place, cdr in zip(count(stop << _LINE_BITS), map(parse_cdr_line, lines)):
            if cdr:
                values = read_end_ms(cdr), read_start_ms(cdr), read_duration_ms(cdr), read_cost(cdr), place
                rows.append((*values, _hash(call_key_of_cdr(cdr)), array("q", map(_hash, list_terms(cdr)))))
        stop = end_offset
        if stop - start >= PART_BYTES:
            break
    rows.sort(key=lambda row: row[0])
    ends, starts, durations, costs, places, calls, term_hashes = zip(*rows, strict=True) if rows else [()] * 7
    by_start = sorted(range(len(rows)), key=starts.__getitem__)
    terms = sorted([term | row for row, hashes in enumerate(term_hashes) for term in hashes])
    bounds = (ends[0], ends[-1], starts[by_start[0]], starts[by_start[-1]]) if rows else (0, 0, 0, 0)
    content = array("q", (len(rows), len(terms), *bounds))
    for column in (ends, starts, durations, costs, places, sorted(starts), [calls[x] | x for x in by_start], terms):
        content.extend(column)
    return stop, encode_pages(content)


class SortedTimes:
    """A sorted column of times."""

    def __init__(self, column: Column, first_ms: int, last_ms: int) -> None:
        self.column, self.first_ms, self.last_ms = column, first_ms, last_ms

    def find(self, period: Period) -> range:
        """Return the positions of the times in a period."""
        return range(self._count_before(period.from_ms), self._count_before(period.to_ms))

    def _count_before(self, time_ms: int) -> int:
        if time_ms <= self.first_ms:
            return 0
        return len(self.column) if time_ms > self.last_ms else bisect_left(self.column, time_ms)


class IndexPart:
    """A part that `build_part` has made, with its segment."""

    def __init__(self, pages: PagedFile, open_segment: FileOpener, on_damage: DamageHandler) -> None:
        self._open_segment, self._on_damage = open_segment, on_damage
        self.row_count, term_count, *bounds = Column(pages, 0, _HEADER_VALUES).read(range(_HEADER_VALUES))
        columns = [Column(pages, _HEADER_VALUES + n * self.row_count, self.row_count) for n in range(_ROW_COLUMNS)]
        ends, self.starts, self.durations, self.costs, self._places, sorted_starts, self.calls_by_start = columns
        self.ends = SortedTimes(ends, *bounds[:2])
        self.sorted_starts = SortedTimes(sorted_starts, *bounds[2:])
        self._terms = Column(pages, _HEADER_VALUES + _ROW_COLUMNS * self.row_count, term_count)
        self._positions_by_term: dict[str, range] = {}

    def count_rows(self, rows: range, choices: list[set[str]]) -> int:
        """Return an upper limit for the length of the result of `find_rows`."""
        if not rows or not choices:
            return len(rows)
        return sum(len(self._find_term(term, rows)) for term in choices[0])

    def find_rows(self, rows: range, choices: list[set[str]]) -> Sequence[int]:
        """Return those of the rows that may have a term of each of the `choices`."""
        if not choices:
            return rows
        found = [
            {entry & ROW_MASK for term in terms for entry in self._terms.read(self._find_term(term, rows))}
            for terms in choices
        ]
        return sorted(set.intersection(*found))

    def _find_term(self, term: str, rows: range) -> range:
        """Return the positions of a term's entries for these rows."""
        if term not in self._positions_by_term:
            self._positions_by_term[term] = self._locate_term(term)
        positions = self._positions_by_term[term]
        if len(rows) == self.row_count:
            return positions
        first = bisect_left(self._terms, _hash(term) | rows.start, positions.start, positions.stop)
        return range(first, bisect_left(self._terms, _hash(term) | rows.stop, first, positions.stop))

    def _locate_term(self, term: str) -> range:
        first, limit = bisect_left(self._terms, _hash(term)), _hash(term) | ROW_MASK
        length = 1  # most terms have few entries, which are on the page that was just read
        while first + length < len(self._terms) and self._terms[first + length] < limit:
            length *= 2
        return range(first, bisect_left(self._terms, limit, first, min(first + length, len(self._terms))))

    def read_lines(self, rows: Sequence[int]) -> list[bytes]:
        """Return the CDR of each row. One that cannot be read is empty, and is reported to `on_damage`."""
        places = self._places.read(rows)
        wanted, line_by_place = set(places), {}
        try:
            with self._open_segment() as segment:
                for offset, lines in _read_members(segment, sorted({place >> _LINE_BITS for place in places})):
                    numbered = zip(count(offset << _LINE_BITS), lines)
                    line_by_place.update({place: line for place, line in numbered if place in wanted})
        except OSError as error:
            self._on_damage(error)
        else:
            if len(line_by_place) < len(wanted):
                self._on_damage(None)
        return [line_by_place.get(place, b"") for place in places]


def _read_members(segment: IO[bytes], offsets: Iterable[int]) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the offset and the lines of these members. A damaged one has no lines."""
    members, next_offset = iter_members(segment), 0
    for offset in offsets:
        if offset != next_offset:
            members = iter_members(segment, offset)
        next_offset, lines = next(members, (-1, []))
        yield offset, lines


def split_period(
    parts: Iterable[IndexPart], period: Period, count_rows: Callable[[IndexPart, Period], int], limit: int
) -> Iterator[tuple[Period, list[IndexPart]]]:
    """Yield consecutive slices of a period that have at most `limit` rows or last one ms, and the parts with rows."""
    counts = {part: rows for part in parts if (rows := count_rows(part, period))}
    if sum(counts.values()) > limit and period.to_ms - period.from_ms > 1:
        middle_ms = (period.from_ms + period.to_ms) // 2
        yield from split_period(counts, Period(period.from_ms, middle_ms), count_rows, limit)
        yield from split_period(counts, Period(middle_ms, period.to_ms), count_rows, limit)
    elif counts:
        yield period, list(counts)
