"""A private PostgreSQL server with its own directory, socket and port, and durable commits."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from loadtests.databases.database_proxy import RawTcpProxy
from loadtests.databases.sql_server import PASSWORD, USER, SqlServer

_DEBIAN_INSTALL_DIR = Path("/usr/lib/postgresql")  # Debian has one directory of binaries per version
_OS_ACCOUNT = "postgres"  # the server refuses to run as root


def _postgresql_binary_path(name: str) -> str:
    """Return the path of a PostgreSQL binary of the newest installed version."""
    paths = sorted(_DEBIAN_INSTALL_DIR.glob(f"*/bin/{name}"), key=lambda path: float(path.parts[-3]))
    return str(paths[-1]) if paths else shutil.which(name) or name


class PostgreSql(SqlServer):
    """A PostgreSQL server process for tests."""

    scheme = "postgresql+psycopg"

    def __init__(self, directory: Path, *options: str, primary: PostgreSql | None = None) -> None:
        """Initialize an empty server or, with `primary`, a streaming standby of that server."""
        super().__init__(directory, *options)
        self.data_dir = directory / "data"
        self.os_account: dict[str, Any] = {}
        if os.geteuid() == 0:
            self.os_account = {"user": _OS_ACCOUNT, "group": _OS_ACCOUNT, "extra_groups": []}
            shutil.chown(directory, _OS_ACCOUNT, _OS_ACCOUNT)
        init = ["initdb", "-D", str(self.data_dir), "-U", "postgres", "-A", "trust", "-E", "UTF8"]
        init.append("--locale=C.UTF-8")
        if primary is not None:
            source = ("-h", str(primary.directory), "-p", str(primary.port), "-U", "postgres")
            init = ["pg_basebackup", "-D", str(self.data_dir), *source, "-R", "-c", "fast"]
        result = subprocess.run(
            [_postgresql_binary_path(init[0]), *init[1:], "--no-sync"],
            check=False,
            capture_output=True,
            text=True,
            cwd="/",
            **self.os_account,
        )
        if result.returncode:
            raise RuntimeError(result.stdout[-2_000:] + result.stderr[-2_000:])
        rule = "local all,replication postgres trust\nhost all all 127.0.0.1/32 scram-sha-256\n"
        (self.data_dir / "pg_hba.conf").write_text(rule)

    def _launch(self, log: IO[bytes]) -> subprocess.Popen[bytes]:
        settings = {
            "port": self.port,
            "listen_addresses": "127.0.0.1",
            "unix_socket_directories": self.directory,
            "shared_buffers": "32MB",
            "max_connections": 60,
        }
        options = [word for name, value in settings.items() for word in ("-c", f"{name}={value}")]
        return subprocess.Popen(
            [_postgresql_binary_path("postgres"), "-D", str(self.data_dir), *options, *self.command_line_options],
            stdout=subprocess.DEVNULL,
            stderr=log,
            cwd="/",
            **self.os_account,
        )

    def _passes_quick_ready_check(self) -> bool:
        """Return True if postmaster.pid says that the server is ready, which is how pg_ctl checks.
        A stale file from a killed server is ignored.
        """
        assert self.process is not None
        with suppress(FileNotFoundError):
            pid_fields = (self.data_dir / "postmaster.pid").read_text().split()
            return pid_fields[:1] == [str(self.process.pid)] and pid_fields[-1] in {"ready", "standby"}
        return False

    def create_user(self) -> None:
        """Create sipherd's database user with the password used in the URL."""
        if not self.execute_sql(f"SELECT 1 FROM pg_roles WHERE rolname = '{USER}'"):
            self.execute_sql(f"CREATE ROLE {USER} LOGIN CREATEDB PASSWORD '{PASSWORD}'")

    def signal(self, signal_number: signal.Signals) -> None:
        """Send a signal to the postmaster and then to its backend processes."""
        assert self.process is not None
        pid = self.process.pid
        if signal_number == signal.SIGSTOP:
            # otherwise it could fork a backend that is missing from the list
            super().signal(signal_number)
        backend_pids = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        for target_pid in (pid, *map(int, backend_pids)):
            with suppress(ProcessLookupError):
                os.kill(target_pid, signal_number)
        if signal_number == signal.SIGKILL:
            self.process.wait()

    def resume_or_restart(self) -> None:
        """Resume the server if it is stopped, or restart it if it has exited."""
        if self.is_up:
            self.signal(signal.SIGCONT)
        else:
            self.start()

    def stop(self) -> None:
        """Kill the server, whatever its state."""
        if self.is_up:
            self.signal(signal.SIGKILL)

    def execute_sql(self, statements: str, database: str = "") -> str:
        """Run statements as the administrator and return the client's output."""
        return subprocess.run(
            [
                *(_postgresql_binary_path("psql"), "-X", "-q", "-A", "-t", "-F", "\t", "-v", "ON_ERROR_STOP=1"),
                *("-h", str(self.directory), "-p", str(self.port), "-U", "postgres"),
                *("-d", database or "postgres"),
            ],
            input=statements,
            check=True,
            capture_output=True,
            text=True,
        ).stdout

    def create_database(self, database: str) -> None:
        """Create a database unless it exists."""
        self.execute_sql(
            f"SELECT 'CREATE DATABASE {database} OWNER {USER}'"
            f" WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = '{database}') \\gexec"
        )

    def switch_over(self, standby: PostgreSql) -> None:
        """Shut down cleanly, promote the standby, and restart as a standby of it."""
        assert self.process is not None
        self.process.send_signal(signal.SIGINT)
        self.process.wait()
        standby.execute_sql("SELECT pg_promote()")
        (self.data_dir / "standby.signal").touch()
        source = f"primary_conninfo=host={standby.directory} port={standby.port} user=postgres"
        self.command_line_options = (*self.command_line_options, "-c", source)
        self.start()

    def make_tcp_proxy(self) -> RawTcpProxy:
        """Return a TCP proxy for the database server, with which a test can simulate a network outage."""
        return RawTcpProxy(self.port)
