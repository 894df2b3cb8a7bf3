"""Finds the header row of a table, and which of its columns is which."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from proxy.errors import SipherdError
from workers.provisioning.table_files import (
    MAX_ROWS_ABOVE_HEADER,
    Sheet,
    TableFile,
    format_column_letters,
    open_sheets,
    parse_column_letters,
)

_NON_ALPHANUMERIC_PATTERN: Final = re.compile(r"[\W_]")
_LETTERS_PATTERN: Final = re.compile(r"[A-Z]{1,2}")
_MAX_HEADER_CELL_CHARS: Final = 100
_CHOSEN_RANK: Final = -1

# Returns the column that a header cell names and a rank, or None. Of several cells, the lowest rank is the column.
HeaderClassifier = Callable[[str], tuple[str, int] | None]


class TableLayout(NamedTuple):
    """The columns that an import reads. A header has one of `key_columns` and any other."""

    columns: Sequence[str]
    key_columns: Collection[str]
    classify: HeaderClassifier


class Header(NamedTuple):
    """A row that may be the header."""

    sheet: Sheet
    line_index: int
    cells: list[str]
    matches: dict[str, list[int]]  # the positions of the best cells for each column
    titles: list[str]  # the rows above it

    def describe_position(self, position: int) -> str:
        """Return a column as the operator sees it, such as `C (Rate)`."""
        name = " ".join(self.cells[position].split()) if position < len(self.cells) else ""
        return format_column_letters(position) + (f" ({name})" if name else "")


def build_layout(columns: Sequence[str], synonyms: Mapping[str, str] = {}) -> TableLayout:
    """Return a layout whose headers are these names, in any case and punctuation. The first column is required."""
    column_by_name = {**synonyms, **{_normalize(name): name for name in columns}}

    def classify(cell: str) -> tuple[str, int] | None:
        column = column_by_name.get(_normalize(cell))
        return (column, 0) if column else None

    return TableLayout(columns, columns[:1], classify)


def _normalize(cell: str) -> str:
    return _NON_ALPHANUMERIC_PATTERN.sub("", cell.lower())


def find_header(file: TableFile, layout: TableLayout) -> Header:
    """Return the row that names the most columns. Raise SipherdError if there is none, or it is ambiguous."""
    if unknown := [name for name in file.columns if name not in layout.columns]:
        raise SipherdError(f"--column takes no {unknown[0]}, but {', '.join(layout.columns)}")
    headers = [header for sheet in open_sheets(file) if (header := _find_in_sheet(sheet, file, layout))]
    if not headers:
        others = ", ".join(name for name in layout.columns if name not in layout.key_columns)
        raise SipherdError(
            f"no header found; it needs {' or '.join(layout.key_columns)}, and any of {others}. "
            "Name other headers as in --column NAME=HEADER"
        )
    if len(headers) > 1:
        raise SipherdError(f"the sheets {[each.sheet.name for each in headers]} have a header; choose one with --sheet")
    (header,) = headers
    for name, wanted in file.columns.items():
        if wanted and name not in header.matches:
            raise SipherdError(f"line {header.line_index + 1}: the header has no column {wanted!r}")
    for name, positions in header.matches.items():
        if len(positions) > 1:
            places = " and ".join(map(header.describe_position, positions))
            remedy = f"choose one as in --column {name}={format_column_letters(positions[0])}"
            raise SipherdError(f"line {header.line_index + 1}: column {name} occurs twice, in {places}; {remedy}")
    return header


def _find_in_sheet(sheet: Sheet, file: TableFile, layout: TableLayout) -> Header | None:
    if not file.has_header:
        matches = _match_cells([], file.columns, layout)
        return None if matches.keys().isdisjoint(layout.key_columns) else Header(sheet, 0, [], matches, [])
    best, best_score = None, 0
    titles: list[str] = []
    for index in range(min(sheet.row_count, MAX_ROWS_ABOVE_HEADER) + 1):
        cells: list[str] = []
        with suppress(SipherdError):  # a title may have a stray quotation mark
            _, cells = next(sheet.read_rows(index), (0, []))
        matches = _match_cells(cells, file.columns, layout)
        score = sum(_is_named(cells, positions[0], file.columns, layout) for positions in matches.values())
        if score > best_score and len(matches) > 1 and not matches.keys().isdisjoint(layout.key_columns):
            best, best_score = Header(sheet, index, cells, matches, [*titles]), score
        titles.append(" ".join(cells))
    return best


def _is_named(cells: list[str], position: int, chosen: Mapping[str, str], layout: TableLayout) -> bool:
    """Return True if a cell's text shows which column it is. A column that is chosen by its letter fits any row."""
    cell = cells[position][:_MAX_HEADER_CELL_CHARS] if position < len(cells) else ""
    return bool(cell) and (layout.classify(cell) is not None or _normalize(cell) in map(_normalize, chosen.values()))


def _match_cells(cells: list[str], chosen: Mapping[str, str], layout: TableLayout) -> dict[str, list[int]]:
    names = [*map(_normalize, cells)]
    matches: dict[str, list[int]] = {}
    for column, wanted in chosen.items():
        positions = [x for x, cell in enumerate(cells) if wanted and cell.strip() == wanted]
        positions = positions or [x for x, name in enumerate(names) if name and name == _normalize(wanted)]
        if positions or _LETTERS_PATTERN.fullmatch(wanted):
            matches[column] = positions or [parse_column_letters(wanted)]
    taken = {position for positions in matches.values() for position in positions}
    ranks = dict.fromkeys(chosen, _CHOSEN_RANK)
    for position, cell in enumerate(cells):
        if position not in taken and len(cell) <= _MAX_HEADER_CELL_CHARS and (found := layout.classify(cell)):
            column, rank = found
            if rank < ranks.get(column, rank + 1):
                ranks[column], matches[column] = rank, [position]
            elif rank == ranks[column]:
                matches[column].append(position)
    return matches
