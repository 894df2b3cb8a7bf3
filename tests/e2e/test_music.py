"""Music on hold from a media server while a transfer target rings."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.baresip import Baresip, start_external_call, wait_for_two_way_audio
from loadtests.phones.phone import Phone
from loadtests.phones.rtp_endpoint import RtpEndpoint, establish_media_call, has_two_way_audio, relay_settings
from loadtests.phones.wire import Dialog
from tests.e2e.conftest import run_server
from tests.e2e.worker_crash import WorkerCrash
from tests.support.media.fixtures import checked_sdp  # noqa: F401
from tests.support.servers.transfers import answer_reinvite, refer, update_remote_media

pytestmark = pytest.mark.ours

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "OPTIONS":
        request.reply(200)
    elif request.method == "REGISTER":
        request.save()
    elif request.method == "REFER":
        music = request.headers.get("Music", "sip:music@example.com")
        await request.transfer(music=music)
    elif request.in_dialog:
        request.relay()
    elif request.uri.user.startswith("after-"):
        user, _, media = request.uri.user[6:].partition("+")
        request.redirect_on_hang_up(f"sip:{user}@example.com")
        request.relay(request.lookup(f"sip:{media}@example.com"))
    else:
        request.record_route()
        request.relay(request.lookup())
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sipherd]:
    directory = tmp_path_factory.mktemp("server")
    (directory / "policy.py").write_text(POLICY)
    settings = '[routing]\nscript = "policy.py"\n[dialog]\nenabled = true\nrenegotiate = true\n'
    yield from run_server(directory, settings=settings)


def recording_position(phone: Baresip) -> tuple[Path, int]:
    """Return a phone's current recording and its size so far."""
    path = phone.recording()
    return path, path.stat().st_size


def test_transferee_hears_media_server_while_target_rings(baresip, sipherd):
    media = baresip("music", tone=600.0, answer_mode="auto")
    bob, carol = baresip("bob", tone=700.0, answer_mode="auto"), baresip("carol", tone=880.0)
    for phone in (media, bob, carol):
        phone.wait_registered()
    caller = start_external_call(baresip, bob)

    # Carol declines, so the original call continues.
    since = recording_position(caller)
    (call,) = sipherd.ctl("dlg_list")["Dialogs"]
    uris = {"new_uri": f"sip:carol@{carol.domain}", "prov_media_uri": f"sip:music@{media.domain}"}
    assert sipherd.ctl("b2b_bridge", dialog_id=call["callid"], **uris) == "OK"
    carol.wait_event("CALL_INCOMING")
    assert wait_until(lambda: caller.has_received_tone(media.tone, since), 20, 0.1), caller.output
    since = recording_position(caller)
    carol.command("hangup")
    media.wait_event("CALL_CLOSED")
    assert wait_until(lambda: caller.has_received_tone(bob.tone, since), 20, 0.1), caller.output
    assert wait_until(lambda: not sipherd.ctl("b2b_list")["Tuples"], 20, 0.1)

    since = recording_position(caller)
    bob.command("transfer", f"sip:carol@{carol.domain}")
    carol.wait_event("CALL_INCOMING")
    assert wait_until(lambda: caller.has_received_tone(media.tone, since), 20, 0.1), caller.output
    carol.command("accept")
    for phone in (media, bob):
        phone.wait_event("CALL_CLOSED")
    wait_for_two_way_audio(caller, carol)
    caller.command("hangup")
    carol.wait_event("CALL_CLOSED")


@pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")
def test_relay_switches_transferee_to_music_and_back(tmp_path):
    """The relay switches to the media server, and back to Bob when Carol declines."""
    names = ("49301234567", "bob", "carol", "music")
    (tmp_path / "policy.py").write_text(POLICY.replace("record_route", "anchor_media"))
    with ExitStack() as stack:
        relay = stack.enter_context(Rtpengine(tmp_path))
        server = stack.enter_context(Sipherd(tmp_path, settings=relay_settings(relay)))
        phones = [stack.enter_context(Phone(name, (server.host, server.port))) for name in names]
        one, two, three = (RtpEndpoint(mark) for mark in (b"a", b"b", b"c"))
        for rtp in (one, two, three):
            stack.callback(rtp.sock.close)
        caller, bob, carol, media = phones
        for phone in phones[1:]:
            phone.register()
        _, packet, answer = establish_media_call(caller, bob, one, two)
        bob_dialog = Dialog.for_callee(packet, answer.tag("To"))
        refer(bob, bob_dialog, "carol@example.com")
        media.respond(media.expect(method="INVITE"), 200, "OK", body=three.sdp)
        answer_reinvite(caller, one)
        update_remote_media(three, media.expect(method="ACK"))
        assert wait_until(lambda: has_two_way_audio(one, three), 20)

        assert wait_until(lambda: not one.receives_from(two), 20), "the relay mutes Bob"
        carol.respond(carol.expect(method="INVITE"), 486, "Busy Here")
        bob.respond(bob.expect(method="NOTIFY"), 200, "OK")
        packet = bob.expect(method="INVITE")
        assert not packet.body
        bob.respond(packet, 200, "OK", body=two.sdp)
        answer_reinvite(caller, one)
        update_remote_media(two, bob.expect(method="ACK"))
        media.respond(media.expect(method="BYE"), 200, "OK")
        assert wait_until(lambda: has_two_way_audio(one, two), 20)


STEPS = [
    ("server", "before", "INVITE"),  # the media server is called
    ("server", "after", "INVITE"),  # the media server has answered
    ("caller", "before", "INVITE"),  # the transferee gets its offer
    ("caller", "after", "INVITE"),  # the transferee has answered
    ("server", "before", "ACK"),  # the music starts
    ("carol", "after", "INVITE"),  # the transfer target has answered
    ("server", "before", "BYE"),  # the music ends
]


@pytest.mark.parametrize(("party_name", "when", "trigger"), STEPS)
def test_music_on_hold_survives_worker_crash_at_each_step(sipherd, party, party_name, when, trigger):
    """All workers are killed at one step of a transfer by REFER or by command.

    With a command the transferee makes the SDP offer; with REFER the media server does.
    """
    number = STEPS.index((party_name, when, trigger))  # separate phones for each case
    parties = {name: party(f"{name}-{number}") for name in ("caller", "bob", "carol", "server")}
    caller, bob, carol, media = parties.values()
    for phone in (bob, carol):
        phone.register()
    caller_dialog, bob_dialog = caller.establish_call_with_party(bob)
    # otherwise the transfer completes before the music starts
    carol.before_response_callback = lambda packet: media.expect("INVITE")
    crash = WorkerCrash(sipherd, parties[party_name], when, trigger)
    target, music = f"{carol.user}@example.com", f"sip:{media.user}@{media.hostport}"
    if number % 2:
        bob.refer(bob_dialog, target, f"Music: {music}\r\n")
    else:
        params = {"new_uri": f"sip:{target}", "prov_media_uri": music}
        assert sipherd.ctl("b2b_bridge", dialog_id=caller_dialog.call_id, **params) == "OK"
    carol.expect("ACK")
    bob.expect("BYE")
    media.expect("BYE")
    crash.wait()
    caller.wait_until_bridged(caller_dialog, carol)
    caller.end_call(caller_dialog, carol)


@pytest.mark.parametrize(
    ("party_name", "when", "trigger"),
    [("bob", "before", "INVITE"), ("bob", "after", "INVITE"), ("caller", "after", "INVITE")],
)
def test_caller_is_connected_after_announcement(sipherd, party, party_name, when, trigger):
    """The caller is connected even if all workers are killed at any one step."""
    names = ("caller", "bob", "media")
    parties = {name: party(f"{name}-{party_name}-{when}") for name in names}
    caller, bob, media = parties.values()
    for phone in (bob, media):
        phone.register()
    caller_dialog = caller.call(f"sip:after-{bob.user}+{media.user}@example.com")
    media.expect("ACK")
    crash = WorkerCrash(sipherd, parties[party_name], when, trigger)
    assert media.request(media.wait_for_incoming_dialog(), "BYE").status == 200
    caller.expect("ACK")
    crash.wait()
    caller.wait_until_bridged(caller_dialog, bob)
    caller.end_call(caller_dialog, bob)
