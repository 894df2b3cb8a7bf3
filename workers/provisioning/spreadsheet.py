"""Reads tables as people and spreadsheets save them, and writes CSV that is safe to open in a spreadsheet."""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, TextIO

from workers.provisioning.damaged_cells import is_formula_error
from workers.provisioning.table_files import TableFile
from workers.provisioning.table_header import TableLayout, find_header

_MAX_LABEL_CHARACTERS: Final = 100
_FILE_MARKS: Final = "\ufeff\x1a"  # concatenated files keep their byte order marks, and DOS' end of file

# A spreadsheet evaluates a cell that starts with one of these characters. It may also start a new
# cell at a semicolon or tab, whatever delimiter the file has. An apostrophe in front prevents the
# evaluation. Apostrophes that are already there get one more, which makes the escaping reversible.
_FORMULA_START_REGEX: Final = r"(?='*[ ]*[=+\-@\t\r])"
_UNESCAPED_FORMULA_PATTERN: Final = re.compile(rf"(^|[;\t\r\n]){_FORMULA_START_REGEX}")
_ESCAPED_FORMULA_PATTERN: Final = re.compile(rf"(^|[;\t\r\n])'{_FORMULA_START_REGEX}")
# A cell without these needs no escaping, and most of the millions in a month's CDRs have none.
_FORMULA_LEADERS: Final = frozenset("' =+-@")
_CELL_SEPARATOR_PATTERN: Final = re.compile(r"[;\t\r\n]")
# ="007" keeps leading zeros in Excel
_EXCEL_TEXT_FORMULA_PATTERN: Final = re.compile(r'="([^"]*)"')
_COMMENT_MARKS: Final = ("#", "//", "--")
# An apostrophe in front keeps a row's first cell from starting a comment; "--" gets one as a formula.
_COMMENT_LIKE_PATTERN: Final = re.compile(r"'*(?:#|//)")
# The labels that spreadsheets and people give to a row of totals, possibly after a group's name or with a count.
_TOTAL_LABEL_PATTERN: Final = re.compile(
    r"(?:[^@]* )?(?:(?:sub-?|sous-|grand)?tota(?:l[est]?|al)|(?:gesamt|zwischen|teil)?(?:summe|ergebnis)|gesamt|anzahl"
    r"|sum|summa|somm[ae]|count|average|razem|celkem|toplam|yhteensä|итого?|всего|[合総集总汇][計计总]|합계)"
    r"(?:[ :][^@]*)?",
    re.IGNORECASE,
)
_TOTAL_VALUE_PATTERN: Final = re.compile(r"[\d\s.,'%$€£-]{0,20}|\d+ [^\W\d]+|=[A-Z]+\(.*\)")


class TableRow(NamedTuple):
    """One data row of a table."""

    line_number: int
    cells: dict[str, str]  # those of the known columns
    has_extra_cells: bool  # more than the header
    is_commented_out: bool
    stripped_cells: list[str]  # of all columns


class TableReader:
    """A CSV file or a workbook's sheet, from which the columns of a layout are read.

    The constructor raises SipherdError if the file cannot be read or has no header. `warnings` lists what was assumed
    or ignored.
    """

    def __init__(self, file: TableFile, layout: TableLayout) -> None:
        self.header = find_header(file, layout)
        self.line_count = self.header.sheet.row_count
        self.warnings = [*self.header.sheet.warnings]
        self._has_header = file.has_header
        self._positions = {name: positions[0] for name, positions in self.header.matches.items()}
        self._key_position = next(self._positions[name] for name in layout.key_columns if name in self._positions)
        unused = (cell.strip() for x, cell in enumerate(self.header.cells) if x not in self._positions.values())
        if unknown := [repr(cell) for cell in unused if cell]:
            self.warnings.append(f"unknown columns are ignored: {', '.join(unknown)}")

    @property
    def columns(self) -> Collection[str]:
        """The names of the layout's columns that the file has."""
        return self._positions.keys()

    @property
    def first_column(self) -> str:
        """The name of the leftmost column, or "" if it is not in the layout."""
        return next((name for name, position in self._positions.items() if position == 0), "")

    def get_heading(self, column: str) -> str:
        """Return a column's cell in the header, or ""."""
        return "".join(self.header.cells[self._positions[column] :][:1]) if column in self._positions else ""

    def describe_column(self, column: str) -> str:
        """Return where a column is in the file, such as `C (Rate)`."""
        return self.header.describe_position(self._positions[column])

    def records(self) -> Iterator[TableRow]:
        """Yield the data rows, skipping empty rows, comments and repeated headers."""
        header = [cell.strip().strip(_FILE_MARKS) for cell in self.header.cells]
        positions = [*self._positions.items()]
        # A blank header cell on the left is a row index; on the right it is a trailing delimiter.
        width = 1 + max(*self._positions.values(), *(index for index, cell in enumerate(header) if cell), 0)
        for line, row in self.header.sheet.read_rows(self.header.line_index):
            stripped = [*map(str.strip, row)] or [""]
            first = stripped[0] = stripped[0].strip(_FILE_MARKS)
            is_comment = first.startswith(_COMMENT_MARKS) and not is_formula_error(first)
            if stripped == header or not any(stripped[1:] if is_comment else stripped):
                continue
            if first.startswith("'") and _COMMENT_LIKE_PATTERN.match(row[0]):
                row[0] = row[0].removeprefix("'")
            if len(row) < width:
                row += [""] * (width - len(row))
            cells = {name: _unescape(row[position]) for name, position in positions}
            yield TableRow(line, cells, self._has_header and any(stripped[width:]), is_comment, stripped)

    def is_total(self, row: TableRow) -> bool:
        """Return True for a row that has a label such as "Total", and otherwise only numbers."""
        cells = row.stripped_cells
        texts = [index for index, cell in enumerate(cells) if not _TOTAL_VALUE_PATTERN.fullmatch(cell)]
        if len(texts) != 1 or texts[0] == self._positions.get("password"):
            return False
        name = dict(enumerate(cells)).get(self._key_position, "")
        if name.isdecimal() and float(name) > self.line_count:  # no count, but the extension of "Total Ltd"
            return False
        return _TOTAL_LABEL_PATTERN.fullmatch(cells[texts[0]][:_MAX_LABEL_CHARACTERS]) is not None


def _unescape(cell: str) -> str:
    if "'" in cell:
        return _ESCAPED_FORMULA_PATTERN.sub(r"\1", cell)
    if cell.startswith("=") and (quoted := _EXCEL_TEXT_FORMULA_PATTERN.fullmatch(cell)):
        return quoted[1]
    return cell


def write_csv(file: TextIO, rows: Iterable[Sequence[str]]) -> None:
    """Write comma-separated rows, escaping cells that a spreadsheet would run as formulas."""
    writer = csv.writer(file, lineterminator="\n")
    for first, *others in rows:
        cells = [f"'{first}" if _COMMENT_LIKE_PATTERN.match(first) else first, *others]
        may_split = _CELL_SEPARATOR_PATTERN.search("".join(cells))
        writer.writerow([_escape(cell) if may_split or cell[:1] in _FORMULA_LEADERS else cell for cell in cells])


def _escape(cell: str) -> str:
    return _UNESCAPED_FORMULA_PATTERN.sub(lambda match: match[1] + "'", cell)
