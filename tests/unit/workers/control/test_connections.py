"""Tests for stream socket connections: every failure reaches the client and the log."""

from __future__ import annotations

import asyncio
import os
import resource
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.constants import TCP
from proxy.errors import SipherdError
from proxy.limits.source_keys import parse_source_key
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.flows import STREAMS_PROCESS_STATE_STOPPED, FlowTables
from tests.support.streams.loop_harness import harness
from tests.support.workers.changed_settings import with_setting
from workers.control.child_processes import ForkedProcessRunner
from workers.control.client import ServerNotResponding, send_command
from workers.control.commands.declaration import command
from workers.control.connections import (
    BufferedSocketStream,
    ReadLimitExceeded,
    ServerWithConnectionLimit,
    accept_without_fd_leak,
)
from workers.control.process import MAX_JSON_RPC_LINE_BYTES, JsonRpcServer
from workers.runtime.logs import Log
from workers.settings.value_types import Endpoint
from workers.streams.process import StreamTransportProcess
from workers.streams.worker_dispatch import WorkerDispatcher
from workers.system.stream_listeners import StreamListener
from workers.tables.runtime_dir import CONTROL_SOCKET

LIMIT = 100
LONGEST = b"x" * LIMIT + b"\n"
MAX_CONNECTIONS = 3


class EchoServer:
    """Echo server on a Unix socket, with its test clients."""

    def __init__(self, directory: Path, log: Log, name: str = "door.sock") -> None:
        self.path = str(directory / name)
        self.listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self.listener.bind(self.path)
        self.listener.listen()
        self.connections = ServerWithConnectionLimit("door", MAX_CONNECTIONS, self.echo, log)
        self.clients: list[socket.socket] = []

    async def echo(self, stream: BufferedSocketStream) -> None:
        """Echo each line; the lines "fail", "late" and "gone" raise exceptions."""
        while (line := await stream.read_until(b"\n", LIMIT)).endswith(b"\n"):
            self.connections.mark_recently_used(stream)
            if line == b"fail\n":
                raise MemoryError
            if line == b"late\n":
                raise TimeoutError
            if line == b"gone\n":
                raise BrokenPipeError
            await stream.send(line)

    def client(self) -> socket.socket:
        client = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.clients.append(client)
        client.connect(self.path)
        client.setblocking(False)
        return client

    def open(self, scenario: Callable[[], Awaitable[None]]) -> None:
        """Accept connections while `scenario` runs."""

        async def play() -> None:
            self.connections.listen(self.listener)
            async with asyncio.timeout(10.0):
                await scenario()

        asyncio.run(play())


@pytest.fixture
def echo_server(tmp_path: Path, log: Log) -> Iterator[EchoServer]:
    echo_server = EchoServer(tmp_path, log)
    yield echo_server
    for sock in (echo_server.listener, *echo_server.clients):
        sock.close()


async def send_line(client: socket.socket, line: bytes) -> bytes:
    """Send `line` and return the response, or b"" if the connection is closed."""
    loop = asyncio.get_running_loop()
    try:
        await loop.sock_sendall(client, line)
        return await loop.sock_recv(client, 1_000)
    except (BrokenPipeError, ConnectionResetError):  # closed with unread data
        return b""


def test_command_fork_closes_inherited_connections(echo_server, context):
    forks = ForkedProcessRunner(context)
    forks.servers_to_close_in_child += [
        ServerWithConnectionLimit("nobody", MAX_CONNECTIONS, echo_server.echo, None),
        echo_server.connections,
    ]

    async def scenario() -> None:
        assert await send_line(echo_server.client(), b"hello\n") == b"hello\n"
        sockets = [echo_server.listener, *(stream.connection for stream in echo_server.connections._tasks_by_stream)]
        paths = [Path(f"/proc/self/fd/{sock.fileno()}") for sock in sockets]
        assert bytes(await forks.run_in_child_process(lambda: bytes(map(Path.is_socket, paths)))) == b"\0\0"
        assert all(map(Path.is_socket, paths))

    echo_server.open(scenario)


