"""Classifies database errors: outage, conflict, timeout, bad statement or unknown."""

from __future__ import annotations

import enum
import re
import sqlite3
from typing import Any, Final

from sqlalchemy import ExceptionContext
from sqlalchemy.exc import DBAPIError, NoSuchTableError, SQLAlchemyError


class DatabaseErrorKind(enum.Enum):
    """The category of a database error, which determines how it is handled."""

    UNAVAILABLE = "away"  # the database is unreachable or not serving
    CONFLICT = "again"  # conflict with another transaction; retry
    TIMEOUT = "slow"  # aborted by a timeout or by an administrator
    SCHEMA = "schema"  # a table, a column or a privilege is missing
    INVALID_STATEMENT = "statement"  # the statement is invalid, but the database is healthy
    CHARSET = "letters"  # a string has characters outside the column's character set
    UNKNOWN = "unclear"  # treated as a bad statement or an outage, depending on who wrote the SQL


# fmt: off
_MYSQL_CODES_BY_ERROR_KIND: Final[dict[DatabaseErrorKind, set[int]]] = {
    DatabaseErrorKind.UNAVAILABLE: {
        1036, 1040, 1042, 1043, 1044, 1045, 1047, 1049, 1053, 1077, 1079, 1080, 1081, 1129, 1130,
        1152, 1153, 1158, 1159, 1160, 1161, 1184, 1203, 1226, 1290, 1429, 1698, 1836, 1927,
        3, 1021, 1026, 1030, 1037, 1041, 1114, 1135,  # disk full or out of memory
        3032, 3100, 3168, 4031,  # offline, no quorum in its group, or idle timeout
        1296,  # MySQL Cluster: no data nodes
        *range(2000, 3000),  # client library errors: the connection failed
        *range(9001, 9021),  # ProxySQL: no backend is reachable
    },
    # Deadlocks and lock wait timeouts; certification failures in Galera, also at commit (1180), and
    # in Group Replication (3101); temporary errors in MySQL Cluster (1297).
    DatabaseErrorKind.CONFLICT: {1020, 1180, 1205, 1213, 1297, 1412, 1637, 3101},
    DatabaseErrorKind.TIMEOUT: {1317, 1969, 3024},
    # Includes missing table privileges and broken triggers or views.
    DatabaseErrorKind.SCHEMA: {1054, 1136, 1142, 1143, 1146, 1356, 1364, 1370, 1449, 1932},
    # Invalid values, duplicate keys, constraint violations and trigger errors.
    DatabaseErrorKind.INVALID_STATEMENT: {
        1048, 1062, 1064, 1118, 1149, 1169, 1216, 1217, 1235, 1264, 1265, 1292, 1300, 1305, 1365,
        1367, 1406, 1411, 1451, 1452, 1526, 1586, 1644, 1690, 1748, 3140, 3819, 4025,
    },
    # such as an emoji compared with a latin1 column
    DatabaseErrorKind.CHARSET: {1267, 1366, 3854, 3988},
    # All other codes are unknown, such as a read-only session (1792).
}
_SQLITE_CODES_BY_ERROR_KIND: Final[dict[DatabaseErrorKind, set[int]]] = {
    DatabaseErrorKind.CONFLICT: {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED},
    DatabaseErrorKind.TIMEOUT: {sqlite3.SQLITE_INTERRUPT},
    DatabaseErrorKind.UNKNOWN: {sqlite3.SQLITE_READONLY, sqlite3.SQLITE_AUTH},
    DatabaseErrorKind.INVALID_STATEMENT: {
        sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH,
        sqlite3.SQLITE_RANGE, sqlite3.SQLITE_TOOBIG,
    },
}
# fmt: on
# PostgreSQL reports only an SQLSTATE. The first matching prefix applies.
_POSTGRESQL_ERROR_KIND_BY_SQLSTATE: Final = {
    "08": DatabaseErrorKind.UNAVAILABLE,  # connection failure
    "28": DatabaseErrorKind.UNAVAILABLE,  # authentication failure
    "3D": DatabaseErrorKind.UNAVAILABLE,  # no such database
    "53": DatabaseErrorKind.UNAVAILABLE,  # disk full, out of memory or too many connections
    "57014": DatabaseErrorKind.TIMEOUT,
    "57": DatabaseErrorKind.UNAVAILABLE,  # shut down by an operator
    "58": DatabaseErrorKind.UNAVAILABLE,  # I/O error
    "XX": DatabaseErrorKind.UNAVAILABLE,  # internal error or corrupt data
    "40": DatabaseErrorKind.CONFLICT,
    "55P03": DatabaseErrorKind.CONFLICT,  # lock not available
    "42P01": DatabaseErrorKind.SCHEMA,
    "42703": DatabaseErrorKind.SCHEMA,
    "42501": DatabaseErrorKind.SCHEMA,  # insufficient privilege
    "21": DatabaseErrorKind.INVALID_STATEMENT,
    "22021": DatabaseErrorKind.CHARSET,
    "22P05": DatabaseErrorKind.CHARSET,
    "22": DatabaseErrorKind.INVALID_STATEMENT,
    "23": DatabaseErrorKind.INVALID_STATEMENT,
    "42": DatabaseErrorKind.INVALID_STATEMENT,
    "44": DatabaseErrorKind.INVALID_STATEMENT,
    "P0": DatabaseErrorKind.INVALID_STATEMENT,  # raised by a trigger
    # All other states are unknown, such as a read-only transaction (25006).
}
# SQLSTATEs caused by a row or a trigger, whatever the error number: values, keys, a view's check
# option, and all non-standard classes, such as the 45000 that triggers usually raise.
_ROW_ERROR_SQLSTATE_PATTERN: Final = re.compile(r"2[1237]|44")
_TRIGGER_SQLSTATE_PATTERN: Final = re.compile(r"45|[5689I-WYZ]")
_MYSQL_READ_ONLY_CODES: Final = {1290, 1836}  # the option --read-only, and read-only mode
_READ_ONLY_SQLSTATE: Final = "25006"
_MYSQL_ERROR_KIND_BY_CODE: Final = {
    code: fault for fault, codes in _MYSQL_CODES_BY_ERROR_KIND.items() for code in codes
}
_SQLITE_ERROR_KIND_BY_CODE: Final = {
    code: fault for fault, codes in _SQLITE_CODES_BY_ERROR_KIND.items() for code in codes
}
_SQLITE_SCHEMA_ERROR_PATTERN: Final = re.compile(r"no such (table|column)|has no column|ON CONFLICT clause")


