"""Starts and stops a server as a black box: sipherd, or Kamailio for comparison."""

from __future__ import annotations

import itertools
import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from loadtests.machine import processes
from loadtests.machine.ports import find_free_port, release_port
from proxy.errors import SipherdError
from workers.control.client import send_command

PROJECT_ROOT = Path(__file__).resolve().parents[2]
DOMAIN = "example.com"
PASSWORD = "not-a-secret"  # of all generated subscribers
_SHUTDOWN_DRAIN_S = 1  # do not wait for transactions left over from a run
_ALL_PROCESSES_UP_LOG_TEXT = " running udp="
_ALL_PROCESSES_UP_TIMEOUT_S = 5.0  # counted from the first worker's response
_options_ping_id_counter = itertools.count()


class ServerFailed(Exception):
    """The server failed to start or stop, or returned an unexpected error."""


def hostport(host: str, port: int) -> str:
    """Format `host:port` for SIP, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def options_ping(host: str, port: int, timeout: float = 0.25) -> bool:
    """Return True if the server responds to an OPTIONS with 200 within `timeout`."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    local_port = find_free_port()
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.settimeout(timeout)
            sock.bind(("::1" if ":" in host else "127.0.0.1", local_port))
            sock.connect((host, port))
            sock.send(_build_options_request(hostport(*sock.getsockname()[:2])))
            return sock.recv(4096).startswith(b"SIP/2.0 200")
    except OSError:  # connection refused or timeout
        return False
    finally:
        release_port(local_port)


def _build_options_request(name: str) -> bytes:
    """Build a unique OPTIONS request with `name` as its Via address."""
    probe = f"ready-{os.getpid()}-{next(_options_ping_id_counter)}"
    return (
        f"OPTIONS sip:{DOMAIN} SIP/2.0\r\n"
        f"Via: SIP/2.0/UDP {name};branch=z9hG4bK{probe};rport\r\n"
        f"From: <sip:probe@invalid>;tag={probe}\r\nTo: <sip:{DOMAIN}>\r\n"
        f"Call-ID: {probe}\r\nCSeq: 1 OPTIONS\r\nMax-Forwards: 70\r\nContent-Length: 0\r\n\r\n"
    ).encode()


def pass_stored_fds(command: list[str], names_by_fd: Mapping[int, str]) -> list[str]:
    """Wrap a command so that it gets inherited descriptors as from systemd's descriptor store (sd_listen_fds(3))."""
    if not names_by_fd:
        return command
    fds = sorted(names_by_fd)
    variables = f"LISTEN_PID=$$ LISTEN_FDS={len(fds)} LISTEN_FDNAMES={':'.join(names_by_fd[fd] for fd in fds)}"
    redirections = " ".join(f"{position}<&{fd}" for position, fd in enumerate(fds, 3))
    return ["bash", "-c", f'{variables} exec "$@" {redirections}', "bash", *command]


