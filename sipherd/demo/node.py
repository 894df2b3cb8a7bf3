"""A node of the demo: a real server with its rtpengine.

Moving an IP address needs root, so each node instead inherits a socket that is bound to the same loopback address. The
standby's socket is connected to an unused port, which keeps all datagrams from it until the demo disconnects it.
"""

from __future__ import annotations

import ctypes
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from proxy.errors import SipherdError
from workers.control.client import send_command
from workers.settings.value_types import Endpoint
from workers.supervisor.sockets import fd_store_name
from workers.system.pure_python import SOURCE_ROOT_DIRECTORY

_PR_SET_PDEATHSIG: Final = 1
_UNUSED_PORT: Final = 9
_AF_UNSPEC_ADDRESS: Final = bytes(16)
_PASS_STDIN_AS_LISTENER: Final = 'LISTEN_PID=$$ LISTEN_FDS=1 exec "$@" 3<&0 </dev/null'  # see sd_listen_fds(3)
_CONFIG: Final = """\
[node]
id = "env:DEMO_NODE"
secret = "{secret}"

[listen]
udp = ["{sip}"]

[workers]
udp = 1
pure = true

[location]
capacity = 1000

[routing]
script = "routing.py"

[dialog]
enabled = true
capacity = 1000
sharing_tag = "vip"
cdr_file = "cdr.jsonl"

[gateways.carrier.members]
carrier = {{ uri = "sip:{carrier}" }}

[control]
http = "env:DEMO_HOST:18888"

[cluster]
peers = {{ 1 = "tcp://{network}.1:15555", 2 = "tcp://{network}.2:15555" }}
key_file = "../cluster.key"
shared_key = true
seed_fallback_interval = 1
tags = {{ vip = "backup" }}
"""
_POLICY: Final = """\
import sipherd

HAS_MEDIA_RELAYS = {has_relays}


@sipherd.on_request("REGISTER")
async def register(request):
    request.save()  # only this host can reach the demo


@sipherd.on_request("INVITE")
async def call(request):
    if HAS_MEDIA_RELAYS:
        request.anchor_media()
    if contacts := request.lookup():
        request.relay(contacts)
    else:
        await request.relay_to("carrier")
"""
_MEDIA_CONFIG: Final = '\n[media]\nrtpengine = ["{network}.1:12223", "{network}.2:12223"]\n'


class PairSetup(NamedTuple):
    """The settings that both nodes share."""

    directory: Path
    network: str  # the first three bytes of all addresses
    sip: Endpoint
    carrier: str
    secret: str
    rtpengine: str  # the program; empty if it is not installed


class DemoNode:
    """One of the two simulated machines."""

    def __init__(self, number: int, setup: PairSetup) -> None:
        self.number, self._setup = number, setup
        self._host = f"{setup.network}.{number}"
        self.status_page = f"http://{self._host}:18888/"
        self.directory = setup.directory / f"node{number}"
        self.config_file = self.directory / "sipherd.toml"
        self._processes: list[subprocess.Popen[bytes]] = []
        self._socket: socket.socket | None = None

    def start(self) -> None:
        """Start the node as a standby."""
        setup = self._setup
        self.directory.mkdir(exist_ok=True)
        self.config_file.write_text((_CONFIG + _MEDIA_CONFIG * bool(setup.rtpengine)).format(**setup._asdict()))
        (self.directory / "routing.py").write_text(_POLICY.format(has_relays=bool(setup.rtpengine)))
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.bind((setup.sip.host, setup.sip.port))
        self._socket.connect((setup.sip.host, _UNUSED_PORT))
        if setup.rtpengine:
            options = "--config-file=none --table=-1 --foreground --log-stderr --log-level=4 --num-threads=2"
            addresses = [f"--interface={self._host}", f"--listen-ng={self._host}:12223"]
            self._spawn([setup.rtpengine, *options.split(), *addresses], subprocess.DEVNULL)
        server = [sys.executable, "-P", "-m", "sipherd", "run", "-c", str(self.config_file)]
        self._spawn(["/bin/sh", "-c", _PASS_STDIN_AS_LISTENER, "sh", *server], self._socket.fileno())

    def _spawn(self, command: list[str], stdin: int) -> None:
        variables = {
            "DEMO_NODE": str(self.number),
            "DEMO_HOST": self._host,
            "LISTEN_FDNAMES": fd_store_name(self._setup.sip),
        }
        with (self.directory / "log").open("ab") as log:
            process = subprocess.Popen(
                command,
                stdin=stdin,
                stdout=log,
                stderr=log,
                cwd=SOURCE_ROOT_DIRECTORY,
                env=os.environ | variables,
                process_group=0,
                preexec_fn=lambda: ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),
            )
        self._processes.append(process)

    def read_cluster_status(self) -> dict[str, Any]:
        """Return the node's `cluster_status`, or {} while it starts. Raise SipherdError if it has exited."""
        if any(process.poll() is not None for process in self._processes):
            lines = (self.directory / "log").read_text(errors="replace").splitlines()
            raise SipherdError("\n".join([f"node {self.number} has exited:", *lines[-10:]]))
        with suppress(SipherdError, KeyError):
            return dict(send_command(self.directory / "var", "cluster_status", {})["result"]["Clusters"][0])
        return {}

    def take_address(self) -> None:
        """Make this node the active one."""
        assert self._socket is not None
        # Python's `connect` has no way to dissolve the association.
        ctypes.CDLL(None).connect(self._socket.fileno(), _AF_UNSPEC_ADDRESS, len(_AF_UNSPEC_ADDRESS))
        send_command(self.directory / "var", "clusterer_shtag_set_active", ["vip"])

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