def test_failed_fork_logs_traceback_and_returns_no_result(context, tmp_path):
    def fail(depth: int) -> bytes:
        return (lambda: fail(depth - 1))() if depth else b"%d" % (1 // depth)

    def error(event: str, **fields: str) -> None:
        (tmp_path / "log").write_text(f"{event} {fields['error']} {fields['trace']}")

    context.log = SimpleNamespace(error=error)
    with pytest.raises(ChildProcessError):
        asyncio.run(ForkedProcessRunner(context).run_in_child_process(lambda: fail(12)))
    logged = (tmp_path / "log").read_text()
    assert logged.startswith("command failed ZeroDivisionError")
    assert "1 // depth" in "".join(logged.splitlines()[-2:]), "the end of a long traceback is kept"


def test_failing_connection_handler_is_closed_and_logged(echo_server, lines):
    async def scenario() -> None:
        client, other = echo_server.client(), echo_server.client()
        assert await send_line(other, b"hello\n") == b"hello\n"
        assert await send_line(client, b"fail\n") == await send_line(echo_server.client(), b"late\n") == b""
        assert await send_line(echo_server.client(), b"gone\n") == b""
        assert await send_line(echo_server.client(), b"\n") == b"\n"
        assert await send_line(other, b"still here\n") == b"still here\n", (
            "the failed connections have released their slots"
        )

    echo_server.open(scenario)
    (line,) = lines
    assert "warning" in line
    assert "connection failed of=door reason=MemoryError()" in line


def test_connection_is_closed_and_logged_if_task_creation_fails(echo_server, lines):
    def no_memory(loop: Any, coroutine: Any, **more: Any) -> Any:
        coroutine.close()
        raise MemoryError

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        loop.set_task_factory(no_memory)
        assert await send_line(echo_server.client(), b"hello\n") == b""
        loop.set_task_factory(None)
        assert await send_line(echo_server.client(), b"hello\n") == b"hello\n"

    echo_server.open(scenario)
    assert len(lines) == 1
    assert "connection failed of=door reason=MemoryError()" in lines[0]


class LeakingListener(socket.socket):
    """Socket that accepts a connection, loses its descriptor and raises MemoryError."""

    def accept(self) -> Any:
        super().accept()[0].detach()
        raise MemoryError


def test_memory_error_in_accept_leaks_no_descriptor(echo_server):
    client = echo_server.client()
    before = os.listdir("/proc/self/fd")
    with LeakingListener(fileno=os.dup(echo_server.listener.fileno())) as listener, pytest.raises(MemoryError):
        accept_without_fd_leak(listener)
    client.setblocking(True)
    client.settimeout(10.0)
    assert len(os.listdir("/proc/self/fd")) == len(before)
    assert client.recv(1) == b""


def test_descriptor_exhaustion_pauses_accept_and_is_logged(echo_server, lines):
    async def scenario() -> None:
        client = echo_server.client()
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        free = os.dup(0)
        os.close(free)
        resource.setrlimit(resource.RLIMIT_NOFILE, (free, hard))
        try:
            for _ in range(100):
                await asyncio.sleep(0)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        echo_server.connections.listen(echo_server.listener)
        assert await send_line(client, b"hello\n") == b"hello\n"

    echo_server.open(scenario)
    (line,) = lines  # only one line, because accept was not retried immediately
    assert "connection not accepted of=door" in line
    assert "Too many open files" in line


def test_connection_limit_evicts_least_recently_used(echo_server):
    async def scenario() -> None:
        first, second = echo_server.client(), echo_server.client()
        for client in (first, second, first):
            assert await send_line(client, b"hello\n") == b"hello\n"
        for _ in range(MAX_CONNECTIONS - 1):
            assert await send_line(echo_server.client(), b"hello\n") == b"hello\n"
        assert await asyncio.get_running_loop().sock_recv(second, 1) == b""
        assert await send_line(first, b"hello\n") == b"hello\n"

    echo_server.open(scenario)


def test_connection_with_failed_authentication_is_evicted_first(echo_server):
    async def scenario() -> None:
        clients = [echo_server.client() for _ in range(MAX_CONNECTIONS)]
        for client in clients:
            assert await send_line(client, b"hello\n") == b"hello\n"
        echo_server.connections.mark_connection_to_evict_first([*echo_server.connections._tasks_by_stream][-1])
        for client in (echo_server.client(), clients[0]):
            assert await send_line(client, b"hello\n") == b"hello\n"
        assert await send_line(clients[-1], b"hello\n") == b""

    echo_server.open(scenario)


def test_all_connections_can_be_closed_without_waiting(echo_server, lines):
    async def scenario() -> None:
        clients = [echo_server.client() for _ in range(MAX_CONNECTIONS)]
        for client in clients:
            assert await send_line(client, b"hello\n") == b"hello\n"
        echo_server.connections.close_all()
        for client in clients:
            assert await asyncio.get_running_loop().sock_recv(client, 1) == b""
        left = asyncio.all_tasks() - {asyncio.current_task()}
        assert all(task.cancelling() for task in left)
        assert await send_line(echo_server.client(), b"hello\n") == b"hello\n"

    echo_server.open(scenario)
    assert lines == []


def test_finish_answers_pending_requests_and_stops_reading(echo_server):
    responses = []

    async def scenario() -> None:
        for client, times in ((echo_server.client(), 1), (echo_server.client(), 2)):
            client.sendall(b"last words\n" * times)
        await echo_server.connections.shutdown_gracefully(60.0)
        responses.extend(client.recv(100) for client in echo_server.clients)

    async def slowly(stream: BufferedSocketStream) -> None:
        while line := await stream.read_until(b"\n", LIMIT):
            for _ in range(9):
                await asyncio.sleep(0)
            await stream.send(line)

    echo_server.connections = ServerWithConnectionLimit("door", MAX_CONNECTIONS, slowly, None)
    echo_server.open(scenario)
    assert responses == [b"last words\n", b"last words\n" * 2]


def test_finish_times_out_on_client_that_does_not_read(echo_server):
    echo_server.connections = ServerWithConnectionLimit(
        "door", MAX_CONNECTIONS, lambda stream: stream.send(bytes(1 << 22)), None
    )
    echo_server.client()
    echo_server.open(lambda: echo_server.connections.shutdown_gracefully(0.0))


def test_idle_client_is_closed_and_half_closed_client_is_answered(echo_server, context, monkeypatch):
    echo_server.connections = JsonRpcServer(context).connections

    async def scenario() -> None:
        loop, client = asyncio.get_running_loop(), echo_server.client()
        client.sendall(b"no end of a line")
        client.shutdown(socket.SHUT_WR)
        assert b"Parse error" in await loop.sock_recv(client, 999)
        assert await loop.sock_recv(client, 1) == b""
        monkeypatch.setattr("workers.control.process.CONNECTION_IDLE_TIMEOUT_S", 0.0)
        assert await loop.sock_recv(echo_server.client(), 1) == b""

    echo_server.open(scenario)


def test_active_client_is_kept_unless_it_stops_reading(echo_server, context, monkeypatch):
    monkeypatch.setattr("workers.control.process.MAX_CONNECTIONS", 2)
    endpoint = JsonRpcServer(context)
    endpoint.commands._commands["much"] = command(changes=False, is_fast=True)(lambda: "x" * (1 << 20))
    echo_server.connections = endpoint.connections

    async def scenario() -> None:
        first, second = echo_server.client(), echo_server.client()
        for client in (first, second, first):
            assert await send_line(client, b"x\n")
        assert await send_line(echo_server.client(), b"x\n")
        assert await send_line(second, b"x\n") == b""
        monkeypatch.setattr("workers.control.process.CONNECTION_IDLE_TIMEOUT_S", 0.0)
        assert b"xxx" in await send_line(first, b'{"jsonrpc": "2.0", "id": 0.5, "method": "much"}\n')
        while len(echo_server.connections._tasks_by_stream) > 1:
            await asyncio.sleep(0)

    echo_server.open(scenario)


def test_pipelining_client_does_not_starve_others(echo_server, context):
    endpoint, received = JsonRpcServer(context), []
    endpoint.commands._commands["say"] = command(changes=False, is_fast=True)(
        lambda: received.append(1) or len(received)
    )
    echo_server.connections, line = (endpoint.connections, b'{"jsonrpc":"2.0","id":1,"method":"say"}\n')

    async def scenario() -> None:
        echo_server.client().sendall(line * 30)
        assert b'"result":31' not in await send_line(echo_server.client(), line)

    echo_server.open(scenario)


def test_stream_knows_its_source_and_tolerates_reset():
    async def scenario() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as reset_socket:
            with socket.create_connection(listener.getsockname(), None, ("127.0.0.2", 0)):
                stream = BufferedSocketStream(accept_without_fd_leak(listener))
                assert stream.peer_ip == "127.0.0.2"
                stream.close()
            stream = BufferedSocketStream(reset_socket)
            stream.shutdown_read()
            assert stream.peer_ip == ""

    asyncio.run(scenario())


def test_failed_callback_closes_waiting_connections(echo_server, context, lines):
    endpoint = JsonRpcServer(context)
    echo_server.connections = endpoint.connections

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(endpoint.on_callback_error)
        client = echo_server.client()
        assert b"Parse error" in await send_line(client, b"x" * MAX_JSON_RPC_LINE_BYTES + b"\n")
        assert b"too long" in await send_line(echo_server.client(), b"x" * MAX_JSON_RPC_LINE_BYTES + b"x\n")
        assert await loop.sock_recv(echo_server.clients[-1], 1) == b""
        reader, writer = os.pipe()
        command = loop.create_task(endpoint.child_process_runner.run_in_child_process(lambda: os.read(reader, 9)))
        await asyncio.sleep(0)  # the fork now exists and must hold no connection open
        loop.call_soon(lambda: 1 / 0)
        assert await loop.sock_recv(client, 1) == b""
        os.write(writer, b"done")
        assert bytes(await command) == b"done"
        os.close(reader), os.close(writer)
        assert b"Parse error" in await send_line(echo_server.client(), b"hello\n")

    echo_server.open(scenario)
    assert any("callback failed reason=" in line for line in lines)
    assert any("invalid JSON-RPC request reason=" in line for line in lines)


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (b"", "the server closed the connection before the response was complete"),
        (b'{"jsonrpc"', "the server closed the connection before the response was complete"),
        (b'{"id": 1}\n', {"id": 1}),
        (None, "no response within 0 s"),
    ],
)
def test_client_waits_for_control_socket_and_complete_response(tmp_path, log, monkeypatch, response, message):
    async def reply(stream: BufferedSocketStream) -> None:
        request = await stream.read_until(b"\n", LIMIT)
        assert request == b'{"jsonrpc": "2.0", "id": 1, "method": "ps", "params": ["x"]}\n'
        await (stream.read_until(b"\n", LIMIT) if response is None else stream.send(response))

    def starts(directory: Path) -> bool:
        return bool((directory / "soon").rename(directory / CONTROL_SOCKET))

    async def scenario() -> None:
        try:
            result = await asyncio.to_thread(send_command, tmp_path, "ps", ["x"], 60.0 * (response is not None))
        except SipherdError as error:
            result = str(error).removesuffix(".")
        assert result == message

    monkeypatch.setattr("workers.control.client.is_runtime_dir_in_use", starts)
    monkeypatch.setattr("workers.control.client.LIVENESS_CHECK_INTERVAL_S", 0.05)
    echo_server = EchoServer(tmp_path, log, CONTROL_SOCKET if response is None else "soon")
    if response == b"":
        with socket.socket(socket.AF_UNIX) as left:  # stale socket of a killed server
            left.bind(str(tmp_path / CONTROL_SOCKET))
    echo_server.connections = ServerWithConnectionLimit("door", MAX_CONNECTIONS, reply, log)
    echo_server.open(scenario)
    echo_server.listener.close()


