"""Runs the SQL statements of policies directly on a psycopg cursor.

SQLAlchemy is bypassed for three reasons. It cannot parse a cast that follows a placeholder. It
buffers the whole result. It also converts values to Python objects, whose text form differs from
PostgreSQL's.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from decimal import Decimal
from itertools import chain
from typing import Any, Final

import psycopg
from psycopg.abc import Buffer
from psycopg.adapt import Loader
from psycopg.postgres import types
from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from proxy.features.lookups.sql_query import PLACEHOLDER_PATTERN, SqlParameterValue
from proxy.limits.bounds import MAX_SQL_ROWS
from workers.storage.driver_statements import ResultSets

_MAX_CACHED_STATEMENTS: Final = 1_000
_PARAMETER_NUMBER_PATTERN: Final = re.compile(r"\$(\d+)")
_UNKNOWN_TYPE_SQLSTATES: Final = ("42P08", "42P18")  # ambiguous parameter, indeterminate type
# OID 0 stands for every type that psycopg does not know.
_ALL_TYPE_OIDS: Final = {0, *(oid for each in types for oid in (each.oid, each.array_oid))}

_ConverterByTypeOid = dict[int, Callable[[bytes], object]]  # by type OID
# Booleans are 1 and 0, as with MariaDB and SQLite.
_TEXT_RESULT_CONVERTERS: Final[_ConverterByTypeOid] = {
    types["bool"].oid: lambda data: int(data == b"t"),
    types["bytea"].oid: psycopg.pq.Escaping().unescape_bytea,
}
_PYTHON_TYPE_RESULT_CONVERTERS: Final[_ConverterByTypeOid] = {
    **_TEXT_RESULT_CONVERTERS,
    types["bool"].oid: lambda data: data == b"t",
    types["numeric"].oid: lambda data: Decimal(data.decode()),
    **{types[name].oid: int for name in ("int2", "int4", "int8", "oid")},
    **{types[name].oid: float for name in ("float4", "float8")},
}


class _RawBytesLoader(Loader):
    def load(self, data: Buffer) -> bytes:
        return bytes(data)


class PostgresqlStatements:
    """Executor of a policy's SQL statements on PostgreSQL, which adds parameter casts as needed.

    Text is sent without a type, so that it can be compared with a number or an address. Where
    PostgreSQL cannot infer the type, as in CONCAT(:a), the statement fails once and the parameter
    is cast to text from then on.
    """

    def __init__(self) -> None:
        self._parameters_cast_to_text: dict[str, set[int]] = {}  # parameter numbers, by statement
        self._was_parameter_cast_added = False
        # the connection whose loaders have been replaced
        self._connection_with_raw_loaders: object = None

    def should_retry_with_type_cast(self) -> bool:
        """Return True if the last statement should be run again because a type cast was just added.

        That happens when PostgreSQL could not infer a parameter's type. The result is True only
        once per failure.
        """
        result, self._was_parameter_cast_added = self._was_parameter_cast_added, False
        return result

    def execute(self, connection: Connection, statement: str, values: dict[str, SqlParameterValue]) -> int:
        """Execute a write and return the number of affected rows."""
        with self._open_cursor(connection, statement) as cursor:
            sql, parameters = self._bind(statement, values)
            return cursor.execute(sql.encode(_encoding_of(cursor)), parameters).rowcount

    def query(
        self,
        connection: Connection,
        statement: str,
        parameters: Sequence[dict[str, SqlParameterValue]],
        preserve_column_types: bool,
    ) -> ResultSets:
        """Run an SQL query once for each set of parameter values, and yield each result."""
        for values in parameters:
            with closing(self._stream_rows(connection, statement, values, preserve_column_types)) as rows:
                yield next(rows), rows

    def _stream_rows(
        self, connection: Connection, statement: str, values: dict[str, SqlParameterValue], is_typed: bool
    ) -> Generator[Sequence[Any], None, None]:
        """Run a query, and yield first its column names and then each row as it arrives.

        With no rows, even the column names are []. Values are in PostgreSQL's text format, except
        that booleans and bytea are converted. With `is_typed`, numbers are converted too.
        """
        converters = _PYTHON_TYPE_RESULT_CONVERTERS if is_typed else _TEXT_RESULT_CONVERTERS
        self._install_raw_bytes_loaders(connection.connection.driver_connection)
        with self._open_cursor(connection, statement) as cursor:
            sql, parameters = self._bind(statement, values)
            sql = f"SELECT * FROM ({sql}) AS policy_query LIMIT {MAX_SQL_ROWS + 1}"
            encoding = _encoding_of(cursor)
            stream = cursor.stream(sql.encode(encoding), parameters)
            first_row = next(stream, None)
            result = cursor.pgresult
            if first_row is None or result is None:
                yield []
                return
            columns = range(result.nfields)
            oids = [result.ftype(index) for index in columns]
            try:
                yield [(result.fname(index) or b"").decode(encoding, "replace") for index in columns]
                for row in chain([first_row], stream):
                    yield [
                        _decode_column_value(data, converters.get(oid), encoding)
                        for data, oid in zip(row, oids, strict=True)
                    ]
            finally:
                # Skip the few remaining rows. Closing the stream would open another connection to
                # cancel the query, which may hit the next query behind pgbouncer.
                for _ in stream:
                    pass

    def _install_raw_bytes_loaders(self, driver: Any) -> None:
        """Turn off psycopg's type conversion on a connection, so that every value arrives as bytes.

        The connection must then be used only by `query`.
        """
        if driver is not self._connection_with_raw_loaders:
            self._connection_with_raw_loaders = driver
            for oid in _ALL_TYPE_OIDS:
                driver.adapters.register_loader(oid, _RawBytesLoader)

    def _bind(self, statement: str, values: dict[str, SqlParameterValue]) -> tuple[str, list[SqlParameterValue]]:
        """Replace each :name by a numbered parameter. Return the SQL and the parameter values."""
        parameters: list[SqlParameterValue] = []
        as_text = self._parameters_cast_to_text.get(statement, ())

        def to_numbered(match: re.Match[str]) -> str:
            parameters.append(values[match[1]])
            return f"${len(parameters)}" + ("::text" if len(parameters) in as_text else "")

        return PLACEHOLDER_PATTERN.sub(to_numbered, statement), parameters

    @contextmanager
    def _open_cursor(self, connection: Connection, statement: str) -> Iterator[psycopg.RawCursor[Any]]:
        """Provide a raw psycopg cursor on which to run `statement` within a `with` block.

        The cursor bypasses SQLAlchemy, so this method fires SQLAlchemy's execute events itself, to
        keep the statement statistics complete. It also converts psycopg errors to SQLAlchemy's
        `DBAPIError`.
        """
        driver: Any = connection.connection.driver_connection
        with psycopg.RawCursor(driver) as cursor:
            arguments = (connection, cursor, statement.lstrip().upper(), (), None, False)
            connection.dispatch.before_cursor_execute(*arguments)
            try:
                yield cursor
            except psycopg.Error as error:
                if error.sqlstate in _UNKNOWN_TYPE_SQLSTATES:
                    self._cast_untyped_parameter_to_text(statement, error.diag.message_primary or "")
                if driver.closed:
                    connection.invalidate()
                raise DBAPIError(None, None, error, connection_invalidated=driver.closed) from None
            finally:
                if not connection.invalidated:
                    connection.dispatch.after_cursor_execute(*arguments)

    def _cast_untyped_parameter_to_text(self, statement: str, message: str) -> None:
        if len(self._parameters_cast_to_text) >= _MAX_CACHED_STATEMENTS:
            self._parameters_cast_to_text.clear()
        cast_parameters = self._parameters_cast_to_text.setdefault(statement, set())
        match = _PARAMETER_NUMBER_PATTERN.search(message)
        if match and int(match[1]) not in cast_parameters:
            cast_parameters.add(int(match[1]))
            self._was_parameter_cast_added = True


def _encoding_of(cursor: psycopg.RawCursor[Any]) -> str:
    """Return the connection's encoding. An SQL_ASCII database is taken to hold UTF-8."""
    encoding = cursor.connection.info.encoding
    return "utf-8" if encoding == "ascii" else encoding


def _decode_column_value(data: bytes | None, convert: Callable[[bytes], object] | None, encoding: str) -> object:
    if data is None:
        return None
    return convert(data) if convert else data.decode(encoding, "replace")
