"""Copies CDRs to the `acc` and `missed_calls` tables, in the format that OpenSIPS uses.

The CDR file has one line per call. Each database follows the file at its own pace and stores its
position in the same transaction as the rows. Every call is therefore written exactly once, even
after a crash, and a database that was down catches up.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, Final

import orjson
from sqlalchemy import Column, Connection, Engine, MetaData, Table, delete, insert, inspect, select

from proxy.constants import reason_phrase
from proxy.dialog.duplicate_cdrs import CdrFields
from proxy.storage import schema
from workers.runtime.child import ChildProcessContext
from workers.storage.cdr_index import CdrRow, select_new_rows
from workers.storage.cdr_reader import CdrFilePosition, CdrFileReader
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, SqlStatementRejected
from workers.storage.database_clock import DatabaseClock

_CDR_FILE_POLL_INTERVAL_S: Final = 1.0
# delay before retrying a database that rejected the rows
_REJECTED_WRITE_RETRY_DELAY_S: Final = 30.0
# added to the node id for the row that stores `end_time_of_first_cdr_ms`
_ROW_ID_BASE_FOR_CALL_END_TIME: Final = 1 << 30
_export_progress_columns: Final = schema.cdr_export_progress_table.c


def _cdr_to_row(cdr: CdrFields, table: Table, clock: DatabaseClock, ascii_only: bool) -> dict[str, Any]:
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
        "time": clock.to_datetime_string(int(event_time)),
        "created": clock.to_datetime_string(int(cdr["start"])),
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
            if ascii_only and isinstance(value, str):
                value = value.encode("ascii", "backslashreplace").decode().replace("\0", r"\x00")
            width = getattr(column.type, "length", None)
            row[column.name] = value[:width] if isinstance(value, str) and width else value
    return row


def _file_stat_signature(path: Path) -> tuple[int, int, int]:
    """Return a value that changes when a CDR is appended or the CDR file is rotated.

    After a rotation, the file is missing until the next CDR is written. The directory's status is
    used during that time, because the rotated file may still contain CDRs that have not been read.
    """
    status = (path if path.exists() else path.parent).stat()
    return status.st_ino, status.st_size, status.st_mtime_ns


class CdrTableWriter:
    """Copies new lines of the CDR file to every SQL database."""

    def __init__(self, process_context: ChildProcessContext, databases: list[Database]) -> None:
        self._process_context = process_context
        dialog = process_context.config.dialog
        self._cdr_file_path = dialog.cdr_file if dialog.cdr_tables else None
        self._next_copy_at_by_database = dict.fromkeys(databases, 0.0)
        self._cdr_file_reader_by_database = {
            database: CdrFileReader(self._cdr_file_path) for database in databases if self._cdr_file_path
        }
        # the `_file_stat_signature` when each database last caught up
        self._file_stat_when_db_caught_up: dict[Database, tuple[int, int, int]] = {}
        # by database and table name: a description of the columns, and the table built from it
        self._tables: dict[tuple[Engine, str], tuple[str, Table]] = {}
        # why a database has not taken the latest CDRs
        self.write_error_by_database: dict[Database, str] = {}

    def tick(self, now: float) -> bool:
        """Copy new CDRs from the CDR file to each database whose poll interval has passed.

        Return True if more CDRs may be waiting.
        """
        has_more = False
        for database, next_copy_at in self._next_copy_at_by_database.items():
            if self._cdr_file_path is None or now < next_copy_at or not database.is_available():
                continue
            self._next_copy_at_by_database[database] = now + _CDR_FILE_POLL_INTERVAL_S
            try:
                state = _file_stat_signature(self._cdr_file_path)
                if self._file_stat_when_db_caught_up.get(database) == state:
                    continue
                if not database.is_writable():
                    continue
                has_written = self._write_batch(database)
                self.write_error_by_database.pop(database, None)
                if has_written:
                    self._next_copy_at_by_database[database] = now
                    has_more = True
                else:
                    self._file_stat_when_db_caught_up[database] = state
            except SqlStatementRejected as error:
                self._next_copy_at_by_database[database] = now + _REJECTED_WRITE_RETRY_DELAY_S
                self.write_error_by_database[database] = str(error)
                self._process_context.log.error("cannot write CDRs, will retry", database=database.name, reason=error)
            except DatabaseUnavailable as error:  # for example, its disk is full
                self.write_error_by_database[database] = str(error)
            except OSError:
                continue
        return has_more

    def _write_batch(self, database: Database) -> bool:
        """Write the next batch of CDRs to a database. Return False if there was nothing to write.

        If the database rejects the batch, it is written again with non-ASCII characters escaped.
        """
        copy_batch = partial(self._copy_cdr_batch_to_tables, self._cdr_file_reader_by_database[database])
        try:
            return database.run_in_transaction(copy_batch)
        except SqlStatementRejected:
            return database.run_in_transaction(partial(copy_batch, ascii_only=True))

    def _copy_cdr_batch_to_tables(
        self, reader: CdrFileReader, connection: Connection, ascii_only: bool = False
    ) -> bool:
        node = self._process_context.config.node.id
        schema.cdr_export_progress_table.create(connection, checkfirst=True)
        is_local_node = _export_progress_columns.id.in_((node, node + _ROW_ID_BASE_FOR_CALL_END_TIME))
        query = (
            select(_export_progress_columns.first, _export_progress_columns.position)
            .where(is_local_node)
            .order_by(_export_progress_columns.id)
        )
        progress_rows = connection.execute(query).all()
        # earlier versions wrote only one row
        first_ms = progress_rows[1].position if len(progress_rows) > 1 else 0
        stored_position = (
            CdrFilePosition(progress_rows[0].first, progress_rows[0].position, first_ms) if progress_rows else None
        )
        details, next_position = reader.read_next_cdr_batch(stored_position)
        # foreign lines also advance the position
        if next_position is None or next_position == stored_position:
            return False
        for table, rows in self._rows_by_table(connection, details, ascii_only):
            # A bulk insert uses the columns of its first row, and calls differ in their variables.
            for _, group in groupby(rows, key=tuple):
                connection.execute(insert(table), list(group))
        connection.execute(delete(schema.cdr_export_progress_table).where(is_local_node))
        new_progress = [
            (node, next_position.dialog_id_of_first_cdr, next_position.byte_offset),
            (node + _ROW_ID_BASE_FOR_CALL_END_TIME, "", next_position.end_time_of_first_cdr_ms),
        ]
        connection.execute(insert(schema.cdr_export_progress_table).values(new_progress))
        return True

    def _rows_by_table(
        self, connection: Connection, cdrs: list[CdrFields], ascii_only: bool
    ) -> Iterator[tuple[Table, list[dict[str, Any]]]]:
        clock = DatabaseClock(connection.dialect)
        clock.fetch_server_time(connection)
        tables = {name: self._reflect_table(connection, name) for name in ("acc", "missed_calls")}
        rows = []
        for cdr in cdrs:
            name = "missed_calls" if cdr["answer"] is None else "acc"
            rows.append(CdrRow(cdr, name, _cdr_to_row(cdr, tables[name], clock, ascii_only)))
        if self._process_context.config.is_data_kind_replicated("dialogs"):
            rows = select_new_rows(connection, tables, rows)
        for name, table in tables.items():
            yield table, [row.values for row in rows if row.table_name == name]

    def _reflect_table(self, connection: Connection, name: str) -> Table:
        """Read a CDR table's columns from the database and return an SQLAlchemy `Table`.

        The previous `Table` object is reused while the columns are unchanged. A new object per call
        would waste memory, because SQLAlchemy's statement cache keeps hundreds of these objects
        alive.
        """
        columns = {item["name"]: item["type"] for item in inspect(connection).get_columns(name)}
        key, description = (connection.engine, name), repr(columns)
        if key not in self._tables or self._tables[key][0] != description:
            columns |= dict.fromkeys(columns.keys() & {"time", "created"}, schema.DATETIME_TYPE)
            table = Table(name, MetaData(), *(Column(*item) for item in columns.items()))
            self._tables[key] = description, table
        return self._tables[key][1]
