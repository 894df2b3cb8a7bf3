"""One SQL database: its SQLAlchemy engine, its single connection and transactions."""

from __future__ import annotations

import random
import sqlite3
import threading
import time
from collections.abc import Callable, Sequence
from math import inf
from operator import methodcaller
from typing import Any, Final, TypeVar

from sqlalchemy import Connection, Engine, ExceptionContext, Select, create_engine, event
from sqlalchemy.engine import URL, make_url
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.pool import NullPool
from sqlalchemy.sql.expression import Executable

from proxy.limits.counters import SQL_SLOW_QUERIES, SQL_TOTAL_QUERIES
from proxy.limits.measures import SLOW_OPERATION_THRESHOLD_US
from proxy.shm.process_table import Counters
from workers.runtime.logs import Log
from workers.storage.circuit_breaker import (
    DatabaseLocked,
    DatabaseReadOnlyError,
    DatabaseUnavailable,
    MonitoredDatabase,
)
from workers.storage.database_errors import (
    DatabaseErrorKind,
    add_sqlstate_to_mysql_error,
    classify_database_error,
    database_error_text,
    is_read_only_error,
)
from workers.storage.database_tls import mysql_tls_options, reject_unencrypted_mysql
from workers.storage.driver_statements import DriverQuery, DriverRows
from workers.storage.galera import prepare_galera_session
from workers.storage.row_writer import dialect_family
from workers.storage.sqlite_write_lock import BUSY_TIMEOUT_MS, WriteLockWatch, begin_transaction

CONNECT_TIMEOUT_S: Final = 2
# below [workers] hang_seconds, so a hung database does not get the process killed
_STATEMENT_TIMEOUT_S: Final = 4
_MAX_TRANSACTION_ATTEMPTS: Final = 5
# no retries after this long, so that the heartbeat stays current
MAX_TRANSACTION_RETRY_TIME_S: Final = 2.0
# a firewall may have dropped a connection that was idle for longer
MAX_CONNECTION_IDLE_S: Final = 30.0
# idle time within a transaction before the database rolls it back
IDLE_TRANSACTION_TIMEOUT_S: Final = 5
_LOCK_WAIT_TIMEOUT_S: Final = 1  # wait for rows locked by another transaction
# One row with invalid UTF-8 must not fail a query. This runs for each cell, so it is no Python function.
_DECODE_LENIENTLY: Final = methodcaller("decode", "utf-8", "replace")
_SQLITE_CACHE_KIB: Final = 32_768  # holds the pages of a large transaction, which would otherwise be written repeatedly
SQLITE_VM_STEPS_PER_TIMEOUT_CHECK: Final = 10_000  # SQLite VM steps between deadline checks
_SQL_WRITE_KEYWORDS: Final = ("INSERT", "UPDATE", "DELETE", "REPLACE")
SLOW_QUERY_S: Final = SLOW_OPERATION_THRESHOLD_US / 1_000_000
_READ_ONLY_CHECK_INTERVAL_S: Final = 1.0  # interval between checks whether a server is read-only
_READ_ONLY_ERROR_MESSAGE: Final = "the server is read-only"
# MySQL lets privileged users write despite `read_only`, so a failing write is not a reliable sign.
_READ_ONLY_QUERIES: Final = {
    "mysql": "SELECT @@global.read_only",
    "postgresql": "SELECT pg_is_in_recovery() OR current_setting('default_transaction_read_only') = 'on'",
}

ResultT = TypeVar("ResultT")


class SqlStatementRejected(Exception):
    """The database rejected a statement, and a retry would fail too."""


class SqlSchemaMismatch(SqlStatementRejected):
    """A table or column does not exist."""


class StatementTimeout(SqlStatementRejected):
    """The database aborted a query that exceeded its time limit."""


class UnsupportedCharacters(SqlStatementRejected):
    """Raised when a string has characters outside the column's character set.

    No row of the table can contain such a string.
    """


