"""A fault-injecting TCP proxy in front of a database server.

It can close idle connections, and it can simulate a cut cable by silently holding back all traffic.

An `InjectedSqlError` injects an error that the local server cannot produce, such as those of MySQL
8, its group replication and clusters, or ProxySQL. All other traffic reaches the real server.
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

from loadtests.machine.ports import find_free_port

_COM_QUERY = 3  # _COM_QUERY, the first byte of a statement
_MYSQL_HEADER_BYTES = 4  # packet header: length and sequence number
START_TIMEOUT_S = 10.0
_LINK_DOWN_POLL_INTERVAL_S = 0.05


@dataclass
class InjectedSqlError:
    """A MySQL error returned for statements that match a pattern, up to `max_injections` times."""

    statement_pattern: str
    code: int
    message: str = "injected error"
    max_injections: int = 1_000_000
    injection_count: int = 0


@dataclass
class DatabaseProxy:
    """A MySQL protocol proxy that forwards connections on `port` to `server_port`."""

    server_port: int
    idle_timeout_s: float = 0.0  # idle timeout of a connection; 0 disables it
    reported_server_version: str = ""  # server version to report; "" keeps the real one
    injected_errors: list[InjectedSqlError] = field(default_factory=list)
    # text substitutions in statements
    statement_substitutions: dict[bytes, bytes] = field(default_factory=dict)
    port: int = field(default_factory=find_free_port)
    is_link_down: bool = False
    # the latest statements
    recent_statements: deque[str] = field(default_factory=lambda: deque(maxlen=100))
    open_connections: dict[asyncio.Task[None], asyncio.StreamWriter] = field(default_factory=dict)

    def accept(self, client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        """Start a task for a new connection and record it in `open_connections` for shutdown."""
        task = asyncio.get_running_loop().create_task(self._proxy_connection(client_reader, client_writer))
        self.open_connections[task] = client_writer
        task.add_done_callback(self.open_connections.pop)

    async def _proxy_connection(self, client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        """Proxy one connection until either side closes it or it times out."""
        try:
            await self._wait_while_link_down()
            server, server_writer = await asyncio.open_connection("127.0.0.1", self.server_port)
        except ConnectionError:
            client_writer.close()
            return
        try:
            await self._forward_both_ways(client_reader, server_writer, server, client_writer)
        finally:
            server_writer.close()
            client_writer.close()

    async def _forward_both_ways(
        self,
        client: asyncio.StreamReader,
        server_writer: asyncio.StreamWriter,
        server: asyncio.StreamReader,
        client_writer: asyncio.StreamWriter,
    ) -> None:
        """Forward data in both directions until one side closes or the idle timeout expires."""
        last_used_at = [asyncio.get_running_loop().time()]
        directions = [
            asyncio.create_task(self.forward_queries(client, server_writer, client_writer, last_used_at)),
            asyncio.create_task(self.copy_server_to_client(server, client_writer, last_used_at)),
            asyncio.create_task(self._wait_for_idle_timeout(last_used_at)),
        ]
        try:
            await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in directions:
                task.cancel()
            await asyncio.gather(*directions, return_exceptions=True)

    async def forward_queries(
        self,
        client: asyncio.StreamReader,
        server_writer: asyncio.StreamWriter,
        client_writer: asyncio.StreamWriter,
        last_used_at: list[float],
    ) -> None:
        """Forward client packets to the server, except statements that get an injected error. The
        time of the latest packet is stored in `last_used_at[0]`, for the idle timeout.
        """
        while True:
            sequence, payload = await _read_mysql_packet(client)
            await self._wait_while_link_down()
            last_used_at[0] = asyncio.get_running_loop().time()
            if sequence == 0 and payload[:1] == bytes((_COM_QUERY,)):
                for old_text, new_text in self.statement_substitutions.items():
                    payload = payload.replace(old_text, new_text)
                statement = payload[1:].decode("utf-8", "replace")
                self.recent_statements.append(statement)
                error = self._find_injected_error(statement)
                if error is not None:
                    client_writer.write(_build_mysql_packet(1, _build_mysql_error_payload(error)))
                    continue
            server_writer.write(_build_mysql_packet(sequence, payload))
            await server_writer.drain()

    async def copy_server_to_client(
        self, server: asyncio.StreamReader, client_writer: asyncio.StreamWriter, last_used_at: list[float]
    ) -> None:
        """Forward the database server's data to the client.

        If `reported_server_version` is set, it replaces the version in the MySQL greeting. The time
        of the latest data is stored in `last_used_at[0]`, for the idle timeout.
        """
        sequence, greeting = await _read_mysql_packet(server)
        if self.reported_server_version:
            _, _, rest = greeting[1:].partition(b"\0")
            greeting = greeting[:1] + self.reported_server_version.encode() + b"\0" + rest
        client_writer.write(_build_mysql_packet(sequence, greeting))
        while data := await server.read(1 << 16):
            await self._wait_while_link_down()
            last_used_at[0] = asyncio.get_running_loop().time()
            client_writer.write(data)
            await client_writer.drain()

    async def close_connections(self) -> None:
        """Close all open connections."""
        connections = dict(self.open_connections)
        for task, client_writer in connections.items():
            task.cancel()
            client_writer.transport.abort()
        await asyncio.gather(*connections, return_exceptions=True)
        await asyncio.sleep(0)  # only now are the sockets closed

    def drop_connections(self) -> int:
        """Close all open connections from another thread and return their number."""
        tasks = list(self.open_connections)
        if tasks:
            asyncio.run_coroutine_threadsafe(self.close_connections(), tasks[0].get_loop()).result()
        return len(tasks)

    async def _wait_while_link_down(self) -> None:
        """Wait while the link is cut. Data is delayed, not lost, as with TCP retransmission."""
        while self.is_link_down:
            await asyncio.sleep(_LINK_DOWN_POLL_INTERVAL_S)

    async def _wait_for_idle_timeout(self, last_used_at: list[float]) -> None:
        """Return once the connection has been idle for `idle_timeout_s`."""
        now = asyncio.get_running_loop().time
        while not self.idle_timeout_s or now() < last_used_at[0] + self.idle_timeout_s:
            await asyncio.sleep(self.idle_timeout_s / 20 or 1.0)

    def _find_injected_error(self, statement: str) -> InjectedSqlError | None:
        """Return the error to inject for a statement, or None to forward the statement."""
        for injected_error in self.injected_errors:
            if injected_error.injection_count < injected_error.max_injections and re.search(
                injected_error.statement_pattern, statement, re.IGNORECASE
            ):
                injected_error.injection_count += 1
                return injected_error
        return None


class RawTcpProxy(DatabaseProxy):
    """A proxy for any other database protocol, which forwards bytes unchanged."""

    async def forward_queries(
        self,
        client: asyncio.StreamReader,
        server_writer: asyncio.StreamWriter,
        client_writer: asyncio.StreamWriter,
        last_used_at: list[float],
    ) -> None:
        await self.copy_until_eof(client, server_writer, last_used_at)

    async def copy_server_to_client(
        self, server: asyncio.StreamReader, client_writer: asyncio.StreamWriter, last_used_at: list[float]
    ) -> None:
        await self.copy_until_eof(server, client_writer, last_used_at)

    async def copy_until_eof(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, last_used_at: list[float]
    ) -> None:
        """Copy data from `source` to `sink` until EOF. The time of the latest data is stored in
        `last_used_at[0]`, for the idle timeout.
        """
        while data := await source.read(1 << 16):
            await self._wait_while_link_down()
            last_used_at[0] = asyncio.get_running_loop().time()
            sink.write(data)
            await sink.drain()


def _build_mysql_packet(sequence_number: int, payload: bytes) -> bytes:
    """Build a MySQL protocol packet."""
    return len(payload).to_bytes(3, "little") + bytes((sequence_number,)) + payload


async def _read_mysql_packet(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    """Read the next MySQL packet and return its sequence number and payload."""
    header = await reader.readexactly(_MYSQL_HEADER_BYTES)
    return header[3], await reader.readexactly(int.from_bytes(header[:3], "little"))


def _build_mysql_error_payload(error: InjectedSqlError) -> bytes:
    """Build the payload of a MySQL error packet."""
    return struct.pack("<BH6s", 0xFF, error.code, b"#HY000") + error.message.encode()


@contextmanager
def run_proxy_in_thread(proxy: DatabaseProxy) -> Iterator[DatabaseProxy]:
    """Run the proxy in its own thread for the duration of the context."""
    loop, stop_event = asyncio.new_event_loop(), asyncio.Event()
    listening = threading.Event()

    async def serve() -> None:
        server = await asyncio.start_server(proxy.accept, "127.0.0.1", proxy.port)
        listening.set()
        await stop_event.wait()
        server.close()
        await proxy.close_connections()

    def run() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(serve())

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    listening.wait(START_TIMEOUT_S)
    try:
        yield proxy
    finally:
        loop.call_soon_threadsafe(stop_event.set)
        thread.join()
