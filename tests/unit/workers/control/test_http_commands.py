"""Tests for control commands over HTTP: authentication and cross-origin protection."""

from __future__ import annotations

import asyncio
import base64
import re
import socket
import ssl
from contextlib import ExitStack
from typing import Any
from unittest.mock import Mock

import pytest

from tests.support.streams.pki import certificate
from tests.support.workers.changed_settings import with_setting
from tests.support.workers.child_fixtures import is_readable
from tests.support.workers.control_client import ADDRESS, raw_http_response
from tests.support.workers.echo_console import use_echo_console
from workers.control.child_processes import ForkedProcessRunner
from workers.control.commands import CommandRegistry, commands_by_topic
from workers.control.commands.declaration import get_declaration
from workers.control.connections import BufferedSocketStream
from workers.control.metrics import MetricsEndpoint
from workers.control.web import authentication, incoming
from workers.control.web import endpoint as http_endpoint
from workers.control.web.exchange import MAX_BODY_BYTES, MAX_HEADER_BYTES
from workers.control.web.management import ManagementEndpoint
from workers.settings.control import ControlSettings
from workers.settings.value_types import Endpoint

LOCAL = "127.0.0.1:9100"


@pytest.fixture(autouse=True)
def _echo_console(monkeypatch):
    use_echo_console(monkeypatch)


def make_endpoint(context: Any, run: Any = None, address: Endpoint = ADDRESS) -> ManagementEndpoint:
    return ManagementEndpoint(context, address, run, CommandRegistry(context), ForkedProcessRunner(context))


def basic_auth(credentials: str) -> str:
    return "Basic " + base64.b64encode(credentials.encode()).decode()


