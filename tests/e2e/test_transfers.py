"""Transfers that the server performs itself, because the external caller lacks REFER."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from loadtests.nodes.rtpengine import SECOND_RELAY_HOST, Rtpengine
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.baresip import Baresip, start_external_call, wait_for_two_way_audio, write_tone
from loadtests.phones.party import AutoReplyUserAgent, SharedUdpTransport
from loadtests.phones.phone import Phone
from loadtests.phones.rtp_endpoint import (
    RtpEndpoint,
    are_relays_idle,
    establish_media_call,
    has_two_way_audio,
    relay_settings,
)
from loadtests.phones.wire import Dialog, ReceivedSipMessage
from tests.e2e.conftest import run_server
from tests.e2e.worker_crash import WorkerCrash
from tests.support.media.fixtures import checked_sdp  # noqa: F401
from tests.support.servers.subscribers import PASSWORD, SETTINGS, add_users
from tests.support.servers.transfers import (
    answer_reinvite,
    expect_bridged,
    expect_history,
    read_cdrs,
    refer,
    update_remote_media,
)

pytestmark = pytest.mark.ours


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sipherd]:
    directory = tmp_path_factory.mktemp("server")
    settings = f'[dialog]\nenabled = true\ncdr_file = "{directory / "calls.json"}"\n'
    yield from run_server(directory, settings=settings)


def test_softphone_transfers_external_caller_with_audio(baresip, sipherd):
    bob, carol = baresip("bob", tone=700.0, answer_mode="auto"), baresip("carol", tone=880.0)
    for phone in (bob, carol):
        phone.wait_registered()
    caller = start_external_call(baresip, bob)
    bob.command("transfer", f"sip:carol@{carol.domain}")
    carol.wait_event("CALL_INCOMING")
    carol.command("accept")
    carol.wait_event("CALL_ESTABLISHED")
    bob.wait_event("CALL_CLOSED")
    wait_for_two_way_audio(caller, carol)
    caller.command("hangup")
    carol.wait_event("CALL_CLOSED")
    assert wait_until(lambda: len(read_cdrs(sipherd)) == 2, 20, 0.1)
    first, second = read_cdrs(sipherd)
    assert (first["transferred_by"], second["transferred_by"]) == ("", "bob@example.com")
    assert (first["joined"], second["joined"]) == (second["did"], first["did"])
    expect_history(sipherd, "carol", "called, transferred by bob@example.com, talked for")


NEW_PORT_REINVITE = "INVITE m=audio 20996 "
STEPS = [
    ("carol", "before", "INVITE"),  # the transfer target is called
    ("carol", "after", "INVITE"),  # the transfer target has answered
    ("caller", "before", "INVITE"),  # the transferee gets the offer
    ("caller", "after", "INVITE"),  # the transferee has answered
    ("carol", "before", "ACK"),  # the legs are bridged
    ("bob", "before", "NOTIFY 200 OK"),  # the transferor is notified
    ("bob", "after", "NOTIFY 200 OK"),
    ("bob", "before", "BYE"),  # the transferor gets a BYE
    ("bob", "after", "BYE"),
    ("carol", "before", NEW_PORT_REINVITE),  # the transferee has changed its media port
    ("carol", "after", NEW_PORT_REINVITE),  # the transfer target has accepted the change
]


@pytest.mark.parametrize(("party_name", "when", "trigger"), STEPS)
def test_transfer_survives_worker_crash_at_each_step(sipherd, party, party_name, when, trigger):
    """All workers are killed at the given step of a transfer."""
    number = STEPS.index((party_name, when, trigger))  # separate phones for each case
    parties = {name: party(f"{name}{number}") for name in ("caller", "bob", "carol")}
    caller, bob, carol = parties.values()
    for phone in (bob, carol):
        phone.register()
    caller_dialog, bob_dialog = caller.establish_call_with_party(bob)
    if trigger == NEW_PORT_REINVITE:
        caller.sdp = re.sub(r"m=audio \d+ ", NEW_PORT_REINVITE.partition(" ")[2], caller.sdp)
    crash = WorkerCrash(sipherd, parties[party_name], when, trigger)
    bob.refer(bob_dialog, f"{carol.user}@example.com")
    carol.expect("INVITE", "m=audio")
    carol.expect("ACK")
    bob.expect("NOTIFY", "SIP/2.0 200 OK")
    bob.expect("BYE")
    crash.wait()
    assert len(carol.received_requests("INVITE")) == 1 + (trigger == NEW_PORT_REINVITE)
    caller.wait_until_bridged(caller_dialog, carol)
    carol.end_call(carol.wait_for_incoming_dialog(), caller)


# different Call-IDs, which may belong to different workers
@pytest.mark.parametrize("number", range(4))
def test_attended_transfer_bridges_transferee_and_target(sipherd, party, number):
    """Neither party supports REFER or Replaces, and one of them can be transferred again."""
    names = ("first", "between", "second", "third")
    caller, bob, other, third = (party(f"{name}-{number}") for name in names)
    for phone in (bob, third):
        phone.register()
    caller_dialog, bob_dialog = caller.establish_call_with_party(bob)
    consulted = bob.call(f"sip:{other.user}@{other.hostport}")
    carol_dialog = other.wait_for_incoming_dialog()
    bob.refer(bob_dialog, f"{other.user}@{other.hostport}", replaced_dialog=consulted)
    other.expect("ACK", "m=audio")
    bob.expect("NOTIFY", "SIP/2.0 200 OK")
    assert wait_until(lambda: len(bob.received_requests("BYE")) == 2)
    caller.wait_until_bridged(caller_dialog, other)
    other.wait_until_bridged(carol_dialog, caller)
    expect_bridged(sipherd, other)
    other.refer(carol_dialog, f"{third.user}@example.com")
    other.expect("NOTIFY", "SIP/2.0 200 OK")
    other.expect("BYE")
    caller.wait_until_bridged(caller_dialog, third)
    caller.end_call(caller_dialog, third)


def test_transferor_must_authenticate_refer(tmp_path):
    """A real softphone responds to the challenge, even within a dialog."""
    with ExitStack() as stack:
        server = Sipherd(tmp_path, settings=f"[dialog]\nenabled = true\n{SETTINGS}")
        add_users(server)
        stack.enter_context(server)
        phones = []
        for user in ("alice", "bob"):
            baresip = Baresip(tmp_path / user, user, server.port, password=PASSWORD, answer_mode="auto")
            stack.callback(baresip.stop)
            baresip.wait_registered()
            phones.append(baresip)
        switch = SharedUdpTransport((server.host, server.port))
        stack.callback(switch.close)
        caller = AutoReplyUserAgent("49301234567", switch, "carrier.example")
        caller.call("sip:alice@example.com")
        phones[0].wait_event("CALL_ESTABLISHED")
        phones[0].command("transfer", "sip:bob@example.com")
        phones[1].wait_event("CALL_ESTABLISHED")
        phones[0].wait_event("CALL_CLOSED")
        phones[1].command("hangup")
        caller.expect("BYE")


# -- with a media relay ---------------------------------------------------------------------------

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "OPTIONS":
        request.reply(200)
    elif request.method == "REGISTER":
        request.save()
    elif request.method == "REFER":
        await request.transfer()
    elif request.in_dialog:
        request.relay()
    else:
        request.anchor_media()
        request.relay(request.lookup())
"""


