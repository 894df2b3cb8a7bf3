"""One SQL database: its engine, its one connection, and transactions on it."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Final, TypeVar

from sqlalchemy import Connection, Engine, ExceptionContext, create_engine, event
from sqlalchemy.engine import URL, make_url
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.pool import NullPool
from sqlalchemy.sql.expression import Executable

from proxy.limits.counters import SQL_SLOW_QUERIES, SQL_TOTAL_QUERIES
from proxy.limits.measures import SLOW_US
from proxy.shm.process_table import Counters
from workers.runtime.logs import Log
from workers.storage.circuit_breaker import Reachable, Unavailable
from workers.storage.database_errors import Fault, fault_of, keep_state, sentence
from workers.storage.row_writer import kind_of

CONNECT_S: Final = 2
LONGEST_CALL_S: Final = 4  # below [workers] hang_seconds, so that a silent server costs no process
RETRIES: Final = 5
REPEAT_S: Final = 2.0  # later than this nothing is tried again: the process must be heard of
TRUSTED_S: Final = 30.0  # a firewall may have forgotten a connection that was unused for longer
SILENCE_S: Final = 5  # in the midst of a transaction, before the database takes it back
LOCKED_S: Final = 1  # for rows of another transaction
SQLITE_BUSY_MS: Final = 1_000
SQLITE_STEPS: Final = 10_000  # between two looks at the clock
CHANGING: Final = ("INSERT", "UPDATE", "DELETE", "REPLACE")
SLOW_S: Final = SLOW_US / 1_000_000
BEGAN: Final = "began"  # a statement on a connection
DRIVERS: Final = {"mysql": "mysqldb", "mariadb": "mysqldb", "postgresql": "psycopg"}

Result = TypeVar("Result")


class BadStatement(Exception):
    """The database refuses this statement, and will the next time."""


class BadSchema(BadStatement):
    """A table or a column is not there."""


class TooSlow(BadStatement):
    """The database has ended a question that took longer than it may."""


class UnknownLetters(BadStatement):
    """A text has letters that the column's character set lacks: no row can have it."""


REFUSALS: Final = {
    Fault.STATEMENT: BadStatement,
    Fault.SCHEMA: BadSchema,
    Fault.LETTERS: UnknownLetters,
    Fault.SLOW: TooSlow,
}


