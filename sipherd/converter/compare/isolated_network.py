"""Runs a SIP server in a private network namespace, and exchanges the SIP messages of test scenarios with it.

Every address is local there and no packet can leave, so no carrier is called and no real database
is written.
"""

from __future__ import annotations

import os
import pickle
import re
import selectors
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, TypeVar, cast

from proxy.errors import BadMessage, SipherdError
from proxy.sip.message import parse
from sipherd.converter.compare.scenarios import PHONE_HOSTS, SIP_PORT, CapturedMessage, TransportFlow
from workers.system.process_states import RUNNABLE, WAITING_FOR_DISK, read_process_state

# With its own PID namespace, the kernel kills all servers when this process exits.
_UNSHARE_COMMAND: Final = "setpriv --pdeathsig KILL unshare --map-root-user --net --pid --mount-proc --kill-child"
START_TIMEOUT_S: Final = 20.0
_MAX_BUSY_S: Final = 10.0
_BUSY_POLL_INTERVAL_S: Final = 0.02
RECEIVE_BUFFER_BYTES: Final = 65_535
ResultT = TypeVar("ResultT")


class SimulatedPeerSockets:
    """UDP and TCP sockets for the simulated phones and the other addresses in the script."""

    idle_timeout_s = 0.25  # silence after which no more messages are expected

    def __init__(self, server: tuple[str, int], peers: Iterable[tuple[str, int]]) -> None:
        self.server = server
        self.selector = selectors.DefaultSelector()
        self.sockets: dict[tuple[str, int] | TransportFlow, socket.socket] = {}
        for peer in {*peers, *((host, SIP_PORT) for host in PHONE_HOSTS.values())} - {server}:
            self.sockets[peer] = udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            udp.bind(peer)
            self.selector.register(udp, selectors.EVENT_READ)
            listener = socket.create_server(peer, reuse_port=True)
            self.selector.register(listener, selectors.EVENT_READ)

    def send(self, flow: TransportFlow, data: bytes) -> None:
        """Send a message to the server, connecting first if needed."""
        if flow.transport == "udp":
            self.sockets[flow.peer].sendto(data, flow.server)
            return
        with suppress(OSError):  # the step then shows that the server sent nothing
            if flow not in self.sockets:
                self._add_connection(sock := socket.socket(), flow)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                sock.bind(flow.peer)
                sock.connect(flow.server)
            self.sockets[flow].sendall(data)

    def _add_connection(self, connection: socket.socket, flow: TransportFlow) -> None:
        self.sockets[flow] = connection
        self.selector.register(connection, selectors.EVENT_READ, (flow, bytearray()))

    def receive(self, wait_s: float) -> list[CapturedMessage]:
        """Return the SIP messages that arrive until the server is idle, and none has come for `idle_timeout_s`.

        Wait up to `wait_s` for the first one, and stop collecting after about `wait_s` plus 3 seconds.
        """
        found: list[CapturedMessage] = []
        start = time.monotonic()
        while time.monotonic() < start + wait_s + 3 and (
            ready := self._select(self.idle_timeout_s if found else max(wait_s, self.idle_timeout_s))
        ):
            for flow, data in (item for key, _ in ready for item in self._read_ready_socket(key)):
                with suppress(BadMessage):  # such as a keepalive
                    found.append(CapturedMessage(flow, parse(data).data, time.monotonic() - start))
        return found

    def _select(self, timeout_s: float) -> list[tuple[selectors.SelectorKey, int]]:
        """Wait for readable sockets. Silence does not count while the server still works, or waits for a CPU."""
        ready = self.selector.select(timeout_s)
        deadline = time.monotonic() + _MAX_BUSY_S
        while not ready and timeout_s and time.monotonic() < deadline and _is_server_busy():
            ready = self.selector.select(_BUSY_POLL_INTERVAL_S)
        return ready or self.selector.select(0)

    def _read_ready_socket(self, key: selectors.SelectorKey) -> Iterator[tuple[TransportFlow, bytes]]:
        source = cast("socket.socket", key.fileobj)
        if source.type == socket.SOCK_DGRAM:
            data, server = source.recvfrom(RECEIVE_BUFFER_BYTES)
            yield TransportFlow("udp", source.getsockname(), server), data
        elif key.data is None:
            connection, server = source.accept()
            self._add_connection(connection, TransportFlow("tcp", source.getsockname(), server))
        else:
            (flow, buffer), data = key.data, b""
            with suppress(OSError):
                buffer += (data := source.recv(RECEIVE_BUFFER_BYTES))
            while (head := _HEADERS_WITH_CONTENT_LENGTH_PATTERN.match(buffer)) and len(buffer) >= head.end() + int(
                head[1]
            ):
                yield flow, bytes(buffer[: (end := head.end() + int(head[1]))]).lstrip()
                del buffer[:end]
            if not data:
                self.selector.unregister(source)
                self.sockets.pop(flow).close()

    def close(self) -> None:
        """Close all sockets."""
        for key in self.selector.get_map().values():
            cast("socket.socket", key.fileobj).close()
        self.selector.close()


