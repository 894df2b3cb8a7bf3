"""HTTP lookups from a policy, made by the separate lookups process."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from proxy.limits.bounds import MAX_BANNED_ADDRESSES
from tests.process.sip_phone import options
from tests.support.servers.process_harness import SETTINGS, SOURCES, wait_for
from tests.support.streams.pki import certificate

pytestmark = pytest.mark.compiled

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    user = request.uri.user
    url = f"http://127.0.0.1:WEB/{user}"
    if user == "told":
        answer = await request.http_post(url, b'{"a": 1}', timeout=10)
    elif user == "nowhere":
        answer = await request.http_get("http://127.0.0.1:1/", timeout=10)
    elif user == "nonsense":
        answer = await request.http_get("http://[::1/", timeout=10)
    else:
        answer = await request.http_get(url, timeout=0.5 if user == "slow" else 10)
    name = answer.json({}).get("name", "")
    request.reply(200, f"{answer.status} {answer.failure or name}")
"""


class Web(BaseHTTPRequestHandler):
    """An HTTP handler whose response depends on the path."""

    hold = threading.Event()

    def do_GET(self) -> None:
        if self.path == "/slow":
            self.hold.wait()
        if self.path == "/moved":
            self.send_response(302)
            self.send_header("Location", "/moved")
            self.end_headers()
            return
        if self.path == "/bans":
            addresses = [f"198.18.{100 + n // 128}.{100 + n % 128}" for n in range(MAX_BANNED_ADDRESSES)]
            self.respond(200, json.dumps(addresses).encode())
            return
        if self.path == "/headers":
            self.respond(200, " ".join(self.headers.get_all("Authorization") + self.headers.get_all("Accept")).encode())
            return
        body = b'{"name": "Alice"}' if self.path == "/alice" else b"x" * 600_000
        self.respond(404 if self.path == "/nobody" else 200, body[: 3 if "no" in self.path else None])

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        kind = self.headers["Content-Type"].encode()
        self.respond(201, b'{"name": "%s %d"}' % (kind, len(body)))

    def respond(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def web() -> Iterator[int]:
    with web_server() as port:
        yield port


@contextmanager
def web_server(tls: ssl.SSLContext | None = None) -> Iterator[int]:
    Web.hold.clear()
    server = ThreadingHTTPServer(("127.0.0.1", 0), Web)
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    server.handle_error = lambda *_: None  # type: ignore[method-assign]
    thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    yield server.server_port
    Web.hold.set()
    server.shutdown()
    thread.join()
    server.server_close()


def send_request(client: socket.socket, user: str, call_id: str) -> str:
    client.send(options(user, call_id, client.getsockname()[1]))
    first = client.recv(4_096).split(b"\r\n")[0]
    return first.decode().removeprefix("SIP/2.0 200 ")


def test_policy_http_requests_return_results_and_failures(make_server, web):
    settings = SETTINGS + "[lookups]\nenabled = true\n"
    server = make_server(settings, "sip", POLICY.replace("WEB", str(web))).start()
    with server.client() as client:
        assert send_request(client, "alice", "1") == "200 Alice"
        assert send_request(client, "told", "2") == "201 application/json 8"
        assert send_request(client, "nobody", "3") == "404 "
        assert send_request(client, "large", "4") == "0 the answer is too large"
        assert send_request(client, "nowhere", "5") == "0 no connection"
        assert send_request(client, "moved", "6") == "302 "
        assert send_request(client, "nonsense", "6a") == "0 no connection"
        assert send_request(client, "slow", "7") == "0 no answer in time"
        pid = server.children()["lookups"]
        os.kill(pid, signal.SIGKILL)
        wait_for(lambda: server.children().get("lookups", pid) != pid)
        results = [send_request(client, "alice", f"after{n}") for n in range(3)]
        assert results[-1] == "200 Alice"
    statistics = server.ctl("get_statistics", "lookups", "lookup_failures")
    assert statistics["sipherd:lookups"] == 11
    assert statistics["sipherd:lookup_failures"] >= 4
    assert server.stop() == 0


def test_http_request_fails_if_lookups_are_disabled(make_server):
    policy = re.sub(r"request\.(http_\w+)", r'getattr(request, "\1")', POLICY)  # a start rejects what the lint can see
    server = make_server(SETTINGS, "sip", policy).start()
    with server.client() as client:
        assert send_request(client, "nowhere", "1") == "0 [lookups] enabled is false"


HTTPS_POLICY = """
import sipherd

@sipherd.on_request("OPTIONS")
async def ask(request):
    result = await request.http_get("https://a:b@localhost:WEB/headers", 20, headers={"authorization": "Bearer x"})
    assert result.ok or result.is_unreachable
    request.reply(200, result.failure or result.body.decode(), {"Warning": result.failure})
"""


def test_bearer_token_and_private_ca(make_server, tmp_path):
    authority, key = certificate(tmp_path, "localhost")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(authority, key)
    with web_server(tls) as port:
        policy = HTTPS_POLICY.replace("WEB", str(port))
        server = make_server(SETTINGS + "[lookups]\nenabled = true\n", "sip", policy).start()
        with server.client() as client:
            assert send_request(client, "a", "1") == "the server's certificate is not trusted: self-signed certificate"
            settings = server.config_path.read_text()
            server.config_path.write_text(settings.replace("[lookups]", f'[lookups]\nserver_ca = "{authority}"'))
            server.signal(signal.SIGHUP)
            call_ids = map(str, range(2, 10_000))
            wait_for(lambda: send_request(client, "a", next(call_ids)) == "Bearer x */*")


def test_ban_list_of_the_manual_fills_the_flood_guard(make_server, web):
    job = re.search(r"@sipherd.every\(300\).*?\n\n\n", (SOURCES / "docs/policy.md").read_text(), re.S)[0]
    job = job.replace('192.0.2.80/bans"', f'127.0.0.1:{web}/bans", 30')
    policy = f"import ipaddress, sipherd\n{job}    server.log('all banned', 'warning', count=len(entries))\n"
    settings = re.sub(r"inbox_bytes.*", "", SETTINGS)
    server = make_server(settings + "[lookups]\nenabled = true\n[flood]\nenabled = true\n", "sip", policy).start()
    wait_for(lambda: f"count={MAX_BANNED_ADDRESSES}" in server.log or " error " in server.log, 100)
    assert " error " not in server.log
    assert "skipped" not in server.log
