"""Executes the SQL statements of policies and limits the size of their results."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from typing import Any, Final, TypeVar

from sqlalchemy import Connection, text

from proxy.features.lookups.sql_query import Value
from proxy.limits.bounds import MAX_SQL_ROWS, SQL_RESULT_BYTES
from proxy.storage.queries import Fields, QueryStatus, column_to_field
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, SqlStatementRejected

FIELD_OVERHEAD_BYTES: Final = 4  # the length prefix of each value in a result message

Result = TypeVar("Result")
Values = dict[str, Value]
Rows = Generator[Sequence[Any], None, None]
ColumnEncoder = Callable[[object], bytes | None]


class PolicySqlSession:
    """One thread's connection for the statements of policies.

    The methods raise only Unavailable or BadStatement, whatever the driver raises.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        self._postgresql = None
        if database.url.get_backend_name() == "postgresql":
            from workers.storage.postgresql_statements import PostgresqlStatements  # needs psycopg

            self._postgresql = PostgresqlStatements()

    def write(self, statement: str, values: Values, seconds: float) -> int:
        """Execute a write within `seconds` and return the number of affected rows."""

        def work(connection: Connection) -> int:
            self._database.set_query_limits(connection, seconds, 1)
            if self._postgresql is not None:
                return self._postgresql.execute(connection, statement, values)
            return connection.execute(text(statement), values).rowcount

        return max(self._run(work), 0)

    def query(
        self, statement: str, values: Values, seconds: float, typed: ColumnEncoder | None = None
    ) -> tuple[int, list[Fields]]:
        """Run a query within `seconds`. Return the status and the rows, column names first.

        Values are encoded as text, unless `typed` is given. That function receives each value as
        a Python object: bool, int, float, Decimal, bytes, str, None, or a date or time of MySQL.
        """

        def work(connection: Connection) -> tuple[int, list[Fields]]:
            self._database.set_query_limits(connection, seconds, MAX_SQL_ROWS + 1)
            if self._postgresql is None:
                rows = _stream_rows(connection, statement, values)
            else:
                rows = self._postgresql.stream_rows(connection, statement, values, bool(typed))
            with closing(rows):
                return _encode_rows(rows, typed or column_to_field)

        return self._run(work)

    def _run(self, work: Callable[[Connection], Result]) -> Result:
        while True:
            try:
                return self._database.run_in_transaction(work, read_only=True)
            except SqlStatementRejected:
                if self._postgresql is None or not self._postgresql.should_retry():
                    raise
            except DatabaseUnavailable:
                raise
            except Exception as error:  # noqa: BLE001 - drivers also raise ValueError and others
                self._database.drop_connection()
                raise SqlStatementRejected(f"{type(error).__name__}: {error}"[:300]) from None


def _stream_rows(connection: Connection, statement: str, values: Values) -> Rows:
    """Run a query on SQLite or MySQL. Yield its column names, then each row as it arrives."""
    # A LIMIT in the statement overrides `sql_select_limit`, so the driver must not buffer rows.
    options = {"stream_results": True, "max_row_buffer": 1}
    with connection.execute(text(statement), values, execution_options=options) as result:
        yield list(result.keys())
        yield from result


def _encode_rows(rows: Rows, encode: ColumnEncoder) -> tuple[int, list[Fields]]:
    """Encode the column names and rows of a result, stopping as soon as it is too large."""
    encoded: list[Fields] = []
    size = 0
    for row in rows:
        encoded.append(list(map(encode if encoded else column_to_field, row)))
        size += sum(len(each or b"") + FIELD_OVERHEAD_BYTES for each in encoded[-1])
        if len(encoded) > MAX_SQL_ROWS + 1 or size > SQL_RESULT_BYTES:
            return QueryStatus.TOO_LARGE, []
    return QueryStatus.ANSWERED, encoded
