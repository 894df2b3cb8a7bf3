"""Runs the queries of policies on the cursors of the MySQL and SQLite drivers.

SQLAlchemy's statement and result objects would cost several times as much as the query itself.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import lru_cache
from typing import Any, Final

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from proxy.features.lookups.sql_query import PLACEHOLDER_PATTERN, SqlParameterValue

MAX_PIPELINED_CHARACTERS: Final = 65_536  # far below the smallest `max_allowed_packet` in use

Values = dict[str, SqlParameterValue]
ResultSet = tuple[Sequence[str], Iterable[Sequence[Any]]]  # column names, and rows as they arrive
ResultSets = Generator[ResultSet, None, None]


def query_sqlite(
    connection: Connection, statement: str, parameters: Sequence[Values]
) -> ResultSets:
    """Run a query once per set of values, and yield each result."""
    driver: Any = connection.connection.driver_connection
    positional, names = _sqlite_template(statement)
    with closing(driver.cursor()) as cursor:
        for values in parameters:
            arguments = (connection, cursor, statement, (), None, False)
            connection.dispatch.before_cursor_execute(*arguments)  # counts the statement
            try:
                cursor.execute(positional, [values[name] for name in names])
            finally:
                connection.dispatch.after_cursor_execute(*arguments)
            yield [column[0] for column in cursor.description], cursor


def query_mysql(connection: Connection, statement: str, parameters: Sequence[Values]) -> ResultSets:
    """Run a query for several sets of parameter values in one round trip; yield each result.

    Only the leading sets may be run. The server stops at the first query that fails.
    """
    driver: Any = connection.connection.driver_connection
    dialect: Any = connection.dialect
    # A LIMIT in the statement overrides `sql_select_limit`, so the driver must not buffer rows.
    cursor = driver.cursor(dialect._sscursor)
    is_pipelined = dialect.driver == "mysqldb"  # other drivers forbid multiple statements
    queries = _bind_values(cursor, statement, parameters if is_pipelined else parameters[:1])
    arguments = (connection, cursor, statement, (), None, False)
    before = connection.dispatch.before_cursor_execute  # these two count the statement
    after = connection.dispatch.after_cursor_execute
    for number in range(1, len(queries) + 1):
        before(*arguments)
        try:
            if number == 1:
                cursor.execute(";".join(queries))
            else:
                cursor.nextset()
        finally:
            after(*arguments)
        try:
            yield [column[0] for column in cursor.description], iter(cursor.fetchone, None)
        except GeneratorExit:
            if number < len(queries):  # closing the cursor would wait for the remaining queries
                connection.invalidate()
                return
            break
    cursor.close()


def _bind_values(cursor: Any, statement: str, parameters: Sequence[Values]) -> list[str]:
    """Return the SQL statement once per set of parameter values, with the values escaped in it.

    The list stops at a size limit, and before a set of values that the driver rejects. Such a set
    raises its exception only when it is first in a later call, so that it fails no other query.
    """
    template = _mysql_template(statement)
    queries = [cursor.mogrify(template, parameters[0])]
    size = len(queries[0])
    for values in parameters[1:]:
        try:
            query = cursor.mogrify(template, values)
        except Exception:  # noqa: BLE001 - raised again in the next round trip
            break
        size += len(query)
        if size > MAX_PIPELINED_CHARACTERS:
            break
        queries.append(query)
    return queries


@lru_cache(maxsize=1_000)
def _mysql_template(statement: str) -> str:
    """Replace each `:name` by the placeholder of the MySQL drivers."""
    return PLACEHOLDER_PATTERN.sub(r"%(\1)s", statement.replace("%", "%%"))


@lru_cache(maxsize=1_000)
def _sqlite_template(statement: str) -> tuple[str, list[str]]:
    """Replace each `:name` by a question mark; return the result and the names in order."""
    return PLACEHOLDER_PATTERN.sub("?", statement), PLACEHOLDER_PATTERN.findall(statement)


@contextmanager
def translating_driver_errors(connection: Connection) -> Iterator[None]:
    """Raise a driver's errors as SQLAlchemy would, so that they are classified alike."""
    dialect: Any = connection.dialect
    driver: Any = connection.connection.driver_connection
    try:
        yield
    except dialect.loaded_dbapi.Error as error:
        is_closed = dialect.is_disconnect(error, driver, None)
        if is_closed:
            connection.invalidate()
        elif hasattr(driver, "sqlstate") and not connection.invalidated:
            vars(error)["sqlstate"] = driver.sqlstate()
        raise DBAPIError(None, None, error, connection_invalidated=is_closed) from None
