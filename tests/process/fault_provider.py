"""A small provider with one misconfigured trunk per fault, and the parties that provoke the faults."""

from __future__ import annotations

import socket
from contextlib import ExitStack
from pathlib import Path
from socketserver import DatagramRequestHandler, UDPServer
from threading import Thread
from typing import ClassVar

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import EstablishedCallMessages, Phone
from loadtests.phones.wire import SAMPLE_AUDIO_SDP, ReceivedSipMessage
from proxy.features.media.bencode import bencode_dumps, bencode_loads
from tests.support.servers.process_harness import SETTINGS, WAIT_TIMEOUT_S, Server
from tests.support.servers.stream_phone import StreamPhone
from tests.support.servers.subscribers import add_user
from tests.support.streams.pki import certificate
from workers.storage.setup import create_tables

PASSWORD = "correct-horse"
CHALLENGE = 'Proxy-Authenticate: Digest realm="carrier", nonce="1", qop="auth"\r\n'
POLICY = """
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    if await request.authorize():
        request.save()

@sipherd.on_request("INVITE")
async def call(request):
    number = request.uri.user
    if number == "private" and not await request.authorize():
        return
    request.create_dialog("B", timeout=1 if number == "prepaid" else 0)
    if number == "bug":
        raise KeyError(number)
    if number == "anchored":
        request.anchor_media()
    if number == "limited" and not request.join_profile("calls", limit=0):
        request.reply(486)
    elif number.endswith("-phone"):
        request.relay(request.lookup(), timeout=1, authenticate=False)
    else:
        await request.relay_to(number if number in ("typo", "closed", "mute", "off") else "carrier", authenticate=False)
"""
FEATURES = """
[auth]
enabled = true
[storage]
urls = ["sqlite:///users.db"]
[registrar]
max_contacts = 1
[dialog]
enabled = true
cdr_file = "cdr.jsonl"
delete_delay = 1
profiles_no_value = ["calls"]
[tls]
certificate = "{certificate}"
key = "{key}"
[metrics]
listen = "127.0.0.1:{metrics}"
[resolver]
nameservers = ["127.0.0.1:{closed}"]
timeout_seconds = 0.1
[media]
rtpengine = ["127.0.0.1:{relay}"]
[gateways]
carrier = {{ probe = 0, members.carrier = {{ uri = "sip:{carrier}", username = "u", password = "p" }} }}
typo.members.typo.uri = "sip:carrier.invalid"
closed.members.closed.uri = "sip:127.0.0.3:{closed};transport=tcp"
mute = {{ probe = 0, silence = 0.5, members.mute.uri = "sip:{mute}" }}
off.members.off = {{ uri = "sip:127.0.0.4", enabled = false }}
"""


class Provider:
    """The running server, its carrier and its media relay. `stack` closes them."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.stack = stack
        self.ports = {name: find_free_port() for name in ("tcp", "tls", "ws", "metrics", "closed", "relay")}
        self.carrier, mute = (stack.enter_context(Phone(name, ("", 0), "127.0.0.2")) for name in ("carrier", "mute"))
        path, key = certificate(directory, DOMAIN)
        listen = "".join(f'\n{name} = ["127.0.0.1:{self.ports[name]}"]' for name in ("tcp", "tls", "ws"))
        settings = SETTINGS.replace("[listen]", "[listen]" + listen).replace('"debug"', '"info"')
        settings = settings.replace("[node]", f'[node]\ndomains = ["{DOMAIN}"]')
        settings += FEATURES.format(
            certificate=path, key=key, carrier=self.carrier.address, mute=mute.address, **self.ports
        )
        create_tables(url := f"sqlite:///{directory}/users.db")
        self.add_user = lambda name: add_user(url, name, DOMAIN, DOMAIN, PASSWORD)
        relay = stack.enter_context(UDPServer(("127.0.0.1", self.ports["relay"]), OneWayRelay))
        Thread(target=relay.serve_forever, daemon=True).start()
        stack.callback(relay.shutdown)
        self.server = Server(directory, settings, "sip", POLICY)
        stack.callback(self.server.cleanup)
        self.server.start()
        self.carrier.server = ("127.0.0.1", self.server.port)

    def phone(self, user: str, over_tcp: bool = False) -> Phone:
        """Return a new phone, without creating its user."""
        phone = StreamPhone(user, ("127.0.0.1", self.ports["tcp"])) if over_tcp else Phone(user, self.carrier.server)
        return self.stack.enter_context(phone)

    def connect(self, transport: str) -> socket.socket:
        """Open a TCP connection to the listener of `transport`."""
        return socket.create_connection(("127.0.0.1", self.ports[transport]), WAIT_TIMEOUT_S)

    def register(self, phone: Phone, password: str = PASSWORD, user: str = "") -> ReceivedSipMessage:
        """Create a user, by default the phone's own, and register the phone with its credentials."""
        self.add_user(user or phone.user)
        return phone.send_request_with_digest_auth("REGISTER", "", Credentials(user or phone.user, password))

    def call(self, phone: Phone, number: str, *carrier_statuses: int) -> None:
        """Make a call that fails. The carrier rejects one INVITE with each of the statuses."""
        phone.send(invite := phone.build_invite(number))
        for status in carrier_statuses:
            self.carrier.respond(self._next_invite(), status, "No", headers=CHALLENGE * (status == 407))
        phone.send_ack_for_failure(invite, phone.receive_final_response())

    def answer(self, phone: Phone, number: str, sends_ack: bool = True) -> EstablishedCallMessages:
        """Make a call that the carrier answers."""
        phone.send(invite := phone.build_invite(number))
        self.carrier.respond(received := self._next_invite(), 200, "OK", body=SAMPLE_AUDIO_SDP)
        answer = phone.acknowledge(invite) if sends_ack else phone.expect(200)
        if sends_ack:
            self.carrier.expect(method="ACK")
        return invite, received, answer

    def _next_invite(self) -> ReceivedSipMessage:
        invite = self.carrier.receive_matching(lambda message: message.method == "INVITE")
        assert invite is not None
        return invite


class OneWayRelay(DatagramRequestHandler):
    """An rtpengine that has received audio from the callee only."""

    caller_tags: ClassVar[dict[bytes, bytes]] = {}

    def handle(self) -> None:
        cookie, _, text = self.rfile.read().partition(b" ")
        command = bencode_loads(text)
        caller = self.caller_tags.setdefault(command.get(b"call-id"), command.get(b"from-tag", b""))
        tags = {
            tag: {b"medias": [{b"streams": [{b"flags": [b"RTP"], b"stats": {b"packets": packets}}]}]}
            for tag, packets in ((caller, 0), (b"tcarrier", 100))
        }
        result = b"pong" if command[b"command"] == b"ping" else b"ok"
        self.wfile.write(
            cookie + b" " + bencode_dumps({b"result": result, b"sdp": command.get(b"sdp", b""), b"tags": tags})
        )
