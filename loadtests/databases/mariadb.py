"""A private MariaDB server with its own directory, socket and port, and durable commits."""

from __future__ import annotations

import os
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import IO

from loadtests.databases.database_proxy import DatabaseProxy, run_proxy_in_thread
from loadtests.databases.sql_server import PASSWORD, USER, SqlServer


class MariaDb(SqlServer):
    """A MariaDB server process for tests."""

    scheme = "mysql+mysqldb"

    def __init__(self, directory: Path, *options: str) -> None:
        super().__init__(directory, *options)
        self.socket = directory / "s"
        self.idle_timeout_s = 0.0  # idle timeout of a proxy in front of the server; 0 for no proxy
        self.tcp_proxy_exit_stack = ExitStack()
        as_root = ["--user=root"] if os.geteuid() == 0 else []
        self.os_user_options = as_root
        result = subprocess.run(
            [
                "mariadb-install-db",
                "--no-defaults",
                "--auth-root-authentication-method=normal",
                "--skip-test-db",
                f"--datadir={directory / 'data'}",
                f"--tmpdir={directory}",  # concurrent servers would collide in /tmp
                *as_root,
            ],
            check=False,
            capture_output=True,
        )
        if result.returncode:
            raise RuntimeError(result.stdout[-2_000:] + result.stderr[-2_000:])

    def start(self) -> None:
        """Start the server and wait until it accepts queries."""
        super().start()
        if self.idle_timeout_s and self.port_used_by_sipherd == self.port:
            proxy = DatabaseProxy(self.port, self.idle_timeout_s)
            self.port_used_by_sipherd = self.tcp_proxy_exit_stack.enter_context(run_proxy_in_thread(proxy)).port

    def create_user(self) -> None:
        """Create sipherd's database user with the password used in the URL."""
        self.execute_sql(
            f"CREATE USER IF NOT EXISTS '{USER}'@'127.0.0.1' IDENTIFIED BY '{PASSWORD}';"
            f"ALTER USER '{USER}'@'127.0.0.1' IDENTIFIED BY '{PASSWORD}';"
            f"GRANT ALL ON *.* TO '{USER}'@'127.0.0.1';"
        )

    def _launch(self, log: IO[bytes]) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            [
                "mariadbd",
                "--no-defaults",
                f"--datadir={self.directory / 'data'}",
                f"--tmpdir={self.directory}",
                f"--socket={self.socket}",
                f"--port={self.port}",
                "--bind-address=127.0.0.1",
                f"--pid-file={self.directory / 'pid'}",
                "--innodb-flush-log-at-trx-commit=1",
                "--innodb-buffer-pool-size=64M",
                "--innodb-log-file-size=32M",
                "--performance-schema=OFF",
                "--skip-name-resolve",
                "--skip-ssl",  # the default before MariaDB 11.4
                *self.os_user_options,
                *self.command_line_options,
            ],
            stdout=subprocess.DEVNULL,
            stderr=log,
        )

    def _passes_quick_ready_check(self) -> bool:
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(str(self.socket)) == 0

    def execute_sql(self, statements: str, database: str = "") -> str:
        """Run statements as the administrator and return the client's output."""
        return subprocess.run(
            ["mariadb", "--no-defaults", "--skip-ssl", "-uroot", f"-S{self.socket}", "-BN", database],
            input=statements,
            check=True,
            capture_output=True,
            text=True,
        ).stdout

    def create_database(self, database: str) -> None:
        """Create a database unless it exists."""
        self.execute_sql(f"CREATE DATABASE IF NOT EXISTS `{database}` CHARACTER SET utf8mb4")

    def make_tcp_proxy(self) -> DatabaseProxy:
        """Return a TCP proxy for the database server, with which a test can simulate a network outage."""
        return DatabaseProxy(self.port)

    def stop(self) -> None:
        """Stop the TCP proxy in front of the database server, if any, and kill the server, whatever its state."""
        self.tcp_proxy_exit_stack.close()
        super().stop()
