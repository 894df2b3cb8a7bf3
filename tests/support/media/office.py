"""A simulated worker with a real rtpengine and phones that negotiate their media."""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Callable
from itertools import count
from pathlib import Path

from loadtests.nodes.rtpengine import Rtpengine
from proxy.dialog.dialog import Dialog
from proxy.features.media.anchoring import MediaAnchor, is_media_anchored, load_media_session
from proxy.features.media.hooks import install_media_anchoring
from proxy.features.media.move_state import BY_COMMAND, MediaMove, request_move
from proxy.features.media.relays import MediaRelayClient
from proxy.features.media_moves.mover import MediaMover, MoveSettings, encode_check_request
from proxy.gateways.gateway import Gateway, GatewayEntry
from proxy.shm.batch_scan import iter_batches
from proxy.shm.gateway_table import GatewayTable
from sipherd.testing.tables import without_descriptor
from tests.support.calls.flow import CollectingSweep
from tests.support.calls.world import World
from tests.support.media.endpoint import Endpoint, Session
from tests.support.media.offer_answer import streams_of
from workers.settings.media import MediaSettings
from workers.settings.storage import DialogSettings

_serial = count()
RELAY_NAMES = ("first", "second", "third")
MOVE_REASONS = ("restart", "crash", "cut link", "command")