@pytest.mark.parametrize("reads", [False, True])
def test_client_waits_for_slow_response_and_fails_on_reset(tmp_path, log, monkeypatch, reads):
    async def reply(stream: BufferedSocketStream) -> None:
        await stream.send(b"[")
        while len(checks) < 2:
            await asyncio.sleep(0.001)
        if reads:  # closing with unread data resets the connection
            await stream.read_until(b"\n", LIMIT)
            await stream.send(b"1]\n")

    async def scenario() -> None:
        with nullcontext() if reads else pytest.raises(SipherdError, match="before the response was"):
            assert await asyncio.to_thread(send_command, tmp_path, "ps", []) == [1]

    checks: list[Path] = []
    monkeypatch.setattr("workers.control.client.LIVENESS_CHECK_INTERVAL_S", 0.001)
    monkeypatch.setattr("workers.control.health.is_server_frozen", checks.append)
    echo_server = EchoServer(tmp_path, log, CONTROL_SOCKET)
    echo_server.connections = ServerWithConnectionLimit("door", MAX_CONNECTIONS, reply, log)
    with echo_server.listener:
        echo_server.open(scenario)


def test_long_request_is_sent_completely_to_a_slow_server(tmp_path, log, monkeypatch):
    monkeypatch.setattr("workers.control.client.LIVENESS_CHECK_INTERVAL_S", 0.01)

    async def reply(stream: BufferedSocketStream) -> None:
        await asyncio.sleep(0.05)
        await stream.send(b"[%d]\n" % (await stream.read_until(b"\n", MAX_JSON_RPC_LINE_BYTES)).count(b"x"))

    async def scenario() -> None:
        assert await asyncio.to_thread(send_command, tmp_path, "ps", ["x" * 900_000]) == [900_000]

    echo_server = EchoServer(tmp_path, log, CONTROL_SOCKET)
    echo_server.connections = ServerWithConnectionLimit("door", MAX_CONNECTIONS, reply, log)
    with echo_server.listener:
        echo_server.open(scenario)