class Database(Reachable):
    """A URL, its connection, and its breaker; one for `reading` writes nothing.

    One `of_policies` gets statements that may be wrong in any way, as one for reading does.

    `breathe` is called before each statement: many slow ones are no reason to end the process.
    """

    def __init__(
        self,
        url: str,
        log: Log,
        reading: bool = False,
        of_policies: bool = False,
        breathe: Callable[[], None] | None = None,
    ) -> None:
        self.url = make_url(url)
        super().__init__(shown(self.url), log)
        self.of_policies = reading or of_policies
        self.engine = make_engine(self.url, reading)
        if breathe is not None:
            for moment in ("before_cursor_execute", "commit"):
                event.listen(self.engine, moment, lambda *_: breathe())
        self._connection: Connection | None = None
        self._used_at = 0.0
        self._at_commit = False
        self._changes = False  # whether the transaction does
        event.listen(self.engine, "before_cursor_execute", self._note_change)

    def transaction(self, work: Callable[[Connection], Result], asks: bool = False) -> Result:
        """Do `work` in one transaction; repeated when it lost against another one.

        Unavailable when the database is away, BadStatement when it does not like `work`. Work that
        only `asks` is not repeated when it took too long.
        """
        if not self.is_well():
            raise Unavailable(self.last_error)
        until = time.monotonic() + REPEAT_S
        self._changes = False
        for attempt in range(1, RETRIES + 1):
            try:
                result = self._attempt(work)
            except OverflowError as error:  # SQLite takes no number of more than 64 bits
                raise BadStatement(str(error)) from None
            except UnicodeEncodeError as error:  # nor does the `charset` in a URL have all letters
                raise UnknownLetters(str(error)) from None
            except SQLAlchemyError as error:
                fault = self._fault_of(error, asks)
                self.last_error = sentence(error)
                if fault in REFUSALS:
                    self._roll_back()
                    raise REFUSALS[fault](self.last_error) from None
                if fault is Fault.AWAY or attempt == RETRIES or time.monotonic() > until:
                    break
                self._roll_back()
                self.repeated += 1
                time.sleep(random.random() * 0.005 * 2**attempt)
            else:
                self.answered(self._changes)
                return result
        self.went_away(self._changes)
        raise Unavailable(self.last_error)

    def knock(self) -> str:
        """Ask for nothing much."""
        try:
            with self.engine.connect() as connection:
                connection.exec_driver_sql("SELECT 1").all()
        except SQLAlchemyError as error:
            return sentence(error)
        return ""

    def fetch(self, statement: Executable, **values: Any) -> Sequence[Any]:
        """The rows of one query."""
        return self.transaction(
            lambda connection: connection.execute(statement, values).all(), asks=True
        )

    def bound(self, connection: Connection, seconds: float, rows: int) -> None:
        """Let the database end a query that takes longer, and send no more rows than so many."""
        until = time.monotonic() + seconds
        driver: Any = connection.connection.driver_connection
        if self.url.get_backend_name() == "sqlite":
            driver.set_progress_handler(lambda: time.monotonic() > until, SQLITE_STEPS)
            return
        milliseconds = max(1, round(seconds * 1_000))
        if kind_of(connection.dialect) == "postgresql":
            connection.exec_driver_sql(f"SET LOCAL statement_timeout = {milliseconds}")
            return
        limit = f"max_execution_time = {milliseconds}"
        if getattr(connection.dialect, "is_mariadb", False):
            limit = f"max_statement_time = {milliseconds / 1_000}"
        connection.exec_driver_sql(f"SET SESSION sql_select_limit = {rows}, SESSION {limit}")

    def close(self) -> None:
        """Let go of the connection."""
        super().close()
        self.engine.dispose()

    def _fault_of(self, error: SQLAlchemyError, asks: bool) -> Fault:
        """What to do about an error.

        One that is unclear is a failure of our own statements, which are right. Those of policies
        may be wrong in any way.
        """
        fault = fault_of(error)
        if fault is Fault.SLOW and not asks:
            return Fault.AGAIN
        if fault is Fault.UNCLEAR:
            return Fault.STATEMENT if self.of_policies else Fault.AWAY
        return fault

    def _note_change(self, _: Any, __: Any, statement: str, *___: Any) -> None:
        self._changes |= statement.startswith(CHANGING)

    def _attempt(self, work: Callable[[Connection], Result]) -> Result:
        """Do `work` and commit it: on a new connection if ours was closed while nobody used it."""
        began = time.monotonic()
        if self._connection is not None and began < self._used_at + TRUSTED_S:
            try:
                return self._commit(self._connection, work)
            except SQLAlchemyError as error:
                is_silent = time.monotonic() >= began + CONNECT_S
                if self._at_commit or is_silent or fault_of(error) is not Fault.AWAY:
                    raise
        self.drop_connection()
        self._connection = self.engine.connect()
        return self._commit(self._connection, work)

    def _commit(self, connection: Connection, work: Callable[[Connection], Result]) -> Result:
        self._at_commit = False
        connection.execution_options(skip_user_error_events=False)  # as inspect() leaves it
        with connection.begin():
            result = work(connection)
            self._at_commit = True  # if this fails, nobody knows whether it was written
        self._used_at = time.monotonic()
        return result

    def _roll_back(self) -> None:
        try:
            if self._connection is not None:
                self._connection.rollback()
        except SQLAlchemyError:
            self.drop_connection()

    def drop_connection(self) -> None:
        """Close it, in whatever state it is."""
        connection, self._connection = self._connection, None
        if connection is None:
            return
        try:
            connection.invalidate()
            connection.close()
        except SQLAlchemyError as error:
            self.log.debug("connection not closed", error=sentence(error))


def make_engine(url: URL, reading: bool = False, longest_s: int = LONGEST_CALL_S) -> Engine:
    """An engine with one connection whose every call ends, answered or not."""
    make = MAKERS.get(url.get_backend_name(), _mysql_engine)
    return make(url, reading, longest_s)