class Office:
    """Its policy anchors every call, parks calls to 701, picks up with *8, and falls back to voicemail."""

    def __init__(self, directory: Path, relay: Rtpengine, is_b2bua: bool = False) -> None:
        self.relay, self.is_b2bua = relay, is_b2bua
        self.phones: list[Endpoint] = []
        self.transfer_options: dict[str, object] = {}
        self.unanchored_users: set[str] = set()  # calls to them get no relay
        self.names_profiles = True  # False: the policy calls `anchor_media()` without arguments
        dialogs = DialogSettings(enabled=True, capacity=1000)
        self.world = World(
            directory,
            self.policy,
            dialogs=dialogs,
            listeners=("127.0.82.1:5060",),
            streams=("ws:127.0.82.1:8080", "tcp:127.0.82.1:5060"),
        )
        self._to_server: deque[tuple[Endpoint, bytes]] = deque()
        self._to_relay: deque[tuple[str, bytes]] = deque()
        # Of RELAY_NAMES, which all lead to the one rtpengine. Their ports are closed, unless they are silent.
        self.unreachable_relays: set[str] = set()
        self.is_unreachable_relay_silent = False
        self.delayed_command = b""  # commands that contain this are lost, so that they have to be retransmitted
        self.expected_warnings: set[str] = set()
        self.ended_calls: dict[bytes, Dialog] = {}  # as the sweep last saw them
        self.anchor_options: dict[str, object] = {}
        self.before_delivery: Callable[[], None] = lambda: None  # runs before each message, to inject faults
        self._is_running = False
        self.muted_count = 0  # parties whose RTP the relay drops
        self.restart_relay()  # a failed test may have left sessions
        self._connect_relay()

    def restart_relay(self) -> None:
        """Make the relay forget all sessions."""
        for call_id in self.relay.active_call_ids():
            self.relay.ng_command("delete", **{"call-id": call_id})

    def dialogs(self) -> list[Dialog]:
        tracker = self.world.worker.dialog_tracker
        return [tracker.get_dialog(key) for rows in iter_batches(tracker.store.table.scan, 100) for key, _ in rows]

    def start_move(self, reason: str, is_forced: bool = False) -> None:
        """Give the calls one of the `MOVE_REASONS`; they move as the time advances."""
        calls = [call for call in self.dialogs() if call.is_live and load_media_session(call).relay_name]
        if reason in ("restart", "crash"):
            self.restart_relay()
        for call in calls:
            name = load_media_session(call).relay_name
            if reason == "command":
                request_move(call, MediaMove(BY_COMMAND, self.world.worker.wall_ms, name.encode(), is_forced=is_forced))
            elif reason != "restart":
                self.unreachable_relays.add(name)
                self.expected_warnings |= {"media relay is down", "media relay is up again"}
            self._check_media(call)

    def _check_media(self, call: Dialog) -> None:
        self.moves.on_check_request(encode_check_request(call, self.world.worker.wall_ms)[1])

    def restart_worker(self) -> None:
        self.world.start_worker()
        self._connect_relay()

    def _connect_relay(self) -> None:
        worker, table = self.world.worker, without_descriptor(GatewayTable.create(None, 16))
        self._client = MediaRelayClient(worker, table, lambda *sent: self._to_relay.append(sent), f"o{next(_serial)}")
        relays = [Gateway(GatewayEntry(name, ""), table.find_or_allocate_row(name.encode(), 1)) for name in RELAY_NAMES]
        self._client.set_relays({0: relays})
        self.media, defaults = MediaAnchor(worker, self._client), MediaSettings()
        settings = MoveSettings(defaults.move_calls, defaults.move_timeout, defaults.move_rate)
        self.moves = MediaMover(self.media, settings, lambda: 1, self._check_media)
        install_media_anchoring(worker, self.media)

    async def policy(self, request) -> None:
        if request.method == "REFER":
            await request.transfer(**self.transfer_options)
        elif request.method == "REGISTER":
            request.save()
        elif request.in_dialog:
            request.relay()
        else:
            await self._route_call(request, request.uri.user)

    async def _route_call(self, request, user: str) -> None:
        request.b2bua() if self.is_b2bua else request.record_route()
        # Only the policy can know that a phone which has sent no SDP yet insists on one profile.
        profiles = [phone.profile for phone in self.phones if phone.user in (user, "voicemail")]
        caller = next((phone.profile for phone in self.phones if phone.at.hostport.decode() == str(request.source)), "")
        if user not in self.unanchored_users and not self.names_profiles:
            request.anchor_media()
        elif user not in self.unanchored_users:
            request.anchor_media(
                caller=caller if not request.body and request.dialog is None and caller != "webrtc" else "",
                callee=profiles[0] if len(profiles) == 1 and profiles != ["webrtc"] else "",
                **self.anchor_options,
            )
        self.after_anchoring(request, user)
        if user.startswith("*8"):
            await request.pick_up(user[2:])
        elif user == "701":
            if not await request.unpark(user):
                request.park(user)
        elif (await request.relay(request.lookup())).status >= 300 and len(profiles) > 1:
            request.relay(request.lookup("sip:voicemail@example.com"))

    def after_anchoring(self, request, user: str) -> None:
        """Let a subclass add to the policy for a call to `user`."""

    def phone(self, user: str, kind: str) -> Endpoint:
        self.phones.append(Endpoint(user, next(_serial), kind, self._send))
        return self.phones[-1]

    def _send(self, phone: Endpoint, data: bytes) -> None:
        self._to_server.append((phone, data))
        if not self._is_running:
            self.run()

    def run(self, seconds: float = 0.0) -> None:
        """Advance the time, and deliver messages until there are no more."""
        self._is_running = True
        sent = self.world.collect_sent_messages() + self.world.wait(seconds)
        while sent or self._to_server or self._to_relay:
            self.before_delivery()
            if sent:
                datagram = sent.pop(0)
                for phone in self.phones:
                    if phone.at.host == datagram.to.host:
                        phone.receive(datagram.message)
            elif self._to_relay:
                name, command = self._to_relay.popleft()
                if self.delayed_command and self.delayed_command in command:
                    continue
                if name not in self.unreachable_relays:
                    self._client.on_datagram(self._ask_relay(command))
                elif not self.is_unreachable_relay_silent:
                    self._client.liveness.on_port_closed(name)
            else:
                phone, data = self._to_server.popleft()
                sent += self.world.deliver(data, phone.at)
            sent += self.world.collect_sent_messages() + self.world.wait(0)
        self._is_running = False

    def _ask_relay(self, command: bytes) -> bytes:
        self.muted_count += (b":block media" in command) - (b":unblock media" in command)
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.settimeout(30)
            sock.sendto(command, (self.relay.host, self.relay.port))
            return sock.recv(65_535)

    def wait(self, seconds: int) -> None:
        """Advance the time, with the timekeeper's sweeps."""
        for _ in range(seconds):
            for _ in range(10):
                self.run(0.1)
            self.ended_calls |= {call.key: call for call in self.dialogs() if not call.is_live}
            sweep = CollectingSweep(self.world.worker.dialog_tracker)
            sweep.process_due_dialogs()
            for key in sweep.due_keys:
                self.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(key)
            for call in filter(is_media_anchored, self.dialogs()):
                self._check_media(call)
            self._client.tick()
            self.run()

    def assert_valid(self) -> None:
        violations = [text for phone in self.phones for text in phone.checker.violations]
        assert not violations, violations[0]
        problems = [event for event in self.world.log.events if event[0] in ("warning", "error")]
        assert not [event for event in problems if event[1] not in self.expected_warnings]

    def assert_connected(self, *calls: Session) -> None:
        """Assert that the audio of each of two calls reaches the other one, according to the relay's own state."""
        self.assert_valid()
        hops = self._audio_hops()
        for sender, receiver in (calls, calls[::-1]):
            assert not sender.is_ended
            local, remote = streams_of(sender.local)[0], streams_of(sender.remote)[0]
            assert local.direction == remote.direction == "sendrecv"
            destination = remote.address, remote.port
            assert destination not in hops or not local.is_webrtc or "a=ssrc" not in sender.remote
            while destination in hops:
                destination = hops.pop(destination)
            assert destination == (receiver.endpoint.host, receiver.port)

    def _audio_hops(self) -> dict[tuple[str, int], tuple[str, int]]:
        """Return for each audio port of the relay the address to which it forwards."""
        hops = {}
        for call_id in self.relay.active_call_ids():
            legs = self.relay.ng_command("query", **{"call-id": call_id})[b"tags"]
            for leg in legs.values():
                for subscriber in (item for item in leg[b"subscribers"] if item[b"tag"]):
                    inbound, outbound = (item[b"medias"][0][b"streams"][0] for item in (leg, legs[subscriber[b"tag"]]))
                    if endpoint := outbound[b"advertised endpoint"]:
                        hops[self.relay.host, inbound[b"local port"]] = endpoint[b"address"].decode(), endpoint[b"port"]
        return hops
