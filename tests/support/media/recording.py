"""An `Office` whose policy has every call recorded, and scripted SIPREC recorders that receive real RTP.

The parties talk whenever the simulated time advances. `RecordingOffice.finish` compares each call's CDR with what the
recorders could decode.
"""

from __future__ import annotations

import re
import socket
import struct
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from email import message_from_bytes
from functools import partial
from pathlib import Path
from xml.etree import ElementTree

import orjson
import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.core.default_checks import DefaultChecks
from proxy.dialog.billing.call_detail import format_cdr
from proxy.dialog.encoding.layout import FLAG_RECORDED
from proxy.features.dialog_tracking.failover.takeover_scan import TakeoverScan
from proxy.features.recording.operations import PauseRequest, describe_recording
from proxy.features.recording.recordings import Recordings
from proxy.features.uac.resumption import resume_answered_calls
from proxy.sip.message import Message, parse
from proxy.sip.sdp import extract_sdp
from sipherd.testing.fake_gateways import FakeGateways
from tests.support.calls.world import address
from tests.support.media.endpoint import SDP_TYPE, SUITE, Session
from tests.support.media.offer_answer import OfferAnswerChecker, streams_of
from tests.support.media.office import Office
from tests.support.media.srtp import SrtpStream
from tests.support.workers.child_fixtures import is_readable

_TIMEOUT_S = 5
_SLOT_MS = 200  # the parties send this often
_PACKETS_PER_SLOT = 2
PAYLOAD = b"\x2a" * 160


def _read_rtp(sock: socket.socket) -> list[bytes]:
    """Return the waiting packets, without RTCP."""
    packets = []
    while is_readable(sock):
        packets.append(sock.recv(2_048))
    return [packet for packet in packets if packet[1] & 0x7F < 64]


def _find_key(stream, suite: str = SUITE) -> str:
    return next((key for name, key in stream.keys.items() if name.endswith(suite)), "")


def _wait_until_read(host: str) -> None:
    """Wait until the UDP sockets at an IPv4 address have no unread packets."""
    pattern = rf"(?m)^ *\d+: {socket.inet_aton(host)[::-1].hex().upper()}:\S+ \S+ \S+ \w+:0*[1-9A-F]"
    deadline = time.monotonic() + _TIMEOUT_S
    while re.search(pattern, Path("/proc/net/udp").read_text()) and time.monotonic() < deadline:
        time.sleep(0.0002)


def _wait_until_asleep(pid: int) -> None:
    """Wait until no thread of a process is running. On a busy machine, one may still have a packet that it has read."""

    def is_running(thread: Path) -> bool:
        with suppress(OSError):  # the thread has ended
            return (thread / "stat").read_text().rpartition(") ")[2].startswith("R")
        return False

    deadline = time.monotonic() + _TIMEOUT_S
    while any(map(is_running, Path(f"/proc/{pid}/task").glob("*"))) and time.monotonic() < deadline:
        time.sleep(0.0002)


