"""Executes the SQL statements of policies and limits the size of their results."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import TypeVar

from sqlalchemy import Connection, text

from proxy.features.lookups.typed_columns import encode_result_rows
from proxy.limits.bounds import MAX_SQL_ROWS
from proxy.storage.queries import FieldValues, QueryStatus
from workers.runtime.logs import Log
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, SqlStatementRejected
from workers.storage.driver_statements import (
    ResultSets,
    SqlParameters,
    StatementCounterCallback,
    convert_driver_errors_to_sqlalchemy,
    query_mysql,
    query_sqlite,
)

ResultT = TypeVar("ResultT")
StatusAndRows = tuple[int, list[FieldValues]]  # a `QueryStatus`; the column names, then the rows


class PolicySqlSession:
    """One thread's database connection for the routing policy's SQL statements. It allows writes
    unless `is_read_only` is set.

    The methods raise only `DatabaseUnavailable` or `SqlStatementRejected`, whatever the driver
    raises.
    """

    def __init__(
        self, url: str, log: Log, is_read_only: bool, count: StatementCounterCallback = lambda _: None
    ) -> None:
        self._statement_counter_callback = count
        self.database = Database(url, log, is_read_only, runs_policy_sql=True)
        self._backend_name = self.database.url.get_backend_name()
        self._postgresql_executor = None
        if self._backend_name == "postgresql":
            from workers.storage.postgresql_statements import PostgresqlStatements  # needs psycopg

            self._postgresql_executor = PostgresqlStatements()
        else:  # PostgreSQL needs the transaction for its time limit, because of pgbouncer
            self.database.uses_autocommit = is_read_only

    def write(self, statement: str, values: SqlParameters, timeout_s: float) -> int:
        """Execute a write within `timeout_s` and return the number of affected rows."""

        def operation(connection: Connection) -> int:
            self.database.set_query_limits(connection, timeout_s, 1)
            if self._postgresql_executor is not None:
                return self._postgresql_executor.execute(connection, statement, values)
            return connection.execute(text(statement), values).rowcount

        return max(self._run(operation), 0)

    def query(
        self,
        statement: str,
        parameter_sets: Sequence[SqlParameters],
        timeout_s: float,
        keeps_column_types: bool,
        results: list[StatusAndRows],
    ) -> None:
        """Run an SQL query for each set of values in `parameter_sets`; append the results to `results`.

        One call may process only some of the sets, but it appends at least one result or raises an
        exception. Call it again with the same list to continue.

        Args:
            timeout_s: The time limit for this call.
            keeps_column_types: Encode column values with their type instead of as text.
            results: The results so far. If it has N entries, the first N sets are skipped. An
                exception belongs to the first set that has no result.
        """
        deadline = time.monotonic() + timeout_s

        def operation(connection: Connection) -> None:
            self.database.set_query_limits(connection, timeout_s, MAX_SQL_ROWS + 1)
            remaining = parameter_sets[len(results) :]
            result_sets = self._execute(connection, statement, remaining, keeps_column_types)
            with convert_driver_errors_to_sqlalchemy(connection), closing(result_sets):
                for names, rows in result_sets:
                    encoded = encode_result_rows(names, rows, keeps_column_types)
                    if encoded is None:  # advancing to the next result would buffer the rest
                        results.append((QueryStatus.RESULT_TOO_LARGE, []))
                        return
                    results.append((QueryStatus.ANSWERED, encoded))
                    if time.monotonic() > deadline:
                        return

        self._run(operation)

    def _execute(
        self, connection: Connection, statement: str, parameters: Sequence[SqlParameters], is_typed: bool
    ) -> ResultSets:
        if self._postgresql_executor is not None:
            return self._postgresql_executor.query(connection, statement, parameters, is_typed)
        run = query_sqlite if self._backend_name == "sqlite" else query_mysql
        return run(connection, statement, parameters, self._statement_counter_callback)

    def _run(self, operation: Callable[[Connection], ResultT]) -> ResultT:
        while True:
            try:
                return self.database.run_in_transaction(operation, read_only=True)
            except SqlStatementRejected:
                if self._postgresql_executor is None or not self._postgresql_executor.should_retry_with_type_cast():
                    raise
            except DatabaseUnavailable:
                raise
            except Exception as error:  # noqa: BLE001 - drivers also raise ValueError and others
                self.database.drop_connection()
                raise SqlStatementRejected(f"{type(error).__name__}: {error}"[:300]) from None