def has_audio_after_stray_rtp(stray: RtpEndpoint, one: RtpEndpoint, other: RtpEndpoint) -> bool:
    """Return True if `one` still gets RTP from `other` after a stray packet from `stray`."""
    assert wait_until(lambda: has_two_way_audio(one, other), 20)
    other.receives_from(stray)  # sends the stray packet, which the relay drops once it has learned the source
    while one.next_type() >= 0:
        pass  # discard earlier packets
    return one.receives_from(other)


@pytest.fixture
def rtp_endpoints() -> Iterator[list[RtpEndpoint]]:
    rtp_endpoints = [RtpEndpoint(mark) for mark in (b"a", b"b", b"c", b"d")]
    yield rtp_endpoints
    for rtp in rtp_endpoints:
        rtp.sock.close()


@pytest.fixture
def anchored(tmp_path: Path) -> Iterator[tuple[Sipherd, list[Rtpengine]]]:
    (tmp_path / "policy.py").write_text(POLICY)
    write_tone(tmp_path / "music.wav", 600.0, 2)
    with (
        Rtpengine(tmp_path) as one,
        Rtpengine(tmp_path, SECOND_RELAY_HOST) as other,
        Sipherd(tmp_path, settings=f'{relay_settings(one, other)}music = "{tmp_path}/music.wav"\n') as server,
    ):
        yield server, [one, other]


@pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")
def test_media_passes_through_relays_of_both_calls(anchored, rtp_endpoints) -> None:
    server, relays = anchored
    at = (server.host, server.port)
    one, two, three, moved = rtp_endpoints
    with Phone("49301234567", at) as caller, Phone("bob", at) as bob, Phone("carol", at) as carol:
        bob.register()
        carol.register()
        invite, packet, answer = establish_media_call(caller, bob, one, two)
        caller_dialog, bob_dialog = (Dialog.for_caller(invite, answer), Dialog.for_callee(packet, answer.tag("To")))

        refer(bob, bob_dialog, "carol@example.com")
        packet = carol.expect(method="INVITE")
        update_remote_media(three, packet)
        carol.respond(packet, 200, "OK", body=three.sdp)
        answer_reinvite(caller, one)
        carol.expect(method="ACK")
        bob.respond(bob.expect(method="NOTIFY"), 200, "OK")
        bob.respond(bob.expect(method="BYE"), 200, "OK")
        assert has_audio_after_stray_rtp(two, three, one)

        # The caller moves to another port.
        caller.send(caller_dialog.build_in_dialog_request(caller, "INVITE", 10, body=moved.sdp, via=caller.via()))
        change = carol.expect(method="INVITE")
        update_remote_media(three, change)
        carol.respond(change, 200, "OK", body=three.sdp)
        update_remote_media(moved, caller.expect(200, "INVITE"))
        caller.send(caller_dialog.build_in_dialog_request(caller, "ACK", 10, via=caller.via()))
        carol.expect(method="ACK")
        assert wait_until(lambda: has_two_way_audio(moved, three), 20)

        carol_dialog = Dialog.for_callee(packet, "tcarol")
        carol.send(carol_dialog.build_in_dialog_request(carol, "BYE", via=carol.via()))
        caller.respond(caller.expect(method="BYE"), 200, "OK")
        carol.expect(200, "BYE")
    assert wait_until(lambda: are_relays_idle(relays), 20, 0.1)


@pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")
def test_attended_transfer_has_two_way_audio(anchored, rtp_endpoints) -> None:
    """The audio works even though the transferor briefly keeps sending RTP."""
    server, _ = anchored
    at = (server.host, server.port)
    one, two, three, four = rtp_endpoints
    with Phone("49301234567", at) as caller, Phone("bob", at) as bob, Phone("carol", at) as carol:
        bob.register()
        carol.register()
        _, packet, answer = establish_media_call(caller, bob, one, two)
        invite, _, consulted = establish_media_call(bob, carol, four, three)
        from_tag = ReceivedSipMessage(invite.encode()).tag("From")
        tags = f"to-tag%3D{consulted.tag('To')}%3Bfrom-tag%3D{from_tag}"
        refer_to = f"carol@example.com?Replaces={consulted.get('call-id')}%3B{tags}"
        bob_dialog = Dialog.for_callee(packet, answer.tag("To"))
        refer(bob, bob_dialog, refer_to)
        packet = carol.expect(method="INVITE")
        carol.respond(packet, 200, "OK", body=three.sdp)
        answer_reinvite(caller, one)
        update_remote_media(three, carol.expect(method="ACK"))
        received: set[bytes] = set()
        while len(received) < 3:  # a NOTIFY and two BYEs, in any order
            message = ReceivedSipMessage(bob.receive_raw(20.0) or b"")
            bob.respond(message, 200, "OK")
            received.add(message.data)
        assert has_audio_after_stray_rtp(two, three, one)
        assert has_audio_after_stray_rtp(four, one, three)


@pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")
def test_transferee_hears_music_after_transferor_hangs_up(anchored, rtp_endpoints) -> None:
    """Bob hangs up while Carol's phone is ringing."""
    server, _ = anchored
    at = (server.host, server.port)
    one, two, three, _ = rtp_endpoints
    with Phone("49301234567", at) as caller, Phone("bob", at) as bob, Phone("carol", at) as carol:
        bob.register()
        carol.register()
        _, packet, answer = establish_media_call(caller, bob, one, two)
        bob_dialog = Dialog.for_callee(packet, answer.tag("To"))
        refer(bob, bob_dialog, "carol@example.com")
        bob.send(bob_dialog.build_in_dialog_request(bob, "BYE", 100, via=bob.via()))
        bob.expect(200, "BYE")
        assert wait_until(lambda: sum(one.next_type() >= 0 for _ in range(100)) > 50, 20)
        packet = carol.expect(method="INVITE")
        update_remote_media(three, packet)
        carol.respond(packet, 200, "OK", body=three.sdp)
        answer_reinvite(caller, one)
        carol.expect(method="ACK")
        assert wait_until(lambda: has_two_way_audio(one, three), 20)


@pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")
def test_parties_connected_by_command_have_two_way_audio(anchored, rtp_endpoints) -> None:
    server, relays = anchored
    at = (server.host, server.port)
    one, two, *_ = rtp_endpoints
    with Phone("ann", at) as ann, Phone("carol", at) as carol:
        ann.register()
        carol.register()
        both = {"entity1": "a,sip:ann@example.com", "entity2": "c,sip:carol@example.com"}
        server.ctl("b2b_trigger_scenario", scenario_id="desk", **both)
        ann.respond(ann.expect(method="INVITE"), 200, "OK", body=one.sdp)
        assert "a=inactive" in ann.expect(method="ACK").body
        packet = carol.expect(method="INVITE")
        update_remote_media(two, packet)
        carol.respond(packet, 200, "OK", body=two.sdp)
        answer_reinvite(ann, one)
        carol.expect(method="ACK")
        assert wait_until(lambda: has_two_way_audio(one, two), 20)
        carol_dialog = Dialog.for_callee(packet, "tcarol")
        carol.send(carol_dialog.build_in_dialog_request(carol, "BYE", via=carol.via()))
        ann.respond(ann.expect(method="BYE"), 200, "OK")
        carol.expect(200, "BYE")
    assert wait_until(lambda: are_relays_idle(relays), 20, 0.1)
