"""SIPp as a SIPREC recorder, and sockets on the ports that it answers with, which tell the parties' tones apart."""

from __future__ import annotations

import re
import selectors
import socket
import struct
import subprocess
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.audio import Reception
from loadtests.reliability.ledger.scheduler import Scheduler

TONE_COUNT: Final = 79
_FIRST_PORT: Final = 6_000
_POLL_INTERVAL_S: Final = 0.02
_LOGGED_MESSAGE: Final = re.compile(rb"(?s)UDP message (?:received|sent)[^\n]*\n\n(.*?)(?=\n-{40}|\Z)")
_METADATA: Final = re.compile(r"(?s)<\?xml.*</recording>")
_HEAD: Final = "SIP/2.0 200 OK\n[last_Via:]\n[last_From:]\n[last_To:]{tag}\n[last_Call-ID:]\n[last_CSeq:]\n"
_ANSWER: Final = """[last_Record-Route:]\nContact: <sip:[local_ip]:[local_port]>;+sip.srs
Content-Type: application/sdp\nContent-Length: [len]\n
v=0\no=- 1 [last_cseq_number] IN IP4 [local_ip]\ns=-\nc=IN IP4 [local_ip]\nt=0 0
m=audio [auto_media_port] RTP/AVP 0\na=label:1\na=[$direction]
m=audio [auto_media_port+2] RTP/AVP 0\na=label:2\na=[$direction]\n"""
_READ_DIRECTION: Final = """<action><assignstr assign_to="direction" value="recvonly"/>
<ereg regexp="inactive" search_in="body" assign_to="direction"/></action>"""
_SCENARIO: Final = f"""<?xml version="1.0" encoding="UTF-8"?>
<scenario name="recorder">
<recv request="INVITE">{_READ_DIRECTION}</recv>
<send><![CDATA[\n{_HEAD.format(tag=";tag=[pid]-[call_number]")}{_ANSWER}\n]]></send>
<label id="idle"/>
<recv request="ACK" optional="true" next="idle"/>
<recv request="BYE" optional="true" next="end"/>
<recv request="INVITE">{_READ_DIRECTION}</recv>
<send next="idle"><![CDATA[\n{_HEAD.format(tag="")}{_ANSWER}\n]]></send>
<label id="end"/>
<send><![CDATA[\n{_HEAD.format(tag="")}Content-Length: 0\n\n]]></send>
</scenario>
"""


def build_tone(number: int) -> bytes:
    """Return a G.711 frame of a square wave that changes its sign `number` times, in A-law and in μ-law."""
    return bytes(0x20 | index * (number + 1) // 160 % 2 << 7 for index in range(160))


@dataclass
class Track:
    """What has arrived on one port."""

    receptions: dict[int, Reception] = field(default_factory=lambda: defaultdict(Reception))  # by tone
    last_packet_at: float = 0.0


@dataclass
class RecordingSession:
    """One dialog of a recorder."""

    tracks: dict[str, Track] = field(default_factory=dict)  # by label
    documents: list[str] = field(default_factory=list)  # the metadata of each INVITE
    has_ended: bool = False

    @property
    def call_id(self) -> str:
        """The Call-ID of the recorded call."""
        return ElementTree.fromstring(self.documents[0]).findtext(".//{*}sipSessionID", "")

    def find_tracks(self, version: int = -1) -> dict[str, Track]:
        """Return each user's track according to one version of the metadata."""
        root, tracks = ElementTree.fromstring(self.documents[version]), {}
        for association in root.iterfind("{*}participantstreamassoc"):
            label = root.findtext(f"{{*}}stream[@stream_id='{association.findtext('{*}send')}']/{{*}}label", "")
            (name,) = root.iterfind(f"{{*}}participant[@participant_id='{association.get('participant_id')}']/*")
            tracks[re.split("[:@]", name.attrib["aor"])[1]] = self.tracks[label]
        return tracks


class SippRecorder:
    """A recorder on port 5060 of `host`, for up to `session_count` sessions in all."""

    def __init__(self, host: str, directory: Path, scheduler: Scheduler, session_count: int) -> None:
        scenario, self._log = directory / f"{host}.xml", directory / f"{host}.log"
        scenario.write_text(_SCENARIO)
        self._scheduler, self._selector = scheduler, selectors.DefaultSelector()
        self._tracks = {_FIRST_PORT + 2 * index: Track() for index in range(2 * session_count)}
        for port, track in self._tracks.items():
            rtp_socket = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            rtp_socket.bind((host, port))
            self._selector.register(rtp_socket, selectors.EVENT_READ, (rtp_socket, track))
        options = f"-i {host} -p 5060 -mi 127.0.0.{host.rpartition('.')[2]} -mp {_FIRST_PORT} -buff_size 4000000"
        command = ["sipp", "-sf", str(scenario), *options.split(), "-aa", "-nostdin", "-trace_msg", "-message_file"]
        self._process = subprocess.Popen([*command, self._log], stdout=subprocess.DEVNULL, cwd=directory)
        self._tone_by_payload: dict[bytes, int] = {}
        self._poll()

    def _poll(self) -> None:
        self.read_packets()
        self._scheduler.call_later(_POLL_INTERVAL_S, self._poll)

    def read_packets(self) -> None:
        """Add the packets that have arrived to their tracks. After `kill` they are lost, as in a real crash."""
        for key, _ in self._selector.select(0):
            rtp_socket, track = key.data
            with suppress(BlockingIOError):
                while packet := rtp_socket.recv(2_048):
                    if self._process.returncode is not None:
                        continue
                    sequence, _, ssrc = struct.unpack_from("!HII", packet, 2)
                    track.last_packet_at = self._scheduler.now
                    track.receptions[self._find_tone(packet[12:])].on_packet(self._scheduler.now, ssrc, sequence)

    def _find_tone(self, payload: bytes) -> int:
        if payload not in self._tone_by_payload:
            self._tone_by_payload[payload] = sum((one ^ other) >> 7 for one, other in pairwise(payload))
        return self._tone_by_payload[payload]

    def list_sessions(self) -> list[RecordingSession]:
        """Return the sessions that SIPp has accepted, according to its log."""
        sessions = defaultdict[str, RecordingSession](RecordingSession)
        for message in map(ReceivedSipMessage, _LOGGED_MESSAGE.findall(self._log.read_bytes())):
            session = sessions[message.get("call-id")]
            session.has_ended |= message.method == "BYE" or self._process.poll() is not None
            session.documents += _METADATA.findall(message.body)
            if message.status:
                ports = re.findall(r"m=audio (\d+).*\na=label:(\d)", message.body)
                session.tracks |= {label: self._tracks[int(port)] for port, label in ports}
        return [session for session in sessions.values() if len(session.tracks) == 2]

    def kill(self) -> None:
        """End SIPp without warning."""
        self._process.kill()
        self._process.wait()

    def close(self) -> None:
        """End SIPp and close the sockets."""
        self.kill()
        for key in self._selector.get_map().values():
            key.data[0].close()
        self._selector.close()