def classify_database_error(error: SQLAlchemyError) -> DatabaseErrorKind:
    """Return the `DatabaseErrorKind` of an SQLAlchemy exception, such as an outage, a conflict, a
    timeout or a bad statement. The kind decides whether the operation is retried.
    """
    if not isinstance(error, DBAPIError):
        return (
            DatabaseErrorKind.UNAVAILABLE
            if "timeout" in type(error).__name__.lower()
            else DatabaseErrorKind.INVALID_STATEMENT
        )
    if error.connection_invalidated:
        return DatabaseErrorKind.UNAVAILABLE
    if isinstance(error.orig, sqlite3.Error):
        if _SQLITE_SCHEMA_ERROR_PATTERN.search(str(error.orig)):
            return DatabaseErrorKind.SCHEMA
        # The low byte is the primary result code. Errors raised by the driver itself have no code.
        code = getattr(error.orig, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
        return _SQLITE_ERROR_KIND_BY_CODE.get(code & 0xFF, DatabaseErrorKind.UNAVAILABLE)
    if type(error.orig).__module__.startswith("psycopg"):
        return _classify_postgresql_error(error.orig)
    arguments: tuple[Any, ...] = getattr(error.orig, "args", ())
    if len(arguments) < 2:  # raised by the driver, not the server
        return DatabaseErrorKind.INVALID_STATEMENT
    state = getattr(error.orig, "sqlstate", "")
    if _TRIGGER_SQLSTATE_PATTERN.match(state):
        return DatabaseErrorKind.INVALID_STATEMENT
    unknown = (
        DatabaseErrorKind.INVALID_STATEMENT if _ROW_ERROR_SQLSTATE_PATTERN.match(state) else DatabaseErrorKind.UNKNOWN
    )
    return _MYSQL_ERROR_KIND_BY_CODE.get(arguments[0], unknown)


def is_read_only_error(error: SQLAlchemyError) -> bool:
    """Return True if a server rejected a write because it is read-only."""
    original = getattr(error, "orig", None)
    if type(original).__module__.startswith("psycopg"):
        return getattr(original, "sqlstate", "") == _READ_ONLY_SQLSTATE
    return next(iter(getattr(original, "args", ())), None) in _MYSQL_READ_ONLY_CODES


def _classify_postgresql_error(error: Any) -> DatabaseErrorKind:
    state = error.sqlstate
    if state is None:  # raised by the driver: no connection, or invalid values
        kinds = {kind.__name__ for kind in type(error).__mro__}
        return DatabaseErrorKind.UNAVAILABLE if "OperationalError" in kinds else DatabaseErrorKind.INVALID_STATEMENT
    matches = (
        error_kind for prefix, error_kind in _POSTGRESQL_ERROR_KIND_BY_SQLSTATE.items() if state.startswith(prefix)
    )
    return next(matches, DatabaseErrorKind.UNKNOWN)


def add_sqlstate_to_mysql_error(context: ExceptionContext) -> None:
    """Attach the SQLSTATE to a MySQL exception, which otherwise has only an error number."""
    connection = context.connection
    if connection is not None and not connection.invalidated:
        driver: Any = connection.connection.driver_connection
        vars(context.original_exception)["sqlstate"] = driver.sqlstate()


def database_error_text(error: SQLAlchemyError) -> str:
    """Return the database's error message for the log, without statement or values."""
    if isinstance(error, NoSuchTableError):
        return f"table {error.args[0]} is missing"
    original = getattr(error, "orig", None)
    message = str(original) if original is not None else type(error).__name__
    return message.replace("\n", " ")[:300]