class Recorder:
    """Takes one recording session at a time, and has a socket for each of its two tracks."""

    user = profile = ""

    def __init__(self, office: RecordingOffice, number: int) -> None:
        self.office, self.at = office, address(f"192.0.2.{200 + number}:5060")
        self.sip, self.checker = ScriptedPhone(f"recorder{number}", self.at), OfferAnswerChecker()
        self.tracks = [office.bind("127.0.83.1", 0) for _ in range(2)]
        self.status = 200  # its response to every request; 0 means none
        self.open_sessions: set[bytes] = set()
        self.lost_sessions: set[bytes] = set()  # it still accepts OPTIONS in them
        self.direction, self.version = "recvonly", 0
        self.suite = SUITE  # the only one that it has
        self.codec = ""  # the payload type that it selects; by default the first one offered
        self.rejected_labels: set[int] = set()
        self.is_connected = True  # False: it neither responds nor gets any audio
        self.delay_ms = 0  # until what it sends leaves
        self._delayed: list[tuple[int, bytes]] = []
        self._offer = ""  # the server's latest SDP
        self._srtp_by_key: dict[str, SrtpStream] = {}

    def receive(self, message: Message) -> None:
        if not self.is_connected:
            return
        self.checker.observe(message, is_sent=False)
        self.sip.received.append(message)
        if message.is_request and message.method == "INVITE":
            self._offer = extract_sdp(message).decode()
        if not message.is_request:
            if message.cseq_method == "INVITE" and message.status == 200 and not self.sip.invite.body:
                self.send(self.sip.in_dialog("ACK", cseq=str(message.cseq), headers=SDP_TYPE, body=self.build_sdp()))
            elif message.cseq_method == "INVITE" and message.status >= 200:
                self.send(self.sip.ack(message))
        elif message.method != "ACK" and self.status:
            if message.method == "INVITE" and message.to_tag and message.call_id in self.lost_sessions:
                self.send(self.sip.reply(481, "INVITE"))
                return
            is_accepted = message.method == "INVITE" and self.status == 200
            self.open_sessions |= {message.call_id} if is_accepted else set()
            self.open_sessions -= {message.call_id} if message.method == "BYE" else set()
            content = {"headers": SDP_TYPE, "body": self.build_sdp()} if is_accepted else {}
            self.send(self.sip.reply(self.status, message.method, **content))

    def send(self, data: bytes) -> None:
        self.checker.observe(parse(data), is_sent=True)
        self._delayed.append((self.office.world.worker.wall_ms + self.delay_ms, data))
        self.send_due_messages()

    def send_due_messages(self) -> None:
        while self._delayed and self._delayed[0][0] <= self.office.world.worker.wall_ms:
            self.office.send(self, self._delayed.pop(0)[1])

    def build_sdp(self) -> str:
        self.version += 1
        host = self.tracks[0].getsockname()[0]
        connection = f"IN IP{6 if ':' in host else 4} {host}"
        lines = [f"v=0\r\no=- 1 {self.version} IN IP4 127.0.83.1\r\ns=-\r\nc={connection}\r\nt=0 0"]
        for label, (track, stream) in enumerate(zip(self.tracks, self.streams, strict=True), 1):
            suites = [suite for suite in stream.keys if suite.endswith(self.suite)]
            port = 0 if label in self.rejected_labels else track.getsockname()[1]
            lines += [f"m=audio {port} {stream.protocol} {self.codec or stream.formats[0]}", f"a=label:{label}"]
            lines += [f"a=crypto:{suite} inline:{label:040}" for suite in suites[:1]]
            lines.append(f"a={'inactive' if stream.direction == 'inactive' else self.direction}")
        return "\r\n".join([*lines, ""])

    def decode(self, index: int) -> list[bytes]:
        """Return the payloads that have arrived on a track in the agreed codec, and under the agreed key if any."""
        packets = _read_rtp(self.tracks[index])
        if not packets or not self.open_sessions or not self.is_connected:
            return []
        stream = self.streams[index]
        if key := _find_key(stream, self.suite):
            srtp = self._srtp_by_key.setdefault(key, SrtpStream(key, self.suite))
            packets = [*filter(None, map(srtp.decrypt, packets))]
        return [packet[12:] for packet in packets if packet[1] & 0x7F == int(self.codec or stream.formats[0])]

    def lose_power(self) -> None:
        self.is_connected = False
        self.lost_sessions |= self.open_sessions
        self.open_sessions.clear()

    @property
    def invites(self) -> list[Message]:
        return [each for each in self.sip.received if each.is_request and each.method == "INVITE"]

    @property
    def streams(self):
        return streams_of(self._offer)

    @property
    def metadata(self) -> ElementTree.Element:
        invite = self.invites[-1]
        body = message_from_bytes(b"Content-Type: %b\r\n\r\n%b" % (*invite.named(b"Content-Type"), invite.body))
        (part,) = (each for each in body.walk() if each.get_content_type() == "application/rs-metadata+xml")
        return ElementTree.fromstring(part.get_payload(decode=True))

    @property
    def senders(self) -> list[str]:
        """The user who speaks on each track, according to the latest metadata."""
        root, users = self.metadata, {}
        for association in root.iterfind("{*}participantstreamassoc"):
            name = root.find(f"{{*}}participant[@participant_id='{association.get('participant_id')}']/{{*}}nameID")
            label = root.findtext(f"{{*}}stream[@stream_id='{association.findtext('{*}send')}']/{{*}}label")
            users[label] = re.match(r"sip:([^@]*)", name.get("aor"))[1]
        return [users[stream.find(r"a=label:(\S+)")] for stream in self.streams]