class Server:
    """Context manager that starts and stops a SIP server process."""

    name = "server"

    def __init__(self, directory: Path, port: int | None = None, listens_on_ipv6: bool = False) -> None:
        self.directory = directory
        self.source_root = PROJECT_ROOT  # sipherd's source directory
        self.host = "127.0.0.1"
        self.port = port or find_free_port()
        self.listens_on_ipv6 = listens_on_ipv6
        self.domain = DOMAIN
        self.load_generator_port = 0
        self.tcp_port = 0  # TCP port, with TLS on the next one; 0 for UDP only
        self.log_path = directory / f"{self.name}.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.stored_fds: dict[int, str] = {}  # with their names; passed at each start, as systemd does

    @property
    def pid(self) -> int:
        """The PID of the server's root process."""
        if self.process is None:
            raise ServerFailed(f"{self.name} is not running")
        return self.process.pid

    @property
    def log(self) -> str:
        """The server's complete log so far."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def count_cdrs(self) -> int:
        """Return the number of CDRs in the server's directory."""
        return sum(file.read_bytes().count(b"\n") for file in self.directory.glob("cdr*"))

    def count_tracebacks(self) -> int:
        """Count the tracebacks and internal errors in the server's log. Errors in a policy that the
        server has refused to load are not counted.
        """
        return len(re.findall(r"^Traceback|\binternal error\b", self.log, re.MULTILINE))

    def server_command_line(self) -> list[str]:
        """Return the command line that starts the server in the foreground."""
        raise NotImplementedError

    def spawn(self) -> None:
        """Start the process without waiting for it."""
        environment = dict(os.environ, PYTHONPATH=str(self.source_root))
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                pass_stored_fds(self.server_command_line(), self.stored_fds),
                pass_fds=tuple(self.stored_fds),
                cwd=self.source_root,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def start(self, timeout_s: float = 60.0) -> float:
        """Start the server, wait until it responds to OPTIONS, and return the seconds taken."""
        started_at = time.monotonic()
        self.spawn()
        self.wait_ready(started_at + timeout_s)
        return time.monotonic() - started_at

    def wait_ready(self, deadline: float) -> None:
        """Wait until every address responds to OPTIONS; raise ServerFailed after `deadline`."""
        for host in (self.host, "::1") if self.listens_on_ipv6 else (self.host,):
            while not options_ping(host, self.port, 0.1):
                if self.process is None or self.process.poll() is not None:
                    raise ServerFailed(f"{self.name} ended while starting:\n{self.log[-4000:]}")
                if time.monotonic() > deadline:
                    processes.kill_tree(self.pid)
                    raise ServerFailed(f"{self.name} does not respond:\n{self.log[-4000:]}")
                time.sleep(0.005)

    def stop(self, timeout_s: float = 15.0) -> int:
        """Send SIGTERM and return the exit status; on timeout, kill and raise ServerFailed."""
        if self.process is None:
            return 0
        self.process.terminate()
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            processes.kill_tree(self.pid)
            self.process.wait()
            raise ServerFailed(f"{self.name} did not end {timeout_s:.0f} s after SIGTERM") from None
        finally:
            self.process = None

    def kill_all_processes(self) -> None:
        """Send SIGKILL to all of the server's processes."""
        if self.process is not None:
            processes.kill_tree(self.pid)
            self.process.wait()
            self.process = None

    def suspend_all_processes(self) -> None:
        """Send SIGSTOP to all of the server's processes."""
        processes.signal_tree(self.pid, signal.SIGSTOP)

    def resume_all_processes(self) -> None:
        """Send SIGCONT to all of the server's processes."""
        processes.signal_tree(self.pid, signal.SIGCONT)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.stop()
        finally:
            self.kill_all_processes()