_HEADERS_WITH_CONTENT_LENGTH_PATTERN: Final = re.compile(rb"(?is).*?\n(?:content-length|l) *: *(\d+).*?\r\n\r\n")


def _is_server_busy() -> bool:
    """Return True if another process of this PID namespace is runnable or waits for a disk."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has exited
            threads = process.glob("task/*") if int(process.name) != os.getpid() else ()
            if any(read_process_state(int(each.name)) in (RUNNABLE, WAITING_FOR_DISK) for each in threads):
                return True
    return False


@contextmanager
def running_server(command: list[str], log: Path, is_up: Callable[[], bool]) -> Iterator[None]:
    """Run a server. Raise SipherdError with its first errors if it exits before `is_up()`."""
    with log.open("wb") as out:
        process = subprocess.Popen(command, stdout=out, stderr=out, cwd=log.parent, start_new_session=True)
    try:
        deadline = time.monotonic() + START_TIMEOUT_S
        while not is_up() and time.monotonic() < deadline:
            if process.poll() is not None:
                lines = log.read_text("utf-8", "replace").splitlines()
                errors = [line for line in lines if "ERROR" in line or "CRITICAL" in line] or lines
                raise SipherdError(" / ".join(errors[:3])[:700] or "it exited without a message")
        yield
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        with suppress(ChildProcessError):  # its children keep the ports until they have exited
            while True:
                os.waitpid(-process.pid, 0)


def run_isolated(function: Callable[..., ResultT], *arguments: Any, timeout_s: float) -> ResultT:
    """Return `function(*arguments)`, called in a new process with private namespaces."""
    job = pickle.dumps((os.readlink("/proc/self/ns/net"), function, arguments))
    command = [*_UNSHARE_COMMAND.split(), sys.executable, "-m", __name__]
    try:
        ran = subprocess.run(command, input=job, capture_output=True, timeout=timeout_s, check=False)
    except subprocess.TimeoutExpired:
        raise SipherdError(f"the comparison did not finish within {timeout_s:.0f} s") from None
    if ran.returncode:
        raise SipherdError(ran.stderr.decode("utf-8", "replace").strip()[-1000:])
    return cast("ResultT", pickle.loads(ran.stdout))


def main() -> None:
    """Set up the namespaces, and run the job that `run_isolated` has written to stdin."""
    outer, function, arguments = pickle.load(sys.stdin.buffer)
    if os.readlink("/proc/self/ns/net") == outer:
        sys.exit("the comparison did not get its own network namespace")
    # An empty /run hides the Unix sockets of the databases, media relays and servers of this host.
    for command in ("ip link set lo up", "ip route add local 0.0.0.0/0 dev lo", "mount -t tmpfs - /run"):
        subprocess.run(command.split(), check=True)
    try:
        pickle.dump(function(*arguments), sys.stdout.buffer)
    except SipherdError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
