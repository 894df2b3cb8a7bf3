"""RTP endpoints and calls with real media, for tests with a media relay."""

from __future__ import annotations

import json
import re
import socket
import struct
from contextlib import suppress

from loadtests.machine.ports import find_free_port
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.phones.phone import SAMPLE_AUDIO_SDP, EstablishedCallMessages, Phone
from loadtests.phones.wire import ReceivedSipMessage


class RtpEndpoint:
    """An RTP socket of one party."""

    def __init__(self, mark: bytes, host: str = "127.0.0.1") -> None:
        self.mark = mark
        self.sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
        self.sock.bind((host, find_free_port()))
        self.sock.settimeout(0.05)
        self.sent = 0
        self.to = ("", 0)

    @property
    def sdp(self) -> str:
        host, port = self.sock.getsockname()[:2]
        text = SAMPLE_AUDIO_SDP.replace("20998", str(port))
        return text.replace("IP4 127.0.0.1", f"IP6 {host}") if ":" in host else text

    def set_remote_from_sdp(self, message: ReceivedSipMessage) -> None:
        """Take the remote media address from a message's SDP."""
        address = re.search(r"c=IN IP[46] (\S+)", message.body)
        port = re.search(r"m=audio (\d+)", message.body)
        assert address
        assert port
        self.to = (address[1], int(port[1]))

    def send_rtp(self) -> None:
        self.sent += 1
        head = struct.pack(">BBHII", 0x80, 0, self.sent, 160 * self.sent, self.mark[0])
        self.sock.sendto(head + self.mark * 160, self.to)

    def next_type(self) -> int:
        """Return the payload type of the next RTP packet, or -1 on timeout."""
        with suppress(TimeoutError):
            return self.sock.recv(2000)[1] & 0x7F
        return -1

    def receives_from(self, sender: RtpEndpoint) -> bool:
        """Send RTP from `sender` and return True if this socket receives it."""
        for _ in range(100):
            sender.send_rtp()
            with suppress(TimeoutError):
                return self.sock.recv(2000)[12:13] == sender.mark
        return False


def has_two_way_audio(first: RtpEndpoint, second: RtpEndpoint) -> bool:
    """Return True if RTP flows in both directions."""
    return first.receives_from(second) and second.receives_from(first)


def establish_media_call(
    caller: Phone, callee: Phone, caller_rtp: RtpEndpoint, callee_rtp: RtpEndpoint
) -> EstablishedCallMessages:
    """Set up a call and assert that RTP flows in both directions."""
    invite = caller.build_invite(callee.user, body=caller_rtp.sdp)
    caller.send(invite)
    packet = callee.expect(method="INVITE")
    callee_rtp.set_remote_from_sdp(packet)
    callee.respond(packet, 200, "OK", body=callee_rtp.sdp)
    answer = caller.expect(200, "INVITE")
    caller_rtp.set_remote_from_sdp(answer)
    caller.send(caller.build_in_dialog_request("ACK", invite, answer, cseq=caller.cseq))
    callee.expect(method="ACK")
    assert has_two_way_audio(caller_rtp, callee_rtp)
    return invite, packet, answer


def relay_settings(*relays: Rtpengine) -> str:
    """Return the settings of a server that uses these media relays."""
    return (
        '[routing]\nscript = "policy.py"\n[dialog]\nenabled = true\ncdr_file = "cdr"\n'
        f"[media]\nrtpengine = {json.dumps([relay.address for relay in relays])}\n"
    )


def are_relays_idle(relays: list[Rtpengine]) -> bool:
    """Return True if no media relay has any call."""
    return not any(relay.active_call_ids() for relay in relays)
