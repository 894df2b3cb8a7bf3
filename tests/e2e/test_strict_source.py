"""RTP injection and NAT rebinding with a real rtpengine, with and without `[media] strict_source`."""

from __future__ import annotations

import select
import shutil
from contextlib import ExitStack

import pytest

from loadtests.nodes.rtpengine import SECOND_RELAY_HOST, Rtpengine
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.phone import SAMPLE_AUDIO_SDP, Phone
from loadtests.phones.rtp_endpoint import RtpEndpoint, relay_settings
from tests.support.servers.anchored_call import POLICY, Call, list_received, talk
from tests.support.servers.transfers import answer_reinvite

pytestmark = [pytest.mark.ours, pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")]

LEARNING_S = 4.5  # rtpengine learns addresses for up to four seconds after an SDP


class NatEndpoint(RtpEndpoint):
    """A party whose SDP does not have the address from which its RTP comes."""

    @property
    def sdp(self) -> str:
        return SAMPLE_AUDIO_SDP.replace("c=IN IP4 127.0.0.1", "c=IN IP4 127.0.84.1")

    def set_remote_from_sdp(self, message) -> None:
        super().set_remote_from_sdp(message)
        self.send_rtp()  # the relay cannot reach this party before that


@pytest.fixture(params=[True, False], ids=["default", "not strict"])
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
    settings = relay_settings(*relays) + ("" if is_strict else "strict_source = false\n")
    return stack.enter_context(Sipherd(tmp_path, settings=settings))


def test_third_party_cannot_inject_rtp_after_any_event(stack, server, relays, is_strict):
    calls = [Call(stack, server, "moved")]
    calls[0].move(*(relay for relay in relays if relay.active_call_ids()))
    calls += [Call(stack, server, "plain"), Call(stack, server, "nat", NatEndpoint)]
    for event in (Call.reinvite, Call.change_port, Call.transfer, Call.transfer_attended):
        calls.append(Call(stack, server, event.__name__))
        event(calls[-1])
    wait_until(lambda: talk([rtp for call in calls for rtp in call.rtp]), LEARNING_S, 0.05)
    for call in calls:
        for sender, receiver in (call.rtp, call.rtp[::-1]):
            received = list_received(receiver, call.open_rtp(b"x", like=sender), sender)
            assert received == ({sender.mark} if is_strict else {sender.mark, b"x"}), call.name


def test_learning_phase_stays_open(stack, server, is_strict):
    attacked = Call(stack, server, "attacked", NatEndpoint)
    victim, listener = attacked.rtp
    attacker = attacked.open_rtp(b"x", like=victim)
    assert list_received(listener, victim, attacker) == {b"a", b"x"}
    wait_until(lambda: talk([attacker, listener]), LEARNING_S, 0.05)
    assert list_received(attacker, listener) == {b"b"}
    assert list_received(listener, victim) == (set() if is_strict else {b"a"})


def test_reinvite_restores_audio_after_nat_rebinding_but_injected_rtp_causes_none(stack, server, is_strict):
    rebinding, attacked = (Call(stack, server, name, NatEndpoint) for name in ("rebinding", "attacked"))
    wait_until(lambda: talk([*rebinding.rtp, *attacked.rtp]), LEARNING_S, 0.05)
    rebound, peer = rebinding.open_rtp(b"a", like=rebinding.rtp[0]), rebinding.rtp[1]
    senders = [rebound, peer, *attacked.rtp, attacked.open_rtp(b"x", like=attacked.rtp[0])]
    assert wait_until(lambda: talk(senders) or has_message(rebinding.caller), 10, 0.05) == is_strict
    if is_strict:
        answer_reinvite(rebinding.caller, rebinding.rtp[0])
    wait_until(lambda: talk(senders), LEARNING_S, 0.05)
    assert list_received(peer, rebound) == {b"a"}
    assert list_received(rebound, peer) == ({b"b"} if is_strict else set())
    assert not has_message(attacked.caller)


def has_message(phone: Phone) -> bool:
    return bool(select.select([phone.sock], [], [], 0)[0])