_EXCEPTION_BY_ERROR_KIND: Final = {
    DatabaseErrorKind.INVALID_STATEMENT: SqlStatementRejected,
    DatabaseErrorKind.SCHEMA: SqlSchemaMismatch,
    DatabaseErrorKind.CHARSET: UnsupportedCharacters,
    DatabaseErrorKind.TIMEOUT: StatementTimeout,
}


class Database(MonitoredDatabase):
    """An SQL database with one connection and a circuit breaker that suspends use in an outage.

    `is_read_only` opens a read-only connection. If `is_read_only` or `runs_policy_sql` is set, the
    statements come from a policy and may be invalid. An unknown error is then attributed to the
    statement instead of to an outage.

    `heartbeat` is called before each statement, so that a series of slow statements does not get
    the process killed as hung.
    """

    def __init__(
        self,
        url: str,
        log: Log,
        is_read_only: bool = False,
        runs_policy_sql: bool = False,
        heartbeat: Callable[[], None] | None = None,
    ) -> None:
        self.url = make_url(url)
        super().__init__(redact_url(self.url), log)
        self.runs_policy_sql = is_read_only or runs_policy_sql
        self.engine = make_engine(self.url, is_read_only)
        self._is_opened_read_only = is_read_only
        self.uses_autocommit = False  # True: `run_in_transaction` saves the BEGIN and the COMMIT
        self._session_limits_sql = ""  # the last SET statement on the current MySQL connection
        self._next_read_only_check_at = inf if self.engine.dialect.name == "sqlite" else 0.0
        self.counters: Counters | None = None  # for the statements that SQLAlchemy's event hooks do not see
        self._heartbeat = heartbeat
        if heartbeat is not None:
            for event_name in ("before_cursor_execute", "commit"):
                event.listen(self.engine, event_name, lambda *_: heartbeat())
        self._connection: Connection | None = None
        self._connection_last_used_at = 0.0
        self.write_lock = WriteLockWatch()
        self._is_retry = False
        self._is_committing = False
        self._transaction_has_writes = False  # whether the current transaction modifies data
        event.listen(self.engine, "before_cursor_execute", self._on_statement)

    def run_in_transaction(self, operation: Callable[[Connection], ResultT], read_only: bool = False) -> ResultT:
        """Run `operation` in a transaction, retrying after a conflict with another transaction.

        A timeout also counts as a conflict. `read_only` marks the operation as a query, which is
        not retried after a timeout.

        Raises:
            DatabaseUnavailable: The database is down.
            DatabaseReadOnlyError: The operation writes to a read-only server. This is a
                subclass of `DatabaseUnavailable`.
            DatabaseLocked: Another program holds SQLite's write lock. This is such a subclass too.
            SqlStatementRejected: The database rejects a statement.
        """
        if not self.is_available():
            raise DatabaseUnavailable(self.last_error)
        deadline = time.monotonic() + MAX_TRANSACTION_RETRY_TIME_S
        self._transaction_has_writes = False
        for attempt in range(1, _MAX_TRANSACTION_ATTEMPTS + 1):
            self._is_retry = attempt > 1
            try:
                result = self._run_with_reconnect(operation)
            # SQLite cannot store integers above 64 bits; a stored text may be invalid
            except (OverflowError, UnicodeDecodeError) as error:
                raise SqlStatementRejected(str(error)) from None
            except UnicodeEncodeError as error:  # the URL's `charset` cannot encode the text
                raise UnsupportedCharacters(str(error)) from None
            except SQLAlchemyError as error:
                if is_read_only_error(error) and not self._is_opened_read_only:
                    self._apply_read_only_check_result(is_read_only=True)
                    raise DatabaseReadOnlyError(self.last_error) from None
                error_kind = self._classify_error(error, read_only)
                self.last_error = database_error_text(error)
                if error_kind in _EXCEPTION_BY_ERROR_KIND:
                    self._roll_back()
                    raise _EXCEPTION_BY_ERROR_KIND[error_kind](self.last_error) from None
                if error_kind is DatabaseErrorKind.UNAVAILABLE:
                    break
                is_still_locked = self._is_retry and self.write_lock.is_held(time.monotonic())
                if attempt == _MAX_TRANSACTION_ATTEMPTS or time.monotonic() > deadline or is_still_locked:
                    self._raise_if_only_locked(error)
                    break
                self._roll_back()
                self.conflict_retry_count += 1
                time.sleep(random.random() * 0.005 * 2**attempt)
            else:
                self.on_success(self._transaction_has_writes)
                return result
        self.on_failure(self._transaction_has_writes)
        raise DatabaseUnavailable(self.last_error)

    def on_success(self, is_write: bool = False) -> None:
        """Record a successful operation; `is_write` is True if it was a write."""
        super().on_success(is_write)
        if is_write:
            self.write_lock.on_written()

    def _raise_if_only_locked(self, error: SQLAlchemyError) -> None:
        """Raise `DatabaseLocked` if a transaction has given up on an SQLite file that can still be read."""
        if self._connection is None or not isinstance(getattr(error, "orig", None), sqlite3.Error):
            return
        self._roll_back()
        self._is_retry = False
        try:
            self._run_with_reconnect(lambda connection: connection.exec_driver_sql("PRAGMA schema_version").all())
        except SQLAlchemyError:
            return
        if self.write_lock.on_write_failed(time.monotonic()):
            self.log.notice("writes wait for another program's lock", database=self.name)
        raise DatabaseLocked(self.write_lock.is_overdue(time.monotonic()))

    def is_writable(self) -> bool:
        """Return True if the database is available and is neither a standby nor read-only.

        The server is asked at most once per second. A server that is known to be read-only is asked
        by a background thread, so that it cannot delay writes to the primary. A connection for the
        policy's SQL statements always asks directly.
        """
        if not self.is_available():
            return False
        if time.monotonic() >= self._next_read_only_check_at:
            if self.is_read_only and not self.runs_policy_sql:
                self._next_read_only_check_at = inf
                threading.Thread(target=self._watch_for_promotion_to_primary, daemon=True).start()
                return False
            try:
                self._apply_read_only_check_result(self.run_in_transaction(is_read_only_server, read_only=True))
            except DatabaseUnavailable:
                return False
            except SqlStatementRejected:  # an SQL proxy may not pass the query on
                self._apply_read_only_check_result(is_read_only=False)
        return not self.is_read_only

    def is_standby(self) -> bool:
        """Return True if the server is known to be a standby or read-only, not merely down."""
        return not self.is_writable() and self.is_read_only  # is_writable() updates the role

    def _apply_read_only_check_result(self, is_read_only: bool) -> None:
        self._next_read_only_check_at = time.monotonic() + _READ_ONLY_CHECK_INTERVAL_S
        if is_read_only and not self._is_opened_read_only:
            # Behind a load balancer or a virtual IP, a new connection may reach the new primary.
            self.drop_connection()
        self._set_read_only(is_read_only)

    def _set_read_only(self, is_read_only: bool) -> None:
        if is_read_only != self.is_read_only and not self.runs_policy_sql:
            event = "database is read-only" if is_read_only else "database accepts writes again"
            self.log.notice(event, database=self.name)
        if is_read_only:
            self.last_error = _READ_ONLY_ERROR_MESSAGE
        self.is_read_only = is_read_only

    def _watch_for_promotion_to_primary(self) -> None:
        """Check on a separate connection whether a read-only server accepts writes again."""
        try:
            with self.engine.connect() as connection:
                self._set_read_only(is_read_only_server(connection))
        except SQLAlchemyError as error:
            self.last_error = database_error_text(error)
            self._has_probe_succeeded = None
            self.breaker.record_failure(time.monotonic())
        else:
            self.on_success()
        finally:
            self._next_read_only_check_at = time.monotonic() + _READ_ONLY_CHECK_INTERVAL_S

    def probe(self) -> str:
        """Probe the database with SELECT 1. Return the error message, or "" on success."""
        try:
            with self.engine.connect() as connection:
                connection.exec_driver_sql("SELECT 1").all()
        except SQLAlchemyError as error:
            return database_error_text(error)
        return ""

    def fetch_rows(self, statement: Executable, **values: Any) -> Sequence[Any]:
        """Run one query in a transaction and return its rows."""
        return self.run_in_transaction(lambda connection: connection.execute(statement, values).all(), read_only=True)

    def fetch_driver_rows(self, statement: Select[Any], **values: Any) -> DriverRows:
        """Run a frequent or large query, without SQLAlchemy's conversion of parameters and results.

        Pass the same statement object each time, so that it is compiled only once.
        """
        return self.run_in_transaction(DriverQuery(statement, values, self._on_driver_statement), read_only=True)

    def _on_driver_statement(self, started_at: float) -> None:
        if self.counters is not None:
            add_statement_to_statistics(self.counters, started_at)
        if self._heartbeat is not None:
            self._heartbeat()

    def set_query_limits(self, connection: Connection, seconds: float, rows: int) -> None:
        """Make the database abort queries on `connection` that run longer than `seconds`. On MySQL,
        `rows` also limits how many rows a query returns.
        """
        deadline = time.monotonic() + seconds
        if connection.dialect.name == "sqlite":
            driver: Any = connection.connection.driver_connection
            driver.set_progress_handler(lambda: time.monotonic() > deadline, SQLITE_VM_STEPS_PER_TIMEOUT_CHECK)
            return
        milliseconds = max(1, round(seconds * 1_000))
        if dialect_family(connection.dialect) == "postgresql":
            connection.exec_driver_sql(f"SET LOCAL statement_timeout = {milliseconds}")
            return
        limit = f"max_execution_time = {milliseconds}"
        if getattr(connection.dialect, "is_mariadb", False):
            limit = f"max_statement_time = {milliseconds / 1_000}"
        limits = f"SET SESSION sql_select_limit = {rows}, SESSION {limit}"
        if limits != self._session_limits_sql:
            self._session_limits_sql = ""  # unknown if the statement fails
            connection.exec_driver_sql(limits)
            self._session_limits_sql = limits

    def close(self) -> None:
        """Close the connection and dispose of the engine."""
        super().close()
        self.engine.dispose()

    def _classify_error(self, error: SQLAlchemyError, read_only: bool) -> DatabaseErrorKind:
        """Classify a database error to decide how to handle it.

        An unknown error counts as an outage for sipherd's own statements, which are known to be
        valid, and as a bad statement for those of a policy.
        """
        error_kind = classify_database_error(error)
        if error_kind is DatabaseErrorKind.TIMEOUT and not read_only:
            return DatabaseErrorKind.CONFLICT
        if error_kind is DatabaseErrorKind.UNKNOWN:
            return DatabaseErrorKind.INVALID_STATEMENT if self.runs_policy_sql else DatabaseErrorKind.UNAVAILABLE
        return error_kind

    def _on_statement(self, _: Any, __: Any, statement: str, *___: Any) -> None:
        self._transaction_has_writes |= statement.startswith(_SQL_WRITE_KEYWORDS)

    def _run_with_reconnect(self, operation: Callable[[Connection], ResultT]) -> ResultT:
        """Run `operation` and commit, reconnecting if the connection was closed while idle."""
        started_at = time.monotonic()
        is_open = self._connection is not None and not self._connection.invalidated
        if (
            self._connection is not None
            and is_open
            and started_at < self._connection_last_used_at + MAX_CONNECTION_IDLE_S
        ):
            try:
                return self._run_and_commit(self._connection, operation)
            except SQLAlchemyError as error:
                is_silent = time.monotonic() >= started_at + CONNECT_TIMEOUT_S
                if (
                    self._is_committing
                    or is_silent
                    or classify_database_error(error) is not DatabaseErrorKind.UNAVAILABLE
                ):
                    raise
        self.drop_connection()
        if self._heartbeat is not None:  # connecting may wait as long as a statement
            self._heartbeat()
        self._connection, self._session_limits_sql = self.engine.connect(), ""
        if self.uses_autocommit:
            self._connection.execution_options(isolation_level="AUTOCOMMIT")
        return self._run_and_commit(self._connection, operation)

    def _run_and_commit(self, connection: Connection, operation: Callable[[Connection], ResultT]) -> ResultT:
        self._is_committing = False
        if connection.dialect.name == "sqlite":
            self.write_lock.prepare(connection, self._is_retry, time.monotonic())
        # A single query needs no transaction, except on PostgreSQL, whose time limits are set for each one.
        if self.uses_autocommit or (isinstance(operation, DriverQuery) and connection.dialect.name != "postgresql"):
            result = operation(connection)
            self._connection_last_used_at = time.monotonic()
            return result
        # reset what inspect() leaves set
        connection.execution_options(skip_user_error_events=False)
        with connection.begin():
            result = operation(connection)
            # if the commit fails, it is unknown whether the data was written
            self._is_committing = True
        self._connection_last_used_at = time.monotonic()
        return result

    def _roll_back(self) -> None:
        try:
            if self._connection is not None:
                self._connection.rollback()
        except SQLAlchemyError:
            self.drop_connection()

    def drop_connection(self) -> None:
        """Close the connection, whatever its state."""
        connection, self._connection = self._connection, None
        if connection is None:
            return
        try:
            connection.invalidate()
            connection.close()
        except SQLAlchemyError as error:
            self.log.debug("connection not closed", error=database_error_text(error))


