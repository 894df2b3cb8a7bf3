"""Base class of the MariaDB and PostgreSQL test servers."""

from __future__ import annotations

import subprocess
import time
from pathlib import Path
from typing import IO
from urllib.parse import quote

from loadtests.databases.server_process import DatabaseServerProcess
from loadtests.machine.ports import find_free_port
from workers.storage.setup import create_tables

USER = "sipherd"
PASSWORD = "s3cret p@ss/w:rd"


class SqlServer(DatabaseServerProcess):
    """An SQL server process for tests; `url(database)` returns the URL for sipherd."""

    scheme = ""  # URL scheme
    start_timeout_s = 60.0
    url_query_for_short_timeout = "?read_timeout=1"  # URL suffix that sets a short timeout

    def __init__(self, directory: Path, *options: str) -> None:
        self.directory = directory
        self.port = find_free_port()
        # the port that sipherd connects to, possibly a proxy's
        self.port_used_by_sipherd = self.port
        self.command_line_options = options
        self.cluster_members = [self]

    def start(self) -> None:
        """Start the server and wait until it accepts queries."""
        with (self.directory / "log").open("ab") as log:
            self.process = self._launch(log)
        deadline = time.monotonic() + self.start_timeout_s
        while not (self._passes_quick_ready_check() and self._accepts_queries()):
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError((self.directory / "log").read_text()[-2_000:])
            time.sleep(0.05)
        self.create_user()

    def _launch(self, log: IO[bytes]) -> subprocess.Popen[bytes]:
        raise NotImplementedError

    def _passes_quick_ready_check(self) -> bool:
        """Return True if a cheap check suggests that the server is ready for a test query."""
        return True

    def _accepts_queries(self) -> bool:
        try:
            return self.execute_sql("SELECT 1") == "1\n"
        except subprocess.CalledProcessError:
            return False

    def create_user(self) -> None:
        """Create sipherd's database user with the password used in the URL."""
        raise NotImplementedError

    def execute_sql(self, statements: str, database: str = "") -> str:
        """Run statements as the administrator and return the client's output."""
        raise NotImplementedError

    def create_database(self, database: str) -> None:
        """Create a database unless it exists."""
        raise NotImplementedError

    def database_url(self, database: str) -> str:
        """Return the URL of a database without creating the database."""
        return f"{self.scheme}://{USER}:{quote(PASSWORD, safe='')}@127.0.0.1:{self.port_used_by_sipherd}/{database}"

    def url(self, database: str) -> str:
        """Create a database unless it exists, and return its URL."""
        self.create_database(database)
        return self.database_url(database)

    def prepare_empty_database(self, database: str) -> str:
        """Create a database with sipherd's empty tables and return its URL."""
        url = self.url(database)
        create_tables(url)
        return url

    def registered_cseq_by_user(self, database: str) -> dict[str, int]:
        """Return the CSeq of each user in the location table."""
        output = self.execute_sql("SELECT username, cseq FROM location", database).split()
        return dict(zip(output[::2], map(int, output[1::2]), strict=True))
