"""Each malloc in a control connection fails once, and no client is left hanging."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtests.machine.syscall_faults import SyscallFaultInjector, build_fault_injection_library
from loadtests.nodes.warm_start import ForkServerClient, ForkServerProcess
from tests.support.servers.process_harness import WAIT_TIMEOUT_S, wait_for

LINE = b"hello\n"
MAX_MALLOC_NUMBER = 150  # about 120 mallocs occur between connection and reply
SERVER = """
import asyncio, os, socket, sys
from workers.control.connections import ServerWithConnectionLimit

class StdoutLog:
    def warning(self, event, **fields):
        os.write(1, f"{event} {fields}\\n".encode())

async def echo(stream):
    while line := await stream.read_until(b"\\n", 100):
        await stream.send(line)

async def serve():
    connections = ServerWithConnectionLimit("test", 8, echo, StdoutLog())

    def callback_failed(loop, context):
        os.write(1, f"callback failed {context}\\n".encode())
        connections.close_all()

    asyncio.get_running_loop().set_exception_handler(callback_failed)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    listener.bind(sys.argv[1])
    listener.listen()
    os.write(1, b"up\\n")
    while True:
        connections.listen(listener)
        await asyncio.sleep(0.05)

asyncio.run(serve())
"""


class Echo:
    """An echo server in its own process, with system call fault injection."""

    def __init__(self, directory: Path) -> None:
        self.faults = SyscallFaultInjector(directory / "orders")
        environment = self.faults.injection_environment(build_fault_injection_library(directory))
        self.starter = ForkServerClient({**environment, "PYTHONMALLOC": "malloc"})
        self.path, self.script, self.log = (directory / name for name in ("sock", "echo.py", "log"))
        self.log.touch()  # the process may open it after the first read here
        self.script.write_text(SERVER)
        self.process: ForkServerProcess | None = None
        self.log_offset = 0  # log bytes already read
        self.is_broken = False  # a failed callback may have broken the listener

    def ready(self) -> ForkServerProcess:
        """Return the server process, restarting it if it has exited or is broken."""
        if self.process is not None and not self.is_broken and self.is_responsive():
            return self.process
        self.end()
        self.path.unlink(missing_ok=True)
        self.process = self.starter.start([str(self.script), str(self.path)], self.log)
        assert wait_for(self.new_log_output) == b"up\n"
        self.is_broken = False
        return self.process

    def new_log_output(self) -> bytes:
        """Return the new log output, including any from the interpreter."""
        text = self.log.read_bytes()[self.log_offset :]
        self.log_offset += len(text)
        self.is_broken |= b"callback failed" in text
        return text

    def end(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.new_log_output()

    def is_responsive(self) -> bool:
        """Return True if the server echoes a line; raise TimeoutError if it hangs."""
        with self.client() as client:
            return self.echo_line(client, connect=True) == LINE

    def client(self) -> socket.socket:
        client = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        client.settimeout(WAIT_TIMEOUT_S)
        return client

    def echo_line(self, client: socket.socket, connect: bool) -> bytes:
        """Send a line and return the echo, or b"" if the connection closes."""
        try:
            if connect:
                client.connect(str(self.path))
            client.sendall(LINE)
            return client.recv(100)
        except ConnectionError:
            return b""

    def conversation(self) -> tuple[ForkServerProcess, socket.socket]:
        """Return the server process and a client that has already received an echo."""
        for _ in range(2):
            process, client = self.ready(), self.client()
            if self.echo_line(client, connect=True) == LINE:
                return process, client
            client.close()
            self.is_broken = True  # a delayed effect of the previous fault
        raise AssertionError("no response although no fault was injected")

    def fault(self, number: int, connected: bool) -> bool:
        """Make the `number`-th malloc from now fail; return True if the echo still arrives."""
        process, client = self.conversation() if connected else (self.ready(), self.client())
        with client:
            self.faults.inject("malloc", number)
            self.faults.set_target_pids((process.pid, process.pid))
            echoed = self.echo_line(client, connect=not connected)
            self.faults.stop()
        assert echoed in {b"", LINE}
        # the connection closed, so a reason must be logged
        if not self.new_log_output() and not echoed:
            wait_for(lambda: self.new_log_output() or process.poll() is not None)
        return bool(echoed)


@pytest.fixture(scope="module")
def shared_echo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Echo]:
    echo = Echo(tmp_path_factory.mktemp("echo"))
    yield echo
    echo.starter.close()


@pytest.fixture
def echo(shared_echo: Echo) -> Iterator[Echo]:
    """The shared `Echo` with a new server process."""
    yield shared_echo
    shared_echo.end()
    shared_echo.process = None


@pytest.mark.parametrize("connected", [False, True])
def test_malloc_failure_never_drops_connection_silently(echo, connected):
    echoed = [echo.fault(number, connected) for number in range(1, MAX_MALLOC_NUMBER)]
    assert not all(echoed)
