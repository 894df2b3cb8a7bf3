"""Inserts CDRs into the `acc` and `missed_calls` tables, in the format that OpenSIPS uses."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from decimal import Decimal
from itertools import groupby
from typing import Any

import orjson
from sqlalchemy import Column, Connection, Integer, MetaData, Numeric, Table, insert, inspect

from proxy.constants import reason_phrase
from proxy.dialog.billing.duplicate_cdrs import CdrFields
from proxy.storage import schema
from workers.storage.cdr_index import CdrRow, DuplicateCheck, select_new_rows
from workers.storage.database_clock import make_past_time_formatter


def _cdr_to_row(cdr: CdrFields, table: Table, format_time: Callable[[int], str], ascii_only: bool) -> dict[str, Any]:
    """Build the `acc` or `missed_calls` row for a CDR.

    Extra columns are filled from the CDR fields or variables of the same name. With `ascii_only`,
    text is escaped to ASCII.
    """
    answered_at, ms_duration = cdr["answer"], round(cdr["duration"] * 1_000)
    event_time = answered_at or cdr["end"]
    values: dict[str, Any] = {
        **cdr["variables"],
        **cdr,
        "method": "INVITE",
        "from_tag": cdr["caller_tag"],
        "to_tag": cdr["callee_tag"],
        "callid": cdr["call_id"],
        "sip_code": str(cdr["code"]),
        "sip_reason": cdr.get("phrase") or reason_phrase(cdr["code"]).decode(),
        "time": format_time(int(event_time)),
        "created": format_time(int(cdr["start"])),
        "setuptime": int(event_time) - int(cdr["start"]),
        "duration": -(-ms_duration // 1_000),  # round up to whole seconds, as OpenSIPS does
        "ms_duration": ms_duration,
    }
    row = {}
    for column in table.columns:
        if column.name in values and column.name != "id":
            value = values[column.name]
            if isinstance(value, list | dict):
                value = orjson.dumps(value).decode()
            if isinstance(value, bool) and isinstance(column.type, Integer):  # PostgreSQL does not convert it
                value = int(value)
            if column.name == "cost" and "cost" in cdr and isinstance(column.type, Numeric):
                value = Decimal(value)
            if ascii_only and isinstance(value, str):
                value = value.encode("ascii", "backslashreplace").decode().replace("\0", r"\x00")
            width = getattr(column.type, "length", None)
            row[column.name] = value[:width] if isinstance(value, str) and width else value
        elif column.name in table.info["null_by_default"]:  # so that one statement can insert all rows
            row[column.name] = None
    return row


class CdrInserter:
    """Inserts the CDRs that one database does not have yet."""

    def __init__(self) -> None:
        # by table name: a description of the columns, and the table built from it
        self._tables: dict[str, tuple[str, Table]] = {}

    def insert(
        self, connection: Connection, cdrs: Sequence[CdrFields], check: DuplicateCheck, ascii_only: bool = False
    ) -> int:
        """Insert the rows of new calls, and return their number. With `ascii_only`, text is escaped to ASCII."""
        format_time = make_past_time_formatter(connection)
        tables = {name: self._reflect_table(connection, name) for name in ("acc", "missed_calls")}
        rows = []
        for cdr in cdrs:
            name = "missed_calls" if cdr["answer"] is None else "acc"
            if name == "acc" and cdr["variables"].get("skip_acc"):
                continue
            rows.append(CdrRow(cdr, name, _cdr_to_row(cdr, tables[name], format_time, ascii_only)))
        rows = select_new_rows(connection, tables, rows, check)
        for name, table in tables.items():
            # A bulk insert uses the columns of its first row, and calls differ in their variables.
            for _, group in groupby((row.values for row in rows if row.table_name == name), key=tuple):
                connection.execute(insert(table), list(group))
        return len(rows)

    def _reflect_table(self, connection: Connection, name: str) -> Table:
        """Read a CDR table's columns from the database and return an SQLAlchemy `Table`.

        The previous `Table` object is reused while the columns are unchanged. A new object per call
        would waste memory, because SQLAlchemy's statement cache keeps hundreds of these objects
        alive.
        """
        reflected = inspect(connection).get_columns(name)
        columns = {item["name"]: item["type"] for item in reflected}
        null_by_default = [
            item["name"]
            for item in reflected
            if item["name"] in schema.INVOICE_COLUMN_TYPES and item["nullable"] and "computed" not in item
            if item["default"] in (None, "NULL")
        ]
        description = repr((columns, null_by_default))
        if name not in self._tables or self._tables[name][0] != description:
            columns |= dict.fromkeys(columns.keys() & {"time", "created"}, schema.DATETIME_TYPE)
            table = Table(
                name,
                MetaData(),
                *(Column(*item) for item in columns.items()),
                info={"null_by_default": null_by_default},
            )
            self._tables[name] = description, table
        return self._tables[name][1]
