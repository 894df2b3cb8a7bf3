"""A real server on a free port, and helpers to talk to it."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

import workers
from loadtests.machine.processes import is_process_alive as is_alive  # noqa: F401
from loadtests.nodes.servers import wait_for
from loadtests.nodes.warm_start import (
    START_TIMEOUT_S,  # noqa: F401
    WAIT_TIMEOUT_S,
    PreloadedServer,
    shared_fork_server,
)

HERE = Path(__file__).parent
SOURCES = Path(workers.__file__).parent.parent


class Server(PreloadedServer):
    """A server process tree whose workers can be replaced with stubs from `echo_server`."""

    def __init__(self, directory: Path, settings: str = "", worker: str = "echo", policy: str = "") -> None:
        if policy:
            settings += '\n[routing]\nscript = "policy.py"\n'
            (directory / "policy.py").write_text(policy)
        super().__init__(directory, settings)
        self.worker = worker
        self.program = SOURCES  # the source directory to run

    def launch(self) -> Self:
        self.log_path.touch()
        arguments = [str(HERE / "echo_server.py"), str(self.config_path), self.worker]
        environment = {**os.environ, "PYTHONPATH": str(self.program)}
        if self.program == SOURCES:
            self.process = shared_fork_server().start(arguments, self.log_path, environment)
            return self
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen([sys.executable, *arguments], stderr=log, env=environment)
        return self

    def children(self) -> dict[str, int]:
        """Return the PIDs of the child processes by title, without the workers that were replaced."""
        return {row["Type"]: row["PID"] for row in self._current_processes()}

    def revisions(self) -> set[int]:
        """Return the configuration revisions of those processes."""
        return {row["Edition"] for row in self._current_processes()}

    def _current_processes(self):
        rows = self.ctl("ps")["Processes"][1:]
        return [row for row in rows if row.get("State") not in ("draining", "empty")]

    def workers(self) -> list[int]:
        """Return the PIDs of the three workers, waiting until none is being replaced."""

        def worker_pids() -> list[int]:
            return [pid for title, pid in sorted(self.children().items()) if "worker" in title]

        return list(wait_for(lambda: pids if len(pids := worker_pids()) == 3 else None))

    def client(self) -> socket.socket:
        client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        client.connect(("127.0.0.1", self.port))
        client.settimeout(WAIT_TIMEOUT_S)
        return client

    def client_of(self, pid: int) -> socket.socket:
        """Return a client socket whose datagrams reach worker `pid`."""
        for _ in range(200):
            client = self.client()
            if ask_pid(client) == pid:
                return client
            client.close()
        raise AssertionError(f"no client reaches {pid}")


ServerFactory = Callable[..., Server]


@contextmanager
def frozen(*pids: int) -> Iterator[None]:
    """Stop these processes for the duration of the block."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def ask_pid(client: socket.socket, command: bytes = b"pid") -> int:
    client.send(command)
    return int(client.recv(100))


# Load shedding is off; otherwise a request that waits half a second on a busy machine is dropped. Hang detection is
# slow, so that the supervisor does not replace a process that a test has frozen.
SETTINGS = """
[node]
runtime_dir = "var"
[listen]
udp = ["127.0.0.1:PORT"]
receive_buffer = 65536
[workers]
udp = 3
hang_seconds = 120
drain_seconds = 5
grace_seconds = 5
inbox_bytes = 262144
[location]
capacity = 1000
[log]
level = "debug"
"""
# Short timeouts, for tests in which a worker hangs or ignores the request to stop.
SHORT_TIMEOUT_SETTINGS = SETTINGS.replace("hang_seconds = 120", "hang_seconds = 1").replace(
    "grace_seconds = 5", "grace_seconds = 1"
)


def table_value(server, table, key):
    rows = server.ctl("table_list", table)["Records"]
    return {row["key"]: row["value"] for row in rows}.get(key)