def is_read_only_server(connection: Connection) -> bool:
    """Return True if the server is a standby or is set to read-only. SQLite never is."""
    query = _READ_ONLY_QUERIES.get(dialect_family(connection.dialect))
    # MariaDB 12 returns the name of the mode instead of a number.
    return query is not None and connection.exec_driver_sql(query).scalar() not in (0, "OFF")


def make_engine(url: URL, is_read_only: bool = False, timeout_s: int = _STATEMENT_TIMEOUT_S) -> Engine:
    """Create an unpooled SQLAlchemy engine whose calls all have a timeout."""
    factory = _ENGINE_FACTORY_BY_DIALECT.get(url.get_backend_name(), _mysql_engine)
    return factory(url, is_read_only, timeout_s)


def _sqlite_engine(url: URL, is_read_only: bool, _: int) -> Engine:
    engine = create_engine(url, poolclass=NullPool)
    event.listen(engine, "connect", _prepare_sqlite_reader if is_read_only else _prepare_sqlite)
    event.listen(engine, "begin", _clear_sqlite_deadline)
    event.listen(engine, "begin", _begin_deferred if is_read_only else begin_transaction)
    return engine


def _postgresql_engine(url: URL, is_read_only: bool, timeout_s: int) -> Engine:
    from workers.storage import postgresql

    return postgresql.make_postgresql_engine(
        url,
        is_read_only,
        timeout_s,
        connect_timeout_s=CONNECT_TIMEOUT_S,
        idle_transaction_s=IDLE_TRANSACTION_TIMEOUT_S,
        lock_wait_s=_LOCK_WAIT_TIMEOUT_S,
    )


