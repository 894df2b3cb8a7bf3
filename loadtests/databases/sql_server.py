"""What a MariaDB and a PostgreSQL server have in common."""

from __future__ import annotations

import subprocess
import time
from pathlib import Path
from typing import IO
from urllib.parse import quote

from loadtests.databases.server_process import ServerProcess
from loadtests.machine.ports import free_port
from workers.storage.setup import create

USER = "sipherd"
PASSWORD = "s3cret p@ss/w:rd"


class SqlServer(ServerProcess):
    """One server; `url(database)` is what sipherd is told."""

    scheme = ""  # of its URLs
    start_s = 60.0
    impatient = "?read_timeout=1"  # behind a URL: how long an answer may take

    def __init__(self, folder: Path, *options: str) -> None:
        self.folder = folder
        self.port = free_port()
        self.door = self.port  # where sipherd connects
        self.options = options
        self.members = [self]

    def start(self) -> None:
        """Start it and wait until it answers."""
        with (self.folder / "log").open("ab") as log:
            self.process = self._launch(log)
        deadline = time.monotonic() + self.start_s
        while not (self._seems_ready() and self._answers()):
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError((self.folder / "log").read_text()[-2_000:])
            time.sleep(0.05)
        self.start_users()

    def _launch(self, log: IO[bytes]) -> subprocess.Popen[bytes]:
        raise NotImplementedError

    def _seems_ready(self) -> bool:
        """Whether it is worth starting a client to find out."""
        return True

    def _answers(self) -> bool:
        try:
            return self.sql("SELECT 1") == "1\n"
        except subprocess.CalledProcessError:
            return False

    def start_users(self) -> None:
        """Give sipherd its user, with the password that the URL has."""
        raise NotImplementedError

    def sql(self, statements: str, database: str = "") -> str:
        """What the server's own client prints for statements of the administrator."""
        raise NotImplementedError

    def make(self, database: str) -> None:
        """Make a database, if it is not there."""
        raise NotImplementedError

    def address(self, database: str) -> str:
        """The URL alone."""
        return f"{self.scheme}://{USER}:{quote(PASSWORD, safe='')}@127.0.0.1:{self.door}/{database}"

    def url(self, database: str) -> str:
        """The URL of a database, made empty if it is not there."""
        self.make(database)
        return self.address(database)

    def prepared(self, database: str) -> str:
        """The URL of a database with empty tables."""
        url = self.url(database)
        create(url)
        return url

    def registered(self, database: str) -> dict[str, int]:
        """Who has a row, and the CSeq in it."""
        found = self.sql("SELECT username, cseq FROM location", database).split()
        return dict(zip(found[::2], map(int, found[1::2]), strict=True))