def test_client_retries_when_server_has_stopped_reading(tmp_path, monkeypatch):
    pairs = [socket.socketpair() for _ in range(3)]
    for _, server_end in pairs[:2]:
        server_end.shutdown(socket.SHUT_RD)
    pairs[2][1].sendall(b"[1]\n")
    sockets = (client_end for client_end, _ in pairs)
    monkeypatch.setattr("workers.control.client._connect_once", lambda _: next(sockets))
    with pytest.raises(SipherdError, match="before the response was complete"):
        send_command(tmp_path, "ps", [], 0.0)
    assert send_command(tmp_path, "ps", []) == [1]
    for client_end, server_end in pairs:
        server_end.close()
        assert client_end.fileno() == -1


def test_a_frozen_server_is_not_waited_for(echo_server, tmp_path, monkeypatch):
    (tmp_path / CONTROL_SOCKET).symlink_to(echo_server.path)
    monkeypatch.setattr("workers.control.client.LIVENESS_CHECK_INTERVAL_S", 0.001)
    monkeypatch.setattr("workers.control.health.is_server_frozen", lambda _: True)
    with pytest.raises(ServerNotResponding, match="the server is frozen"):
        send_command(tmp_path, "ps", [], 3_600.0)


def test_full_listen_backlog_counts_as_no_response(echo_server, tmp_path):
    (tmp_path / CONTROL_SOCKET).symlink_to(echo_server.path)
    echo_server.listener.listen(0)
    echo_server.client()  # fills the backlog
    with pytest.raises(ServerNotResponding):
        send_command(tmp_path, "ps", [])


