"""Reads a carrier's file into the timeline of each prefix."""

from __future__ import annotations

import re
import sys
from array import array
from collections.abc import Iterator
from dataclasses import replace
from functools import lru_cache, partial
from itertools import groupby
from typing import Final, NamedTuple

from proxy.errors import SipherdError
from proxy.gateways.deck import BLOCKED, DELETED, MAX_PREFIX_DIGITS, DeckRow, Terms, pack_prefix, unpack_prefix
from proxy.numbers.plan import find_plans
from workers.provisioning.csv_import import CellError, RowErrors, parse_rows
from workers.provisioning.damaged_cells import without_null
from workers.provisioning.decks.columns import DECK_LAYOUT, split_words
from workers.provisioning.decks.options import DeckOptions
from workers.provisioning.decks.prefixes import parse_area_codes, parse_country_code, parse_prefixes
from workers.provisioning.decks.terms_reader import Offer, TermsReader, parse_flag, read_cell
from workers.provisioning.spreadsheet import TableReader, TableRow
from workers.provisioning.table_files import TableFile

MAX_DECK_ROWS: Final = 5_000_000  # after lists and ranges are expanded
_MAX_DESTINATION_CHARS: Final = 80
_MAX_SHORT_CODE_DIGITS: Final = 7
_SOURCE_BITS: Final = 32
_ANY_ORIGIN_PATTERN: Final = re.compile(r"(?i)(all|any|default|\*|-|row|rest of (the )?world)?")
_WORD_PATTERN: Final = re.compile(r"[^\W\d_]{2,}")
_MAX_SHARED_SOURCES: Final = 200_000
_NPA_NXX_PATTERN: Final = re.compile(r"[2-9][0-9]{2}[2-9][0-9]{2,3}")
_MIN_NPA_NXX_ROWS: Final = 100
# How well a row fits the caller. The length of a matching origin is added to the last.
_OTHER_ORIGIN: Final = -1
_UNKNOWN_ORIGIN: Final = 0  # a name such as EEA
_ANY_ORIGIN: Final = 1
_OWN_ORIGIN: Final = 2

Timeline = list[DeckRow]  # the rows of one prefix, by time


class _Source(NamedTuple):
    """The parsed values of one line of the file."""

    offer: Offer
    origin_rank: int
    destination: str