def http_request(
    context: Any, first: str, headers: dict[str, str], body: bytes = b"", **settings: Any
) -> tuple[int, bytes]:
    """Send a request and return the response status and body; commands are only echoed."""

    async def run(line: bytes, _operator) -> bytes:
        return b"ran " + line

    control = ControlSettings.model_validate(settings)
    context.config = context.config.model_copy(update={"control": control})
    endpoint = make_endpoint(context, run)
    lines = [f"{first} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    head = "\r\n".join([*lines, f"Content-Length: {len(body)}", "\r\n"])
    status, _, rest = raw_http_response(endpoint, head.encode() + body).partition(b"\r\n")
    assert not endpoint._authenticator._delays_by_client, "the delay entry is removed when the delay ends"
    return int(status.split()[1]), rest.partition(b"\r\n\r\n")[2]


@pytest.mark.parametrize(
    ("authorization", "status"),
    [
        (None, 401),
        (basic_auth("noc:nighté"), 200),
        (basic_auth("noc:nigh"), 401),
        (basic_auth("sipherd:nighté"), 401),
        (basic_auth("noc:"), 401),
        (basic_auth("noc:nighté").lower(), 401),
    ],
)
@pytest.mark.parametrize("first", ["POST /mi", "GET /"])
def test_commands_require_correct_password(context, monkeypatch, lines, first, authorization, status):
    monkeypatch.setattr(authentication, "AUTH_FAILURE_DELAY_S", 0.0)
    headers = {"Host": LOCAL} | ({"Authorization": authorization} if authorization else {})
    actual, body = http_request(context, first, headers, b"{}", username="noc", password="nighté")
    assert actual == (303 if (first, authorization) == ("GET /", None) else status)
    assert (b"ran {}" in body or b'"operator"' in body) == (status == 200)
    assert len(lines) == (status == 401 and authorization is not None)
    assert not any("nigh" in line for line in lines), "the password is not logged"


@pytest.mark.parametrize(
    ("first", "headers", "status"),
    [
        ("POST /mi", {}, 200),
        ("POST /mi/", {}, 200),
        ("POST /mi", {"Origin": f"http://{LOCAL}"}, 403),
        ("POST /mi", {"Origin": "null"}, 403),
        ("POST /mi", {"Origin": "https://page.example"}, 403),
        ("POST /mi", {"Transfer-Encoding": "gzip"}, 400),
        ("GET /", {"Host": "bücher.example"}, 421),
        ("GET /mi", {}, 405),
        ("POST /mine", {}, 403),
        ("GET /api/v1/users", {}, 404),
        ("GET /?q=alice", {"Host": LOCAL}, 200),
        ("GET /", {"Host": "[::1]:9100"}, 200),
        ("HEAD /", {"Host": "localhost:9100"}, 200),
        ("GET /", {"Host": "sip.B.example"}, 200),
        ("GET /", {"Host": "node.example.net"}, 200),
        ("GET /", {"Host": "notexample.com"}, 421),
        ("GET /", {"Host": "example.com.page.example"}, 421),
        ("DELETE /", {"Host": LOCAL, "Origin": f"http://{LOCAL}"}, 405),
    ],
)
def test_cross_origin_requests_are_rejected(context, monkeypatch, first, headers, status):
    monkeypatch.setattr(socket, "gethostname", lambda: "Node.Example.net")
    assert http_request(context, first, headers, b"end=1.2.3")[0] == status


@pytest.mark.parametrize(
    ("request_", "header"),
    [
        ("GET /mi HTTP/1.1", "Allow: POST"),
        ("PUT / HTTP/1.1", "Allow: GET, HEAD, POST"),
        ("POST /mi HTTP/1.1", 'WWW-Authenticate: Basic realm="sipherd"'),
        (f"GET / HTTP/1.1\r\nAuthorization: {basic_auth('noc:ni:ght')}", "WWW-Authenticate: Basic "),
    ],
)
def test_rejection_has_header_that_says_what_is_accepted(context, lines, monkeypatch, request_, header):
    monkeypatch.setattr(authentication, "AUTH_FAILURE_DELAY_S", 0.0)
    context.config = with_setting(context.config, "control", "password", "night")
    endpoint = make_endpoint(context)
    assert f"\r\n{header}".encode() in raw_http_response(endpoint, f"{request_}\r\n\r\n".encode(), "192.0.2.1")
    assert all('source=192.0.2.1 user=noc reason="wrong password"' in line for line in lines)


def test_listen_address_and_listen_failure_are_logged_once(context, lines, monkeypatch):
    for pause in ("BIND_RETRY_DELAY_S", "ACCEPT_RETRY_DELAY_S"):
        monkeypatch.setattr(http_endpoint, pause, 0.0)

    create_server = socket.create_server

    async def next_log_line() -> str:
        for _ in range(5):
            await asyncio.sleep(0)
        return lines.pop()

    async def play() -> None:
        with socket.create_server(("127.0.0.1", 0)) as occupying_socket:
            address = Endpoint(*occupying_socket.getsockname())
            endpoint = make_endpoint(context, address=address)
            task = asyncio.create_task(endpoint.serve())
            assert (
                f'management interface cannot listen address={address} reason="Address already' in await next_log_line()
            )
            monkeypatch.setattr(socket, "create_server", Mock(side_effect=MemoryError))
            assert "reason=MemoryError()" in await next_log_line(), "a different reason is logged again"
            monkeypatch.setattr(socket, "create_server", create_server)
        assert f"management interface listening address={address}" in await next_log_line()
        monkeypatch.setattr(http_endpoint, "BIND_RETRY_DELAY_S", 600.0)
        await asyncio.sleep(0)
        loop, listener = asyncio.get_running_loop(), endpoint.connections._listener
        for _ in range(2):  # as when accept() fails
            assert loop.remove_reader(listener)
            for _ in range(3):
                await asyncio.sleep(0)
        task.cancel()
        await endpoint.connections.shutdown_gracefully(0.0)
        socket.create_server((address.host, address.port)).close()  # the port must be free again

    asyncio.run(play())
    assert lines == []


def test_body_is_requested_with_100_continue_and_may_be_fragmented(context):
    async def run(line: bytes, _operator) -> bytes:
        return b"ran " + line

    async def exchange() -> bytes:
        endpoint, loop = (make_endpoint(context, run), asyncio.get_running_loop())
        server_end, client_end = socket.socketpair()
        with server_end, client_end:
            client_end.setblocking(False)
            talking = asyncio.create_task(endpoint.handle_connection(BufferedSocketStream(server_end)))
            client_end.sendall(b"POST /mi HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n")
            going_on = await asyncio.wait_for(loop.sock_recv(client_end, 999), 20)
            assert going_on.startswith(b"HTTP/1.1 100 ")
            for piece in (b"{", b"}"):
                client_end.sendall(piece)
                while is_readable(server_end):
                    await asyncio.sleep(0)
            await talking
            return client_end.recv(999)

    response = asyncio.run(exchange())
    assert re.fullmatch(rb"(?s)HTTP/1.1 200 OK\r\nContent-Type: application/json.*ran {}", response)


def test_blank_command_is_rejected(context):
    assert http_request(context, "POST /mi", {}, b" \n")[0] == 400


def test_commands_for_support_staff_change_one_customer():
    commands = {name: method for group in commands_by_topic().values() for name, method in group.items()}
    permitted = {name for name, method in commands.items() if get_declaration(method).is_for_support}
    assert permitted == {
        "b2b_terminate_call",
        "dlg_end_dlg",
        "history_erase",
        "spending_reset",
        "ul_rm",
        "ul_rm_contact",
    }


@pytest.mark.parametrize("access", ["read-only", "support", "full"])
def test_account_with_a_tenant_gets_no_commands(context, access):
    accounts = [{"name": "acme", "password": "pw", "access": access, "tenant": "acme.example"}]
    headers = {"Authorization": basic_auth("acme:pw")}
    assert http_request(context, "POST /mi", headers, b"{}", accounts=accounts)[0] == 403


def test_bug_gets_500_and_its_message_is_not_logged(context, lines):
    async def run(line: bytes, _operator) -> bytes:
        raise KeyError(line)

    request = b"POST /mi HTTP/1.1\r\nContent-Length: 6\r\n\r\nhidden"
    assert raw_http_response(make_endpoint(context, run), request).startswith(b"HTTP/1.1 500 ")
    assert ["error=KeyError" in line and "hidden" not in line for line in lines] == [True]


def test_failed_login_is_delayed_and_counted_even_if_evicted(context, monkeypatch):
    monkeypatch.setattr(authentication, "AUTH_FAILURE_DELAY_S", 600.0)
    monkeypatch.setattr(authentication, "MAX_AUTH_DELAYS_PER_SOURCE", 2)
    monkeypatch.setattr(ManagementEndpoint, "max_connections", 2)
    context.config = with_setting(context.config, "control", "password", "night")
    connections = make_endpoint(context).connections
    guess = b"POST /mi HTTP/1.1\r\nAuthorization: Basic x\r\n\r\n"

    async def play(listener: socket.socket, clients: list[socket.socket]) -> None:
        connections.listen(listener)
        for client, request in zip(clients, (b"", guess, guess, guess), strict=True):
            client.connect(listener.getsockname())
            client.sendall(request)
            for _ in range(30):
                await asyncio.sleep(0)
        assert not is_readable(clients[0]), "an innocent client keeps its connection"
        assert [client.recv(12, socket.MSG_DONTWAIT) for client in clients[1:]] == [*(b"", b""), b"HTTP/1.1 429"]

    with ExitStack() as stack:
        listener, *clients = (stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(5))
        listener.bind(str(context.config.node.runtime_dir / "door"))
        listener.listen()
        asyncio.run(play(listener, clients))


CHUNKED = b"POST /mi HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n%b0\r\n\r\n"


@pytest.mark.parametrize(
    ("sizes", "status"),
    [([MAX_BODY_BYTES], b"202"), ([MAX_BODY_BYTES + 1], b"413"), ([MAX_BODY_BYTES, 1], b"413"), ([1] * 3, b"202")],
)
def test_body_size_is_limited_and_notification_gets_no_content(context, sizes, status):
    request = CHUNKED % b"".join(b"%x\r\n%b\r\n" % (size, b"x" * size) for size in sizes)
    assert raw_http_response(make_endpoint(context, lambda *_: asyncio.sleep(0, b"")), request).split()[1] == status


@pytest.mark.parametrize(
    "request_",
    [b"\x16\x03\x01", CHUNKED % b"x\r\n", "GET /ä HTTP/1.1\r\n\r\n".encode(), b"GET http://[ HTTP/1.1\r\n\r\n"],
)
def test_malformed_request_gets_400_and_is_not_logged(context, lines, capfd, request_):
    assert raw_http_response(make_endpoint(context), request_).split()[1] == b"400"
    assert (lines, capfd.readouterr().err) == ([], "")


def test_only_the_first_of_pipelined_requests_runs(context):
    async def run(line: bytes, _operator) -> bytes:
        commands.append(line)
        return b""

    commands: list[bytes] = []
    requests = b"".join(b"POST /mi HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n%d" % each for each in (1, 2))
    response = raw_http_response(make_endpoint(context, run), requests)
    assert (response.count(b"HTTP/1.1"), b"Connection: close" in response, commands) == (1, True, [b"1"])


def test_fork_does_not_keep_a_connection_open(context):
    async def play() -> bytes:
        endpoint = make_endpoint(context, address=Endpoint("127.0.0.1", 0))
        endpoint.listen()
        reader, writer = await asyncio.open_connection("127.0.0.1", endpoint.address.port)
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        response = await asyncio.wait_for(reader.read(), 60)  # the fork that has served it stays for minutes
        writer.close()
        await endpoint.connections.shutdown_gracefully(0.0)
        socket.create_server(("127.0.0.1", endpoint.address.port)).close()
        return response

    assert asyncio.run(play()).startswith(b"HTTP/1.1 200 ")


def test_https_request_in_progress_is_served_at_shutdown(context, tmp_path):
    async def run(_line: bytes, _operator) -> bytes:
        shutdowns.append(asyncio.create_task(endpoint.connections.shutdown_gracefully(60.0)))
        await asyncio.sleep(0.05)
        return b"done"

    async def play() -> bytes:
        endpoint.listen()
        trust = ssl.create_default_context(cafile=files[0])
        address = "127.0.0.1", endpoint.address.port
        reader, writer = await asyncio.open_connection(*address, ssl=trust, server_hostname="localhost")
        writer.write(CHUNKED % b"1\r\nx\r\n")
        response = await reader.read()
        writer.close()
        await shutdowns[0]
        return response

    files, shutdowns = certificate(tmp_path, "localhost"), []
    control = ControlSettings.model_validate({"certificate": str(files[0]), "key": str(files[1])})
    context.config = context.config.model_copy(update={"control": control})
    endpoint = make_endpoint(context, run, Endpoint("127.0.0.1", 0))
    assert asyncio.run(play()).endswith(b"done")


def test_oversized_header_is_rejected_immediately(context):
    endpoint = make_endpoint(context)
    assert raw_http_response(endpoint, b"GET /" + b"x" * MAX_HEADER_BYTES).split()[1] == b"431"


def test_client_that_disconnects_before_request_frees_its_connection_at_once(context, monkeypatch):
    async def exchange() -> None:
        server_end, client_end = socket.socketpair()
        client_end.close()
        with server_end:
            await asyncio.wait_for(make_endpoint(context).handle_connection(BufferedSocketStream(server_end)), 60)

    monkeypatch.setattr(incoming, "REQUEST_READ_TIMEOUT_S", 600.0)
    asyncio.run(exchange())


def test_client_that_does_not_read_response_times_out(context):
    async def exchange() -> None:
        server_end, client_end = socket.socketpair()
        client_end.sendall(CHUNKED % b"1\r\nx\r\n")
        with server_end, client_end, pytest.raises(TimeoutError):
            await endpoint.handle_connection(BufferedSocketStream(server_end))

    endpoint = make_endpoint(context, lambda *_: asyncio.sleep(0, bytes(1 << 22)))
    endpoint.response_timeout_s = 0.01
    asyncio.run(exchange())


@pytest.mark.parametrize("rest", [b"", b"Content-Length: 9\r\n\r\n{", b"Transfer-Encoding: chunked\r\n\r\n9\r\n{"])
def test_stalled_request_gets_408(context, monkeypatch, rest):
    monkeypatch.setattr(incoming, "REQUEST_READ_TIMEOUT_S", 0.01)
    monkeypatch.setattr("workers.control.web.connection._DISCARD_BODY_TIMEOUT_S", 0.0)
    endpoint = make_endpoint(context)
    assert raw_http_response(endpoint, b"POST /mi HTTP/1.1\r\n" + rest).startswith(b"HTTP/1.1 408")


def test_further_host_names_can_be_allowed(context):
    assert http_request(context, "GET /", {"Host": "sip.voip.svc"}, host_names=["voip.svc"])[0] == 200


@pytest.mark.parametrize(("source", "expected"), [("10.0.0.9", [True]), ("10.0.1.9", [])])
def test_proxy_header_counts_only_from_listed_load_balancers(context, source, expected):
    async def run(_line, operator):
        senders.append("198.51.100.7" in repr(operator))
        return b""

    senders: list[bool] = []
    control = ControlSettings.model_validate({"proxies": ["10.0.0.0/24"]})
    context.config = context.config.model_copy(update={"control": control})
    endpoint: Any = make_endpoint(context, run)
    request = b"PROXY TCP4 198.51.100.7 10.0.0.1 4000 80\r\nPOST /mi HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}"
    raw_http_response(endpoint, request, source)
    assert senders == expected


@pytest.mark.parametrize("header", [b"", b"PROXY TCP4 198.51.100.7 10.0.0.1 4000 80\r\n"])
@pytest.mark.parametrize("source", ["10.0.0.9", "10.0.1.9"])
def test_metrics_port_takes_an_optional_proxy_header_from_listed_load_balancers(context, header, source):
    control = ControlSettings.model_validate({"proxies": ["10.0.0.0/24"]})
    context.config = context.config.model_copy(update={"control": control})
    endpoint = MetricsEndpoint(context, ADDRESS, ForkedProcessRunner(context))
    response = raw_http_response(endpoint, header + b"GET /other HTTP/1.1\r\nHost: x\r\n\r\n", source)
    assert response[9:12] == (b"400" if header and source == "10.0.1.9" else b"404")
