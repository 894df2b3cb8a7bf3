"""What `[media] strict_source` prevents with a real rtpengine, and what it costs. Each test also runs without it."""

from __future__ import annotations

import shutil
from contextlib import ExitStack, suppress

import pytest

from loadtests.nodes.rtpengine import SECOND_RELAY_HOST, Rtpengine
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.phone import SAMPLE_AUDIO_SDP, Phone
from loadtests.phones.wire import Dialog
from tests.support.servers.rtp import RtpEndpoint, establish_media_call, relay_settings
from tests.support.servers.transfers import answer_reinvite, refer, update_remote_media

pytestmark = [pytest.mark.ours, pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")]

LEARNING_S = 4.5  # rtpengine learns addresses for up to four seconds after an SDP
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
    if new_call := await request.transfer():
        await call(new_call)
"""


class NatEndpoint(RtpEndpoint):
    """A party whose SDP does not have the address from which its RTP comes."""

    @property
    def sdp(self) -> str:
        return SAMPLE_AUDIO_SDP.replace("c=IN IP4 127.0.0.1", "c=IN IP4 127.0.84.1")

    def set_remote_from_sdp(self, message) -> None:
        super().set_remote_from_sdp(message)
        self.send_rtp()  # the relay cannot reach this party before that


class Call:
    """An established call. `rtp` has the RTP endpoints of its current parties, the caller's first."""

    def __init__(self, stack: ExitStack, server: Sipherd, name: str, caller_type=RtpEndpoint) -> None:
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

    def open_rtp(self, mark: bytes, endpoint_type=RtpEndpoint, like: RtpEndpoint | None = None) -> RtpEndpoint:
        """Open an endpoint that sends to the same port of the relay as `like`."""
        rtp = endpoint_type(mark)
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

    def move(self, relays: list[Rtpengine]) -> None:
        (old,) = (relay for relay in relays if relay.active_call_ids())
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


@pytest.fixture(params=[True, False], ids=["strict", "default"])
def is_strict(request) -> bool:
    return request.param


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def relays(stack, tmp_path) -> list[Rtpengine]:
    return [stack.enter_context(each) for each in (Rtpengine(tmp_path), Rtpengine(tmp_path, SECOND_RELAY_HOST))]


@pytest.fixture
def server(stack, tmp_path, relays, is_strict) -> Sipherd:
    (tmp_path / "policy.py").write_text(POLICY)
    settings = relay_settings(*relays) + ("strict_source = true\n" if is_strict else "")
    return stack.enter_context(Sipherd(tmp_path, settings=settings))


def test_third_party_cannot_inject_rtp_after_any_event(stack, server, relays, is_strict):
    calls = [Call(stack, server, "moved")]
    calls[0].move(relays)
    calls += [Call(stack, server, "plain"), Call(stack, server, "nat", NatEndpoint)]
    for event in (Call.reinvite, Call.change_port, Call.transfer):
        calls.append(Call(stack, server, event.__name__))
        event(calls[-1])
    wait_until(lambda: talk([rtp for call in calls for rtp in call.rtp]), LEARNING_S, 0.05)
    for call in calls:
        for sender, receiver in (call.rtp, call.rtp[::-1]):
            received = list_received(receiver, call.open_rtp(b"x", like=sender), sender)
            assert received == ({sender.mark} if is_strict else {sender.mark, b"x"}), call.name


def test_learning_phase_stays_open_and_rebinding_silences_both_parties(stack, server, is_strict):
    rebinding, attacked = (Call(stack, server, name, NatEndpoint) for name in ("rebinding", "attacked"))
    victim, listener = attacked.rtp
    attacker = attacked.open_rtp(b"x", like=victim)
    assert list_received(listener, victim, attacker) == {b"a", b"x"}
    wait_until(lambda: talk([*rebinding.rtp, attacker, listener]), LEARNING_S, 0.05)
    assert list_received(attacker, listener) == {b"b"}
    assert list_received(listener, victim) == (set() if is_strict else {b"a"})

    rebound, peer = rebinding.open_rtp(b"a", like=rebinding.rtp[0]), rebinding.rtp[1]
    assert list_received(peer, rebound) == (set() if is_strict else {b"a"})
    assert list_received(rebound, peer) == set()
    rebinding.reinvite()
    assert (list_received(peer, rebound), list_received(rebound, peer)) == ({b"a"}, {b"b"})
