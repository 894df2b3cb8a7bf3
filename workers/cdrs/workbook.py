"""Writes tables as an XLSX workbook, in which text is never a number or a formula."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from decimal import Decimal
from tempfile import TemporaryDirectory
from typing import IO, Any, Final

from proxy.errors import SipherdError
from workers.cdrs.scratch import find_temporary_directory

Cell = str | int | Decimal | datetime | None
Table = tuple[Sequence[str], Iterable[Sequence[Cell]]]  # the header and the rows

_ROWS_PER_SHEET: Final = 1_048_575  # Excel's limit, less the header
_COLUMN_WIDTH: Final = 20


def write_workbook(file: IO[bytes], tables: Mapping[str, Table]) -> None:
    """Write each table to a sheet of its name. A long table continues on further sheets."""
    from xlsxwriter import Workbook
    from xlsxwriter.exceptions import FileCreateError

    options = {"constant_memory": True, "use_zip64": True, "remove_timezone": True}
    with TemporaryDirectory(dir=find_temporary_directory()) as directory:
        workbook = Workbook(file, options | {"tmpdir": directory, "default_date_format": "yyyy-mm-dd hh:mm:ss"})
        for name, (header, rows) in tables.items():
            sheet = _add_sheet(workbook, name, header)
            for position, row in enumerate(rows):
                sheet_count, row_number = divmod(position, _ROWS_PER_SHEET)
                if sheet_count and not row_number:
                    sheet = _add_sheet(workbook, f"{name} {sheet_count + 1}", header)
                _write_row(sheet, row_number + 1, row)
        try:
            workbook.close()
        except FileCreateError as error:
            raise SipherdError(f"cannot write the workbook: {error}") from None


def _add_sheet(workbook: Any, name: str, header: Sequence[str]) -> Any:
    sheet = workbook.add_worksheet(name)
    sheet.set_column(0, len(header) - 1, _COLUMN_WIDTH)
    sheet.freeze_panes(1, 0)
    _write_row(sheet, 0, header)
    return sheet


def _write_row(sheet: Any, number: int, row: Sequence[Cell]) -> None:
    for column, cell in enumerate(row):
        if isinstance(cell, datetime):
            sheet.write_datetime(number, column, cell)
        elif isinstance(cell, int | Decimal):
            sheet.write_number(number, column, cell)
        elif cell and cell.startswith("<r>"):  # XlsxWriter would copy it unescaped, as the markup of rich text
            sheet.write_rich_string(number, column, *cell[:2], cell[2:])
        elif cell:
            sheet.write_string(number, column, cell)
