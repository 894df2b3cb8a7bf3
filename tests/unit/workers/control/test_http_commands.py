"""Tests for control commands over HTTP: authentication and cross-origin protection."""

from __future__ import annotations

import asyncio
import base64
import re
import signal
import socket
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import h11
import pytest

from tests.support.workers.changed_settings import with_setting
from tests.support.workers.child_fixtures import is_readable
from tests.support.workers.control_client import ADDRESS, raw_http_response
from workers.control import http_endpoint
from workers.control.child_processes import ForkedProcessRunner
from workers.control.commands import CommandRegistry
from workers.control.connections import BufferedSocketStream
from workers.control.http_commands import HttpCommandEndpoint
from workers.control.metrics import MetricsEndpoint
from workers.settings.control import ControlSettings
from workers.settings.value_types import Endpoint

LOCAL = "127.0.0.1:9100"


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
    endpoint = HttpCommandEndpoint(context, ADDRESS, run, CommandRegistry(context), ForkedProcessRunner(context))
    lines = [f"{first} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    head = "\r\n".join([*lines, f"Content-Length: {len(body)}", "\r\n"])
    status, _, rest = raw_http_response(endpoint, head.encode() + body).partition(b"\r\n")  # type: ignore[arg-type]
    assert not endpoint._auth_delays_by_source, "the delay entry is removed when the delay ends"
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
    monkeypatch.setattr(http_endpoint, "AUTH_FAILURE_DELAY_S", 0.0)
    headers = {"Host": LOCAL} | ({"Authorization": authorization} if authorization else {})
    actual, body = http_request(context, first, headers, b"{}", username="noc", password="nighté")
    assert actual == status
    assert (b"ran {}" in body or b"<!doctype" in body) == (status == 200)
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
        ("POST /mi", {"Transfer-Encoding": "gzip"}, 501),
        ("GET /", {"Host": "bücher.example"}, 421),
        ("POST /", {"Host": LOCAL, "Origin": f"https://{LOCAL}"}, 409),  # behind a reverse proxy
        ("GET /mi", {}, 405),
        ("POST /mine", {}, 404),
        ("GET /?q=alice", {"Host": LOCAL}, 200),
        ("GET /", {"Host": "[::1]:9100"}, 200),
        ("HEAD /", {"Host": "localhost:9100"}, 200),
        ("GET /", {"Host": "sip.B.example"}, 200),
        ("GET /", {"Host": "node.example.net"}, 200),
        ("GET /", {"Host": "notexample.com"}, 421),
        ("GET /", {"Host": "example.com.page.example"}, 421),
        ("POST /", {"Host": LOCAL, "Origin": f"http://{LOCAL}"}, 409),  # there is no such call
        ("POST /", {"Host": LOCAL, "Origin": f"http://9{LOCAL}"}, 403),
        ("POST /", {"Host": LOCAL, "Origin": "null"}, 403),
        ("POST /", {"Host": LOCAL}, 403),
        ("POST /", {}, 403),
        ("DELETE /", {"Host": LOCAL, "Origin": f"http://{LOCAL}"}, 405),
    ],
)
def test_cross_origin_requests_are_rejected(context, monkeypatch, first, headers, status):
    monkeypatch.setattr(socket, "gethostname", lambda: "Node.Example.net")
    assert http_request(context, first, headers, b"end=1.2.3", changes=True)[0] == status
    if first == "POST /" and status == 409:
        assert http_request(context, first, headers, b"end=1.2.3")[0] == 405, "changes are disabled"


@pytest.mark.parametrize(
    ("request_", "header"),
    [
        ("GET /mi HTTP/1.1", "Allow: POST"),
        ("POST / HTTP/1.1", "Allow: GET"),
        ("GET / HTTP/1.1", 'WWW-Authenticate: Basic realm="sipherd"'),
        (f"GET / HTTP/1.1\r\nAuthorization: {basic_auth('noc:ni:ght')}", "WWW-Authenticate: Basic "),
    ],
)
def test_rejection_has_header_that_says_what_is_accepted(context, lines, monkeypatch, request_, header):
    monkeypatch.setattr(http_endpoint, "AUTH_FAILURE_DELAY_S", 0.0)
    context.config = with_setting(context.config, "control", "password", "night")
    endpoint = HttpCommandEndpoint(context, ADDRESS, None, None, None)
    assert f"\r\n{header}".encode() in raw_http_response(endpoint, f"{request_}\r\n\r\n".encode(), "192.0.2.1")
    assert all('source=192.0.2.1 user=noc reason="wrong password"' in line for line in lines)


