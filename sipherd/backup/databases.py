"""The part of a backup that concerns databases."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError
from workers.settings.secret_values import UNSET_DATABASE_PREFIX
from workers.settings.sections import Config
from workers.storage.setup import sqlite_file

SQLITE_SUFFIXES: Final = ("-wal", "-shm", "-journal")  # of the files that belong to a database
_SQLITE_MAGIC: Final = b"SQLite format 3\0"
_LOCK_TIMEOUT_S: Final = 30.0
# by the start of the URL: the programs for a backup and for a restore
_TOOLS: Final = {
    ("mysql", "mariadb"): ("`mariadb-dump --single-transaction`", "`mariadb`"),
    ("postgres",): ("`pg_dump --format=custom`", "`pg_restore`"),
    ("redis",): ("`redis-cli --rdb`", "its RDB file"),
}


def list_sqlite_files(config: Config) -> list[Path]:
    """Return the files of the SQLite databases, in the order of `[storage] urls`."""
    return [file for url in config.storage.sql_urls if (file := sqlite_file(url))]


def describe_other_databases(config: Config) -> Iterator[str]:
    """Yield a note for each database that an archive does not hold."""
    for number, url in enumerate(config.storage.urls):
        if url.startswith(UNSET_DATABASE_PREFIX):
            variable = url.removeprefix(UNSET_DATABASE_PREFIX)
            yield f"Database {number} is LEFT OUT, because {variable} is not set. Set it if that is an SQLite database."
        for schemes, (backup, restore) in _TOOLS.items():
            if url.startswith(schemes):
                yield f"Database {number} is not in the archive: back it up with {backup}, restore with {restore}."


def is_sqlite_database(path: Path) -> bool:
    """Return True if a file is an SQLite database, whatever its name."""
    with suppress(OSError), path.open("rb") as file:
        return file.read(len(_SQLITE_MAGIC)) == _SQLITE_MAGIC
    return False


def copy_sqlite_database(path: Path, copy: Path) -> None:
    """Make a consistent copy of a database that may be in use, including its write-ahead log, and check it."""
    try:
        with (
            closing(sqlite3.connect(f"{path.as_uri()}?mode=rw", timeout=_LOCK_TIMEOUT_S, uri=True)) as source,
            closing(sqlite3.connect(copy)) as target,
        ):
            source.execute("BEGIN")
            source.execute("SELECT count(*) FROM sqlite_master")  # times out on a lock, unlike `backup`
            source.backup(target)
            (verdict,) = target.execute("PRAGMA quick_check(1)").fetchone()
    except sqlite3.Error as error:
        raise SipherdError(f"{path} cannot be backed up: {error}") from None
    if verdict != "ok":
        raise SipherdError(f"{path} is damaged: {verdict}")


def empty_tables(path: Path, names: Iterable[str]) -> None:
    """Delete all rows of those tables that an SQLite database has."""
    try:
        with closing(sqlite3.connect(path)) as database, database:
            existing = {name for (name,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
            for name in existing.intersection(names):
                database.execute(f'DELETE FROM "{name}"')
    except sqlite3.Error as error:
        raise SipherdError(f"the database cannot be restored: {error}") from None
