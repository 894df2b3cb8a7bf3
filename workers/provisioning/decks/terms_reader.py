"""Reads the price, the fee, the increments, the dates and the status in the rows of a rate deck."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC
from decimal import ROUND_CEILING, Decimal
from functools import cache, lru_cache, partial
from typing import Final, NamedTuple, TypeVar

from proxy.dialog.billing.rate import MAX_PRICE, MICROS_PER_UNIT
from proxy.errors import SipherdError
from proxy.gateways.deck import BLOCKED, DELETED, PRICED, Terms
from workers.provisioning.csv_import import CellError
from workers.provisioning.damaged_cells import without_null
from workers.provisioning.decks import amounts
from workers.provisioning.decks.dates import find_time_zone, parse_date
from workers.provisioning.decks.options import DeckOptions
from workers.provisioning.spreadsheet import TableReader

DEFAULT_INCREMENTS_NOTE: Final = "without increments are billed as 60/60; if that is wrong, pass --increments"
_TERMS_COLUMNS: Final = (
    *("fee", "first_increment", "increment", "effective", "effective_time", "ends"),
    *("status", "blocked", "currency"),
)
_CACHED_CELLS: Final = 65_536
_MAX_QUOTED_CHARS: Final = 40
_SUBJECT: Final = r"(?:(?:code|prefix|destination|route|rate|pending|future|to be|will be)\s+)*"
_BLOCKED_PATTERN: Final = re.compile(
    rf"(?i){_SUBJECT}(?:block|barred|close|suspend|gesperrt|inactive|disabled|unavailable|unsupported|no service"
    r"|not (?:offered|available|supported))|(?:n/a|n\.a\.|on request|auf anfrage)$"
)
_DELETED_PATTERN: Final = re.compile(rf"(?i){_SUBJECT}(?:delet|del$|remov|discontinu|terminated|gel[öo]e?scht|entf)")
_FLAG_BY_CELL: Final = dict.fromkeys(("1", "y", "yes", "true", "x", "ja", "blocked"), True) | dict.fromkeys(
    ("", "0", "n", "no", "false", "nein", "-"), False
)
_IN_MINUTES_PATTERN: Final = re.compile(r"(?i)(?:\(|\bin )min(?:ute)?s?(?:\)|$)")
_TITLE_PATTERNS: Final = {
    "effective": re.compile(
        r"(?i)(?:effective(?: date| from| on| as of)?|valid from|g[uü]e?ltig ab)[\s:,;]+"
        r"((?:[0-9]{1,4}[-./ ]+\w{1,9}[-./, ]+[0-9]{1,4}|[a-z]{3,9} [0-9]{1,2},? [0-9]{4})(?:[ T][0-9]+:[0-9:]+)?)"
    ),
    "increment": re.compile(r"(?i)(?:billing|billed|increments?|takt(?:ung)?|rounding)\D{0,20}([0-9]+ ?[/+] ?[0-9]+)"),
}

ResultT = TypeVar("ResultT")


class Offer(NamedTuple):
    """The price and the terms of a row's prefixes. `terms.effective_at` may be in the past."""

    terms: Terms
    ends_at: int  # 0 for never
    per_minute: int
    previous_per_minute: int = 0  # until `terms.effective_at`; 0 if the row does not say


def read_cell(column: str, cell: str, parse: Callable[[str], ResultT]) -> ResultT:
    """Return the result of `parse`. Turn its ValueError into a CellError that quotes the cell."""
    try:
        return parse(cell)
    except ValueError as error:
        quoted = cell if len(cell) <= _MAX_QUOTED_CHARS else f"{cell[:_MAX_QUOTED_CHARS]}…"
        raise CellError(column, f"{quoted!r} {error}" if cell else "the cell is empty") from None


