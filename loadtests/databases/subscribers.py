"""Subscriber databases for tests that use digest authentication."""

from __future__ import annotations

import json
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from loadtests.databases.mariadb import MariaDb
from loadtests.machine.small_disk import can_mount_filesystems, mount_size_limited_tmpfs
from loadtests.nodes.servers import DOMAIN, PASSWORD


@dataclass(frozen=True)
class SubscriberDatabase:
    """A MariaDB database of subscribers and its URL."""

    url: str
    mariadb_server: MariaDb

    def auth_settings_toml(self) -> str:
        """Return the sipherd settings that enable authentication against this database."""
        return f'[storage]\nurls = [{json.dumps(self.url)}]\n[auth]\nenabled = true\nalgorithms = ["SHA-256"]\n'


@contextmanager
def run_subscriber_database(count: int, disk_mib: int = 0, idle_timeout_s: float = 0.0) -> Iterator[SubscriberDatabase]:
    """Run a database with callers u0, u1, … and callees b0, b1, …, all with `PASSWORD`.

    `disk_mib` limits the size of the database's disk. It is ignored if this process is not allowed
    to mount file systems. With `idle_timeout_s`, a proxy in front of the database closes
    connections that are idle for that long.
    """
    from workers.storage.setup import create_tables

    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="subscribers-"))
        if disk_mib and can_mount_filesystems():
            stack.enter_context(mount_size_limited_tmpfs(Path(directory), disk_mib))
        database = MariaDb(Path(directory))
        database.idle_timeout_s = idle_timeout_s
        try:
            database.start()
            url = database.url("sipherd")
            create_tables(url)
            insert_users(database, count)
            yield SubscriberDatabase(url, database)
        finally:
            database.stop()


def insert_users(database: MariaDb, count: int, database_name: str = "sipherd") -> None:
    """Insert the test users into the `subscriber` table."""
    rows = ",".join(f"('{user}', '{DOMAIN}', '{ha1}')" for user, ha1 in _iter_users_with_ha1(count))
    database.execute_sql(f"INSERT INTO {database_name}.subscriber (username, domain, ha1_sha256) VALUES {rows}")


def _iter_users_with_ha1(count: int, prefixes: str = "ub") -> Iterator[tuple[str, str]]:
    """Yield each test username with its SHA-256 HA1. Each letter in `prefixes` gives `count` users,
    such as u0, u1, …
    """
    for prefix in prefixes:
        for number in range(count):
            user = f"{prefix}{number}"
            yield user, sha256(f"{user}:{DOMAIN}:{PASSWORD}".encode()).hexdigest()


def create_sqlite_subscribers(file: Path, count: int) -> str:
    """Create an SQLite database with users u0, u1, … and return its URL."""
    from workers.storage.setup import create_tables

    url = f"sqlite:///{file}"
    create_tables(url)
    with closing(sqlite3.connect(file)) as database, database:
        database.executemany(
            f"INSERT INTO subscriber (username, domain, ha1_sha256) VALUES (?, '{DOMAIN}', ?)",
            _iter_users_with_ha1(count, "u"),
        )
    return url
