"""Every guard on every transport, directly and behind a proxy."""

import itertools
from contextlib import ExitStack

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import DOMAIN, Phone
from proxy.constants import TRANSPORT_SPECS
from tests.support.servers.process_harness import Server, wait_for
from tests.support.servers.stream_phone import StreamPhone
from tests.support.streams.pki import certificate

LIMIT, PROXY = 20, "127.0.9.1"
TRANSPORTS = [spec.name.decode().upper() for spec in TRANSPORT_SPECS]
PATHS = [
    *((transport, "direct") for transport in TRANSPORTS),
    *((transport, "PROXY") for transport in TRANSPORTS if transport != "UDP"),
    *((transport, "X-Forwarded-For") for transport in TRANSPORTS if transport.startswith("WS")),
]
SOURCES = (f"127.0.8.{number}" for number in itertools.count(1))
SETTINGS = f"""
[node]
domains = ["{DOMAIN}"]
[workers]
udp = 1
[location]
capacity = 100
[auth]
enabled = true
[streams]
proxies = ["{PROXY}"]
[flood]
enabled = true
sampling_time_unit = 60
reqs_density_per_unit = {LIMIT}
wrong_passwords = 3
trusted = ["127.0.7.0/24"]
"""
POLICY = """
import sipherd

@sipherd.password_source
async def find_password(server, username, realm):
    return "right"

@sipherd.on_request("REGISTER")
async def register(request):
    await request.authorize()

@sipherd.on_request("INVITE", "MESSAGE")
async def other(request):
    if request.uri.user == "honeypot":
        request.ban(request.source.host, 60)
    request.reply(200)
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("guards")
    ports = {transport: find_free_port() for transport in TRANSPORTS}
    listen = "".join(f'{transport.lower()} = ["127.0.0.1:{port}"]\n' for transport, port in ports.items())
    tls = '[tls]\ncertificate = "{}"\nkey = "{}"\n'.format(*certificate(directory, DOMAIN))
    server = Server(directory, f"{SETTINGS}{tls}[listen]\n{listen}", "sip", POLICY)
    server.ports = ports
    yield server.start()
    server.cleanup()


@pytest.fixture
def connect(node):
    def connect(transport, path, source):
        server = ("127.0.0.1", node.ports[transport])
        if transport == "UDP":
            return stack.enter_context(Phone("alice", server, source))
        options = {
            "direct": {"local": source},
            "PROXY": {"local": PROXY, "proxy_header": f"PROXY TCP4 {source} 127.0.0.1 5000 5060\r\n".encode()},
            "X-Forwarded-For": {"local": PROXY, "http_headers": ((path, source),)},
        }
        return stack.enter_context(StreamPhone("alice", server, transport, **options[path]))

    with ExitStack() as stack:
        yield connect


def send_message(phone, user="bob", count=1):
    for _ in range(count):
        phone.send(phone.build_request("MESSAGE", f"sip:{user}@{DOMAIN}"))


def place_emergency_call(phone):
    """Return the number of responses to earlier requests that arrive before the answer."""
    phone.send(phone.build_invite("112"))
    return next(number for number in itertools.count() if phone.expect(200).method == "INVITE")


def flood(phone):
    place_emergency_call(phone)  # the call keeps the connection open
    send_message(phone, count=3 * LIMIT)


def guess_passwords(phone):
    for number in range(3):
        phone.send_request_with_digest_auth("REGISTER", "", Credentials("alice", f"wrong{number}"))


def call_honeypot(phone):
    send_message(phone, "honeypot")


@pytest.mark.parametrize("offence", [flood, guess_passwords, call_honeypot])
@pytest.mark.parametrize("path", PATHS, ids="-".join)
def test_banned_client_can_place_only_emergency_calls(node, connect, path, offence):
    source = next(SOURCES)
    offence(connect(*path, source))
    wait_for(lambda: source in node.ctl("pike_list")["IPs"])
    for address, served in ((next(SOURCES), 1), (source, 0)):
        place_emergency_call(phone := connect(*path, address))
        send_message(phone)
        assert place_emergency_call(phone) == served


@pytest.mark.parametrize("path", [*((*path, "127.0.7.1") for path in PATHS), ("WS", "direct", PROXY)], ids="-".join)
def test_trusted_sources_and_proxies_are_not_limited(connect, path):
    flood(phone := connect(*path))
    assert place_emergency_call(phone) == 3 * LIMIT


def test_ban_closes_only_connections_without_a_call(connect):
    source = next(SOURCES)
    idle, talking = (connect("TCP", "direct", source) for _ in range(2))
    place_emergency_call(talking), call_honeypot(idle), idle.expect(200)
    assert idle.sock.recv(1) == b""
    assert place_emergency_call(talking) == 0
