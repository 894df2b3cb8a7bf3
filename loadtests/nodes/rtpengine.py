"""Runs Debian's rtpengine without its kernel module and queries it over the ng protocol."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from itertools import count
from pathlib import Path
from typing import Any, Self

from loadtests.machine.ports import find_free_port, release_port, unique_loopback_address
from loadtests.nodes.servers import PROJECT_ROOT, wait_until
from proxy.features.media.bencode import bencode_dumps, bencode_loads

# two relays on one address would use the same RTP ports
HOST, SECOND_RELAY_HOST = unique_loopback_address(1), unique_loopback_address(2)
_RTP_PORTS = (30_000, 45_000)
_ng_cookie_counter = count(1)


class Rtpengine:
    """Context manager that starts and stops an rtpengine media relay."""

    def __init__(
        self,
        directory: Path,
        host: str = HOST,
        networks: dict[str, str] | None = None,
        options: tuple[str, ...] = (),
        port: int = 0,
    ) -> None:
        self.options = options
        self.host, self.port = host, port or find_free_port()
        interface_specs = (f"{name}/{address}" for name, address in (networks or {}).items())
        self.interfaces = list(interface_specs) or [host]
        self.recordings_dir = directory / "recordings"
        self.recordings_dir.mkdir(exist_ok=True)
        self.log_path = directory / f"rtpengine-{self.port}.log"
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        """The `host:port` of the ng control protocol."""
        return f"{self.host}:{self.port}"

    @property
    def log_tail(self) -> str:
        """The last 6,000 characters of rtpengine's log."""
        return self.log_path.read_text(errors="replace")[-6000:]

    def __enter__(self) -> Self:
        self.start()
        return self

    def start(self) -> None:
        """Start the relay and wait until it responds."""
        command = [
            *("rtpengine", "--config-file=none", "--table=-1", "--foreground", "--log-stderr"),
            *(f"--interface={interface}" for interface in self.interfaces),
            *(f"--listen-ng={self.address}", "--delete-delay=0"),
            *(f"--recording-dir={self.recordings_dir}", "--recording-method=pcap"),
            *self.options,
        ]
        with self.log_path.open("wb") as log:
            self.process = subprocess.Popen(self._add_port_range(command), stdout=log, stderr=log)
        assert wait_until(lambda: self.ng_command("ping", 0.1) is not None, 20), self.log_tail

    def _add_port_range(self, command: list[str]) -> list[str]:
        return [command[0], f"--port-min={_RTP_PORTS[0]}", f"--port-max={_RTP_PORTS[1]}", *command[1:]]

    def __exit__(self, *_: object) -> None:
        assert self.process is not None
        self.process.kill()
        self.process.wait()
        release_port(self.port)

    def freeze(self) -> None:
        """Send SIGSTOP and wait until all threads have stopped."""
        assert self.process is not None
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED)

    def ng_command(self, command: str, timeout: float = 5.0, **options: Any) -> dict[bytes, Any] | None:
        """Send a command in rtpengine's ng control protocol. Return the response, or None if none arrives."""
        cookie = f"test{os.getpid()}-{next(_ng_cookie_counter)}".encode()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.settimeout(timeout)
            sock.connect((self.host, self.port))
            try:
                sock.send(cookie + b" " + bencode_dumps({"command": command, **options}))
                response: dict[bytes, Any] = bencode_loads(sock.recv(65_535).partition(b" ")[2])
            except OSError:
                return None
            return response

    def count_sessions(self) -> int:
        """Return the number of calls, which may be more than `active_call_ids` can list."""
        response = self.ng_command("statistics")
        assert response is not None
        return int(response[b"statistics"][b"currentstatistics"][b"sessionstotal"])

    def active_call_ids(self) -> list[bytes]:
        """Return the Call-IDs of the calls whose media is being relayed."""
        response = self.ng_command("list")
        assert response is not None
        call_ids: list[bytes] = response[b"calls"]
        return call_ids


class RotatingRtpengine(Rtpengine):
    """A relay that gets another port range at each start, as in the provider tutorial. It needs its own directory."""

    def _add_port_range(self, command: list[str]) -> list[str]:
        script = PROJECT_ROOT / "conf/failover/rotate-rtp-ports"
        return ["env", f"STATE_DIRECTORY={self.log_path.parent}", str(script), *command]
