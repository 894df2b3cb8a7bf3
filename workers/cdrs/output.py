"""Writes calls, or their totals, as JSON lines, CSV or XLSX."""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from decimal import Decimal
from itertools import chain
from typing import IO, Final, TextIO, cast

import orjson

from proxy.dialog.billing.rate import format_amount
from workers.cdrs import fields
from workers.cdrs.search import Call
from workers.cdrs.totals import Totals, sum_by
from workers.cdrs.workbook import Cell, write_workbook
from workers.system.terminal_json import terminal_safe_json

CALL_COLUMNS: Final = (
    *("start", "answer", "end", "duration", "billed_to", "caller_id", "withheld", "dialled", "called_user"),
    *("carrier", "code", "cause", "cost", "call_id", "did"),
)
_LAST_PRINTABLE_S: Final = 253_000_000_000


def write_calls(batches: Iterable[list[Call]], file: IO[bytes], file_format: str, grouping: str | None) -> Totals:
    """Write calls, or with a grouping their totals, as "json", "csv" or "xlsx". Return the totals of all of them."""
    totals = Totals()
    batches = totals.add_while_iterating(batches)
    if grouping is not None:
        header = (grouping, *totals.to_fields())
        rows = ((group, *each.to_fields().values()) for group, each in sum_by(grouping, batches).items())
        _write_table(file, file_format, header, rows, totals)
    elif file_format == "json":
        for calls in batches:
            file.write(b"\n".join([call[1] for call in calls]))
            file.write(b"\n")
    else:
        _write_table(file, file_format, CALL_COLUMNS, map(_make_row, chain.from_iterable(batches)), totals)
    file.flush()
    return totals


def _write_table(
    file: IO[bytes], file_format: str, header: Sequence[str], rows: Iterable[Sequence[Cell]], totals: Totals
) -> None:
    if file_format == "json":
        for row in rows:
            file.write(terminal_safe_json(orjson.dumps(dict(zip(header, row, strict=True)), default=str)) + b"\n")
    elif file_format == "csv":
        from workers.provisioning.spreadsheet import write_csv

        texts = (["" if cell is None else str(_escape_unprintable(cell)) for cell in row] for row in rows)
        write_csv(cast(TextIO, codecs.getwriter("utf-8")(file)), chain([header], texts))
    else:

        def iter_totals() -> Iterator[Sequence[Cell]]:  # they are known only after the other rows
            yield tuple(totals.to_fields().values())

        cells = ([*map(_escape_unprintable, row)] for row in rows)
        write_workbook(file, {"Calls": (header, cells), "Totals": (tuple(totals.to_fields()), iter_totals())})


def _escape_unprintable(cell: Cell) -> Cell:
    return repr(cell)[1:-1] if type(cell) is str and not cell.isprintable() else cell


def _make_row(call: Call) -> Sequence[Cell]:
    _, line, duration_ms, cost = call
    cdr = orjson.loads(line)
    code = cdr.get("code")
    return (
        _to_local_time(cdr.get("start")),
        _to_local_time(cdr.get("answer")),
        _to_local_time(cdr.get("end")),
        Decimal(max(duration_ms, 0)).scaleb(-3),
        fields.read_payer(cdr),
        fields.read_calling_number(cdr),
        "yes" if cdr.get("withheld") else "",
        fields.read_called_number(cdr),
        fields.read_text(cdr, "called_user"),
        fields.read_carrier(cdr),
        code if type(code) is int else None,
        fields.read_text(cdr, "cause"),
        None if cost == fields.NO_AMOUNT else Decimal(format_amount(cost)),
        fields.read_text(cdr, "call_id"),
        fields.read_text(cdr, "did"),
    )


def _to_local_time(seconds: object) -> datetime | None:
    if not isinstance(seconds, int | float) or not 0 <= seconds < _LAST_PRINTABLE_S:
        return None
    return datetime.fromtimestamp(int(seconds), UTC).astimezone()