class Sipherd(Server):
    """A sipherd server with a configuration generated for the run."""

    name = "sipherd"

    def __init__(
        self,
        directory: Path,
        port: int | None = None,
        ipv6: bool = False,
        udp_worker_count: int = 2,
        capacity: int = 10_000,
        settings: str = "",
        stream_listen_addresses: dict[str, list[str]] | None = None,
    ) -> None:
        super().__init__(directory, port, ipv6)
        # addresses by transport, as in [listen]
        self.stream_listen_addresses = stream_listen_addresses or {}
        self.udp_worker_count = udp_worker_count
        self.config_path = directory / "sipherd.toml"
        self.runtime_dir = directory / "var"
        self.runtime_dir.mkdir(exist_ok=True)
        self.config_path.write_text(self._build_config_toml(capacity) + settings)

    def _build_config_toml(self, capacity: int) -> str:
        listen = [f"{self.host}:{self.port}"] + ([f"[::1]:{self.port}"] if self.listens_on_ipv6 else [])
        streams = "".join(
            f"{name} = {json.dumps(addresses)}\n" for name, addresses in self.stream_listen_addresses.items()
        )
        return (
            f'[node]\nid = 1\ndomains = ["{DOMAIN}"]\nsecret = "load-and-end-to-end-tests-0001"\n'
            f"runtime_dir = {json.dumps(str(self.runtime_dir))}\n"
            f"[listen]\nudp = {json.dumps(listen)}\n{streams}"
            f"[workers]\nudp = {self.udp_worker_count}\n"
            f"drain_seconds = {_SHUTDOWN_DRAIN_S}\n"
            f"[location]\ncapacity = {capacity}\n"
        )

    @property
    def program(self) -> list[str]:
        """The `sipherd` command of `source_root`, which may be another release.

        With an option before the script, an in-place upgrade also starts it with this Python.
        """
        return [sys.executable, "-P", str(self.source_root / "bin/sipherd")]

    def server_command_line(self) -> list[str]:
        return [*self.program, "run", "-c", str(self.config_path)]

    def start(self, timeout_s: float = 60.0) -> float:
        """Start the server and also wait until its log reports that all processes are up."""
        running_count = self.log.count(_ALL_PROCESSES_UP_LOG_TEXT)
        elapsed_s = super().start(timeout_s)
        deadline = time.monotonic() + _ALL_PROCESSES_UP_TIMEOUT_S
        while self.log.count(_ALL_PROCESSES_UP_LOG_TEXT) == running_count and time.monotonic() < deadline:
            time.sleep(0.005)
        return elapsed_s

    def run_command(
        self, *arguments: str, timeout: float = 120, stdin_text: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Run the `sipherd` command with `arguments`, and return its exit status and output.
        `stdin_text` is its standard input.
        """
        environment = dict(os.environ, PYTHONPATH=str(self.source_root))
        return subprocess.run(
            [*self.program, *arguments],
            cwd=self.source_root,
            env=environment,
            capture_output=True,
            input=stdin_text,
            text=True,
            timeout=timeout,
            check=False,
        )

    def ctl(self, method: str, **params: object) -> Any:
        """Run a control command without starting `sipherd ctl`; raise ServerFailed on error."""
        try:
            response = send_command(self.runtime_dir, method, params)
        except SipherdError as error:
            raise ServerFailed(f"ctl {method}: {error}") from None
        if "error" in response:
            raise ServerFailed(f"ctl {method}: {response['error']}")
        return response["result"]

    def statistics(self, *names: str) -> dict[str, int]:
        """Return the named counters from the control command `get_statistics`. A name that ends in
        a colon selects all counters of that group.
        """
        values: dict[str, int] = self.ctl("get_statistics", statistics=list(names))
        return values

    def check_shared_table_integrity(self) -> subprocess.CompletedProcess[str]:
        """Run `sipherd table check` on this server's tables."""
        return self.run_command("table", "check", "-c", str(self.config_path))

    def bindings(self) -> dict[str, list[dict[str, Any]]]:
        """Return every AoR with its contacts, from `ul_dump`."""
        dump = self.ctl("ul_dump")
        return {row["AOR"]: row["Contacts"] for table in dump["Domains"] for row in table["AORs"]}

    def cpu_seconds_by_role(self) -> dict[str, float]:
        """Return the CPU seconds used by each process role."""
        return {
            role: sum(processes.tree_cpu_seconds(pid) for pid in pids)
            for role, pids in processes.child_pids_by_role(self.pid).items()
        }

    def worker_pids(self) -> list[int]:
        """Return the PIDs of the UDP workers, found by their process titles."""
        return [pid for pid in processes.child_pids(self.pid) if "worker" in processes.process_title(pid)]


class Kamailio(Server):
    """A Kamailio server, by default with the minimal configuration that allows a fair comparison.

    In `config_template_path`, `#LISTEN#` becomes the listen lines, and `#NAME#` becomes
    `template_substitutions[NAME]`.
    """

    name = "kamailio"
    command: tuple[str, ...] = ("kamailio",)
    preprocessor_defines: tuple[str, ...] = ()
    config_template_path = Path(__file__).with_name("kamailio.cfg")
    template_substitutions: Mapping[str, str] = {}
    memory_mb = 4_096  # 1,024 are exhausted by about 25,000 calls within five seconds

    def server_command_line(self) -> list[str]:
        template = self.config_template_path.read_text()
        listen = f"listen=udp:{self.host}:{self.port}"
        if self.listens_on_ipv6:
            listen += f"\nlisten=udp:[::1]:{self.port}"
        if self.tcp_port:
            tcp_port, tls_port = self.tcp_port, self.tcp_port + 1
            listen += f"\nlisten=tcp:{self.host}:{tcp_port}\nlisten=tls:{self.host}:{tls_port}"
        config = self.directory / "kamailio.cfg"
        for name, value in self.template_substitutions.items():
            template = template.replace(f"#{name}#", value)
        config.write_text(template.replace("#LISTEN#", listen))
        return [
            *self.command,
            "-DD",
            "-E",
            "-b",  # receive buffer in bytes, because the generator's callee does not retransmit
            "4194304",
            "-x",
            "tlsf",
            "-X",
            "tlsf",
            "-m",
            str(self.memory_mb),
            "-M",
            "16",
            "-f",
            str(config),
            "-w",
            str(self.directory),
            "-Y",
            str(self.directory),
            *(word for define in self.preprocessor_defines for word in ("-A", define)),
        ]


def wait_for(check: Callable[[], Any], timeout_s: float = 30.0) -> Any:
    """Poll `check` and return its first true value; fail an assertion on timeout.

    Polling starts at 2 ms and backs off, to leave CPU time to the process being waited for.
    """
    started_at = time.monotonic()
    while not (value := check()):
        waited_s = time.monotonic() - started_at
        assert waited_s < timeout_s, f"{check} never became true"
        select.poll().poll(min(2 + 100 * waited_s, 100))
    return value


def wait_until(condition: Any, timeout_s: float = 5.0, poll_interval_s: float = 0.02) -> bool:
    """Poll `condition()`; return True once it holds, or False after `timeout_s` seconds."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(poll_interval_s)
    return True


def parse_last_json_line(text: str | Sequence[str]) -> Any:
    """Parse the last line of a program's output that is a JSON object."""
    lines = text.splitlines() if isinstance(text, str) else text
    return next(json.loads(line) for line in reversed(lines) if line.startswith("{"))
