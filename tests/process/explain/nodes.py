"""A real server with a shipped policy, whose phones, gateways and media relay are sockets of the test."""

from __future__ import annotations

import re
import selectors
import socket
import sqlite3
from contextlib import ExitStack, closing
from types import SimpleNamespace

from loadtests.machine.ports import find_free_port
from loadtests.nodes.tutorial import add_anchoring, tutorial_config, tutorial_policy
from loadtests.nodes.warm_start import PreloadedServer
from proxy.sip.message import parse
from proxy.sip.patching import build_ack, build_response
from sipherd.testing.configured import respond_as_media_relay
from sipherd.testing.policy_kit import credentials, is_digest_challenge
from tests.support.servers.process_harness import SOURCES, WAIT_TIMEOUT_S
from tests.support.servers.subscribers import add_user
from tests.support.streams.pki import certificate
from workers.storage.setup import create_tables

ALICE, BOB, OFFLINE = "+4930555100", "+4930555101", "+4930555102"
PHONE_HOSTS = {ALICE: "127.0.8.1", BOB: "127.0.8.2"}
TRUNK, OUTSIDER, RELAY, OTHER_DOMAIN = "127.0.8.3", "127.0.8.4", "127.0.8.5", "127.0.8.6"
ROWS = f"""
INSERT INTO address (grp, ip, mask, port, proto, context_info) VALUES (1, '{TRUNK}', 32, 0, 'any', '5 +49305550');
INSERT INTO dr_gateways (gwid, address, strip) VALUES ('east', '192.0.2.70', 0), ('west', '192.0.2.71', 1);
INSERT INTO dr_rules (groupid, prefix, gwlist) VALUES ('0', '49', 'east,west'), ('0', '4915', 'west');
"""


def shipped_set_ups():
    """Return the policy and the settings of the tutorial and of everything in conf/, by name."""
    set_ups = {}
    for path in sorted((SOURCES / "conf").rglob("*.py")):
        own = path.with_suffix(".toml")
        settings = own if own.exists() else SOURCES / "conf/examples/tasks/sipherd.toml"
        set_ups[path.stem] = path.read_text(), settings.read_text()
    media = '[media]\nrtpengine = ["127.0.0.1:2223"]\n'
    return set_ups | {"provider": (add_anchoring(tutorial_policy()), tutorial_config() + media)}


