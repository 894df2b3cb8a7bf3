"""Temporary databases of any supported kind, for load tests that compare the kinds."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from loadtests.databases.mariadb import MariaDb
from loadtests.databases.postgresql import PostgreSql
from workers.storage.setup import create_tables

_SERVER_CLASS_BY_KIND: Final = {"mariadb": MariaDb, "postgresql": PostgreSql}


@contextmanager
def empty_database_factory(kind: str, directory: Path) -> Iterator[Callable[[str], str]]:
    """Yield a function that takes a name, creates that database with empty tables, and returns its
    URL. `kind` is "sqlite", "mariadb" or "postgresql".
    """

    def create_file(name: str) -> str:
        create_tables(url := f"sqlite:///{directory}/{name}.db")
        return url

    if kind == "sqlite":
        yield create_file
        return
    with tempfile.TemporaryDirectory(prefix="sipherd-sql-") as data:
        server = _SERVER_CLASS_BY_KIND[kind](Path(data))
        try:
            server.start()
            yield server.prepare_empty_database
        finally:
            server.stop()
