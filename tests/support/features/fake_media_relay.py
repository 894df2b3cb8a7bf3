"""A fake media relay that responds like rtpengine and records the commands it receives."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.bencode import bencode_dumps, bencode_loads
from proxy.features.media.hooks import install_media_anchoring
from proxy.features.media.relays import MediaRelayClient
from proxy.gateways.gateway import Gateway, GatewayEntry
from proxy.shm.gateway_table import GatewayTable
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp
from sipherd.testing.tables import without_descriptor
from tests.support.calls.world import Sent, World, address
from workers.settings.storage import DialogSettings

PORT = re.compile(rb"m=(?:audio|image) (\d+)")
INACTIVE = b"a=inactive"


def sdp(port: int, more: str = "") -> str:
    head = "v=0\r\no=- 1 1 IN IP4 10.0.0.1\r\ns=-\r\nc=IN IP4 10.0.0.1\r\nt=0 0\r\n"
    return f"{head}m=audio {port} RTP/AVP 0\r\n{more}"


def port_in(message: Message) -> int:
    match = PORT.search(extract_sdp(message))
    return int(match[1]) if match else 0


class FakeRelay:
    """A fake rtpengine that adds 10000 to SDP ports and logs each command in `command_log`."""

    def __init__(self, name: str, world: World) -> None:
        self.name = name
        self.world = world
        self.command_log: list[str] = []
        self.commands: list[dict] = []
        self.delete_result: dict = {}  # extra fields in the result of a delete command
        self.calls: set[bytes] = set()
        self.is_unresponsive = False
        self.failure = b""
        self.can_play_media = True
        self.forced_result: Any = None  # if set, the result of every command
        self.defers_responses = False
        self.pending_commands: list[bytes] = []

    def send(self, datagram: bytes) -> None:
        if self.is_unresponsive:
            self.command_log.append("?")
            return
        self.pending_commands.append(datagram)
        if not self.defers_responses:
            self.respond()

    def respond(self) -> None:
        """Respond to all queued commands."""
        waiting, self.pending_commands = self.pending_commands, []
        for datagram in waiting:
            cookie, _, body = datagram.partition(b" ")
            result = self.handle_command(bencode_loads(body)) if self.forced_result is None else self.forced_result
            self.world.worker.features[MediaAnchor].relay_client.on_datagram(cookie + b" " + bencode_dumps(result))

    def handle_command(self, command: dict) -> dict:
        self.commands.append(command)
        kind, call = command[b"command"].decode(), command.get(b"call-id", b"")
        text = command.get(b"sdp", b"")
        port = PORT.search(text)
        tags = [command[name].decode() for name in (b"from-tag", b"to-tag") if name in command]
        self.command_log.append(" ".join([kind, *tags, *([port[1].decode()] if port else [])]))
        if kind == "ping":
            return {"result": "pong"}
        if self.failure:
            return {"result": "error", "error-reason": self.failure}
        if kind == "delete":
            self.calls.discard(call)
            return {"result": "ok", **self.delete_result}
        if kind == "query":
            return {"result": "ok"} if call in self.calls else {"result": "error", "error-reason": "Unknown call-id"}
        if kind.endswith(" media"):
            return {"result": "ok"} if self.can_play_media else {"result": "error", "error-reason": "none"}
        self.calls.add(call)
        assert port is not None
        rewritten = text.replace(b" %b " % port[1], b" %d " % (int(port[1]) + 10_000))
        files = {"recordings": ["/rec/1.pcap"]} if b"record-call" in command else {}
        return {"result": "ok", "sdp": rewritten.replace(b"10.0.0.1", b"192.0.2.200"), **files}

    def pop_commands(self) -> list[str]:
        """Return and clear the log of received commands."""
        commands, self.command_log = self.command_log, []
        return commands


class FakeRelaySet:
    """The fake media relays of a test node, which outlive worker restarts."""

    def __init__(self, world: World, number: int = 1, music: str = "") -> None:
        self.world, self.music = world, music
        self.table = without_descriptor(GatewayTable.create(None, 16))
        self.relays = [FakeRelay(f"192.0.2.{200 + n}:2223", world) for n in range(number)]
        self.start_worker()

    def restart(self) -> None:
        """Simulate a worker crash and start a replacement."""
        self.world.start_worker()
        self.start_worker()

    def start_worker(self) -> None:
        """Connect the current worker to the fake media relays."""
        by_name = {relay.name: relay for relay in self.relays}
        worker = self.world.worker
        client = MediaRelayClient(worker, self.table, lambda name, data: by_name[name].send(data), "t")
        rows = {name: self.table.find_or_allocate_row(name.encode(), 1) for name in by_name}
        client.set_relays({0: [Gateway(GatewayEntry(name, ""), row) for name, row in rows.items()]})
        install_media_anchoring(worker, MediaAnchor(worker, client))
        worker.features[MediaAnchor].music_on_hold_path = self.music

    @property
    def relay(self) -> FakeRelay:
        return self.relays[0]


class MediaProxy(FakeRelaySet):
    """A proxy that anchors the media of every call, with its media relays and phones."""

    def __init__(self, directory: Path, policy: object = None, relay_count: int = 1, **options: Any) -> None:
        settings = DialogSettings(enabled=True)
        super().__init__(World(directory, policy or anchored, dialogs=settings, **options), relay_count)
        self.phones: dict[str, ScriptedPhone] = {}

    def phone(self, name: str, host: int | str) -> ScriptedPhone:
        at = f"192.0.2.{host}:5060" if isinstance(host, int) else host
        phone = self.phones[name] = ScriptedPhone(name, address(at))
        self.send(phone, phone.register())
        return phone

    def send(self, phone: ScriptedPhone, data: bytes) -> list[Sent]:
        return self.deliver(self.world.deliver(data, phone.at))

    def deliver(self, sent: list[Sent]) -> list[Sent]:
        """Deliver the sent messages to the phones and return them."""
        for datagram in sent:
            for phone in self.phones.values():
                if phone.at == datagram.to:
                    phone.received.append(datagram.message)
        return sent

    def wait(self, seconds: float) -> list[Sent]:
        return self.deliver(self.world.wait(seconds))


def anchoring(**options: Any) -> Callable[..., Any]:
    """Return a policy that calls `anchor_media` with these arguments for every call."""

    async def policy(request) -> None:
        if request.method == "REGISTER":
            request.save()
        elif request.in_dialog:
            request.relay()
        else:
            assert request.anchor_media(**options)
            request.relay(request.lookup())

    return policy


async def anchored(request) -> None:
    await anchoring()(request)


async def transferring(request) -> None:
    """Anchor the media of every call, and handle REFER as a transfer."""
    await (request.transfer() if request.method == "REFER" else anchored(request))


async def anchored_b2bua(request) -> None:
    """Anchor the media of every call, in B2BUA mode."""
    if request.method == "INVITE" and not request.in_dialog:
        request.b2bua()
    await anchored(request)
