"""The rows of a CSV file or a workbook, as text."""

from __future__ import annotations

import csv
import io
import re
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import islice
from typing import Any, Final, Protocol

from python_calamine import CalamineError, CalamineSheet, CalamineWorkbook, CellError, SheetVisibleEnum

from proxy.errors import SipherdError
from workers.system.text_encodings import detect_encoding

MAX_FILE_BYTES: Final = 512 << 20
MAX_ROWS_ABOVE_HEADER: Final = 100
_MAX_UNPACKED_BYTES: Final = 1 << 30
_MAX_SHEET_CELLS: Final = 50_000_000  # with the empty ones, which take memory too
_MAX_SNIFFED_CHARS: Final = 2_000
_EXACT_DIGITS: Final = 15  # of a spreadsheet's numbers
_DELIMITERS: Final = "\t;|,"  # a header that has several of them means the first
_WORKBOOK_MAGIC_BYTES: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")  # .xlsx and .ods; .xls
_LINE_PATTERN: Final = re.compile(r"[^\r\n]*(?:\r\n?|\n)|[^\r\n]+")
_DIMENSION_PATTERN: Final = re.compile(rb'dimension ref="[A-Z0-9]+:([A-Z]{1,3})([0-9]{1,9})"')

csv.field_size_limit(16 << 20)  # a carrier may list all prefixes of a country in one cell

NumberedRow = tuple[int, list[str]]  # with the number of its first line, from 1


@dataclass(frozen=True)
class TableFile:
    """A CSV file or a workbook, with what the operator has said about it."""

    data: bytes = field(repr=False)
    name: str = "the file"
    encoding: str | None = None
    sheet: str | None = None
    columns: Mapping[str, str] = field(default_factory=dict)  # a header or letter by our column's name; "" ignores it
    has_header: bool = True


class NumericCell(str):
    """The text of a workbook's cell that holds a number. A point in it is the decimal mark."""


class Sheet(Protocol):
    """A CSV file, or one sheet of a workbook."""

    name: str
    row_count: int
    warnings: list[str]

    def read_rows(self, first_index: int) -> Iterator[NumberedRow]:
        """Yield the rows from a line on, which is taken for the header. Raise SipherdError if one is malformed."""


def open_sheets(file: TableFile) -> Iterator[Sheet]:
    """Yield the CSV file, or the named or visible sheets of the workbook. Raise SipherdError if it cannot be read."""
    if len(file.data) > MAX_FILE_BYTES:
        raise SipherdError(f"the file is larger than {MAX_FILE_BYTES >> 20} MiB")
    if not file.data.startswith(_WORKBOOK_MAGIC_BYTES):
        yield _CsvSheet(file)
        return
    try:
        _check_workbook_size(file.data)
        workbook = CalamineWorkbook.from_filelike(io.BytesIO(file.data))
        if file.sheet is not None and file.sheet not in workbook.sheet_names:
            raise SipherdError(f"the workbook has no sheet {file.sheet!r}, but {workbook.sheet_names}")
        for each in workbook.sheets_metadata:
            if each.name == file.sheet or (file.sheet is None and each.visible == SheetVisibleEnum.Visible):
                has_merges = b"opendocument" not in file.data[:100]  # the library reads none from .ods
                sheet = workbook.get_sheet_by_name(each.name, load_merged_cells=has_merges)
                yield _WorkbookSheet(sheet, sheet.merged_cell_ranges if has_merges else [])
    except (CalamineError, zipfile.BadZipFile) as error:
        raise SipherdError(f"the file is no readable workbook ({error}); unpack it if it is a ZIP archive") from None


def _check_workbook_size(data: bytes) -> None:
    if not data.startswith(_WORKBOOK_MAGIC_BYTES[0]):
        return
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        if sum(member.file_size for member in archive.infolist()) > _MAX_UNPACKED_BYTES:
            raise SipherdError(f"the workbook unpacks to more than {_MAX_UNPACKED_BYTES >> 20} MiB; save it as CSV")
        for name in (name for name in archive.namelist() if name.startswith("xl/worksheets/sheet")):
            with archive.open(name) as member:
                corner = _DIMENSION_PATTERN.search(member.read(4_096))
            if corner and (parse_column_letters(corner[1].decode()) + 1) * int(corner[2]) > _MAX_SHEET_CELLS:
                raise SipherdError(
                    f"a sheet extends to cell {(corner[1] + corner[2]).decode()}; delete the stray cells"
                )