def test_status_page_has_security_and_no_store_headers(context):
    endpoint = HttpCommandEndpoint(
        context,
        ADDRESS,
        ForkedProcessRunner(context).run_in_child_process,
        CommandRegistry(context),
        ForkedProcessRunner(context),
    )
    page = raw_http_response(endpoint, b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")  # type: ignore[arg-type]
    head = page.partition(b"\r\n\r\n")[0].decode()
    assert re.sub(r"(?<=Length: )\d+|(?<=sha256-)[^']+", "", head).splitlines() == [
        "HTTP/1.1 200 OK",
        "Content-Type: text/html; charset=utf-8",
        "Content-Length: ",
        "Connection: close",
        "Content-Security-Policy: default-src 'none'; style-src 'sha256-'; script-src 'sha256-'; "
        "connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
        "X-Frame-Options: DENY",
        "X-Content-Type-Options: nosniff",
        "Cross-Origin-Resource-Policy: same-origin",
        "Referrer-Policy: same-origin",
        "Cache-Control: no-store",
    ]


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
            endpoint = HttpCommandEndpoint(
                context, address, None, CommandRegistry(context), ForkedProcessRunner(context)
            )  # type: ignore[arg-type]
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
        endpoint, loop = (HttpCommandEndpoint(context, ADDRESS, run, None, None), asyncio.get_running_loop())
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


def test_form_post_redirects_back_and_page_failure_is_reported(context, monkeypatch):
    endpoint = HttpCommandEndpoint(context, ADDRESS, None, CommandRegistry(context), ForkedProcessRunner(context))
    post = h11.Request(method="POST", target="/", headers=[("Host", LOCAL)])
    server, client = socket.socketpair()
    with server, client:
        stream = SimpleNamespace(connection=server, peer_ip="")
        pressed = asyncio.run(endpoint.respond(post, b"q=%C3%A4+b", stream))
        assert asyncio.run(endpoint.respond(post, b"q=\xff", stream)).status == 303
    assert (pressed.status, pressed.headers) == (303, (("Location", "/?q=%C3%A4+b"),))
    assert b"<h2>Phones</h2>" in http_request(context, "GET /?phones=", {})[1]
    assert b"<title>who?</title>" in http_request(context, "GET /?q=who?", {})[1]
    assert http_request(context, "HEAD /?" + "a&" * 20, {}) == (400, b"")
    refused = http_request(context, "POST /", {"Host": "a", "Origin": "http://a"}, b"gateway=x", changes=True)
    assert refused[0] == 409
    assert refused[1] not in (b"\n", b"Conflict\n"), "the body has the command's error"
    assert http_request(context, "POST /mi", {}, b" \n")[0] == 400
    assert http_request(context, "GET /?" + "a&" * 20, {})[0] == 400, "too many form fields"
    monkeypatch.setattr("workers.control.status_page.StatusPage.render", lambda *_: 1 / 0)
    assert http_request(context, "GET /", {}) == (
        500,
        b"The status page is unavailable: the process that ran the command crashed.\n",
    )
    monkeypatch.setattr("workers.control.status_page.StatusPage.render", lambda *_: signal.pause())
    monkeypatch.setattr("workers.control.child_processes.FORKED_PROCESS_TIMEOUT_S", 0.0)
    assert http_request(context, "GET /", {}) == (500, b"The status page is unavailable: timed out.\n")


def test_failed_login_is_delayed_and_counted_even_if_evicted(context, monkeypatch):
    monkeypatch.setattr(http_endpoint, "AUTH_FAILURE_DELAY_S", 600.0)
    monkeypatch.setattr(http_endpoint, "MAX_AUTH_DELAYS_PER_SOURCE", 2)
    monkeypatch.setattr(HttpCommandEndpoint, "max_connections", 2)
    context.config = with_setting(context.config, "control", "password", "night")
    connections = HttpCommandEndpoint(context, ADDRESS, None, None, None).connections
    guess = b"POST /mi HTTP/1.1\r\nAuthorization: Basic x\r\n\r\n"

    async def play(listener: socket.socket, clients: list[socket.socket]) -> None:
        connections.listen(listener)
        for client, request in zip(clients, (b"", guess, guess, guess), strict=True):
            client.connect(listener.getsockname())
            client.sendall(request)
            for _ in range(9):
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
    ("request_", "status"),
    [
        (CHUNKED % b"8\r\n\nhost: x\r\n", b"202"),
        (CHUNKED % b"9\r\n123456789\r\n", b"413"),
        (CHUNKED % (b"5\r\n12345\r\n" * 2), b"413"),
        (CHUNKED % (b"1\r\nx\r\n" * 3), b"202"),
        (CHUNKED % (b"1\r\nx\r\n" * 4), b"413"),
        (b"\x16\x03\x01", b"400"),  # a TLS handshake, which has no line ends
    ],
)
def test_body_size_is_limited_and_notification_gets_no_content(context, monkeypatch, request_, status):
    monkeypatch.setattr(http_endpoint, "MAX_BODY_BYTES", 8)
    monkeypatch.setattr(http_endpoint, "MAX_BODY_CHUNKS", 3)
    endpoint = HttpCommandEndpoint(context, ADDRESS, lambda *_: asyncio.sleep(0, b""), None, None)
    assert raw_http_response(endpoint, request_).split()[1] == status


def test_oversized_header_is_rejected_immediately(context):
    endpoint = HttpCommandEndpoint(context, ADDRESS, None, None, None)
    assert raw_http_response(endpoint, b"GET /" + b"x" * http_endpoint.MAX_HEADER_BYTES).split()[1] == b"431"


def test_client_that_disconnects_before_request_gets_no_response(context):
    async def exchange() -> None:
        server_end, client_end = socket.socketpair()
        client_end.close()
        with server_end, pytest.raises(ConnectionResetError):
            await HttpCommandEndpoint(context, ADDRESS, None, None, None).handle_connection(
                BufferedSocketStream(server_end)
            )

    asyncio.run(exchange())


def test_client_that_does_not_read_response_times_out(context):
    endpoint = HttpCommandEndpoint(context, ADDRESS, lambda *_: asyncio.sleep(0, bytes(1 << 22)), None, None)
    endpoint.response_timeout_s = 0.0
    with pytest.raises(TimeoutError):
        raw_http_response(endpoint, CHUNKED % b"1\r\nx\r\n")


@pytest.mark.parametrize("rest", [b"", b"Content-Length: 9\r\n\r\n{", b"Transfer-Encoding: chunked\r\n\r\n9\r\n{"])
def test_stalled_request_gets_408(context, monkeypatch, rest):
    monkeypatch.setattr(http_endpoint, "REQUEST_READ_TIMEOUT_S", 0.01)
    endpoint = HttpCommandEndpoint(context, ADDRESS, None, None, None)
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
    endpoint: Any = HttpCommandEndpoint(context, ADDRESS, run, CommandRegistry(context), ForkedProcessRunner(context))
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
