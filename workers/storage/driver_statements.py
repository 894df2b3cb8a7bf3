"""Runs the queries of policies, and our own frequent or large ones, directly on the database drivers.

SQLAlchemy's statement and result objects would cost several times as much as the query itself.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, Dialect, Select
from sqlalchemy.exc import DBAPIError

from proxy.features.lookups.sql_query import PLACEHOLDER_PATTERN, SqlParameterValue

MAX_PIPELINED_BYTES: Final = 65_536  # far below the smallest `max_allowed_packet` in use

SqlParameters = dict[str, SqlParameterValue]
ResultSet = tuple[Sequence[str], Iterable[Sequence[Any]]]  # column names, and rows as they arrive
ResultSets = Generator[ResultSet, None, None]
# called after each statement, with its start time
StatementCounterCallback = Callable[[float], None]


class DriverRows(NamedTuple):
    """The result of a query, as the driver has returned it."""

    column_names: list[str]
    rows: Sequence[tuple[Any, ...]]


@dataclass(slots=True)
class DriverQuery:
    """A database operation that runs one of our own queries."""

    statement: Select[Any]
    values: dict[str, Any]
    on_statement_done: StatementCounterCallback

    def __call__(self, connection: Connection) -> DriverRows:
        """Run the query and return all its rows."""
        driver: Any = connection.connection.dbapi_connection
        sql, defaults = _compile_query(self.statement, connection.dialect)
        parameters = [self.values.get(name, default) for name, default in defaults]
        fetch = _fetch_all_from_sqlite if connection.dialect.name == "sqlite" else _fetch_all
        started_at = time.monotonic()
        with convert_driver_errors_to_sqlalchemy(connection):
            try:
                return fetch(driver, sql, parameters)
            finally:
                self.on_statement_done(started_at)
                with suppress(driver.Error):  # a lost connection fails the next statement
                    driver.rollback()  # or the next query would read the same snapshot


@lru_cache(maxsize=1_000)
def _compile_query(statement: Select[Any], dialect: Dialect) -> tuple[str, list[tuple[str, Any]]]:
    """Return a query's SQL text, and the names and default values of its parameters in order."""
    compiled = statement.compile(dialect=dialect)
    defaults = compiled.params
    return str(compiled), [(name, defaults[name]) for name in compiled.positiontup or ()]


def _fetch_all(driver: Any, sql: str, parameters: list[Any]) -> DriverRows:
    with closing(driver.cursor()) as cursor:
        cursor.execute(sql, parameters)
        return DriverRows([column[0] for column in cursor.description], cursor.fetchall())


def _fetch_all_from_sqlite(driver: Any, sql: str, parameters: list[Any]) -> DriverRows:
    """Fetch rows with the driver's own text decoder, and with our slower, lenient one if that fails."""
    lenient_decoder, driver.text_factory = driver.text_factory, str
    try:
        return _fetch_all(driver, sql, parameters)
    except driver.OperationalError as error:
        if hasattr(error, "sqlite_errorcode"):  # from SQLite itself, not from the decoder
            raise
    finally:
        driver.text_factory = lenient_decoder
    return _fetch_all(driver, sql, parameters)


def query_sqlite(
    connection: Connection,
    statement: str,
    parameters: Sequence[SqlParameters],
    on_statement_done: StatementCounterCallback,
) -> ResultSets:
    """Run an SQL query on SQLite once for each set of parameter values, and yield each result.

    A result is a pair of column names and rows. `on_statement_done` is called with the start time
    of each query, for the statistics.
    """
    driver: Any = connection.connection.dbapi_connection
    template, names = _sqlite_template(statement)
    with closing(driver.cursor()) as cursor:
        for values in parameters:
            started_at = time.monotonic()
            try:
                cursor.execute(template, [values[name] for name in names])
            finally:
                on_statement_done(started_at)
            yield [column[0] for column in cursor.description], cursor


def query_mysql(
    connection: Connection,
    statement: str,
    parameters: Sequence[SqlParameters],
    on_statement_done: StatementCounterCallback,
) -> ResultSets:
    """Run a query for several sets of parameter values in one round trip; yield each result.

    There may be fewer results than sets, and the caller must then run the remaining sets again. The
    round trip has a size limit, and the server stops at the first query that fails.
    `on_statement_done` is called with the start time of each query.
    """
    driver: Any = connection.connection.dbapi_connection
    queries = _bind_values(driver, statement, parameters)
    for number in range(1, len(queries) + 1):
        started_at = time.monotonic()
        try:
            if number == 1:
                driver.query(b";".join(queries))
            else:
                driver.next_result()
            # A LIMIT in the statement overrides `sql_select_limit`, so rows must not be buffered.
            result = driver.use_result()
        finally:
            on_statement_done(started_at)
        try:
            yield [column[0] for column in result.describe()], _fetch_rows(result)
        except GeneratorExit:
            if number < len(queries):  # or the next query would wait for the remaining ones
                connection.invalidate()
            else:
                result.discard()
            return


def _fetch_rows(result: Any) -> Iterator[Sequence[Any]]:
    while rows := result.fetch_row():
        yield rows[0]


def _bind_values(driver: Any, statement: str, parameters: Sequence[SqlParameters]) -> list[bytes]:
    """Return one complete SQL query for each set of values in `parameters`.

    Each query is `statement` with the escaped values in place of the placeholders.

    The list may cover only the first few sets. It ends at a size limit, or just before a set that
    the driver cannot escape. The driver's exception is raised only if that set is the first in
    `parameters`, so a bad set does not fail the other queries.
    """
    template, names = _mysql_template(statement, driver.encoding)
    queries: list[bytes] = []
    size = 0
    for values in parameters:
        try:
            query = template % tuple([driver.literal(values[name]) for name in names])
        except Exception:
            if not queries:
                raise
            break
        size += len(query)
        if queries and size > MAX_PIPELINED_BYTES:
            break
        queries.append(query)
    return queries


@lru_cache(maxsize=1_000)
def _mysql_template(statement: str, encoding: str) -> tuple[bytes, list[str]]:
    """Replace each `:name` placeholder in an SQL statement with `%b`. Return the encoded statement
    and the parameter names in order.
    """
    template = PLACEHOLDER_PATTERN.sub("%b", statement.replace("%", "%%"))
    return template.encode(encoding), PLACEHOLDER_PATTERN.findall(statement)


@lru_cache(maxsize=1_000)
def _sqlite_template(statement: str) -> tuple[str, list[str]]:
    """Replace each `:name` placeholder in an SQL statement with `?`. Return the statement and the
    parameter names in order.
    """
    return PLACEHOLDER_PATTERN.sub("?", statement), PLACEHOLDER_PATTERN.findall(statement)


@contextmanager
def convert_driver_errors_to_sqlalchemy(connection: Connection) -> Iterator[None]:
    """Convert database driver errors raised in the `with` block to SQLAlchemy exceptions, so that
    the same error handling applies.
    """
    dialect: Any = connection.dialect
    driver: Any = connection.connection.dbapi_connection
    try:
        yield
    except dialect.loaded_dbapi.Error as error:
        is_closed = dialect.is_disconnect(error, driver, None)
        if is_closed:
            connection.invalidate()
        elif hasattr(driver, "sqlstate") and not connection.invalidated:
            vars(error)["sqlstate"] = driver.sqlstate()
        raise DBAPIError(None, None, error, connection_invalidated=is_closed) from None
