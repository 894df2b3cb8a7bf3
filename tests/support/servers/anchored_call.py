"""A call with real RTP through a running server and its relays, and the events that change its media."""

from __future__ import annotations

from contextlib import ExitStack, suppress

from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.phone import Phone
from loadtests.phones.rtp_endpoint import RtpEndpoint, establish_media_call
from loadtests.phones.wire import Dialog, ReceivedSipMessage
from tests.support.servers.transfers import answer_reinvite, refer, update_remote_media

POLICY = """
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    request.save()

@sipherd.on_request("INVITE")
async def call(request):
    request.anchor_media()
    request.relay(request.lookup())

@sipherd.on_in_dialog("REFER")
async def refer(request):
    await request.transfer()
"""


class Call:
    """An established call. `rtp` has the RTP endpoints of its current parties, the caller's first."""

    def __init__(
        self, stack: ExitStack, server: Sipherd, name: str, caller_type=RtpEndpoint, rtp_type=RtpEndpoint
    ) -> None:
        self._rtp_type = rtp_type  # of all endpoints but the caller's first
        self.stack, self.server, self.name = stack, server, name
        self.caller, self.callee = self.open_phone("alice"), self.open_phone("bob")
        self.rtp = [self.open_rtp(b"a", caller_type), self.open_rtp(b"b")]
        invite, received_invite, answer = establish_media_call(self.caller, self.callee, *self.rtp)
        self.caller_dialog = Dialog.for_caller(invite, answer)
        self.callee_dialog = Dialog.for_callee(received_invite, answer.tag("To"))

    def open_phone(self, user: str) -> Phone:
        phone = self.stack.enter_context(Phone(f"{user}-{self.name}", (self.server.host, self.server.port)))
        phone.register()
        return phone

    def open_rtp(self, mark: bytes, endpoint_type=None, like: RtpEndpoint | None = None) -> RtpEndpoint:
        """Open an endpoint that sends to the same port of the relay as `like`."""
        rtp = (endpoint_type or self._rtp_type)(mark)
        self.stack.callback(rtp.sock.close)
        rtp.to = like.to if like else rtp.to
        return rtp

    def reinvite(self) -> None:
        caller, dialog = self.caller, self.caller_dialog
        caller.send(dialog.build_in_dialog_request(caller, "INVITE", 10, body=self.rtp[0].sdp, via=caller.via()))
        self.callee.respond(invite := self.callee.expect(method="INVITE"), 200, "OK", body=self.rtp[1].sdp)
        update_remote_media(self.rtp[1], invite)
        update_remote_media(self.rtp[0], caller.expect(200, "INVITE"))
        caller.send(dialog.build_in_dialog_request(caller, "ACK", 10, via=caller.via()))
        self.callee.expect(method="ACK")

    def change_port(self) -> None:
        self.rtp[0] = self.open_rtp(b"a")
        self.reinvite()

    def transfer(self) -> None:
        target, self.rtp[1] = self.open_phone("carol"), self.open_rtp(b"c")
        refer(self.callee, self.callee_dialog, f"{target.user}@example.com")
        target.respond(invite := target.expect(method="INVITE"), 200, "OK", body=self.rtp[1].sdp)
        update_remote_media(self.rtp[1], invite)
        answer_reinvite(self.caller, self.rtp[0])
        target.expect(method="ACK")
        for method in ("NOTIFY", "BYE"):
            self.callee.respond(self.callee.expect(method=method), 200, "OK")
        self.callee = target

    def transfer_attended(self) -> None:
        target, self.rtp[1] = self.open_phone("carol"), self.open_rtp(b"c")
        invite, _, answer = establish_media_call(self.callee, target, self.open_rtp(b"b"), self.rtp[1])
        tags = f"to-tag%3D{answer.tag('To')}%3Bfrom-tag%3D{ReceivedSipMessage(invite.encode()).tag('From')}"
        refer(self.callee, self.callee_dialog, f"{target.user}@example.com?Replaces={answer.get('call-id')}%3B{tags}")
        target.respond(target.expect(method="INVITE"), 200, "OK", body=self.rtp[1].sdp)
        answer_reinvite(self.caller, self.rtp[0])
        update_remote_media(self.rtp[1], target.expect(method="ACK"))
        for _ in range(3):  # a NOTIFY and two BYEs
            self.callee.respond(self.callee.receive_matching(lambda message: bool(message.method), 20), 200, "OK")
        self.callee = target

    def reject_reinvite(self) -> None:
        caller, sdp = self.caller, self.open_rtp(b"a").sdp
        caller.send(
            invite := self.caller_dialog.build_in_dialog_request(caller, "INVITE", 20, body=sdp, via=caller.via())
        )
        self.callee.respond(self.callee.expect(method="INVITE"), 488, "Not Acceptable Here")
        caller.send_ack_for_failure(invite, caller.expect(488, "INVITE"))
        self.callee.expect(method="ACK")

    def move(self, old: Rtpengine) -> None:
        self.server.ctl("rtpengine_move", url=f"udp:{old.address}")
        answer_reinvite(self.callee, self.rtp[1])
        answer_reinvite(self.caller, self.rtp[0])
        assert wait_until(lambda: talk(self.rtp) or not old.active_call_ids(), 20, 0.02)
        self.server.ctl("rtpengine_enable", url=old.address, enable="1")


def talk(senders: list[RtpEndpoint]) -> None:
    for rtp in senders:
        rtp.send_rtp()


def list_received(receiver: RtpEndpoint, *senders: RtpEndpoint) -> set[bytes]:
    """Let each sender send some packets, and return the marks of those that the receiver gets."""

    def read() -> set[bytes]:
        marks = set()
        with suppress(TimeoutError):
            while True:
                marks.add(receiver.sock.recv(2000)[12:13])
        return marks

    read()
    marks = set()
    for _ in range(3):
        talk(senders)
        marks |= read()
    return marks