class TermsReader:
    """Reads the rows of one file. `notes` lists what was assumed, and `currencies` what the prices are in."""

    def __init__(self, table: TableReader, options: DeckOptions, now: int) -> None:
        self._table, self._options, self._now = table, options, now
        self._columns = [name for name in _TERMS_COLUMNS if name in table.columns]
        self._title = "\n".join(table.header.titles)
        zone_text = f"{table.get_heading('effective')} {table.get_heading('effective_time')} {self._title}"
        self._time_zone = options.time_zone or find_time_zone(zone_text) or UTC
        for column in ("first_increment", "increment"):
            if _IN_MINUTES_PATTERN.search(table.get_heading(column)):
                remedy = f"pass --column {column}= and --increments"
                raise SipherdError(f"column {table.describe_column(column)} is not in seconds; {remedy}")
        self.notes: dict[str, None] = {}
        self.currencies = amounts.find_currencies(table.get_heading("price") + " " + table.get_heading("fee"))
        # Most rows repeat the cells of others. A number cell of a workbook does not mean the same as that text.
        self._read_terms = lru_cache(_CACHED_CELLS, typed=True)(self._parse_terms)
        self._read_price = lru_cache(_CACHED_CELLS, typed=True)(self._parse_price)
        self._find_decimal_marks = cache(self._scan_decimal_marks)
        self._find_date_orders = cache(self._scan_date_orders)
        self._default_increments = self._read_default("increment", options.increments, _parse_increment_pair) or ()
        self._default_start = self._read_default("effective", options.effective, self._parse_start) or 0

    @property
    def has_increments(self) -> bool:
        """True if the file or an option names the increments."""
        return bool(self._default_increments) or any(name.endswith("increment") for name in self._columns)

    def read_offer(self, cells: dict[str, str]) -> Offer:
        """Return what a row says, or raise CellError."""
        terms, ends_at = self._read_terms(*map(cells.__getitem__, self._columns))
        if terms.status != PRICED:
            return Offer(terms, ends_at, 0)
        status, per_minute = self._read_price(cells["price"])
        if status != PRICED:
            return Offer(Terms(terms.effective_at, status), ends_at, 0)
        if terms.effective_at <= self._now or not any(map(str.isdigit, cells.get("previous_price", ""))):
            return Offer(terms, ends_at, per_minute)
        parse = partial(self._parse_amount, "previous_price")
        return Offer(terms, ends_at, per_minute, read_cell("previous_price", cells["previous_price"], parse))

    def find_currency(self) -> str:
        """Return the currency of the rows that were read; "" if the file names none."""
        found = amounts.merge_currencies(self.currencies)
        if len(found) > 1:
            raise SipherdError(f"the prices are in several currencies: {', '.join(sorted(found))}")
        found = found or amounts.merge_currencies(amounts.find_currencies(self._title))
        return found.pop() if len(found) == 1 else ""

    def _read_default(self, column: str, option: str, parse: Callable[[str], ResultT]) -> ResultT | None:
        """Return the value of an option, or else that in the rows above the header if the file has no such column."""
        in_title = set() if column in self._columns else {*_TITLE_PATTERNS[column].findall(self._title)}
        name = "--increments" if column == "increment" else "--effective"
        if not option and len(in_title) > 1:
            raise SipherdError(f"the rows above the header name {' and '.join(sorted(in_title))}; pass {name}")
        if not option and in_title:
            self.notes[f"{name} {(option := in_title.pop())} was taken from the rows above the header"] = None
        try:
            return parse(option) if option else None
        except ValueError as error:
            raise SipherdError(f"{name} {option!r} {error}") from None

    def _parse_terms(self, *raw_cells: str) -> tuple[Terms, int]:
        cells = dict.fromkeys(_TERMS_COLUMNS, "") | dict(zip(self._columns, map(without_null, raw_cells), strict=True))
        self.currencies |= amounts.find_currencies(cells["currency"]) or {cells["currency"].upper()[:3]}
        start_cell = cells["effective"]
        if start_cell[-1:].isdigit() and cells["effective_time"]:
            start_cell += " " + cells["effective_time"]
        start = read_cell("effective", start_cell, self._parse_start) or self._default_start
        ends_at = read_cell("ends", cells["ends"], lambda cell: self._parse_time(cell, is_end=True))
        if 0 < ends_at <= start:
            raise CellError("ends", "the row ends before it takes effect")
        status = read_cell("status", cells["status"], _parse_status)
        if status != PRICED or read_cell("blocked", cells["blocked"], parse_flag):
            return Terms(start, status or BLOCKED), ends_at
        fee = 0
        if cells["fee"] not in ("", "-"):
            fee = read_cell("fee", raw_cells[0], lambda cell: self._parse_amount("fee", cell))
        return Terms(start, PRICED, fee, *self._parse_increments(cells["first_increment"], cells["increment"])), ends_at

    def _parse_increments(self, first_cell: str, next_cell: str) -> tuple[int, int]:
        first = read_cell("first_increment", first_cell, amounts.parse_increments) if first_cell else ()
        further = read_cell("increment", next_cell, amounts.parse_increments) if next_cell else ()
        seconds = (*first, *further) or self._default_increments
        if not seconds:
            if self._options.scope != "partial" or self.has_increments:  # otherwise stored prefixes keep theirs
                self.notes[f"rows {DEFAULT_INCREMENTS_NOTE}"] = None
            return 60, 60
        if not seconds[-1]:
            raise CellError("increment" if further else "first_increment", "an increment of 0 seconds is impossible")
        return seconds[0] or seconds[-1], seconds[-1]

    def _parse_price(self, cell: str) -> tuple[int, int]:
        if _BLOCKED_PATTERN.match(cell.strip()):
            self.notes[f"prefixes with the price {cell.strip()[:_MAX_QUOTED_CHARS]!r} are blocked"] = None
            return BLOCKED, 0
        if _DELETED_PATTERN.match(cell.strip()):
            return DELETED, 0
        return PRICED, read_cell("price", cell, lambda cell: self._parse_amount("price", cell))

    def _parse_amount(self, column: str, cell: str) -> int:
        value, mark, is_ambiguous = amounts.parse_amount(cell)
        if column != "fee" and "call" in cell.lower():
            raise ValueError("is not a price per minute; move it to a column for the connection fee")
        if is_ambiguous:
            marks = {self._options.decimal_mark} if self._options.decimal_mark else self._find_decimal_marks()
            if len(marks) != 1:
                raise ValueError("may have a decimal mark or a thousands separator; pass --decimal-mark")
            value *= 1 if mark in marks else 1_000
        heading, named = self._table.get_heading(column), amounts.find_currencies(cell)
        self.currencies |= named
        unit = cell if named or amounts.is_in_cents(cell) else heading
        if amounts.is_in_cents(unit) or (not amounts.find_currencies(unit) and amounts.is_in_cents(self._title)):
            self.notes[f"the column {column} is read as cents"] = None
            value /= 100
        if column != "fee":
            value = value * 60 / amounts.find_period_s(heading)
        exact = value * (self._options.exchange_rate or 1) * MICROS_PER_UNIT
        if exact > MAX_PRICE:
            raise ValueError(f"is more than {MAX_PRICE // MICROS_PER_UNIT:,}")
        micros = int(exact.quantize(Decimal(1), ROUND_CEILING))
        if micros != exact:
            self.notes["prices are rounded up to six decimals"] = None
        return micros

    def _parse_start(self, cell: str) -> int:
        return self._parse_time(cell, is_end=False)

    def _parse_time(self, cell: str, is_end: bool) -> int:
        readings = parse_date(cell, self._time_zone, is_end)
        if readings.day_first == readings.month_first:
            return readings.day_first
        orders = {self._options.date_order} if self._options.date_order else self._find_date_orders()
        if len(orders) == 1 or (readings.is_dotted and not orders):
            return readings.month_first if "mdy" in orders else readings.day_first
        if max(readings[:2]) <= self._now:
            return 1  # either way in the past
        raise ValueError("may begin with the day or the month; pass --date-order dmy or mdy")

    def _scan_decimal_marks(self) -> set[str]:
        """Return the decimal marks of the file's unambiguous prices."""
        marks = set()
        for cell in self._iter_distinct_cells("price", "fee"):
            with suppress(ValueError):
                amount = amounts.parse_amount(cell)
                marks.add("" if amount.is_ambiguous else amount.mark)
        return marks - {""}

    def _scan_date_orders(self) -> set[str]:
        """Return the orders of the file's unambiguous dates."""
        orders = set()
        for cell in self._iter_distinct_cells("effective", "ends"):
            with suppress(ValueError):
                orders.add(parse_date(cell.strip(), self._time_zone).proven_order)
        return orders - {""}

    def _iter_distinct_cells(self, *columns: str) -> Iterator[str]:
        return iter({row.cells.get(column, "") for row in self._table.records() for column in columns})


def _parse_increment_pair(text: str) -> tuple[int, ...]:
    if 0 in (seconds := amounts.parse_increments(text)):
        raise ValueError("has an increment of 0 seconds")
    return seconds


def _parse_status(cell: str) -> int:
    if cell.upper() in ("B", "D", "R", "X"):
        raise ValueError(
            "may mean that the row is deleted or blocked; spell it out, or ignore it with --column status="
        )
    is_blocked = _BLOCKED_PATTERN.match(cell) and cell.lower() not in ("n/a", "n.a.")
    return BLOCKED if is_blocked else DELETED if _DELETED_PATTERN.match(cell) else PRICED


def parse_flag(cell: str) -> bool:
    """Return True for a cell such as yes or 1. Raise ValueError if it is neither yes nor no."""
    if cell.lower() not in _FLAG_BY_CELL:
        raise ValueError("is neither yes nor no")
    return _FLAG_BY_CELL[cell.lower()]