class DeckFile:
    """A validated rate deck. The constructor raises SipherdError with the line and column of each invalid cell."""

    def __init__(self, file: TableFile, options: DeckOptions, now: int) -> None:
        self._options, self._now = options, now
        self._table = table = _open_table(file)
        self.columns = table.columns
        self._terms_reader = TermsReader(table, options, now)
        self._country_code = self._choose_country_code()
        self._is_npa_nxx = split_words(table.get_heading("prefix")).startswith("npa")
        self._has_only_full_prefixes = not (self._country_code or self._is_npa_nxx or "country_code" in table.columns)
        self._entries: list[int] = []  # a prefix's key above the index of its line in the next two
        self._sources: list[_Source] = []
        self._line_numbers = array("I")
        self._source_by_cells: dict[tuple[Offer, int, str], _Source] = {}
        self._skipped_lines: list[int] = []
        self._has_other_origins = False
        self._repeats_country_code: dict[str, bool] = {}  # whether all area codes of a country begin with its code
        try:
            parse_rows(table, self._add_row)
        except OverflowError as error:  # `parse_rows` would go on after a SipherdError
            raise SipherdError(str(error)) from None
        self._entries.sort()
        self._check_notation()
        self.has_increments = self._terms_reader.has_increments
        self.row_count = len(self._entries)
        self.currency = self._terms_reader.find_currency()
        self.starts_at = min(self._to_future(source.offer.terms.effective_at) for source in self._sources)

    def list_warnings(self) -> list[str]:
        """Return what was assumed or ignored."""
        warnings = [*self._table.warnings, *self._terms_reader.notes]
        if lines := self._skipped_lines:
            warnings.append(f"line {lines[0]}{f' and {len(lines) - 1:,} more' * bool(lines[1:])}: skipped as a note")
        if self._has_other_origins and not self._options.origin:
            warnings.append("the prices for particular caller IDs are ignored; to use those for yours, pass --origin")
        if any(source.origin_rank == _UNKNOWN_ORIGIN for source in self._sources):
            warnings.append("some origins are names; their prefixes get the price for any caller, or else the highest")
        return warnings

    def _choose_country_code(self) -> str:
        """Return the country code that the prefixes of all rows lack, or ""."""
        table, code = self._table, self._options.country_code
        if code and not re.fullmatch(r"\+?[1-9][0-9]{0,3}", code):
            raise SipherdError("--country-code must be a number such as 49")
        if "prefix" not in table.columns and "country_code" not in table.columns and not code:
            if split_words(table.get_heading("area_code")) != "npa":
                raise SipherdError("the deck has area codes but no country code; pass --country-code")
            return "1"
        return code.removeprefix("+")

    def _add_row(self, row: TableRow) -> None:
        cells = row.cells
        if row.is_commented_out or (not cells["price"][-1:].isdigit() and self._is_note(row)):
            self._skipped_lines.append(row.line_number)
            return
        try:
            prefixes = self._read_prefixes(cells)
        except CellError:
            if not self._table.is_total(row):
                raise
            self._skipped_lines.append(row.line_number)
            return
        if row.has_extra_cells:
            raise SipherdError("more cells than the header; quote lists of prefixes, and prices with a decimal comma")
        if "exact" in cells and read_cell("exact", without_null(cells["exact"]), parse_flag):
            prefixes = [each for each in prefixes if len(each) > _MAX_SHORT_CODE_DIGITS]  # 911 would price Delhi
            if not prefixes:
                return
        offer, destination = self._terms_reader.read_offer(cells), cells.get("destination", "")
        rank = self._rank_origin(cells["origin"].strip(), prefixes[0]) if "origin" in cells else _ANY_ORIGIN
        if rank == _OTHER_ORIGIN:
            self._has_other_origins = True
            return
        if len(self._entries) + len(prefixes) > MAX_DECK_ROWS:
            raise OverflowError(f"line {row.line_number}: a deck may have at most {MAX_DECK_ROWS:,} prefixes")
        self._entries += [pack_prefix(prefix) << _SOURCE_BITS | len(self._sources) for prefix in prefixes]
        self._sources.append(self._intern(offer, rank, destination))
        self._line_numbers.append(row.line_number)

    def _intern(self, offer: Offer, rank: int, destination: str) -> _Source:
        """Return one object for all equal lines, which saves most of the memory."""
        key = offer, rank, destination
        if (source := self._source_by_cells.get(key)) is None:
            if len(self._source_by_cells) >= _MAX_SHARED_SOURCES:
                self._source_by_cells.clear()
            name = sys.intern(" ".join(destination.split())[:_MAX_DESTINATION_CHARS])
            source = self._source_by_cells[key] = _Source(offer, rank, name)
        return source

    def _is_note(self, row: TableRow) -> bool:
        """Return True for a section heading or a footnote: a row without a price and without a prefix."""
        codes = " ".join(row.cells.get(name, "") for name in ("prefix", "country_code", "area_code"))
        has_price = any(map(str.isdigit, row.cells["price"])) and len(row.cells["price"].split()) < 4
        return not has_price and (not any(map(str.isdigit, codes)) or len(_WORD_PATTERN.findall(codes)) > 1)

    def _read_prefixes(self, cells: dict[str, str]) -> list[str]:
        cell, joins_digits = cells.get("prefix", ""), self._options.joins_digits
        is_plain = cell.isascii() and cell.isdecimal() and cell[0] != "0" and len(cell) <= MAX_PREFIX_DIGITS
        if is_plain and self._has_only_full_prefixes:
            return [cell]
        country_cell = without_null(cells.get("country_code", ""))
        if "prefix" in cells and (without_null(cell) or not country_cell):
            return self._read_full_prefixes(without_null(cell), country_cell)
        if "area_code" not in cells:
            return read_cell("country_code", country_cell, partial(parse_prefixes, joins_digits=joins_digits))
        country = self._country_code
        if country_cell or not country:
            country = read_cell("country_code", country_cell, parse_country_code)
        area = without_null(cells["area_code"]) + without_null(cells.get("exchange", ""))
        if area:
            repeats_code = area.startswith(country) and self._repeats_country_code.get(country, True)
            self._repeats_country_code[country] = repeats_code
        return read_cell("area_code", area, partial(parse_area_codes, country_code=country, joins_digits=joins_digits))

    def _read_full_prefixes(self, cell: str, country_cell: str) -> list[str]:
        country, joins_digits = self._country_code, self._options.joins_digits
        if self._is_npa_nxx and _NPA_NXX_PATTERN.fullmatch(digits := re.sub(r"[\s-]", "", cell)):
            return ["1" + digits]
        if country and cell and not cell.startswith(("+", "00")):
            return read_cell("prefix", cell, partial(parse_area_codes, country_code=country, joins_digits=joins_digits))
        prefixes = read_cell("prefix", cell, partial(parse_prefixes, joins_digits=joins_digits))
        code = country_cell.removeprefix("+").lstrip("0")
        if code.isdecimal() and not all(prefix.startswith(code) for prefix in prefixes):
            heading = self._table.describe_column("prefix").partition(" ")[0]
            raise CellError("prefix", f"lacks the country code {code}; if all do, pass --column area_code={heading}")
        return prefixes

    def _rank_origin(self, cell: str, prefix: str) -> int:
        origin = self._options.origin.removeprefix("+")
        if _ANY_ORIGIN_PATTERN.fullmatch(cell):
            return _ANY_ORIGIN
        if cell.lower() == "local":  # the destination's own country
            plans = find_plans(prefix)
            return _OWN_ORIGIN + len(origin) if plans and origin.startswith(plans[0].country_code) else _OTHER_ORIGIN
        if _WORD_PATTERN.search(cell):
            return _UNKNOWN_ORIGIN
        lengths = [len(each) for each in re.findall("[0-9]+", cell) if origin.startswith(each)] if origin else []
        return _OWN_ORIGIN + max(lengths) if lengths else _OTHER_ORIGIN

    def _check_notation(self) -> None:
        """Refuse a file whose prefixes are valid one by one, but together show that they were misread."""
        if not self._entries:
            for_callers = " for any caller; name your caller ID with --origin" if self._has_other_origins else ""
            raise SipherdError(f"the file has a header but no prices{for_callers}")
        if len(self._repeats_country_code) > 1 and all(self._repeats_country_code.values()):
            column = self._table.describe_column("area_code")
            remedy = f"if they are whole prefixes, pass --column prefix={column.partition(' ')[0]}"
            raise SipherdError(f"the area codes in column {column} all begin with their country code; {remedy}")
        prefixes = (unpack_prefix(entry >> _SOURCE_BITS) for entry in self._entries)
        is_large = len(self._entries) >= _MIN_NPA_NXX_ROWS and not self._country_code
        if is_large and all(map(_NPA_NXX_PATTERN.fullmatch, prefixes)) and self._has_several_zones():
            raise SipherdError("the prefixes look like North American ones without the 1; pass --country-code 1")

    def _has_several_zones(self) -> bool:
        first, last = (unpack_prefix(self._entries[index] >> _SOURCE_BITS) for index in (0, -1))
        return first[:2] != last[:2]

    def iter_timelines(self) -> Iterator[Timeline]:
        """Yield the timelines by prefix. At the end, raise SipherdError if lines contradict each other."""
        errors, index_mask = RowErrors(), (1 << _SOURCE_BITS) - 1
        for key, entries in groupby(self._entries, _SOURCE_BITS.__rrshift__):
            indexes = [entry & index_mask for entry in entries]
            sources = [self._sources[indexes[0]]] if len(indexes) == 1 else self._resolve(key, indexes, errors)
            yield self._build_timeline(key, sources)
        errors.raise_if_any()

    def _resolve(self, key: int, indexes: list[int], errors: RowErrors) -> list[_Source]:
        """Return one source for each time at which a prefix's price changes."""
        best_rank = max(self._sources[index].origin_rank for index in indexes)
        chosen: dict[int, int] = {}
        for index in (index for index in indexes if self._sources[index].origin_rank == best_rank):
            offer = self._sources[index].offer
            earlier = chosen.setdefault(offer.terms.effective_at, index)
            other = self._sources[earlier].offer
            if other == offer:
                continue
            # A prefix that moves to another destination is listed as deleted and as new.
            is_moved = DELETED in (offer.terms.status, other.terms.status)
            if not (is_moved or best_rank != _ANY_ORIGIN or self._options.takes_highest_duplicate):
                place = f"line {self._line_numbers[index]}, column {self._table.describe_column('price')}"
                reason = f"line {self._line_numbers[earlier]} has other terms for +{unpack_prefix(key)}"
                errors.add(f"{place}: {reason}; correct one, or pass --highest-duplicate")
            if _rank_cost(offer) > _rank_cost(other):
                chosen[offer.terms.effective_at] = index
        return [self._sources[chosen[start]] for start in sorted(chosen)]

    def _build_timeline(self, key: int, sources: list[_Source]) -> Timeline:
        rows: Timeline = []
        for (terms, ends_at, per_minute, previous_per_minute), _, destination in sources:
            if previous_per_minute and not rows:
                rows.append(DeckRow(key, _make_current(terms), previous_per_minute, destination))
            while rows and rows[-1].terms.effective_at >= terms.effective_at:  # an end that this row comes before
                rows.pop()
            rows.append(DeckRow(key, terms, per_minute, destination))
            if ends_at:
                rows.append(DeckRow(key, Terms(ends_at, DELETED), 0, destination))
        return drop_past(rows, self._now)

    def _to_future(self, moment: int) -> int:
        return moment if moment > self._now else 0


def _open_table(file: TableFile) -> TableReader:
    table = TableReader(file, DECK_LAYOUT)
    if "price" in table.columns:
        return table
    if "current" not in (heading := table.get_heading("previous_price")).lower():
        raise SipherdError("the header has no column of prices; name it as in --column price=HEADER")
    return TableReader(replace(file, columns={**file.columns, "price": heading}), DECK_LAYOUT)


def drop_past(timeline: Timeline, now: int) -> Timeline:
    """Return a timeline from now on, in which the row in effect has the time 0."""
    current = sum([row.terms.effective_at <= now for row in timeline]) - 1
    if current < 0 or not timeline[current].terms.effective_at:
        return timeline
    key, terms, per_minute, destination = timeline[current]
    return [DeckRow(key, _make_current(terms), per_minute, destination), *timeline[current + 1 :]]


@lru_cache(4_096)
def _make_current(terms: Terms) -> Terms:
    return terms._replace(effective_at=0)


def _rank_cost(offer: Offer) -> tuple[bool, bool, int, Terms]:
    return offer.terms.status != DELETED, offer.terms.status == BLOCKED, offer.per_minute, offer.terms
