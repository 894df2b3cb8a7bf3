"""A private Redis server with its own directory and port, and append-only persistence."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

from loadtests.databases.database_proxy import RawTcpProxy
from loadtests.databases.server_process import DatabaseServerProcess
from loadtests.databases.sql_server import PASSWORD
from loadtests.machine.ports import find_free_port
from proxy.registrar.binding import Binding, decode_bindings
from proxy.registrar.layout import TOMBSTONE_FLAG
from workers.storage.documents import decode_location_document

START_TIMEOUT_S = 60.0
LOCATION_KEY_PREFIX = b"sipherd:location:"


class RedisServer(DatabaseServerProcess):
    """A Redis server process for tests; `database_url()` returns the URL for sipherd."""

    url_query_for_short_timeout = "?socket_timeout=1"  # URL suffix that sets a short timeout

    def __init__(self, directory: Path, *options: str) -> None:
        self.directory = directory
        self.port = find_free_port()
        self.options = options
        self.cluster_members = [self]
        directory.mkdir(exist_ok=True)

    def start(self) -> None:
        """Start the server and wait until it responds to PING."""
        settings = {
            "port": self.port,
            "bind": "127.0.0.1",
            "dir": self.directory,
            "requirepass": PASSWORD,
            "masterauth": PASSWORD,
            "appendonly": "yes",
            "save": "",
            "repl-diskless-sync-delay": 0,
        }
        options = [word for name, value in settings.items() for word in (f"--{name}", str(value))]
        with (self.directory / "log").open("ab") as log:
            self.process = subprocess.Popen(["redis-server", *options, *self.options], stdout=log, stderr=log)
        deadline = time.monotonic() + START_TIMEOUT_S
        while not self.is_responding():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError((self.directory / "log").read_text()[-2_000:])
            time.sleep(0.02)

    def is_responding(self) -> bool:
        """Return True if the server has loaded its data and responds to PING."""
        from redis import RedisError

        with suppress(RedisError):
            return bool(self.run_admin_command("PING"))
        return False

    def open_admin_client(self) -> Any:
        """Open an administrator connection. No third-party Redis package is needed."""
        from redis import Redis

        return Redis(port=self.port, password=PASSWORD)

    def run_admin_command(self, *arguments: Any) -> Any:
        """Run a Redis command as the administrator and return its result."""
        with self.open_admin_client() as client:
            return client.execute_command(*arguments)

    def database_url(self, database: int = 0) -> str:
        """Return the URL of a database."""
        return f"redis://:{quote(PASSWORD, safe='')}@127.0.0.1:{self.port}/{database}"

    def prepare_empty_database(self, _name: str) -> str:
        """Flush the server if it is a master and return the URL of the empty database."""
        if self.run_admin_command("ROLE")[0] == b"master":
            self.run_admin_command("FLUSHALL")
        return self.database_url()

    def registered_cseq_by_user(self, _name: str = "") -> dict[str, int]:
        """Return the highest CSeq of each user that has a binding."""
        cseq_by_user: dict[str, int] = {}
        for user, binding in self.iter_stored_bindings():
            if not binding.flags & TOMBSTONE_FLAG:
                cseq_by_user[user] = max(cseq_by_user.get(user, 0), binding.cseq)
        return cseq_by_user

    def make_tcp_proxy(self) -> RawTcpProxy:
        """Return a TCP proxy for the Redis server, with which a test can simulate a network outage."""
        return RawTcpProxy(self.port)

    def iter_stored_bindings(self) -> Iterator[tuple[str, Binding]]:
        """Yield each (user, binding) pair in Redis, including bindings that are marked as removed."""
        with self.open_admin_client() as client:
            for key in client.scan_iter(LOCATION_KEY_PREFIX + b"*"):
                record = decode_location_document(client.get(key) or b"")
                for binding in decode_bindings(record) if record is not None else ():
                    yield key.removeprefix(LOCATION_KEY_PREFIX).partition(b"@")[0].decode(), binding
