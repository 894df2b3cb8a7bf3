"""A proxy in front of a database server: it ends unused connections, and answers for others.

It can also be cut, as a cable: nothing gets through, and nobody is told.

Some answers cannot be had from the server at hand: those of MySQL 8, of its groups and clusters, of
ProxySQL. `Answer`s stand in for them, everything else is the real server's.
"""

from __future__ import annotations

import asyncio
import re
import struct
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from loadtests.machine.ports import free_port

QUERY = 3  # COM_QUERY, the first byte of a statement
HEAD = 4  # length and number of a packet
START_S = 10.0
CUT_STEP_S = 0.05


@dataclass
class Answer:
    """An error instead of what the server would say to statements that match, so many times."""

    statement: str
    code: int
    words: str = "stands in for another server"
    times: int = 1_000_000
    given: int = 0


@dataclass
class DatabaseProxy:
    """Everything that comes to `port` goes to the server at `server_port`."""

    server_port: int
    idle_s: float = 0.0  # after which a connection is closed; 0: never
    version: str = ""  # that the server says it has; "": its own
    answers: list[Answer] = field(default_factory=list)
    words: dict[bytes, bytes] = field(default_factory=dict)  # of statements, and what they become
    port: int = field(default_factory=free_port)
    is_cut: bool = False
    asked: deque[str] = field(default_factory=lambda: deque(maxlen=100))  # the latest statements
    open: dict[asyncio.Task[None], asyncio.StreamWriter] = field(default_factory=dict)

    def accept(self, client: asyncio.StreamReader, back: asyncio.StreamWriter) -> None:
        """A connection has come; whoever stops the proxy finds it in `open`."""
        task = asyncio.get_running_loop().create_task(self.connect(client, back))
        self.open[task] = back
        task.add_done_callback(self.open.pop)

    async def connect(self, client: asyncio.StreamReader, back: asyncio.StreamWriter) -> None:
        """One connection, until either side ends it or nobody uses it."""
        try:
            await self.mended()
            server, on = await asyncio.open_connection("127.0.0.1", self.server_port)
        except ConnectionError:
            back.close()
            return
        try:
            await self.converse(client, on, server, back)
        finally:
            on.close()
            back.close()

    async def converse(
        self,
        client: asyncio.StreamReader,
        on: asyncio.StreamWriter,
        server: asyncio.StreamReader,
        back: asyncio.StreamWriter,
    ) -> None:
        """Pass on what either says, until one ends or both are silent for too long."""
        used = [asyncio.get_running_loop().time()]
        ways = [
            asyncio.create_task(self.questions(client, on, back, used)),
            asyncio.create_task(self.results(server, back, used)),
            asyncio.create_task(self.silence(used)),
        ]
        try:
            await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for way in ways:
                way.cancel()
            await asyncio.gather(*ways, return_exceptions=True)

    async def questions(
        self,
        client: asyncio.StreamReader,
        on: asyncio.StreamWriter,
        back: asyncio.StreamWriter,
        used: list[float],
    ) -> None:
        """Packet by packet to the server, but for those that are answered here."""
        while True:
            number, payload = await read_packet(client)
            await self.mended()
            used[0] = asyncio.get_running_loop().time()
            if number == 0 and payload[:1] == bytes((QUERY,)):
                for word, other in self.words.items():
                    payload = payload.replace(word, other)
                statement = payload[1:].decode("utf-8", "replace")
                self.asked.append(statement)
                answer = self.answer_to(statement)
                if answer is not None:
                    back.write(packet(1, error(answer)))
                    continue
            on.write(packet(number, payload))
            await on.drain()

    async def results(
        self, server: asyncio.StreamReader, back: asyncio.StreamWriter, used: list[float]
    ) -> None:
        """What the server says; its version may be another one."""
        number, greeting = await read_packet(server)
        if self.version:
            _, _, rest = greeting[1:].partition(b"\0")
            greeting = greeting[:1] + self.version.encode() + b"\0" + rest
        back.write(packet(number, greeting))
        while data := await server.read(1 << 16):
            await self.mended()
            used[0] = asyncio.get_running_loop().time()
            back.write(data)
            await back.drain()

    async def end(self) -> None:
        """Close all that is open."""
        ended = dict(self.open)
        for task, back in ended.items():
            task.cancel()
            back.transport.abort()
        await asyncio.gather(*ended, return_exceptions=True)
        await asyncio.sleep(0)  # only now are the sockets closed

    def hang_up(self) -> int:
        """From another thread: close all that is open now; how many connections that were."""
        tasks = list(self.open)
        if tasks:
            asyncio.run_coroutine_threadsafe(self.end(), tasks[0].get_loop()).result()
        return len(tasks)

    async def mended(self) -> None:
        """Returns when it is not cut; what has come waits, as what TCP sends again."""
        while self.is_cut:
            await asyncio.sleep(CUT_STEP_S)

    async def silence(self, used: list[float]) -> None:
        """Returns when nobody has used the connection for long enough."""
        now = asyncio.get_running_loop().time
        while not self.idle_s or now() < used[0] + self.idle_s:
            await asyncio.sleep(self.idle_s / 20 or 1.0)

    def answer_to(self, statement: str) -> Answer | None:
        """What is said instead of the server, if anything."""
        for each in self.answers:
            if each.given < each.times and re.search(each.statement, statement, re.IGNORECASE):
                each.given += 1
                return each
        return None


class Cable(DatabaseProxy):
    """To a server of any other kind: bytes pass as they come."""

    async def questions(
        self,
        client: asyncio.StreamReader,
        on: asyncio.StreamWriter,
        back: asyncio.StreamWriter,
        used: list[float],
    ) -> None:
        await self.copy(client, on, used)

    async def results(
        self, server: asyncio.StreamReader, back: asyncio.StreamWriter, used: list[float]
    ) -> None:
        await self.copy(server, back, used)

    async def copy(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, used: list[float]
    ) -> None:
        """One way, to its end."""
        while data := await source.read(1 << 16):
            await self.mended()
            used[0] = asyncio.get_running_loop().time()
            sink.write(data)
            await sink.drain()


def packet(number: int, payload: bytes) -> bytes:
    """One packet of the protocol."""
    return len(payload).to_bytes(3, "little") + bytes((number,)) + payload


async def read_packet(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    """Number and payload of the next one."""
    head = await reader.readexactly(HEAD)
    return head[3], await reader.readexactly(int.from_bytes(head[:3], "little"))


def error(answer: Answer) -> bytes:
    """The payload of an error."""
    return struct.pack("<BH6s", 0xFF, answer.code, b"#HY000") + answer.words.encode()


@contextmanager
def running(proxy: DatabaseProxy) -> Iterator[DatabaseProxy]:
    """The proxy in a thread of its own, listening from now on."""
    loop, ended = asyncio.new_event_loop(), asyncio.Event()
    listening = threading.Event()

    async def serve() -> None:
        server = await asyncio.start_server(proxy.accept, "127.0.0.1", proxy.port)
        listening.set()
        await ended.wait()
        server.close()
        await proxy.end()

    def run() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(serve())

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    listening.wait(START_S)
    try:
        yield proxy
    finally:
        loop.call_soon_threadsafe(ended.set)
        thread.join()
