"""An INVITE that awaits a lookup is still handled after its worker crashes."""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Callable, Iterator

import dns.flags
import dns.message
import dns.rrset
import pytest

from tests.process.sip_phone import options
from tests.support.servers.process_harness import SETTINGS, Server, frozen, wait_for

pytestmark = pytest.mark.compiled

POLICY = """
import sipherd

@sipherd.on_every_request
async def route(request):
    if request.uri.user == "web":
        answer = await request.http_get("http://127.0.0.1:WEB/", timeout=5)
    elif request.uri.user == "database":
        answer = await request.sql_query("SELECT 1 AS one", timeout=3)
    else:
        request.relay("sip:bob@slow.test:PHONE")
        return
    request.reply(200 if answer.ok else 500)
"""
MORE = """
[lookups]
enabled = true
[storage]
urls = ["sqlite:///calls.db"]
[resolver]
nameservers = ["127.0.0.1:DNS"]
timeout_seconds = 5
"""


class Peers:
    """A web server, a DNS server and a phone that do not respond until told to."""

    def __init__(self) -> None:
        self.web = socket.create_server(("127.0.0.1", 0))
        self.names, self.phone = (socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in "np")
        for sock in (self.names, self.phone):
            sock.bind(("127.0.0.1", 0))
            sock.settimeout(10)

    def fill(self, text: str) -> str:
        """Substitute the peers' ports into settings or a policy."""
        for name, sock in (("WEB", self.web), ("DNS", self.names), ("PHONE", self.phone)):
            text = text.replace(name, str(sock.getsockname()[1]))
        return text

    def respond_to_http(self) -> None:
        """Respond to the killed worker's HTTP request and then to the new one."""
        self.web.settimeout(10)
        for _ in range(2):
            connection, _ = self.web.accept()
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            connection.close()

    def respond_to_dns(self) -> None:
        """Respond to DNS queries with the phone's address until the phone is called."""
        self.phone.settimeout(0.05)
        while True:
            data, source = self.names.recvfrom(4_096)
            dns_query = dns.message.from_wire(data)
            response = dns.message.make_response(dns_query)
            response.flags |= dns.flags.RA
            (query,) = dns_query.question
            if query.rdtype == dns.rdatatype.A:
                response.answer.append(dns.rrset.from_text(query.name, 60, "IN", "A", "127.0.0.1"))
            self.names.sendto(response.to_wire(), source)
            try:
                assert self.phone.recv(65_536).startswith(b"INVITE ")
            except TimeoutError:
                continue
            return


@pytest.fixture
def peers() -> Iterator[Peers]:
    fakes = Peers()
    yield fakes
    for sock in (fakes.web, fakes.names, fakes.phone):
        sock.close()


def kill_workers(server: Server) -> None:
    """Kill all workers and wait for their replacements."""
    before = server.workers()
    for pid in before:
        os.kill(pid, signal.SIGKILL)
    wait_for(lambda: not set(server.workers()) & set(before))


@pytest.fixture
def server(make_server: Callable[..., Server], peers: Peers) -> Server:
    return make_server(SETTINGS + peers.fill(MORE), "sip", peers.fill(POLICY)).start()


@pytest.fixture
def caller(server: Server) -> Iterator[Callable[[str], None]]:
    """A function that sends the same INVITE and expects no 100, which would stop retransmission."""
    with server.client() as client:

        def call(user: str) -> None:
            invite = options(user, "1", client.getsockname()[1]).replace(b"OPTIONS", b"INVITE")
            client.settimeout(0.5)
            client.send(invite)
            with pytest.raises(TimeoutError):
                client.recv(4_096)

        call.client = client  # type: ignore[attr-defined]
        yield call


def test_invite_awaiting_http_survives_worker_crash(server, peers, caller):
    caller("web")
    kill_workers(server)
    caller("web")
    peers.respond_to_http()
    caller.client.settimeout(10)
    assert caller.client.recv(4_096).startswith(b"SIP/2.0 200")


def test_invite_awaiting_sql_survives_worker_crash(server, caller):
    with frozen(server.children()["storage"]):
        caller("database")
        kill_workers(server)
        caller("database")
    caller.client.settimeout(10)
    assert caller.client.recv(4_096).startswith(b"SIP/2.0 200")


def test_invite_awaiting_dns_survives_worker_crash(server, peers, caller):
    caller("names")
    kill_workers(server)
    caller("names")
    peers.respond_to_dns()
    caller.client.settimeout(10)
    assert caller.client.recv(4_096).startswith(b"SIP/2.0 100")