def test_read_until_stops_at_delimiter_or_end_of_stream():
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        server_end, client_end = socket.socketpair()
        stream = BufferedSocketStream(server_end)
        client_end.sendall(b"a\r\n\r")
        reading = loop.create_task(stream.read_until(b"\r\n\r\n", LIMIT))
        await asyncio.sleep(0)
        client_end.sendall(b"\n" + LONGEST[:-1])
        assert await reading == b"a\r\n\r\n"
        loop.call_soon(client_end.sendall, b"\nrest")
        assert await stream.read_until(b"\n", LIMIT) == LONGEST
        assert await stream.read_until(b"t", LIMIT) == b"rest"
        client_end.sendall(b"rest")
        client_end.shutdown(socket.SHUT_WR)
        assert await stream.read_until(b"\n", LIMIT) == b"rest"
        assert await stream.read_until(b"\n", LIMIT) == b""
        stream.close()
        stream.close()
        client_end.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("text", [b"x" * (LIMIT + 1), b"x" + LONGEST])
def test_overlong_line_is_rejected_immediately(text):
    async def scenario() -> None:
        server_end, client_end = socket.socketpair()
        stream = BufferedSocketStream(server_end)
        client_end.sendall(text)
        with pytest.raises(ReadLimitExceeded):
            await stream.read_until(b"\n", LIMIT)
        stream.close()
        client_end.close()

    asyncio.run(scenario())


