"""The policies in conf/examples/tasks, in a real server with real backends."""

from __future__ import annotations

import json
import shutil
import socket
import socketserver
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import dns.message
import dns.rcode
import dns.rrset
import pytest

from loadtests.databases.redis_server import RedisServer
from loadtests.machine.ports import find_free_port
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import DOMAIN, Phone
from tests.support.servers.process_harness import SETTINGS, SOURCES, Server, wait_for
from tests.support.servers.subscribers import add_user
from workers.storage.setup import create_tables

pytestmark = pytest.mark.compiled

# Each destination rejects calls with its own status, which shows where a call went.
CARRIERS, PREMIUM, ENUM_PEER = 486, 480, 410
LDAP_ENTRIES = """dn: dc=example,dc=com
objectClass: domain
dc: example

dn: uid=bob,dc=example,dc=com
objectClass: account
objectClass: simpleSecurityObject
uid: bob
userPassword: from-ldap
"""
SLAPD_SETTINGS = """include /etc/ldap/schema/core.schema
include /etc/ldap/schema/cosine.schema
database ldif
suffix dc=example,dc=com
rootdn cn=sipherd,dc=example,dc=com
rootpw token
directory .
"""


@contextmanager
def serving(server: socketserver.TCPServer) -> Iterator[int]:
    with server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def udp_responder(respond: Callable[[bytes], bytes]) -> socketserver.UDPServer:
    def handle(request: tuple[bytes, socket.socket], source: tuple[str, int], _server: object) -> None:
        if response := respond(request[0]):
            request[1].sendto(response, source)

    return socketserver.UDPServer(("127.0.0.1", 0), handle)


@pytest.fixture
def destinations() -> Iterator[dict[int, str]]:
    def reject(data: bytes, status: int) -> bytes:
        line = b"SIP/2.0 %d Status" % (status if data.startswith(b"INVITE") else 200)
        return b"" if data.startswith(b"ACK") else line + data[data.index(b"\r\n") :]

    with ExitStack() as stack:
        servers = {
            code: udp_responder(lambda data, code=code: reject(data, code)) for code in (CARRIERS, PREMIUM, ENUM_PEER)
        }
        yield {code: f"127.0.0.1:{stack.enter_context(serving(server))}" for code, server in servers.items()}


@pytest.fixture
def start_example(make_server, destinations, tmp_path: Path) -> Callable[[str, str, str], Server]:
    def start(name: str, example_address: str, address: str) -> Server:
        create_tables(url := f"sqlite:///{tmp_path}/users.db")
        add_user(url, "alice", DOMAIN, DOMAIN, "secret")
        directory = SOURCES / "conf/examples/tasks"
        policy = (directory / f"{name}.py").read_text()
        assert example_address in policy
        sections = "[auth]" + (directory / "sipherd.toml").read_text().partition("[auth]")[2]
        sections = sections.replace("192.0.2.50", destinations[CARRIERS]).replace("192.0.2.60", destinations[PREMIUM])
        settings = SETTINGS.replace("[node]", f'[node]\ndomains = ["{DOMAIN}"]') + f'[storage]\nurls = ["{url}"]\n'
        server = make_server(settings + sections, "sip", policy.replace(example_address, address))
        for secret in ("ldap.secret", "rest.secret"):
            (server.directory / secret).write_text("token\n")
        return server.start()

    return start


def send(server: Server, method: str, to_user: str, user: str = "alice", password: str = "secret") -> int:
    with Phone(user, ("127.0.0.1", server.port), "127.0.0.2") as phone:
        return phone.send_request_with_digest_auth(method, to_user, Credentials(user, password)).status


def test_redis(start_example, tmp_path):
    redis = RedisServer(tmp_path / "redis")
    with ExitStack() as stack:
        stack.callback(redis.stop)
        redis.start()
        redis.run_admin_command("SET", "route:+4930123456", "premium")
        server = start_example("redis_routes", "redis://127.0.0.1:6379/0", redis.database_url())
        assert [send(server, "INVITE", number) for number in ("+4940123456", "+4930123456")] == [CARRIERS, PREMIUM]
        redis.stop()
        assert send(server, "INVITE", "+4930123456") == CARRIERS
        redis.start()
        assert send(server, "INVITE", "+4930123456") == PREMIUM


def test_enum(start_example, destinations):
    def respond(data: bytes) -> bytes:
        response = dns.message.make_response(dns.message.from_wire(data))
        if (name := str(response.question[0].name)) == "6.5.4.3.2.1.0.3.9.4.e164.arpa.":
            records = [
                f'20 10 "u" "E2U+sip" "!^.*$!sip:backup@{destinations[PREMIUM]}!" .',
                '5 10 "u" "E2U+email:mailto" "!^.*$!mailto:info@example.com!" .',
                rf'10 10 "u" "E2U+sip" "!^\\+49(.*)$!sip:0\\1@{destinations[ENUM_PEER]}!" .',
            ]
            response.answer.append(dns.rrset.from_text(name, 60, "IN", "NAPTR", *records))
        else:
            response.set_rcode(dns.rcode.NXDOMAIN)
        return response.to_wire()

    with serving(udp_responder(respond)) as port:
        server = start_example("enum_routes", ", 53\n", f", {port}\n")
        numbers = {"+4940123456": CARRIERS, "+4930123456": ENUM_PEER, "030": CARRIERS}
        assert {number: send(server, "INVITE", number) for number in numbers} == numbers
    assert send(server, "INVITE", "+4950123456") == CARRIERS


class RoutingService(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response_only(200 if self.headers["Authorization"] == "Bearer token" else 401)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"allowed": "number=%2B49" in self.path, "carrier": "premium"}).encode())


def test_rest(start_example):
    with serving(ThreadingHTTPServer(("127.0.0.1", 0), RoutingService)) as port:
        server = start_example("rest_routes", ":8080", f":{port}")
        assert [send(server, "INVITE", number) for number in ("+4930123456", "+882123456")] == [PREMIUM, 403]
    assert [send(server, "INVITE", number) for number in ("+4930123456", "112")] == [503, CARRIERS]


@pytest.mark.skipif(not shutil.which("/usr/sbin/slapd"), reason="OpenLDAP is not installed")
def test_ldap(start_example, tmp_path):
    (tmp_path / "slapd.conf").write_text(SLAPD_SETTINGS)
    slapd, url = ["/usr/sbin/slapd", "-f", "slapd.conf"], f"ldap://127.0.0.1:{find_free_port()}"
    subprocess.run(["/usr/sbin/slapadd", *slapd[1:]], input=LDAP_ENTRIES, text=True, cwd=tmp_path, check=True)
    with subprocess.Popen([*slapd, "-h", url, "-d", "0"], cwd=tmp_path) as process, ExitStack() as stack:
        stack.callback(process.kill)
        server = start_example("ldap_passwords", "ldap://127.0.0.1:389", url)
        wait_for(lambda: send(server, "REGISTER", "", "bob", "from-ldap") == 200)
        for user, password in (("bob", "wrong"), ("b*", "from-ldap"), ("alice", "secret")):
            assert send(server, "REGISTER", "", user, password) in (401, 403)
    assert [send(server, "REGISTER", "", user, "from-ldap") for user in ("carol", "bob")] == [503, 200]