class RecordingOffice(Office):
    """Its gateway set `recorders` has the members `first` and `second`, in this order."""

    def __init__(self, directory, relay, is_b2bua: bool = False, recorder_count: int = 2, **set_options) -> None:
        self._set_options = set_options
        self.sockets, self._socket_of = ExitStack(), {}
        self.record_options = {}
        self.muted: set[Session] = set()
        self.signals: dict[
            Session, tuple[int, bytes]
        ] = {}  # the payload type and payload that replace a party's speech
        self.sequence_by_call: dict[Session, int] = {}  # of its last packet
        self._srtp_by_call: dict[Session, SrtpStream] = {}
        self._speakers: tuple[Session, ...] = ()  # the parties that should be recorded
        self._is_paused = False
        self._slot_ms = 0
        self._stated_s = 0.0  # by the CDRs of earlier calls
        self.missed_s = 0.0  # in which the recorders could not decode a speaker, except in pauses
        self.unrecorded_users: set[str] = set()
        super().__init__(directory, relay, is_b2bua)
        self.recorders = [Recorder(self, number) for number in range(recorder_count)]
        self.phones += self.recorders
        self._add_gateways()

    def _add_gateways(self) -> None:
        uris = [{"uri": f"sip:srs@{each.at.host.decode()}"} for each in self.recorders]
        members = dict(zip(("first", "second"), uris, strict=False))
        sets = {"recorders": {"order": "listed", "members": members}, "others": {"members": {"third": uris[-1]}}}
        sets["recorders"] |= self._set_options
        self.gateways = FakeGateways(sets, {})
        self.gateways.install(self.world)
        self.world.worker.features[DefaultChecks] = DefaultChecks()  # with which recorders are not trusted

    def restart_worker(self) -> None:
        super().restart_worker()
        self._add_gateways()
        worker = self.world.worker
        resume = partial(resume_answered_calls, worker, FLAG_RECORDED, lambda _: True)
        TakeoverScan(worker, worker.dialog_tracker.store.table, [resume], includes_answered=True).start_now()

    async def policy(self, request) -> None:
        if request.method == "INFO":
            is_started = request.record_to(request.body.decode(), **self.record_options)
            request.reply(200 if is_started else 503)
        else:
            await super().policy(request)

    def after_anchoring(self, request, user: str) -> None:
        if user not in self.unrecorded_users:
            request.record_to("recorders", **self.record_options)

    def send(self, sender: Recorder, data: bytes) -> None:
        self._send(sender, data)

    def bind(self, host: str, port: int) -> socket.socket:
        sock = self.sockets.enter_context(
            socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
        )
        sock.bind((host, port))
        return sock

    def connect(self, kinds=("rtp", "rtp")) -> tuple[Session, Session]:
        """Set up a call from Alice to Bob."""
        alice, bob = map(self.phone, ("alice", "bob"), kinds)
        return self.expect_recording_of(alice.dial("bob"), bob.call)

    def expect_recording_of(self, caller: Session, callee: Session) -> tuple[Session, Session]:
        """Count from now on the time in which no recorder can decode these parties, and return them."""
        self._speakers = caller, callee
        return self._speakers

    def restart_stream(self, call: Session) -> None:
        """Let a party begin again with the first sequence number, under the key of its next SDP."""
        del self.sequence_by_call[call], self._srtp_by_call[call]

    def find_dialog(self, call: Session):
        (dialog,) = (each for each in self.dialogs() if each.call_id.decode() == call.sip.call_id)
        return dialog

    def read_status(self, call: Session) -> dict:
        """Do what the command does."""
        return describe_recording(self.world.worker.dialog_tracker, self.find_dialog(call), self.world.worker.wall_ms)

    def set_paused(self, call: Session, wants_pause: bool) -> PauseRequest:
        """Do what the commands do."""
        request = PauseRequest(self.world.worker.dialog_tracker, self.find_dialog(call).key, wants_pause)
        self._is_paused = wants_pause
        for each in request.store():
            self.world.worker.features[Recordings].schedule(each.key)
        self.run()
        return request

    def _socket(self, call: Session) -> socket.socket:
        at = streams_of(call.local)[0].address, call.port
        return self._socket_of.get(at) or self._socket_of.setdefault(at, self.bind(*at))

    def run(self, seconds: float = 0.0) -> None:
        """Advance the time, while the parties talk."""
        remaining_ms = round(seconds * 1_000)
        while self._slot_ms + remaining_ms >= _SLOT_MS:
            super().run((_SLOT_MS - self._slot_ms) / 1_000)
            remaining_ms -= _SLOT_MS - self._slot_ms
            self._slot_ms = 0
            for recorder in self.recorders:
                recorder.send_due_messages()
            self._talk()
        self._slot_ms += remaining_ms
        super().run(remaining_ms / 1_000)
        for recorder in self.recorders:  # waiting for the next slot would add to a recorder's delay
            recorder.send_due_messages()

    def _may_talk(self, call: Session) -> bool:
        if call.is_ended or call in self.muted or call.endpoint.profile not in ("rtp", "srtp") or not call.remote:
            return False
        local, remote = streams_of(call.local)[0], streams_of(call.remote)[0]
        return "send" in local.direction and "recv" in remote.direction

    def _talk(self) -> None:
        """Let every party send some packets, and note whether the recorders can decode those of the speakers."""
        talkers = [call for phone in self.phones for call in getattr(phone, "calls", ()) if self._may_talk(call)]
        for call in talkers * _PACKETS_PER_SLOT:
            self._send_packet(call)
        _wait_until_read(self.relay.host)
        self.relay.ng_command("ping")
        decoded = self._list_decoded_tracks()
        expected_count = 0 if self._is_paused else len({*talkers} & {*self._speakers} - {*self.signals})
        if len(decoded) < expected_count:
            _wait_until_asleep(self.relay.process.pid)
            decoded |= self._list_decoded_tracks()
        if len(decoded) < expected_count:
            self.missed_s += _SLOT_MS / 1_000

    def _list_decoded_tracks(self) -> set[int]:
        return {index for each in self.recorders for index in (0, 1) if each.decode(index)}

    def _send_packet(self, call: Session) -> None:
        number = self.sequence_by_call[call] = self.sequence_by_call.get(call, 0) + 1
        ssrc, remote = socket.inet_aton(call.endpoint.host), streams_of(call.remote)[0]
        payload_type, payload = self.signals.get(call, (int(call.codecs[0]), PAYLOAD))
        packet = struct.pack("!BBHI4s", 0x80, payload_type, number & 0xFFFF, number * 160, ssrc) + payload
        if key := _find_key(streams_of(call.local)[0]):
            packet = self._srtp_by_call.setdefault(call, SrtpStream(key)).encrypt(packet)
        self._socket(call).sendto(packet, (remote.address, remote.port))

    def _speak_until_heard(self, call: Session, listen: Callable[[], list[bytes]]) -> bytes:
        """Send RTP from one party alone, and return the first item that `listen` then returns."""
        listen()
        deadline = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < deadline:
            self._send_packet(call)
            _wait_until_read(self.relay.host)
            if heard := listen():
                return heard[0]
            time.sleep(0.002)
        raise AssertionError(f"{call.endpoint.user} is not heard")

    def speak_until_recorded(self, call: Session, recorder: Recorder, index: int) -> bytes:
        """Return the first payload of a party that a recorder decodes on a track."""
        return self._speak_until_heard(call, partial(recorder.decode, index))

    def assert_recorded(self, *calls: Session, by: int = 0) -> list[bytes]:
        """Assert that these parties are on the tracks, in the audio and in the metadata. Return a payload of each."""
        self._speakers = calls
        self.run(0.2)
        self.assert_valid()
        recorder = self.recorders[by]
        assert len(recorder.open_sessions) == 1
        assert recorder.senders == [call.endpoint.user for call in calls]
        assert [stream.direction for stream in recorder.streams] == ["sendonly"] * 2
        speakers = [(index, call) for index, call in enumerate(calls) if call.endpoint.profile in ("rtp", "srtp")]
        return [self.speak_until_recorded(call, recorder, index) for index, call in speakers]

    def assert_audible(self, one: Session, other: Session) -> None:
        """Assert that two parties get each other's audio, under the keys that they expect."""
        for speaker, listener in [(one, other), (other, one)]:
            packet = self._speak_until_heard(speaker, partial(_read_rtp, self._socket(listener)))
            if key := _find_key(streams_of(listener.remote)[0]):
                is_passed_through = key == _find_key(streams_of(speaker.local)[0])
                counters = [self.sequence_by_call[speaker] >> 16] if is_passed_through else [0, 1]
                assert any(SrtpStream(key, rollovers=each).decrypt(packet) for each in counters)

    def assert_unrecorded(self, one: Session, other: Session) -> None:
        """Assert that two parties hear each other, and that no recorder does."""
        tracks = [track for recorder in self.recorders for track in recorder.tracks]
        for track in tracks:
            _read_rtp(track)
        for _ in range(3):
            self.assert_audible(one, other)
        assert not any(map(_read_rtp, tracks))

    def finish(self, call: Session, has_doubt: bool = False) -> list[dict]:
        """Hang up, check that the relay and the recorders are freed, and return `siprec` of each CDR that has it.

        The CDRs must show what the recorders have missed, to within two seconds. With `has_doubt` they may show more,
        because the server had no evidence of audio that did arrive.
        """
        if not call.is_ended:
            call.hang_up()
        self._speakers = ()
        self.unreachable_relays.clear()
        self.wait(4)
        self.assert_valid()
        assert not self.relay.active_call_ids()
        assert not any(recorder.open_sessions for recorder in self.recorders if recorder.status == 200)
        assert not self.world.worker.features[Recordings].jobs
        cdrs = [orjson.loads(format_cdr(each, ())) for each in self.ended_calls.values()]
        summaries = [cdr["siprec"] for cdr in cdrs if "siprec" in cdr]
        total_s = sum(each["seconds_unrecorded"] for each in summaries)
        stated_s, self._stated_s = total_s - self._stated_s, total_s
        missed_s, self.missed_s = self.missed_s, 0.0
        assert (min(stated_s, missed_s) if has_doubt else stated_s) == pytest.approx(missed_s, abs=2)
        return summaries
