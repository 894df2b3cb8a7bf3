"""Writes calls, or their totals, as JSON lines, CSV or XLSX."""

from __future__ import annotations

import codecs
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from decimal import Decimal
from functools import lru_cache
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
    *("carrier", "code", "cause", "cost", "cost_estimated", "call_id", "did"),
)
_LAST_PRINTABLE_S: Final = 253_000_000_000
_CACHED_TIMES: Final = 4_096  # at high call rates, many calls share a second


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
        convert_time: Callable[[int], Cell] = _format_local_time if file_format == "csv" else _to_local_time
        make_time_cell = lru_cache(_CACHED_TIMES)(convert_time)
        call_rows = (_make_row(call, make_time_cell) for calls in batches for call in calls)
        _write_table(file, file_format, CALL_COLUMNS, call_rows, totals)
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

        write_csv(cast(TextIO, codecs.getwriter("utf-8")(file)), chain([header], map(_format_row, rows)))
    else:

        def iter_totals() -> Iterator[Sequence[Cell]]:  # they are known only after the other rows
            yield tuple(totals.to_fields().values())

        cells = ([_escape_unprintable(cell) if type(cell) is str else cell for cell in row] for row in rows)
        write_workbook(file, {"Calls": (header, cells), "Totals": (tuple(totals.to_fields()), iter_totals())})


def _format_row(row: Sequence[Cell]) -> list[str]:
    texts = ["" if cell is None else str(cell) for cell in row]
    return texts if "".join(texts).isprintable() else [*map(_escape_unprintable, texts)]


def _escape_unprintable(text: str) -> str:
    return text if text.isprintable() else repr(text)[1:-1]


def _make_row(call: Call, make_time_cell: Callable[[int], Cell]) -> Sequence[Cell]:
    _, line, duration_ms, cost = call
    cdr = orjson.loads(line)
    code = cdr.get("code")
    times = [
        make_time_cell(int(seconds)) if type(seconds) in (int, float) and 0 <= seconds < _LAST_PRINTABLE_S else None
        for seconds in (cdr.get("start"), cdr.get("answer"), cdr.get("end"))
    ]
    return (
        *times,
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
        "yes" if cdr.get("cost_estimated") else "",
        fields.read_text(cdr, "call_id"),
        fields.read_text(cdr, "did"),
    )


def _to_local_time(seconds: int) -> datetime:
    return datetime.fromtimestamp(seconds, UTC).astimezone()


def _format_local_time(seconds: int) -> str:
    return str(_to_local_time(seconds))
