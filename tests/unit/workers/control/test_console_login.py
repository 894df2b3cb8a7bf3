"""Logins, sessions, CSRF, password guessing and uploads, in front of a console that echoes its requests."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import time
from collections.abc import Iterator
from http.cookies import SimpleCookie
from typing import Any, NamedTuple
from urllib.parse import urlencode, urlsplit

import orjson
import pytest

from proxy.errors import SipherdError
from tests.support.workers.control_client import ADDRESS, OPERATOR, exchange_http
from tests.support.workers.echo_console import use_echo_console
from workers.control.child_processes import ForkedProcessRunner
from workers.control.commands import CommandRegistry
from workers.control.operators import Operator
from workers.control.process import JsonRpcServer
from workers.control.process_pool import PoolLimits
from workers.control.web import authentication, console_endpoint, request_runner, sessions, throttle
from workers.control.web.exchange import MAX_BODY_BYTES, MAX_UPLOAD_BYTES
from workers.control.web.management import ManagementEndpoint
from workers.control.web.sessions import Login
from workers.settings.control import ControlSettings
from workers.timekeeper.traffic_samples import TrafficSampler

HOST = "127.0.0.1:8888"
ANNA = {"name": "anna", "password": "hidden ä", "access": "support"}
BEN = {"name": "ben", "password": "hidden", "access": "full", "tenant": "Acme.example"}
MULTIPART = {"Content-Type": "multipart/form-data; boundary=edge"}


class Reply(NamedTuple):
    status: int
    headers: dict[str, str]
    cookies: list[str]
    body: bytes

    @property
    def json(self) -> Any:
        return orjson.loads(self.body)


class Node:
    """A management endpoint with an event loop and a clock."""

    def __init__(self, context: Any, runner: asyncio.Runner) -> None:
        self.context, self.run, self.now = context, runner.run, int(time.time())
        self.set_accounts(ANNA, BEN)
        self.restart()

    def restart(self) -> None:
        self.commands = CommandRegistry(self.context)
        self.endpoint = ManagementEndpoint(
            self.context, ADDRESS, None, self.commands, ForkedProcessRunner(self.context)
        )
        self.store = self.endpoint._logins.store
        self.store._clock = lambda: self.now

    def set_accounts(self, *accounts: dict[str, str]) -> None:
        control = ControlSettings.model_validate({"accounts": accounts})
        self.context.config = self.context.config.model_copy(update={"control": control})


class Browser:
    def __init__(self, node: Node, source: str = "192.0.2.1") -> None:
        self.node, self.source, self.cookies = node, source, dict[str, str]()

    def send(self, start: str, body: bytes = b"", **headers: str) -> Reply:
        cookie = "; ".join(map("=".join, self.cookies.items()))
        headers = {"Host": HOST, "Cookie": cookie, "Content-Length": str(len(body))} | headers
        head = "".join(f"{name}: {value}\r\n" for name, value in headers.items() if value)
        request = f"{start} HTTP/1.1\r\n{head}\r\n".encode() + body
        response = self.node.run(exchange_http(self.node.endpoint, request, self.source))
        raw_head, _, body = response.partition(b"\r\n\r\n")
        first, *lines = raw_head.decode().split("\r\n")
        pairs = [line.split(": ", 1) for line in lines]
        cookies = [value for name, value in pairs if name == "Set-Cookie"]
        self.cookies |= {name: morsel.value for each in cookies for name, morsel in SimpleCookie(each).items()}
        return Reply(int(first.split()[1]), dict(pairs), cookies, body)

    def post(self, path: str, fields: dict[str, str], **headers: str) -> Reply:
        return self.send(f"POST {path}", urlencode(fields).encode(), **{"Origin": f"http://{HOST}"} | headers)

    def log_in(self, account: dict[str, str] = ANNA, target: str = "", **headers: str) -> Reply:
        fields = {"name": account["name"], "password": account["password"], "next": target}
        return self.post("/login", fields | {"csrf": self.send("GET /login").json["csrf_token"]}, **headers)

    def guess(self, count: int, name: str = "anna") -> list[int]:
        return [self.log_in({"name": name, "password": str(number)}).status for number in range(count)]

    @property
    def operator(self) -> dict[str, str] | None:
        reply = self.send("GET /")
        return reply.json["operator"] if reply.status == 200 else None

    @property
    def csrf_token(self) -> str:
        return self.send("GET /").json["csrf_token"]


@pytest.fixture
def node(context, monkeypatch) -> Iterator[Node]:
    use_echo_console(monkeypatch)
    monkeypatch.setattr(authentication, "AUTH_FAILURE_DELAY_S", 0.0)
    with asyncio.Runner() as runner:
        yield Node(context, runner)


@pytest.fixture
def anna(node) -> Browser:
    browser = Browser(node)
    assert browser.log_in().status == 303
    return browser


def test_login_leads_back_to_the_requested_page_and_is_audited(node, lines):
    browser = Browser(node)
    location = browser.send("GET /users/a%2Fb?q=%2B49+1").headers["Location"]
    target = browser.send(f"GET {location}").json["next"]
    assert browser.log_in(BEN, target).headers["Location"] == "/users/a%2Fb?q=%2B49+1"
    echo = browser.send(f"GET {target}").json
    assert (echo["path"], echo["query"], "cookie" in echo["headers"]) == ("/users/a%2Fb", "q=%2B49+1", False)
    assert Operator(**echo["operator"]) == Operator("ben", "192.0.2.1", "page", "full", "acme.example")
    assert ["operator=ben source=192.0.2.1 interface=page action=login result=OK" in line for line in lines] == [True]


def test_without_a_session_only_the_login_and_static_files_are_served(node):
    browser = Browser(node)
    assert [browser.send(f"GET {path}").status for path in ("/static/a.css", "/static/b", "/login")] == [200, 303, 200]
    assert browser.send("GET /", **{"X-Requested-With": "fetch"}).status == 401
    assert browser.post("/a", {}, Referer=f"http://{HOST}/b?c").headers["Location"] == "/login?next=%2Fb%3Fc"
    assert browser.post("/a", {}, Referer="http://[").headers["Location"] == "/login?next=%2F"


@pytest.mark.parametrize(
    "target",
    ["//x.example", "/\\x.example", "/\t/x.example", "https://x.example", "x", "/a\r\nX: 1", "/a\n", "/logout"],
)
def test_login_leads_to_no_other_site(node, target):
    assert Browser(node).log_in(ANNA, target).headers["Location"] == "/"


@pytest.mark.parametrize(
    "headers", [{}, {"Origin": f"https://{HOST}"}, {"X-Forwarded-Proto": "https"}, {"Forwarded": 'proto="https"'}]
)
def test_cookies_are_hidden_from_scripts_and_secure_with_https(node, headers):
    cookies = Browser(node).log_in(**headers).cookies
    assert [cookie.partition("=")[0] for cookie in cookies] == ["sipherd_session_8888", "sipherd_browser_8888"]
    assert all(cookie.endswith("HttpOnly; SameSite=Lax" + ("; Secure" if headers else "")) for cookie in cookies)


def test_logout_needs_the_token_and_voids_a_copied_cookie_for_good(node, anna, lines):
    thief = Browser(node)
    thief.cookies = dict(anna.cookies)
    assert [anna.send("GET /logout").status, anna.post("/logout", {}).status] == [405, 403]
    assert thief.operator
    assert anna.post("/logout", {"csrf": anna.csrf_token}).headers["Location"] == "/login"
    assert "operator=anna source=192.0.2.1 interface=page action=logout result=OK" in lines[-1]
    assert (anna.operator, thief.operator) == (None, None)
    node.restart()
    assert thief.operator is None


def test_session_survives_a_restart_and_ends_after_twelve_hours(node, anna):
    node.restart()
    node.now += 12 * 3_600 - 1
    assert anna.operator["name"] == "anna"
    node.now += 1
    assert anna.operator is None


def test_changed_access_applies_at_once(node, anna):
    node.set_accounts(ANNA | {"access": "read-only", "tenant": "acme.example"})
    assert anna.operator.items() >= {"access": "read-only", "tenant": "acme.example"}.items()


@pytest.mark.parametrize("accounts", [[BEN], [ANNA | {"password": "new"}], [{"name": "anna", "token": "t"}]])
def test_session_ends_with_its_password_and_does_not_return_with_it(node, anna, accounts):
    node.set_accounts(*accounts)
    assert anna.operator is None
    node.endpoint.end_invalid_sessions()
    node.set_accounts(ANNA)
    assert anna.operator is None


def test_session_files_are_private_and_limited_and_may_be_damaged(node, anna):
    directory = node.context.config.node.runtime_dir / "sessions"
    (file,) = directory.iterdir()
    assert file.stat().st_mode & 0o777 == 0o600
    assert not re.search(f"hidden|{anna.cookies['sipherd_session_8888']}", file.name + file.read_text())
    (directory / "torn.session").write_text("[1")
    tokens = []
    for _ in range(sessions.MAX_LOGINS_PER_NAME + 1):
        node.now += 1
        tokens.append(node.store.issue("session", Login("root")))
    assert [token for token in tokens if node.store.find("session", token) is None] == tokens[:1]
    assert len([*directory.iterdir()]) == sessions.MAX_LOGINS_PER_NAME + 1
    assert anna.operator


def test_unwritable_session_is_reported(node):
    (node.context.config.node.runtime_dir / "sessions").touch()
    reply = Browser(node).log_in()
    assert (reply.status, reply.json["message"].partition(":")[0]) == (503, "The server cannot store your session")


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"Origin": f"https://{HOST}"}, 200),
        ({"Origin": "https://sip.example.com", "Sec-Fetch-Site": "same-origin"}, 200),  # a proxy has replaced Host
        ({"Origin": "http://127.0.0.1:8080", "Sec-Fetch-Site": "same-site"}, 403),
        ({"Origin": f"http://9{HOST}"}, 403),
        ({"Origin": "null"}, 403),
        ({"Origin": "null", "Host": ""}, 403),
    ],
)
def test_form_is_accepted_only_from_the_own_origin(anna, headers, status):
    assert anna.post("/", {"csrf": anna.csrf_token}, **headers).status == status
    assert anna.log_in(**headers).status == (303 if status == 200 else 403)


def test_form_needs_the_token_of_its_own_session_or_browser(node, anna):
    other = Browser(node)
    fields = ANNA | {"csrf": anna.send("GET /login").json["csrf_token"]}
    assert [other.post("/login", fields).status for _ in range(2)] == [403, 403]
    other.log_in()
    assert [anna.post("/", {"csrf": token}).status for token in ("", "ä", other.csrf_token)] == [403] * 3


def test_local_user_without_accounts_needs_no_login_but_a_token(node):
    node.set_accounts()
    browser = Browser(node)
    assert browser.operator["access"] == "full"
    assert [browser.post("/", {"csrf": token}).status for token in ("", browser.csrf_token)] == [403, 200]
    assert "sipherd console" in browser.send("GET /login").json["message"]


@pytest.mark.parametrize("start", ["GET /", "GET /login", "GET /static/a.css", "PUT /", "POST /logout"])
def test_every_response_has_the_security_headers(anna, start):
    headers = anna.send(start).headers
    sources = {word for each in headers["Content-Security-Policy"].split(";") for word in each.split()[1:]}
    assert sources == {"'self'", "'none'"}
    assert "frame-ancestors 'none'" in headers["Content-Security-Policy"]
    assert (headers["X-Content-Type-Options"], headers["Cache-Control"]) == ("nosniff", "no-store")


# -- password guessing ----------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["anna", "nobody"])
def test_guesser_is_stopped_but_not_staff_at_the_same_address(node, anna, lines, name):
    guesser = Browser(node)
    assert guesser.guess(11, name) == [403] * 10 + [429]
    assert guesser.log_in(ANNA | {"name": name}).status == 429, "a correct guess would not be confirmed"
    assert f'login refused source=192.0.2.1 user={name} reason="wrong password"' in lines[1]
    assert [anna.log_in().status, Browser(node).log_in(BEN).status] == [303, 303]


def test_known_browser_is_limited_too_and_known_only_to_its_account(node, anna):
    assert anna.guess(11) == [403] * 10 + [429]
    Browser(node).guess(10, "ben")
    assert anna.log_in(BEN).status == 429


def test_distributed_guess_is_slowed_and_locks_nobody_out(node):
    statuses = [Browser(node, f"198.51.100.{number}").guess(10).count(403) for number in range(5)]
    assert statuses == [10, 10, 10, 2, 2]
    staff = Browser(node)
    assert [*staff.guess(1), staff.log_in().status] == [403, 303]


def test_throttle_counts_distinct_guesses_for_a_limited_time_and_in_limited_space(monkeypatch):
    guesses = throttle.GuessThrottle()
    for _ in range(500):
        guesses.record_failure("script", "anna", "outdated", 0)
    assert guesses.may_try("script", "anna", 0)
    for number in range(throttle.MAX_GUESSES_PER_CLIENT):
        guesses.record_failure("sprayer", str(number), "1234", 1)
    assert [guesses.may_try("sprayer", "anna", throttle.WINDOW_S + late) for late in (0, 1)] == [False, True]
    assert not guesses._counts
    monkeypatch.setattr(throttle, "MAX_REMEMBERED_GUESSES", 5)
    for number in range(50):
        guesses.record_failure(number, str(number), "1234", 0)
    assert len(guesses._counts) == 5 * 3


# -- forms, files and forks -----------------------------------------------------------------------


def multipart(*parts: tuple[bytes, bytes]) -> bytes:
    template = b"--edge\r\nContent-Disposition: form-data; %b\r\n\r\n%b\r\n"
    return b"".join(template % part for part in parts) + b"--edge--\r\n"


def test_form_and_files_reach_the_console(anna):
    token = anna.csrf_token
    assert anna.send("POST /", f"a=%C3%A4+b&a=&csrf={token}".encode()).json["form"][:2] == [["a", "ä b"], ["a", ""]]
    body = multipart(
        (b'name="csrf"', token.encode()),
        (b'name="note"', b"\xff"),
        (b'name="unused"; filename=""', b""),
        ('name="deck"; filename="März.csv"'.encode(), bytes(MAX_UPLOAD_BYTES - 1_000)),
    )
    echo = anna.send("POST /", body, **MULTIPART).json
    assert echo["form"] == [["csrf", token], ["note", "\ufffd"]]
    assert (echo["files"], echo["body"]) == ({"deck": ["März.csv", MAX_UPLOAD_BYTES - 1_000]}, 0)


@pytest.mark.parametrize(
    "body",
    [b"x", multipart((b'name="a"', b"b"))[:-12], multipart((b"x=y", b"")), multipart(*[(b'name="a"', b"")] * 1_001)],
    ids=["no boundary", "cut off", "no name", "too many"],
)
def test_malformed_upload_gets_400(anna, body):
    assert anna.send("POST /", body, **MULTIPART).status == 400


def test_body_is_limited_and_is_not_read_before_the_login(node, anna, monkeypatch):
    def announce(browser: Browser, size: int, **headers: str) -> int:
        return browser.send("POST /", **headers, Expect="100-continue", **{"Content-Length": str(size)}).status

    monkeypatch.setattr("workers.control.web.connection._DISCARD_BODY_TIMEOUT_S", 0.0)
    assert announce(Browser(node), MAX_UPLOAD_BYTES, **MULTIPART) == 303
    assert [announce(anna, MAX_UPLOAD_BYTES + 1, **MULTIPART), announce(anna, MAX_BODY_BYTES + 1)] == [413, 413]
    assert anna.send("POST /", b"a&" * 1_001).status == 400
    monkeypatch.setattr(console_endpoint, "MAX_UPLOAD_BYTES", 1_000)
    body = multipart((b'name="a"', bytes(1_000)))
    chunked = MULTIPART | {"Content-Length": "", "Transfer-Encoding": "chunked"}
    assert anna.send("POST /", b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body), **chunked).status == 413
    monkeypatch.setattr(request_runner, "MAX_BUFFERED_BYTES", 10)
    assert announce(anna, 11) == 429


def test_large_download_is_complete(anna):
    assert anna.send("GET /download?20000").body == bytes(range(256)) * 20_000
    reply = anna.send("HEAD /download?2")
    assert (reply.headers["Content-Length"], reply.body) == ("512", b"")


def test_fork_stays_for_the_next_click_and_gets_the_current_warnings(node, anna):
    first = anna.send("GET /").json
    node.commands.warning_monitor.results.node = ["the disk is full"]
    second = anna.send("GET /").json
    assert first["pid"] == second["pid"] != os.getpid()
    assert (first["warnings"], second["warnings"]) == ([], ["the disk is full"])


def test_failure_of_a_fork_is_reported_and_audited(node, anna, lines, monkeypatch):
    assert anna.post("/crash", {"csrf": anna.csrf_token}).status == 503
    assert 'action="POST /crash" result=unknown' in lines[-1]
    assert anna.operator
    monkeypatch.setitem(console_endpoint._POOLS, "pages", PoolLimits(timeout_s=0.01))
    node.restart()
    assert anna.send("GET /hang").status == 503


# -- sipherd console ------------------------------------------------------------------------------


def test_link_works_once_for_ten_minutes_and_through_a_tunnel(node, lines):
    first, late = (node.store.issue("link", Login("root", sudo_user="carl")) for _ in range(2))
    browser, tunnel = Browser(node), {"Host": "localhost:9999"}
    browser.cookies["sipherd_session_9999"] = first
    assert browser.send("GET /", **tunnel).status == 303, "a link's token is no session"
    assert browser.send(f"HEAD /login?token={first}", **tunnel).status == 200
    for _ in range(2):  # the second click finds the session
        assert browser.send(f"GET /login?token={first}", **tunnel).headers["Location"] == "/"
    assert Operator(**browser.send("GET /", **tunnel).json["operator"])[2:] == ("page", "full", "", "carl")
    assert ["sudo_user=carl action=login result=OK method=link" in line for line in lines] == [True]
    assert "has already been used" in Browser(node).send(f"GET /login?token={first}").json["message"]
    node.now += 600
    assert "has expired" in Browser(node).send(f"GET /login?token={late}").json["message"]


LINK_REQUEST = {"jsonrpc": "2.0", "id": 1, "method": "console_link"}


def test_link_opens_a_free_port_which_reopens_after_a_restart(context, lines, monkeypatch):
    async def run_server(asks_for_link: bool) -> list[int]:
        server = JsonRpcServer(context)
        server.http.start()
        if asks_for_link:
            assert not server.http.tasks
            response = await server.handle_request_line(orjson.dumps(LINK_REQUEST), OPERATOR)
            links.append(urlsplit(orjson.loads(response)["result"]))
        await server.http.shutdown_gracefully(0.0)
        return [endpoint.address.port for endpoint in server.http.tasks]

    def is_traffic_sampled() -> bool:
        TrafficSampler(context).tick(int(time.time()))
        return (context.config.node.runtime_dir / "hour.json").exists()

    links = []
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        monkeypatch.setattr("workers.control.web.listeners.CONTROL_PORT", other_program.getsockname()[1])
        assert not is_traffic_sampled()
        ports = asyncio.run(run_server(True))
        assert is_traffic_sampled()
        assert ports == [links[0].port] != [other_program.getsockname()[1]]
    assert asyncio.run(run_server(False)) == ports
    assert all("management interface listening" in line for line in lines)
    os.utime(context.config.node.runtime_dir / "console.port", (0, time.time() - 13 * 3_600))
    assert asyncio.run(run_server(False)) == []


def test_no_link_leads_to_another_program(context):
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        control = ControlSettings.model_validate({"http": f"127.0.0.1:{other_program.getsockname()[1]}"})
        context.config = context.config.model_copy(update={"control": control})
        with pytest.raises(SipherdError, match="Address already in use"):
            JsonRpcServer(context).http.create_login_link(OPERATOR)


@pytest.mark.parametrize(
    ("request_", "interface"),
    [(LINK_REQUEST, "mi"), (LINK_REQUEST | {"peer_node": 2}, "socket"), ([LINK_REQUEST], "socket")],
)
def test_only_a_client_of_the_control_socket_gets_a_link(context, request_, interface):
    operator = OPERATOR._replace(interface=interface)
    response = asyncio.run(JsonRpcServer(context).handle_request_line(orjson.dumps(request_), operator))[:]
    assert (b'"error"' in response, b"token" in response) == (True, False)