class Node(ExitStack):
    def __init__(self, directory, policy, settings):
        super().__init__()
        self.sockets, self.port, self.serial = {}, find_free_port(), 0
        for host in (*PHONE_HOSTS.values(), TRUNK, OUTSIDER, RELAY, OTHER_DOMAIN):
            self._bind(host)
        self.policy = directory / "routing.py"
        self.policy.write_text(self._localize(policy))
        self.server = PreloadedServer(directory, self._localize(self._adapt(settings)))
        self.callback(self.server.cleanup)
        if "[tls]" in settings:
            certificate(directory, "sbc1.example.com", stem="tls")
        self.database = directory / "users.db"
        create_tables(f"sqlite:///{self.database}")
        for user in (ALICE, BOB, OFFLINE):
            add_user(f"sqlite:///{self.database}", user, "example.com", "example.com", "secret")
        with closing(sqlite3.connect(self.database)) as database:
            database.executescript(self._localize(ROWS))

    def __enter__(self):
        self.hosts_without_pings = set()
        self.server.start()
        return self

    def _bind(self, host):
        if host not in self.sockets:
            self.sockets[host] = self.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            self.sockets[host].bind((host, self.port))
        return f"{host}:{self.port}"

    def _localize(self, text):
        """Move every peer to a socket of the test, and every other service to a port on which nothing listens."""
        text = re.sub(r"sip(\d?)\.[a-z.]+(:5061)?;transport=tls", r"192.0.2.8\1", text)
        text = re.sub(r"(?:192\.0\.2|203\.0\.113)\.(\d+)(:5060)?", lambda ip: self._bind(f"127.0.7.{ip[1]}"), text)
        text = text.replace("127.0.0.1:2223", f"{RELAY}:{self.port}").replace('"], 53', f'"], {self.port}')
        return re.sub(r"//127\.0\.0\.1:\d+", f"//127.0.0.1:{self.port}", text)

    @staticmethod
    def _adapt(settings):
        settings = re.sub(r"(?m)^(runtime_dir|urls) =.*", "", settings).replace("/var/lib/sipherd/", "")
        settings = re.sub(r"(?m)^tcp =.*\n(?=tls =)", "", settings)  # they cannot share the one port
        settings = re.sub(r"(?m)^(udp|tcp|tls|wss?) =.*", r'\1 = ["127.0.0.1:PORT"]', settings)
        settings = re.sub(r"(?m)^script =.*", 'script = "routing.py"', settings)
        settings = re.sub(r"(?m)^secret =.*", 'secret = "of the nodes that explain calls"', settings)
        settings += "\n[storage]\n" * ("\n[storage]" not in settings) + "\n[workers]\nudp = 1\n"
        settings = settings.replace("\n[storage]", '\n[storage]\nurls = ["sqlite:///users.db"]')
        return settings.replace("[node]", '[node]\nruntime_dir = "var"')

    def register(self, user):
        address, aor = f"{PHONE_HOSTS[user]}:{self.port}", f"sip:{user}@example.com"

        def build(serial, cseq, authorization=""):
            lines = ["REGISTER sip:example.com SIP/2.0", f"Via: SIP/2.0/UDP {address};branch=z9hG4bK{serial}-{cseq}"]
            lines += [f"From: <{aor}>;tag=1", f"To: <{aor}>", f"Call-ID: {serial}", f"CSeq: {cseq} REGISTER"]
            lines += [f"Contact: <sip:{user}@{address}>", "Content-Length: 0", authorization]
            return "\r\n".join(lines).rstrip().encode() + b"\r\n\r\n"

        return self._exchange(PHONE_HOSTS[user], build, user, 200)[1]

    def place_call(self, call, answers=False):
        """Return each INVITE that a callee gets, with its address, and the caller's final status."""
        return self._exchange(call.source.host.decode(), call.build_invite, call.username, 200 * answers)

    def _exchange(self, host, build, user, status):
        self.serial += 1
        server, request, invites = ("127.0.0.1", self.server.port), parse(build(self.serial, 1)), {}
        self.sockets[host].sendto(request.data, server)
        while True:
            sock, message = self._receive()
            if message.is_request:
                if message.method == "INVITE" and message.call_id == request.call_id:
                    invites[message.branch] = "{}:{}".format(*sock.getsockname()), message
                self._respond(sock, message, status if message.method == "INVITE" else 200)
            elif message.status >= 200 and message.branch == request.branch:
                if request.method == "INVITE" and message.status >= 300:
                    sock.sendto(build_ack(request, message), server)
                if not user or request.cseq > 1 or not is_digest_challenge(message):
                    return [*invites.values()], message.status
                line = credentials(message, request.method, request.request_uri.decode(), user, "secret")
                request = parse(build(self.serial, 2, line))
                sock.sendto(request.data, server)

    def _respond(self, sock, request, status):
        host = sock.getsockname()[0]
        if request.method == "OPTIONS" and host in self.hosts_without_pings:
            return
        contact = f"Contact: <sip:{host}:{self.port}>\r\n".encode()
        status = status or (480 if host in PHONE_HOSTS.values() else 503)
        # A gateway that has sent 100 stays up, however often it fails.
        for code in {"ACK": (), "INVITE": (100, status)}.get(request.method, (status,)):
            sock.sendto(build_response(request, code, b"Test", b"1", contact), ("127.0.0.1", self.server.port))

    def find_readable(self, timeout_s):
        with selectors.PollSelector() as selector:
            for sock in self.sockets.values():
                selector.register(sock, selectors.EVENT_READ)
            return [key.fileobj for key, _ in selector.select(timeout_s)]

    def _receive(self):
        while True:
            readable = self.find_readable(WAIT_TIMEOUT_S)
            assert readable, self.server.log
            data, sender = readable[0].recvfrom(65_535)
            if readable[0] is not self.sockets[RELAY]:
                return readable[0], parse(data)
            responses = []
            respond_as_media_relay(SimpleNamespace(on_datagram=responses.append), f"{RELAY}:{self.port}", data)
            readable[0].sendto(responses[0], sender)