class _CsvSheet:
    name = ""

    def __init__(self, file: TableFile) -> None:
        data = file.data
        encoding = file.encoding or str(detect_encoding(data))
        try:
            self._text = data.decode(encoding)
        except LookupError:
            raise SipherdError(f'unknown encoding "{encoding}"' if file.encoding else "the file is not text") from None
        except UnicodeError as error:
            line = data.count(b"\n", 0, getattr(error, "start", 0)) + 1
            raise SipherdError(f"line {line} has invalid characters; name the encoding with --encoding") from None
        self.row_count = max(self._text.count("\n"), self._text.count("\r"))
        self.warnings = []
        if encoding == "Windows-1252" and not file.encoding and not data.isascii():
            self.warnings.append(
                "the file is not UTF-8, and was read as Windows-1252; if that is wrong, use --encoding"
            )

    def read_rows(self, first_index: int) -> Iterator[NumberedRow]:
        options: dict[str, Any] = {}
        sniffer = csv.Sniffer()
        sniffer.preferred = [*_DELIMITERS]
        with suppress(csv.Error):  # a single column has no delimiter
            dialect = sniffer.sniff(next(self._read_lines(first_index), "")[:_MAX_SNIFFED_CHARS], _DELIMITERS)
            options = {"delimiter": dialect.delimiter, "skipinitialspace": dialect.skipinitialspace}
        reader = csv.reader(self._read_lines(first_index), strict=True, **options)
        line = first_index + 1
        try:
            for row in reader:
                yield line, row
                line = first_index + 1 + reader.line_num
        except csv.Error as error:
            raise SipherdError(f"line {line}: check the quotation marks ({error})") from None

    def _read_lines(self, first_index: int) -> Iterator[str]:
        """Return the lines one by one, because a list of them takes several times the file's size."""
        return islice(map(re.Match.group, _LINE_PATTERN.finditer(self._text)), first_index, None)


class _WorkbookSheet:
    def __init__(self, sheet: CalamineSheet, merges: list[tuple[tuple[int, int], tuple[int, int]]]) -> None:
        self._sheet = sheet
        self.name = sheet.name
        self.row_count = sheet.end[0] + 1 if sheet.end else 0
        self.warnings: list[str] = []
        self._merges_by_row: dict[int, list[tuple[int, int]]] = {}  # the column and the last row
        for (top, left), (bottom, _) in merges:
            if bottom > top:
                self._merges_by_row.setdefault(top, []).append((left, bottom))

    def read_rows(self, first_index: int) -> Iterator[NumberedRow]:
        if self._sheet.start is None:
            return
        margin = [""] * self._sheet.start[1]  # the library leaves out empty columns on the left, but no rows
        merged: dict[int, tuple[int, str]] = {}  # by column: the last row and the text of a cell that spans rows
        rows: Iterator[Sequence[object]] = self._sheet.iter_rows(preserve_errors=True)
        for index, values in enumerate(rows):
            if index < first_index:
                continue
            row = margin + [value if type(value) is str else _format_cell(value) for value in values]
            for column, (bottom, text) in merged.items():
                if index <= bottom:
                    row[column] = text
            merged |= {x: (bottom, row[x]) for x, bottom in self._merges_by_row.get(index, ()) if x < len(row)}
            yield index + 1, row


def _format_cell(value: object) -> str:
    if isinstance(value, CellError):
        return value.value
    if not isinstance(value, float):
        return str(value)
    text = f"{value:.{_EXACT_DIGITS}G}"  # as the spreadsheet shows it; E+ marks a number that has lost digits
    return NumericCell(f"{Decimal(text):f}" if "E-" in text else text)


def parse_column_letters(letters: str) -> int:
    """Return the index of a column such as C or AB."""
    number = 0
    for letter in letters:
        number = 26 * number + ord(letter) - ord("A") + 1
    return number - 1


def format_column_letters(index: int) -> str:
    """Return the letters of a column, as a spreadsheet shows them."""
    higher, last = divmod(index, 26)
    return (format_column_letters(higher - 1) if higher else "") + chr(ord("A") + last)
