"""Reads CSV as spreadsheets save it, and writes CSV that is safe to open in one."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from json import detect_encoding
from typing import Final, NamedTuple, TextIO

from proxy.errors import SipherdError
from workers.provisioning.damaged_cells import is_formula_error

_CSV_DELIMITERS: Final = ",;\t|"
_MAX_LABEL_CHARACTERS: Final = 100
_MAX_LINES_ABOVE_HEADER: Final = 50
_EXCEL_DEFAULT_CSV_ENCODING: Final = "cp1252"  # what Excel saves as "CSV" in western locales
_WORKBOOK_FILE_MAGIC_BYTES: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")  # .xlsx and .ods; .xls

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
_NON_ALPHANUMERIC_PATTERN: Final = re.compile(r"[\W_]")
# The labels that spreadsheets and people give to a row of totals, possibly after a group's name or with a count.
_TOTAL_LABEL_PATTERN: Final = re.compile(
    r"(?:[^@]* )?(?:(?:sub-?|sous-|grand)?tota(?:l[est]?|al)|(?:gesamt|zwischen|teil)?(?:summe|ergebnis)|gesamt|anzahl"
    r"|sum|summa|somm[ae]|count|average|razem|celkem|toplam|yhteensä|итого?|всего|[合総集总汇][計计总]|합계)"
    r"(?:[ :][^@]*)?",
    re.IGNORECASE,
)
_TOTAL_VALUE_PATTERN: Final = re.compile(r"[\d\s.,'%$€£-]{0,20}|\d+ [^\W\d]+|=[A-Z]+\(.*\)")


class CsvRow(NamedTuple):
    """One data row of a CSV file.

    It holds the row's first line number, the cells of the known columns, whether the row has
    more cells than the header, whether it starts like a comment, and whether it is a row of totals.
    """

    line_number: int
    cells: dict[str, str]
    has_extra_cells: bool
    is_commented_out: bool
    is_total: bool


class CsvFileReader:
    """A CSV file with a header row, from which only the given `columns` are read.

    The first of `columns` is mandatory. Raises SipherdError if the file is not text or has no
    header. `warnings` lists what was assumed or ignored. `synonyms` maps other header names to columns.
    """

    def __init__(
        self, data: bytes, columns: Sequence[str], encoding: str | None = None, synonyms: Mapping[str, str] = {}
    ) -> None:
        self.warnings: list[str] = []
        self._lines = io.StringIO(self._decode(data, encoding), newline=None).readlines()
        self._columns_by_normalized_name = {_NON_ALPHANUMERIC_PATTERN.sub("", name.lower()): name for name in columns}
        self._synonyms, self._name_column = synonyms, columns[0]
        self._header_index, self._delimiter, self._header = self._find_header(columns[0])
        self._column_positions = self._locate_columns()

    @property
    def columns(self) -> Collection[str]:
        """The names of the expected columns that are present in the CSV file's header row."""
        return self._column_positions.keys()

    @property
    def first_column(self) -> str:
        """The name of the leftmost column, or "" if it is not an expected one."""
        return self._column_of(self._header[0])

    @property
    def line_count(self) -> int:
        """The number of lines in the file."""
        return len(self._lines)

    def records(self) -> Iterator[CsvRow]:
        """Yield the data rows, skipping empty rows, comments and repeated headers."""
        header, first_line = self._header, self._header_index + 2
        # "a, b, c": if the header has a space after each delimiter, so have the rows
        has_padding = all(cell.startswith(" ") for cell in header[1:]) and header[0][:1] != " "
        lines = islice(self._lines, first_line - 1, None)
        reader = csv.reader(lines, delimiter=self._delimiter, skipinitialspace=has_padding, strict=True)
        named_columns = {index for index, cell in enumerate(header) if cell.strip()}
        # A blank header cell on the left is a row index; on the right it is a trailing delimiter.
        width, stripped_header = max(named_columns) + 1, [cell.strip() for cell in header]
        line = first_line
        try:
            for row in reader:
                stripped = [cell.strip().lstrip("\ufeff") for cell in row]
                first = "".join(stripped[:1])
                is_comment = first.startswith(_COMMENT_MARKS) and not is_formula_error(first)
                if any(stripped[1:] if is_comment else stripped) and stripped != stripped_header:
                    if _COMMENT_LIKE_PATTERN.match(row[0]):
                        row[0] = row[0].removeprefix("'")
                    row += [""] * (width - len(row))
                    cells = {name: _unescape(row[position]) for name, position in self._column_positions.items()}
                    yield CsvRow(line, cells, any(stripped[width:]), is_comment, self._is_total(stripped))
                line = first_line + reader.line_num
        except csv.Error as error:
            raise SipherdError(f"line {line}: check the quotation marks ({error})") from None

    def _is_total(self, cells: list[str]) -> bool:
        """Return True for a row that has a label such as "Total", and otherwise only numbers."""
        texts = [index for index, cell in enumerate(cells) if not _TOTAL_VALUE_PATTERN.fullmatch(cell)]
        if len(texts) != 1 or texts[0] == self._column_positions.get("password"):
            return False
        name = dict(enumerate(cells)).get(self._column_positions[self._name_column], "")
        if name.isdecimal() and float(name) > self.line_count:  # no count, but the extension of "Total Ltd"
            return False
        return _TOTAL_LABEL_PATTERN.fullmatch(cells[texts[0]][:_MAX_LABEL_CHARACTERS]) is not None

    def _decode(self, data: bytes, encoding: str | None) -> str:
        if data.startswith(_WORKBOOK_FILE_MAGIC_BYTES):
            raise SipherdError("this is a workbook; save it as CSV UTF-8")
        try:
            return data.decode(encoding or detect_encoding(data)).lstrip("\ufeff").rstrip("\x1a")
        except LookupError:
            raise SipherdError(f'unknown encoding "{encoding}"') from None
        except UnicodeError as error:
            line = data.count(b"\n", 0, getattr(error, "start", 0)) + 1
        if not encoding and detect_encoding(data) == "utf-8":
            with suppress(UnicodeError):
                text = data.decode(_EXCEL_DEFAULT_CSV_ENCODING)
                self.warnings.append(
                    f"line {line} is not UTF-8, so the file was read as Windows-1252; "
                    "if that is wrong, import it again with --encoding"
                )
                return text
        raise SipherdError(f"line {line} has invalid characters; name the encoding with --encoding")

    def _find_header(self, required: str) -> tuple[int, str, list[str]]:
        """Find the CSV header row and return its line index, delimiter and cells.

        A row counts as the header if it names the `required` column and another known one.
        """
        for index, line in enumerate(self._lines[: _MAX_LINES_ABOVE_HEADER + 1]):
            for delimiter in _CSV_DELIMITERS:
                with suppress(csv.Error):
                    cells = next(csv.reader([line], delimiter=delimiter), [])
                    known_columns = {self._column_of(cell) for cell in cells} - {""}
                    if required in known_columns and len(known_columns) > 1:
                        return index, delimiter, cells
        other_columns = ", ".join(name for name in self._columns_by_normalized_name.values() if name != required)
        raise SipherdError(f"no header found; it needs {required} and any of {other_columns}")

    def _locate_columns(self) -> dict[str, int]:
        positions: dict[str, int] = {}
        unknown = []
        for index, cell in enumerate(self._header):
            name = self._column_of(cell)
            if name in positions:
                raise SipherdError(f"line {self._header_index + 1}: column {name} occurs twice")
            if name:
                positions[name] = index
            elif cell.strip():
                unknown.append(repr(cell.strip()))
        if unknown:
            self.warnings.append(f"unknown columns are ignored: {', '.join(unknown)}")
        return positions

    def _column_of(self, cell: str) -> str:
        """Return the column that a header cell names, ignoring case and punctuation, or ""."""
        name = _NON_ALPHANUMERIC_PATTERN.sub("", cell.lower())
        return self._columns_by_normalized_name.get(name) or self._synonyms.get(name, "")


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
