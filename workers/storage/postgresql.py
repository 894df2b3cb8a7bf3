"""PostgreSQL connections on which every call has a timeout, even behind pgbouncer.

pgbouncer shares sessions between clients, so the timeouts are set per transaction.
"""

from __future__ import annotations

import time
from functools import partial
from typing import Any, Final

import psycopg
from psycopg.abc import RV, Buffer, PQGen
from psycopg.adapt import Loader
from psycopg.pq import TransactionStatus
from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.engine import URL
from sqlalchemy.pool import NullPool

from workers.storage.database_tls import postgresql_tls_options

_SIGNAL_CHECK_INTERVAL_S: Final = 0.1  # interval between checks for signals
_READ_TIMEOUT_OPTION: Final = "read_timeout"  # URL query parameter, as for MySQL
_TARGET_SESSION_ATTRS_OPTION: Final = "target_session_attrs"
# OID 0 stands for every type without a loader of its own.
_POSTGRESQL_TEXT_TYPES: Final = (0, "text", "varchar", "bpchar", "name", '"char"')


class _Utf8Loader(Loader):
    """Decodes text from an SQL_ASCII database, for which psycopg would return bytes."""

    def load(self, data: Buffer) -> str:
        """Decode as UTF-8, replacing invalid bytes so that one bad row cannot fail a query."""
        return bytes(data).decode("utf-8", "replace")


class ConnectionWithReadTimeout(psycopg.Connection[Any]):
    """A psycopg connection with a client-side timeout, the only way to detect a hung server."""

    timeout_s = 0.0

    def wait(self, gen: PQGen[RV], interval: float = _SIGNAL_CHECK_INTERVAL_S, timeout: float | None = None) -> RV:
        """Wait for the server's response, and close the connection on timeout."""
        try:
            return super().wait(gen, interval, timeout or self.timeout_s)
        except psycopg.OperationalError as error:  # the driver's timeout exception is not public
            if error.sqlstate or self.pgconn.transaction_status != TransactionStatus.ACTIVE:
                raise  # not a timeout: the server responded or the connection ended
            self.pgconn.finish()
            raise psycopg.OperationalError(f"no response within {self.timeout_s} s") from None


def make_postgresql_engine(
    url: URL, is_read_only: bool, timeout_s: float, *, connect_timeout_s: int, idle_transaction_s: int, lock_wait_s: int
) -> Engine:
    """Create an unpooled PostgreSQL engine with timeouts.

    `idle_transaction_s` limits how long a disconnected node can keep rows locked, and `lock_wait_s`
    how long this node waits for a lock.
    """
    read_timeout_s = float(str(url.query.get(_READ_TIMEOUT_OPTION, timeout_s)))
    options: dict[str, Any] = {
        "connect_timeout": connect_timeout_s,
        "prepare_threshold": None,  # pgbouncer may run the next transaction in another session
        **postgresql_tls_options(url),
    }
    engine = create_engine(
        url.difference_update_query([_READ_TIMEOUT_OPTION]),
        connect_args={name: value for name, value in options.items() if name not in url.query},
        paramstyle="format",
        poolclass=NullPool,
        use_native_hstore=False,  # avoids an OID query on each connection
    )
    kind = type("Connection", (ConnectionWithReadTimeout,), {"timeout_s": read_timeout_s})
    event.listen(engine, "do_connect", partial(_connect, kind))
    settings = [
        f"SET LOCAL statement_timeout = {round(read_timeout_s * 1_000)}",
        f"SET LOCAL lock_timeout = {lock_wait_s * 1_000}",
        f"SET LOCAL idle_in_transaction_session_timeout = {idle_transaction_s * 1_000}",
    ]
    if is_read_only:
        settings.insert(0, "SET TRANSACTION READ ONLY")
    event.listen(engine, "begin", partial(_set_transaction_timeouts, "; ".join(settings)))
    return engine


def _connect(
    connection_class: type[ConnectionWithReadTimeout], _: Any, __: Any, connect_args: Any, connect_kwargs: Any
) -> Any:
    connection = _connect_to_primary(connection_class, connect_args, connect_kwargs)
    if connection.info.encoding == "ascii":
        for text_type in _POSTGRESQL_TEXT_TYPES:
            connection.adapters.register_loader(text_type, _Utf8Loader)
    return connection


def _connect_to_primary(
    connection_class: type[ConnectionWithReadTimeout], connect_args: Any, connect_kwargs: Any
) -> ConnectionWithReadTimeout:
    """Connect to the primary among a URL's hosts, or else to a standby, which can serve queries."""
    if (
        "," in connect_kwargs.get("host", "") + connect_kwargs.get("hostaddr", "")
        and _TARGET_SESSION_ATTRS_OPTION not in connect_kwargs
    ):
        deadline = time.monotonic() + float(connect_kwargs["connect_timeout"])
        try:
            return connection_class.connect(
                *connect_args, **connect_kwargs | {_TARGET_SESSION_ATTRS_OPTION: "read-write"}
            )
        except psycopg.OperationalError:
            if time.monotonic() >= deadline:  # do not wait for an unresponsive host twice
                raise
    return connection_class.connect(*connect_args, **connect_kwargs)


def _set_transaction_timeouts(timeout_sql: str, connection: Connection) -> None:
    connection.exec_driver_sql(timeout_sql)
