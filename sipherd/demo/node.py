"""A node of the demo: a real server with its rtpengine.

Moving an IP address needs root, so each node instead inherits a socket that is bound to the same loopback address. The
standby's socket is connected to an unused port, which keeps all datagrams from it until the demo disconnects it.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection
from typing import Any, Final

from proxy.errors import SipherdError
from sipherd.demo.configuration import DATABASE_FILE, HTTP_PORT, RELAY_PORT, NodeSetup
from workers.control.client import CONSOLE_LINK_METHOD, send_command
from workers.storage.setup import create_tables
from workers.supervisor.sockets import fd_store_name
from workers.system.pure_python import SOURCE_ROOT_DIRECTORY

_PR_SET_PDEATHSIG: Final = 1
_UNUSED_PORT: Final = 9
_API_TIMEOUT_S: Final = 90.0
_SIPHERD: Final = (sys.executable, "-P", "-m", "sipherd")
_AF_UNSPEC_ADDRESS: Final = bytes(16)
_PASS_STDIN_AS_LISTENER: Final = 'LISTEN_PID=$$ LISTEN_FDS=1 exec "$@" 3<&0 </dev/null'  # see sd_listen_fds(3)


class DemoNode:
    """A simulated machine. Creating it writes its configuration and its empty database."""

    def __init__(self, number: int, setup: NodeSetup) -> None:
        self.number, self._setup = number, setup
        self._host = f"{setup.network}.{number}"
        self.console_url = f"http://{self._host}:{HTTP_PORT}/"
        self.directory = setup.directory / f"node{number}"
        self.config_file = self.directory / "sipherd.toml"
        self._processes: list[subprocess.Popen[bytes]] = []
        self._socket: socket.socket | None = None
        self.directory.mkdir()
        self.config_file.write_text(setup.format_config(number))
        (self.directory / "node.id").write_text(f"{number}\n")
        create_tables(f"sqlite:///{self.directory / DATABASE_FILE}")

    def start(self) -> None:
        """Start the node as a standby."""
        setup = self._setup
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.bind((setup.sip.host, setup.sip.port))
        self._socket.connect((setup.sip.host, _UNUSED_PORT))
        if setup.rtpengine:
            options = "--config-file=none --table=-1 --foreground --log-stderr --log-level=4 --num-threads=2"
            addresses = [f"--interface={self._host}", f"--listen-ng={self._host}:{RELAY_PORT}"]
            self._spawn([setup.rtpengine, *options.split(), *addresses], subprocess.DEVNULL)
        server = [*_SIPHERD, "run", "-c", str(self.config_file)]
        self._spawn(["/bin/sh", "-c", _PASS_STDIN_AS_LISTENER, "sh", *server], self._socket.fileno())

    def _spawn(self, command: list[str], stdin: int) -> None:
        with (self.directory / "log").open("ab") as log:
            process = subprocess.Popen(
                command,
                stdin=stdin,
                stdout=log,
                stderr=log,
                cwd=SOURCE_ROOT_DIRECTORY,
                env=os.environ | {"LISTEN_FDNAMES": fd_store_name(self._setup.sip)},
                process_group=0,
                preexec_fn=lambda: ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),
            )
        self._processes.append(process)

    def send_command(self, method: str, params: list[Any] | None = None) -> Any:
        """Return the result of a management command. Raise SipherdError if it fails."""
        response = send_command(self.directory / "var", method, params or [])
        if "error" in response:
            raise SipherdError(f"{method} failed on node {self.number}: {response['error']['message']}")
        return response["result"]

    def poll(self, method: str) -> dict[str, Any]:
        """Return the result of a command, or {} while the node starts. Raise SipherdError if it has exited."""
        if any(process.poll() is not None for process in self._processes):
            lines = (self.directory / "log").read_text(errors="replace").splitlines()
            raise SipherdError("\n".join([f"node {self.number} has exited:", *lines[-10:]]))
        with suppress(SipherdError):
            return dict(self.send_command(method))
        return {}

    def read_cluster_status(self) -> dict[str, Any]:
        """Return the node's `cluster_status`, or {} while it starts. Raise SipherdError if it has exited."""
        return dict(self.poll("cluster_status").get("Clusters", [{}])[0])

    def create_login_link(self) -> str:
        """Return a link that logs in to the console once, as `sipherd console` prints it."""
        return str(self.send_command(CONSOLE_LINK_METHOD))

    async def run_command(self, *arguments: str, stdin: str = "") -> str:
        """Run `sipherd` with this node's configuration, and return its output. Raise SipherdError if it fails."""
        command = [*_SIPHERD, *arguments, "-c", str(self.config_file)]
        done = await asyncio.to_thread(
            subprocess.run, command, input=stdin, capture_output=True, text=True, cwd=SOURCE_ROOT_DIRECTORY
        )
        if done.returncode:
            raise SipherdError(f"`sipherd {' '.join(arguments)}` failed: {done.stderr.strip()}")
        return done.stdout

    async def call_api(self, method: str, path: str, body: object) -> None:
        """Change something through the REST API as the account `portal`. Raise SipherdError if that fails."""

        def call() -> None:
            headers = {"Authorization": f"Bearer {self._setup.portal_token}", "Content-Type": "application/json"}
            with closing(HTTPConnection(self._host, HTTP_PORT, timeout=_API_TIMEOUT_S)) as connection:
                connection.request(method, f"/api/v1/{path}", json.dumps(body), headers)
                response = connection.getresponse()
                if response.status >= HTTPStatus.BAD_REQUEST:
                    raise SipherdError(f"{method} /api/v1/{path} got {response.status}: {response.read().decode()}")

        await asyncio.to_thread(call)

    def take_address(self) -> None:
        """Make this node the active one."""
        assert self._socket is not None
        # Python's `connect` has no way to dissolve the association.
        ctypes.CDLL(None).connect(self._socket.fileno(), _AF_UNSPEC_ADDRESS, len(_AF_UNSPEC_ADDRESS))
        if self._setup.is_pair:
            self.send_command("clusterer_shtag_set_active", ["vip"])

    def kill(self) -> None:
        """Kill all processes. Datagrams to the node then vanish without an ICMP error, as after a power failure."""
        for process in self._processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        while self._processes:
            self._processes.pop().wait()

    def close(self) -> None:
        """Kill the node and release the SIP address."""
        self.kill()
        if self._socket is not None:
            self._socket.close()
