"""What a database error means: away, try again, too slow, a bad statement, or unclear."""

from __future__ import annotations

import enum
import re
import sqlite3
from typing import Any, Final

from sqlalchemy import ExceptionContext
from sqlalchemy.exc import DBAPIError, SQLAlchemyError


class Fault(enum.Enum):
    """What to do about an error."""

    AWAY = "away"  # the database cannot be reached or serves nobody
    AGAIN = "again"  # lost against another transaction: the same once more
    SLOW = "slow"  # ended because it took too long, or by an administrator
    SCHEMA = "schema"  # a table or a column is missing, or a right to it
    STATEMENT = "statement"  # this statement is wrong, the database is well
    LETTERS = "letters"  # a text has letters that the column has none for
    UNCLEAR = "unclear"  # the statement's fault or the database's: it depends on who wrote it


# fmt: off
_MYSQL: Final[dict[Fault, set[int]]] = {
    Fault.AWAY: {
        1036, 1040, 1042, 1043, 1044, 1045, 1047, 1049, 1053, 1077, 1079, 1080, 1081, 1129, 1130,
        1152, 1153, 1158, 1159, 1160, 1161, 1184, 1203, 1226, 1290, 1429, 1698, 1836, 1927,
        3, 1021, 1026, 1030, 1037, 1041, 1114, 1135,  # no room on its disk, no memory
        3032, 3100, 3168, 4031,  # offline, no majority in its group, closed because unused
        1296,  # MySQL Cluster: no data nodes
        *range(2000, 3000),  # the client library: nothing came of the connection
        *range(9001, 9021),  # ProxySQL: no server can be reached
    },
    # Deadlocks and lock waits; certification by Galera, also at a commit (1180), and by a group of
    # MySQL servers (3101); what MySQL Cluster calls temporary (1297).
    Fault.AGAIN: {1020, 1180, 1205, 1213, 1297, 1412, 1637, 3101},
    Fault.SLOW: {1317, 1969, 3024},
    # So is a table that we may not use, or whose trigger or view is broken.
    Fault.SCHEMA: {1054, 1136, 1142, 1143, 1146, 1356, 1364, 1370, 1449, 1932},
    # Values, keys, rules of the table or of its triggers.
    Fault.STATEMENT: {
        1048, 1062, 1064, 1118, 1149, 1169, 1216, 1217, 1235, 1264, 1265, 1292, 1300, 1305, 1365,
        1367, 1406, 1411, 1451, 1452, 1526, 1586, 1644, 1690, 1748, 3140, 3819, 4025,
    },
    Fault.LETTERS: {1267, 1366, 3854, 3988},  # a mushroom looked for in latin1
    # All others are unclear, such as a read-only session (1792).
}
_SQLITE: Final[dict[Fault, set[int]]] = {
    Fault.AGAIN: {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED},
    Fault.SLOW: {sqlite3.SQLITE_INTERRUPT},
    Fault.UNCLEAR: {sqlite3.SQLITE_READONLY, sqlite3.SQLITE_AUTH},
    Fault.STATEMENT: {
        sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH,
        sqlite3.SQLITE_RANGE, sqlite3.SQLITE_TOOBIG,
    },
}
# fmt: on
# PostgreSQL has the SQLSTATE alone: the first of these that begins it.
_POSTGRESQL: Final = {
    "08": Fault.AWAY,  # the connection
    "28": Fault.AWAY,  # the login
    "3D": Fault.AWAY,  # there is no such database
    "53": Fault.AWAY,  # no room, no memory, too many connections
    "57014": Fault.SLOW,
    "57": Fault.AWAY,  # stopped by its operator
    "58": Fault.AWAY,  # its disk
    "XX": Fault.AWAY,  # its files
    "40": Fault.AGAIN,
    "55P03": Fault.AGAIN,  # a lock
    "42P01": Fault.SCHEMA,
    "42703": Fault.SCHEMA,
    "42501": Fault.SCHEMA,  # a right to a table
    "21": Fault.STATEMENT,
    "22021": Fault.LETTERS,
    "22P05": Fault.LETTERS,
    "22": Fault.STATEMENT,
    "23": Fault.STATEMENT,
    "42": Fault.STATEMENT,
    "44": Fault.STATEMENT,
    "P0": Fault.STATEMENT,  # a trigger's own words
    # All others are unclear, such as a transaction that may only read (25006).
}
# What a row or a trigger brings about, by the SQLSTATE, whatever the number: values, keys, a view's
# condition, and all that is no standard's, such as the 45000 that triggers are advised to raise.
_OF_THE_ROW: Final = re.compile(r"2[1237]|44")
_OF_A_TRIGGER: Final = re.compile(r"45|[5689I-WYZ]")
_MYSQL_FAULTS: Final = {code: fault for fault, codes in _MYSQL.items() for code in codes}
_SQLITE_FAULTS: Final = {code: fault for fault, codes in _SQLITE.items() for code in codes}
_SQLITE_SCHEMA: Final = re.compile(r"no such (table|column)|has no column|ON CONFLICT clause")


def fault_of(error: SQLAlchemyError) -> Fault:
    """The meaning of an error that SQLAlchemy has raised."""
    if not isinstance(error, DBAPIError):
        return Fault.AWAY if "timeout" in type(error).__name__.lower() else Fault.STATEMENT
    if error.connection_invalidated:
        return Fault.AWAY
    if isinstance(error.orig, sqlite3.Error):
        if _SQLITE_SCHEMA.search(str(error.orig)):
            return Fault.SCHEMA
        # The low byte says what it is, the others say more. Errors of the driver itself have none.
        code = getattr(error.orig, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
        return _SQLITE_FAULTS.get(code & 0xFF, Fault.AWAY)
    if type(error.orig).__module__.startswith("psycopg"):
        return _postgresql_fault(error.orig)
    arguments: tuple[Any, ...] = getattr(error.orig, "args", ())
    if len(arguments) < 2:  # the driver itself refuses it
        return Fault.STATEMENT
    state = getattr(error.orig, "sqlstate", "")
    if _OF_A_TRIGGER.match(state):
        return Fault.STATEMENT
    unknown = Fault.STATEMENT if _OF_THE_ROW.match(state) else Fault.UNCLEAR
    return _MYSQL_FAULTS.get(arguments[0], unknown)


def _postgresql_fault(error: Any) -> Fault:
    state = error.sqlstate
    if state is None:  # of the driver itself: it was not connected, or the values are wrong
        kinds = {kind.__name__ for kind in type(error).__mro__}
        return Fault.AWAY if "OperationalError" in kinds else Fault.STATEMENT
    found = (fault for begin, fault in _POSTGRESQL.items() if state.startswith(begin))
    return next(found, Fault.UNCLEAR)


def keep_state(context: ExceptionContext) -> None:
    """Put the SQLSTATE beside a MySQL error: the driver's exceptions have the number alone."""
    connection = context.connection
    if connection is not None and not connection.invalidated:
        driver: Any = connection.connection.driver_connection
        vars(context.original_exception)["sqlstate"] = driver.sqlstate()


def sentence(error: SQLAlchemyError) -> str:
    """An error for the log: the database's own words, neither the statement nor its values."""
    original = getattr(error, "orig", None)
    words = str(original) if original is not None else type(error).__name__
    return words.replace("\n", " ")[:300]
