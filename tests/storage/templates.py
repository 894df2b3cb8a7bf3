"""Empty test databases copied from a template, which is faster than `sipherd db create`."""

from __future__ import annotations

import shutil
from pathlib import Path

from loadtests.databases.postgresql import PostgreSql
from loadtests.databases.sql_server import USER, SqlServer
from workers.storage.setup import create_tables, password_trigger_sql

TEMPLATE = "template"


class Templates:
    """One template per kind of database, created on first use."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / f"{TEMPLATE}.db"
        self.statements: dict[SqlServer, str] = {}  # SQL that creates a copy named `{0}`

    def in_file(self, file: Path) -> str:
        """Copy the SQLite template to a file and return its URL."""
        if not self.file.exists():
            create_tables(f"sqlite:///{self.file}")
        shutil.copy(self.file, file)
        return f"sqlite:///{file}"

    def on_server(self, server: SqlServer, database: str) -> str:
        """Copy the template to a new database on a server and return its URL."""
        if server not in self.statements:
            server.prepare_empty_database(TEMPLATE)
            self.statements[server] = copying(server)
        server.execute_sql(self.statements[server].format(database))
        return server.database_url(database)


def copying(server: SqlServer) -> str:
    if isinstance(server, PostgreSql):
        return f"CREATE DATABASE {{0}} OWNER {USER} TEMPLATE {TEMPLATE}"
    tables = server.execute_sql("SHOW TABLES", TEMPLATE).split()
    return ";".join(
        [
            "CREATE DATABASE {0} CHARACTER SET utf8mb4; USE {0}",
            *(f"CREATE TABLE {table} LIKE {TEMPLATE}.{table}" for table in tables),
            f"INSERT INTO version SELECT * FROM {TEMPLATE}.version",
            password_trigger_sql("mysql"),
        ]
    )