def _sqlite_engine(url: URL, reading: bool, _: int) -> Engine:
    engine = create_engine(url, poolclass=NullPool)
    event.listen(engine, "connect", _prepare_sqlite_reader if reading else _prepare_sqlite)
    event.listen(engine, "begin", _unbind)
    event.listen(engine, "begin", _begin_deferred if reading else _begin_immediate)
    return engine


def _postgresql_engine(url: URL, reading: bool, longest_s: int) -> Engine:
    from workers.storage import postgresql

    return postgresql.make_engine(
        url, reading, longest_s, connect_s=CONNECT_S, silence_s=SILENCE_S, locked_s=LOCKED_S
    )


def _mysql_engine(url: URL, reading: bool, longest_s: int) -> Engine:
    arguments = {
        "connect_timeout": CONNECT_S,
        "read_timeout": longest_s,
        "write_timeout": longest_s,
        "charset": "utf8mb4",
    }
    # one connection for the work, one for the thread that tries whether a server is back
    asked = {name: value for name, value in arguments.items() if name not in url.query}
    engine = create_engine(url, connect_args=asked, poolclass=NullPool)
    event.listen(engine, "connect", _prepare_reader if reading else _prepare_writer)
    event.listen(engine, "handle_error", keep_state)
    return engine


MAKERS: Final = {"sqlite": _sqlite_engine, "postgresql": _postgresql_engine}


def _prepare_reader(connection: Any, _record: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET SESSION TRANSACTION READ ONLY")


def _prepare_writer(connection: Any, _record: Any) -> None:
    """Let no rows stay locked by a server that was cut off, and wait for none that others lock."""
    ends = f"wait_timeout = {TRUSTED_S:.0f}"  # MySQL knows no other
    if "MariaDB" in connection.get_server_info():
        ends = f"idle_transaction_timeout = {SILENCE_S}"
    with connection.cursor() as cursor:
        cursor.execute(f"SET SESSION {ends}, innodb_lock_wait_timeout = {LOCKED_S}")


def _prepare_sqlite(connection: Any, _record: Any) -> None:
    connection.isolation_level = None  # transactions begin when we say so
    connection.text_factory = _lenient
    for pragma in ("journal_mode=WAL", "synchronous=FULL", f"busy_timeout={SQLITE_BUSY_MS}"):
        connection.execute(f"PRAGMA {pragma}")


def _prepare_sqlite_reader(connection: Any, _record: Any) -> None:
    connection.isolation_level = None
    connection.text_factory = _lenient
    for pragma in ("query_only=1", f"busy_timeout={SQLITE_BUSY_MS}"):
        connection.execute(f"PRAGMA {pragma}")


def _unbind(connection: Connection) -> None:
    """Forget how long the last query might take: that may be over, and would end a BEGIN."""
    driver: Any = connection.connection.driver_connection
    driver.set_progress_handler(None, 0)


def _begin_deferred(connection: Connection) -> None:
    connection.exec_driver_sql("BEGIN")


def _lenient(text: bytes) -> str:
    """A text that somebody has stored, UTF-8 or not: no row may make all others unreadable."""
    return text.decode("utf-8", "replace")


def _begin_immediate(connection: Connection) -> None:
    connection.exec_driver_sql("BEGIN IMMEDIATE")


def shown(url: URL) -> str:
    """A URL as it may be shown: without passwords, which drivers also take behind its ?."""
    hidden = [name for name in url.query if "passw" in name.lower()]
    return url.difference_update_query(hidden).render_as_string(hide_password=True)


def count_statements(counters: Counters, engines: Engine | type[Engine] = Engine) -> None:
    """Count what all databases of this process are asked, and what takes them long."""

    def begins(connection: Connection, *_: Any) -> None:
        counters.add(SQL_TOTAL_QUERIES)
        connection.info[BEGAN] = time.monotonic()

    def ends(connection: Connection, *_: Any) -> None:
        if time.monotonic() - connection.info.pop(BEGAN, inf) > SLOW_S:
            counters.add(SQL_SLOW_QUERIES)

    def fails(context: ExceptionContext) -> None:
        if context.connection is not None and not context.connection.invalidated:
            ends(context.connection)

    event.listen(engines, "before_cursor_execute", begins)
    event.listen(engines, "after_cursor_execute", ends)
    event.listen(engines, "handle_error", fails)
