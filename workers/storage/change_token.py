"""Tells cheaply whether database tables may have changed."""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import Connection, bindparam, inspect, text

from workers.storage.row_writer import dialect_family

# InnoDB's update_time is the second in which the last writer began, so a later commit may leave it as it is.
_TABLE_UPDATE_TIMES_QUERY: Final = text(
    "SELECT table_name, create_time, update_time, update_time > NOW() - INTERVAL 10 MINUTE AS is_recent"
    " FROM information_schema.tables"
    " WHERE table_schema = DATABASE() AND table_name IN :tables ORDER BY table_name"
).bindparams(bindparam("tables", expanding=True))


def read_change_token(connection: Connection, tables: list[str]) -> Any:
    """Return a value that changes whenever one of the tables is written to."""
    if connection.dialect.name == "sqlite":
        # data_version is comparable only within one connection.
        driver = connection.connection.driver_connection
        return driver, connection.exec_driver_sql("PRAGMA data_version").scalar()
    if getattr(connection.dialect, "is_mariadb", False):
        rows = connection.execute(_TABLE_UPDATE_TIMES_QUERY, {"tables": tables}).all()
        return rows, _read_mysql_checksums(connection, [row.table_name for row in rows if row.is_recent])
    if dialect_family(connection.dialect) == "postgresql":
        existing = inspect(connection).get_table_names()
        checksum_queries = [
            f"SELECT '{name}', sum(hashtextextended(row::text, 0)) FROM \"{name}\" AS row"
            for name in tables
            if name in existing
        ]
        return connection.exec_driver_sql(" UNION ALL ".join(checksum_queries)).all() if checksum_queries else []
    return _read_mysql_checksums(connection, tables)


def _read_mysql_checksums(connection: Connection, tables: list[str]) -> Any:
    names = ", ".join(f"`{name}`" for name in tables)
    return connection.exec_driver_sql(f"CHECKSUM TABLE {names}").all() if tables else []