def test_connections_of_banned_source_are_closed(context):
    """New connections are admitted with the settings of the last reload."""
    sources = FloodSourceTable.create(None, 64, sampling_interval_ms=1_000, max_datagrams_per_interval=5, seed=7)
    with (
        harness() as server,
        server.connect() as phone,
        socket.create_connection(("127.0.0.1", server.port), source_address=("127.0.0.2", 0)),
    ):
        server.run_iterations()
        process = StreamTransportProcess.__new__(StreamTransportProcess)
        context.tables.flood_sources = sources
        context.stream_tables = SimpleNamespace(listeners=(), flow_tables=FlowTables([server.flows]))
        process.process_context, process.loop, process.flow_table = context, server.loop, server.flows
        process.enforce_bans()
        assert len(server.loop.connections) == 2
        now_ms = int(1_000 * server.loop.now)
        sources.insert_and_ban(parse_source_key("127.0.0.1"), now_ms + 9_000, now_ms)
        server.now += 1.5
        server.run_iterations(1)
        process.enforce_bans()
        assert phone.recv(9) == b""
        assert len(server.loop.connections) == 1
        with server.connect(), server.connect(), server.connect(), server.connect(), server.connect() as new_client:
            assert len(server.loop.connections) == 5, "a few are admitted, for emergency calls"
            assert new_client.recv(9) == b""
        server.now += 9.5
        server.run_iterations(1)
        process.enforce_bans()
        assert server.loop.connection_limiter.allowance_by_banned_source == {}, "the ban has expired"
        context.tables.flood_sources = None
        for name, value in (("per_source", 3), ("origins", ("https://phone.test",))):
            context.config = with_setting(context.config, "streams", name, value)
        process.prepare_reload(context)()
        assert server.loop.connection_limiter.limits.max_connections_per_source == 3
        assert server.loop.connection_handshaker.allowed_websocket_origins == ("https://phone.test",)


def test_exiting_streams_process_invalidates_its_flows(context):
    with harness() as server:
        process = StreamTransportProcess.__new__(StreamTransportProcess)
        process.process_context, process.loop, process.flow_table = (context, server.loop, server.flows)
        process.dispatcher_to_workers = WorkerDispatcher(context)
        context.stream_tables = SimpleNamespace(flow_tables=FlowTables([server.flows]))
        process.resetter = SimpleNamespace(tick=lambda *_: None)
        context.supervisor_liveness_fd, context.stop_fd = os.eventfd(0), os.eventfd(1)
        assert (process.serve(), server.flows.owner_process_state) == (0, STREAMS_PROCESS_STATE_STOPPED)
        assert (
            process.dispatcher_to_workers.seen_worker_table_version == context.tables.worker_table.latest_command_number
        ), "it has read the current worker table"
        for fd in (context.supervisor_liveness_fd, context.stop_fd):
            os.close(fd)


def test_outgoing_connection_may_bind_tentative_ipv6_address():
    try:
        sock = socket.socket(socket.AF_INET6)
    except OSError:
        pytest.skip("no IPv6 here")
    with sock:
        StreamListener(1, TCP, Endpoint("2001:db8::7", 5060), sock).bind_outgoing_socket(sock)
        assert sock.getsockname()[0] == "2001:db8::7"