def _mysql_engine(url: URL, is_read_only: bool, timeout_s: int) -> Engine:
    arguments = {
        "connect_timeout": CONNECT_TIMEOUT_S,
        "read_timeout": timeout_s,
        "write_timeout": timeout_s,
        "charset": "utf8mb4",
    }
    # one connection for the work, and one for the thread that probes a server that is down
    options = {name: value for name, value in arguments.items() if name not in url.query}
    tls_options = mysql_tls_options(url)
    engine = create_engine(url, connect_args=options | tls_options, poolclass=NullPool)
    if tls_options.get("ssl_mode") == "REQUIRED":
        event.listen(engine, "connect", reject_unencrypted_mysql, insert=True)
    event.listen(engine, "connect", prepare_galera_session)
    event.listen(engine, "connect", _prepare_mysql_reader if is_read_only else _prepare_mysql_writer)
    event.listen(engine, "handle_error", add_sqlstate_to_mysql_error)
    return engine


_ENGINE_FACTORY_BY_DIALECT: Final = {"sqlite": _sqlite_engine, "postgresql": _postgresql_engine}


def _prepare_mysql_reader(connection: Any, _record: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET SESSION TRANSACTION READ ONLY")


def _prepare_mysql_writer(connection: Any, _record: Any) -> None:
    """Set the timeouts of a new MySQL connection that is used for writing.

    One timeout makes the server release this node's locks if the node becomes unreachable. The
    other limits how long this node waits for a lock.
    """
    # MySQL has no idle transaction timeout
    idle_limit_sql = f"wait_timeout = {MAX_CONNECTION_IDLE_S:.0f}"
    if "MariaDB" in connection.get_server_info():
        idle_limit_sql = f"idle_transaction_timeout = {IDLE_TRANSACTION_TIMEOUT_S}"
    with connection.cursor() as cursor:
        cursor.execute(f"SET SESSION {idle_limit_sql}, innodb_lock_wait_timeout = {_LOCK_WAIT_TIMEOUT_S}")


def _prepare_sqlite(connection: Any, _record: Any) -> None:
    connection.isolation_level = None  # transactions are begun explicitly
    connection.text_factory = _DECODE_LENIENTLY
    for pragma in ("journal_mode=WAL", "synchronous=FULL", "secure_delete=ON", f"busy_timeout={BUSY_TIMEOUT_MS}"):
        connection.execute(f"PRAGMA {pragma}")
    connection.execute(f"PRAGMA cache_size=-{_SQLITE_CACHE_KIB}")


def _prepare_sqlite_reader(connection: Any, _record: Any) -> None:
    connection.isolation_level = None
    connection.text_factory = _DECODE_LENIENTLY
    for pragma in ("query_only=1", f"busy_timeout={BUSY_TIMEOUT_MS}"):
        connection.execute(f"PRAGMA {pragma}")


def _clear_sqlite_deadline(connection: Connection) -> None:
    """Remove the previous SQLite query's time limit, which may have expired and would then abort the next BEGIN."""
    driver: Any = connection.connection.driver_connection
    driver.set_progress_handler(None, 0)


def _begin_deferred(connection: Connection) -> None:
    connection.exec_driver_sql("BEGIN")


def redact_url(url: URL) -> str:
    """Render a URL for logging, without passwords, including those in query parameters."""
    secret_options = [name for name in url.query if "passw" in name.lower()]
    return url.difference_update_query(secret_options).render_as_string(hide_password=True)


def add_statement_to_statistics(counters: Counters, started_at: float) -> None:
    """Add a finished SQL statement to the statistics. This is for statements run directly on the
    driver, which SQLAlchemy's event hooks do not count.
    """
    counters.add(SQL_TOTAL_QUERIES)
    if time.monotonic() - started_at > SLOW_QUERY_S:
        counters.add(SQL_SLOW_QUERIES)


def install_statement_counters(counters: Counters, engines: Engine | type[Engine] = Engine) -> None:
    """Register event hooks that count all SQL statements and the slow ones."""
    started_at: dict[int, float] = {}  # by thread, which runs one statement at a time

    def on_start(*_: Any) -> None:
        counters.add(SQL_TOTAL_QUERIES)
        started_at[threading.get_ident()] = time.monotonic()

    def on_end(*_: Any) -> None:
        if time.monotonic() - started_at.pop(threading.get_ident(), inf) > SLOW_QUERY_S:
            counters.add(SQL_SLOW_QUERIES)

    def on_error(context: ExceptionContext) -> None:
        if context.connection is not None and not context.connection.invalidated:
            on_end()
        started_at.pop(threading.get_ident(), None)

    event.listen(engines, "before_cursor_execute", on_start)
    event.listen(engines, "after_cursor_execute", on_end)
    event.listen(engines, "handle_error", on_error)
