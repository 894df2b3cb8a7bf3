"""Each malloc of a process that converses over a socket fails once: nobody waits for ever."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtests.machine.call_faults import CallFaults, build_library
from loadtests.nodes.warm_start import WarmProcess, WarmStarter
from tests.process.process_harness import PATIENCE_S, wait_for

LINE = b"hello\n"
HIGHEST = 150  # of some 120 from a connection to its answer
SERVER = """
import asyncio, os, socket, sys
from workers.control.connections import Connections

class Told:
    def warning(self, event, **fields):
        os.write(1, f"{event} {fields}\\n".encode())

async def echo(stream):
    while line := await stream.read_until(b"\\n", 100):
        await stream.send(line)

async def serve():
    connections = Connections("test", 8, echo, Told())

    def callback_failed(loop, context):
        os.write(1, f"callback failed {context}\\n".encode())
        connections.hang_up()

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
    """A server in a process of its own, whose calls can be made to fail."""

    def __init__(self, folder: Path) -> None:
        self.faults = CallFaults(folder / "orders")
        environment = self.faults.environment(build_library(folder))
        self.starter = WarmStarter({**environment, "PYTHONMALLOC": "malloc"})
        self.path, self.script, self.log = (folder / name for name in ("sock", "echo.py", "log"))
        self.log.touch()  # the process opens it, perhaps later than we look
        self.script.write_text(SERVER)
        self.process: WarmProcess | None = None
        self.heard = 0  # bytes of its log
        self.spoilt = False  # what listens may be what was not woken

    def ready(self) -> WarmProcess:
        """The process, a new one in the place of one that ended."""
        if self.process is not None and not self.spoilt and self.answers():
            return self.process
        self.end()
        self.path.unlink(missing_ok=True)
        self.process = self.starter.start([str(self.script), str(self.path)], self.log)
        assert wait_for(self.told) == b"up\n"
        self.spoilt = False
        return self.process

    def told(self) -> bytes:
        """What the process has said since, or the interpreter of its end."""
        text = self.log.read_bytes()[self.heard :]
        self.heard += len(text)
        self.spoilt |= b"callback failed" in text
        return text

    def end(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.told()

    def answers(self) -> bool:
        """Whether it is there; TimeoutError when it is, and says nothing."""
        with self.client() as client:
            return self.say(client, connect=True) == LINE

    def client(self) -> socket.socket:
        client = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        client.settimeout(PATIENCE_S)
        return client

    def say(self, client: socket.socket, connect: bool) -> bytes:
        """What comes back of a line; nothing when the connection ends."""
        try:
            if connect:
                client.connect(str(self.path))
            client.sendall(LINE)
            return client.recv(100)
        except ConnectionError:
            return b""

    def conversation(self) -> tuple[WarmProcess, socket.socket]:
        """The process, and a client that it has answered."""
        for _ in range(2):
            process, client = self.ready(), self.client()
            if self.say(client, connect=True) == LINE:
                return process, client
            client.close()
            self.spoilt = True  # what the last fault broke hung up only now
        raise AssertionError("a process that has had no fault does not answer")

    def fault(self, number: int, connected: bool) -> bool:
        """Have the `number`-th malloc from now on fail; whether a line came back all the same."""
        process, client = self.conversation() if connected else (self.ready(), self.client())
        with client:
            self.faults.order("malloc", number)
            self.faults.mean((process.pid, process.pid))
            came = self.say(client, connect=not connected)
            self.faults.stop()
        assert came in {b"", LINE}
        if not self.told() and not came:  # the connection has ended, and somebody has to say why
            wait_for(lambda: self.told() or process.poll() is not None)
        return bool(came)


@pytest.fixture(scope="module")
def shared_echo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Echo]:
    made = Echo(tmp_path_factory.mktemp("echo"))
    yield made
    made.starter.close()


@pytest.fixture
def echo(shared_echo: Echo) -> Iterator[Echo]:
    """With a process of its own."""
    yield shared_echo
    shared_echo.end()
    shared_echo.process = None


@pytest.mark.parametrize("connected", [False, True])
def test_no_connection_is_lost_without_a_word(echo, connected):
    came = [echo.fault(number, connected) for number in range(1, HIGHEST)]
    assert not all(came)
