"""An `Office` whose policy has every call recorded, and scripted SIPREC recorders that receive real RTP."""

from __future__ import annotations

import re
import socket
import struct
import time
from contextlib import ExitStack
from email import message_from_bytes
from itertools import count
from xml.etree import ElementTree

import orjson

from proxy.dialog.call_detail import format_cdr
from proxy.dialog.layout import FLAG_RECORDED
from proxy.features.recording.operations import PauseRequest, record_to
from proxy.features.recording.recordings import Recordings
from proxy.features.uac.resumption import resume_calls_soon
from proxy.sip.message import Message, parse
from proxy.sip.sdp import extract_sdp
from tests.support.calls.scripted_phone import ScriptedPhone
from tests.support.calls.world import address
from tests.support.media.endpoint import SDP_TYPE, Session
from tests.support.media.offer_answer import OfferAnswerChecker, streams_of
from tests.support.media.office import Office
from tests.support.workers.child_fixtures import is_readable
from workers.testing.fake_gateways import FakeGateways

_TIMEOUT_S = 5
_sequence = count(1)


def _drain(sockets: list[socket.socket]) -> None:
    for sock in sockets:
        while is_readable(sock):
            sock.recv(2_048)


class Recorder:
    """Takes one recording session at a time, and has a socket for each of its two tracks."""

    user = profile = ""

    def __init__(self, office: RecordingOffice, number: int) -> None:
        self.office, self.at = office, address(f"192.0.2.{200 + number}:5060")
        self.sip, self.checker = ScriptedPhone(f"recorder{number}", self.at), OfferAnswerChecker()
        self.tracks = [office.bind("127.0.83.1", 0) for _ in range(2)]
        self.status = 200  # its response to every request; 0 means none
        self.open_sessions: set[bytes] = set()
        self.direction, self.version = "recvonly", 0

    def receive(self, message: Message) -> None:
        self.checker.observe(message, is_sent=False)
        self.sip.received.append(message)
        if not message.is_request:
            if message.cseq_method == "INVITE" and message.status >= 200:
                self.send(self.sip.ack(message))
        elif message.method != "ACK" and self.status:
            is_accepted = message.method == "INVITE" and self.status == 200
            self.open_sessions |= {message.call_id} if is_accepted else set()
            self.open_sessions -= {message.call_id} if message.method == "BYE" else set()
            content = {"headers": SDP_TYPE, "body": self.build_sdp()} if is_accepted else {}
            self.send(self.sip.reply(self.status, message.method, **content))

    def send(self, data: bytes) -> None:
        self.checker.observe(parse(data), is_sent=True)
        self.office.send(self, data)

    def build_sdp(self) -> str:
        self.version += 1
        lines = [f"v=0\r\no=- 1 {self.version} IN IP4 127.0.83.1\r\ns=-\r\nc=IN IP4 127.0.83.1\r\nt=0 0"]
        for label, (track, stream) in enumerate(zip(self.tracks, self.streams, strict=True), 1):
            suites = [suite for suite in stream.keys if "AES_CM_128" in suite]
            lines += [f"m=audio {track.getsockname()[1]} {stream.protocol} {stream.formats[0]}", f"a=label:{label}"]
            lines += [f"a=crypto:{suite} inline:{label:040}" for suite in suites[:1]]
            lines.append(f"a={'inactive' if stream.direction == 'inactive' else self.direction}")
        return "\r\n".join([*lines, ""])

    @property
    def invites(self) -> list[Message]:
        return [each for each in self.sip.received if each.is_request and each.method == "INVITE"]

    @property
    def streams(self):
        return streams_of(extract_sdp(self.invites[-1]).decode())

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

    def __init__(self, directory, relay, is_b2bua: bool = False, recorder_count: int = 2) -> None:
        self.sockets, self._socket_of = ExitStack(), {}
        self.record_options = {"profile": "", "headers": {}}
        self.unrecorded_users: set[str] = set()
        super().__init__(directory, relay, is_b2bua)
        self.recorders = [Recorder(self, number) for number in range(recorder_count)]
        self.phones += self.recorders
        self._add_gateways()

    def _add_gateways(self) -> None:
        uris = [{"uri": f"sip:srs@{each.at.host.decode()}"} for each in self.recorders]
        members = dict(zip(("first", "second"), uris, strict=False))
        FakeGateways(self.world, {"recorders": {"order": "listed", "members": members}}, {})

    def restart_worker(self) -> None:
        super().restart_worker()
        self._add_gateways()
        resume_calls_soon(self.world.worker, FLAG_RECORDED, lambda _: True)

    async def _route_call(self, request, user: str) -> None:
        if user not in self.unrecorded_users:
            record_to(request, "recorders", **self.record_options)
        await super()._route_call(request, user)

    def send(self, sender: Recorder, data: bytes) -> None:
        self._send(sender, data)

    def bind(self, host: str, port: int) -> socket.socket:
        sock = self.sockets.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        sock.bind((host, port))
        return sock

    def connect(self, kinds=("rtp", "rtp")) -> tuple[Session, Session]:
        """Let Alice call Bob."""
        alice, bob = map(self.phone, ("alice", "bob"), kinds)
        return alice.dial("bob"), bob.call

    def set_paused(self, call: Session, wants_pause: bool) -> PauseRequest:
        """Do what the commands do."""
        (dialog,) = (each for each in self.dialogs() if each.call_id.decode() == call.sip.call_id)
        request = PauseRequest(self.world.worker.dialog_tracker, dialog.key, wants_pause)
        for each in request.store():
            self.world.worker.features[Recordings].schedule(each.key)
        self.run()
        return request

    def _socket(self, call: Session) -> socket.socket:
        at = call.endpoint.host, call.port
        return self._socket_of.get(at) or self._socket_of.setdefault(at, self.bind(*at))

    def _speak_until_heard(self, call: Session, listener: socket.socket) -> bytes:
        """Send RTP from one party alone, and return the first packet that then reaches `listener`."""
        _drain([listener])
        remote, ssrc = streams_of(call.remote)[0], socket.inet_aton(call.endpoint.host)
        deadline = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < deadline:
            number = next(_sequence)
            header = struct.pack("!BBHI4s", 0x80, int(call.codecs[0]), number & 0xFFFF, number * 160, ssrc)
            self._socket(call).sendto(header + b"\x2a" * 160, (remote.address, remote.port))
            while is_readable(listener, 20):
                if (packet := listener.recv(2_048))[1] & 0x7F < 64:  # not RTCP
                    return packet
        raise AssertionError(f"{call.endpoint.user} is not heard")

    def assert_recorded(self, *calls: Session, by: int = 0) -> list[bytes]:
        """Assert that these parties are on the tracks, in the audio and in the metadata. Return a packet of each."""
        self.run(0.2)
        self.assert_valid()
        recorder = self.recorders[by]
        assert len(recorder.open_sessions) == 1
        assert recorder.senders == [call.endpoint.user for call in calls]
        assert [stream.direction for stream in recorder.streams] == ["sendonly"] * 2
        tracks = [(call, track) for call, track in zip(calls, recorder.tracks, strict=True)]
        packets = [self._speak_until_heard(*each) for each in tracks if each[0].endpoint.profile == "rtp"]
        assert all(packet[1] & 0x7F == int(recorder.streams[0].formats[0]) for packet in packets)
        return packets

    def assert_unrecorded(self, one: Session, other: Session) -> None:
        """Assert that two parties hear each other, and that no recorder does."""
        tracks = [track for recorder in self.recorders for track in recorder.tracks]
        _drain(tracks)
        for speaker, listener in [(one, other), (other, one)] * 3:
            self._speak_until_heard(speaker, self._socket(listener))
        assert not any(map(is_readable, tracks))

    def finish(self, call: Session) -> list[dict]:
        """Hang up, check that the relay and the recorders are freed, and return `siprec` of each CDR that has it."""
        call.hang_up()
        self.unreachable_relays.clear()
        self.wait(4)
        self.assert_valid()
        assert not self.relay.active_call_ids()
        assert not any(recorder.open_sessions for recorder in self.recorders if recorder.status)
        assert not self.world.worker.features[Recordings].runners
        cdrs = [orjson.loads(format_cdr(each, ())) for each in self.ended_calls.values()]
        return [cdr["siprec"] for cdr in cdrs if "siprec" in cdr]
