"""What an engine is told of a caller who waits."""

from __future__ import annotations

import pytest

from proxy.features.media.anchor_options import anchor
from proxy.features.media.anchoring import Anchoring
from proxy.features.media.music_on_hold import play, played, stop
from tests.scenarios.policies import parks, with_registrar
from tests.unit.routing.media.call import Call
from tests.unit.routing.media.fake_engine import Stage, anchored, port_in, sdp, transferring

SDP = "Content-Type: application/sdp"
NO_MUSIC = "no music: the engine cannot play it"


def stage_with(tmp_path, music: str) -> tuple[Stage, list[object]]:
    """A stage, and what its log warns of."""
    stage, told = Stage(tmp_path, with_registrar(parks)), []
    worker = stage.world.worker
    worker.features[Anchoring].music = music
    worker.log.warning = lambda event, **fields: told.append((event, fields))
    return stage, told


def park(stage: Stage, name: str) -> None:
    """Somebody calls a place, and hangs up."""
    caller = stage.phone(name, "198.51.100.7:5060")
    caller.call_id = name
    stage.send(
        caller, caller.request("INVITE", "sip:799@example.com", headers=SDP, body=sdp(4_000))
    )
    answer = caller.final_response("")
    assert (port_in(answer), b"a=sendrecv" in answer.body) == (10_009, True)
    stage.send(caller, caller.ack(answer))
    stage.send(caller, caller.in_dialog("BYE"))


def test_music_begins_when_the_caller_is_there(tmp_path):
    stage, warned = stage_with(tmp_path, "/music.wav")
    park(stage, "carrier")
    kinds = [each.partition(" ")[0] for each in stage.engine.said()]
    assert kinds == ["offer", "answer", "play"]
    told = next(each for each in stage.engine.commands if each[b"command"] == b"play media")
    assert told[b"file"] == b"/music.wav"
    assert told[b"repeat-times"] > 1_000
    assert warned == []


def test_music_ends_when_somebody_fetches_the_caller(tmp_path):
    stage, _ = stage_with(tmp_path, "/music.wav")
    carrier, desk = stage.phone("carrier", "198.51.100.7:5060"), stage.phone("desk", 1)
    for phone in (carrier, desk):
        stage.send(
            phone, phone.request("INVITE", "sip:701@example.com", headers=SDP, body=sdp(4_000))
        )
        stage.send(phone, phone.ack(phone.final_response("")))
        stage.wait(0)
    stage.send(carrier, carrier.reply(200, "INVITE", headers=SDP, body=sdp(4_000)))
    stage.wait(1)
    told = [each for each in stage.engine.said() if " media " in each]
    tag = carrier.final_response("").from_tag.decode()
    assert told == [f"play media {tag}", f"stop media {tag}"]


def test_who_is_brought_to_a_place_by_a_transfer_hears_music(tmp_path):
    call = Call(stage := stage_with(tmp_path, "/music.wav")[0])
    call.begin(), call.reply(call.bob, 200, "INVITE", sdp(5000)), call.ack()
    stage.send(call.bob, call.bob.in_dialog("REFER", headers="Refer-To: <sip:701@example.com>"))
    stage.wait(0)
    call.reply(call.alice, 200, "INVITE", sdp(4000)), stage.wait(0)
    assert [each for each in call.engine.said() if " media " in each][-1].startswith("play ")


def test_who_waits_keeps_what_the_policy_wants_of_his_engine(tmp_path):
    async def policy(request) -> None:
        anchor(request, record=True)
        await parks(request)

    stage = Stage(tmp_path, with_registrar(policy))
    stage.world.worker.features[Anchoring].music = "/music.wav"
    park(stage, "carrier")
    assert stage.engine.commands[0][b"record-call"] == b"yes"


def test_who_has_waited_since_before_there_was_music_is_promised_none(tmp_path):
    call = Call(stage := stage_with(tmp_path, "")[0])
    call.ask(call.alice, "INVITE", sdp(4000), uri="sip:701@example.com", outside=True), call.ack()
    stage.world.worker.features[Anchoring].music = "/music.wav"
    call.ask(call.alice, "INVITE", sdp(4002))
    assert b"a=inactive" in call.alice.final_response().body


def test_the_log_says_once_that_an_engine_cannot_play(tmp_path):
    stage, warned = stage_with(tmp_path, "/music.wav")
    stage.engine.plays = False
    for name in ("one", "two"):
        park(stage, name)
    played(
        stage.world.worker.features.get(Anchoring),
        "other",
        {b"result": b"error", b"error-reason": b"none"},
    )
    engines = stage.engine.name, "other"
    assert warned == [(NO_MUSIC, {"engine": each, "reason": b"none"}) for each in engines]


def test_music_that_cannot_be_stopped_or_gets_no_answer_is_no_refusal(tmp_path):
    call = Call(stage := Stage(tmp_path))
    media, call.offer = stage.world.worker.features.get(Anchoring), ""
    media.music, stage.engine.plays = "/music.wav", False
    call.begin()
    for how in (play, stop):  # no engine has the call yet
        how(media, media.worker.dialogs.open(b"alice-2\0alice2"), b"bob")
    call.reply(call.bob, 200, "INVITE", sdp(5000))
    dialog = media.worker.dialogs.open(b"alice-2\0alice2")
    stop(media, dialog, b"bob")
    assert stage.engine.said() == ["offer bob alice2 5000", "stop media bob"]
    stage.engine.silent = True
    play(media, dialog, b"bob"), stage.wait(1)
    warned = [event for level, event, _ in stage.world.log.events if level != "debug"]
    assert warned == ["media engine is silent"]


def test_without_music_the_caller_is_on_hold(tmp_path):
    stage, _ = stage_with(tmp_path, "")
    caller = stage.phone("carrier", "198.51.100.7:5060")
    stage.send(caller, caller.request("INVITE", "sip:799@example.com", headers=SDP, body=sdp(4)))
    assert b"a=inactive" in caller.final_response("").body
    assert stage.engine.said() == []


@pytest.mark.parametrize(
    ("music", "is_late", "tag"),
    [("/music.wav", 0, "alice2"), ("/music.wav", 0, "bob"), ("/music.wav", 1, ""), ("", 0, "")],
)
def test_who_is_left_alone_hears_music_until_somebody_else_is_there(tmp_path, music, is_late, tag):
    call = Call(stage := Stage(tmp_path, transferring))
    stage.world.worker.features[Anchoring].music = music
    carol, by = stage.phone("carol", 3), call.alice if tag == "bob" else call.bob
    call.set_up()
    stage.send(by, by.in_dialog("REFER", headers="Refer-To: <sip:carol@example.com>"))
    steps = [lambda: call.ask(by, "BYE"), lambda: call.reply(carol, 200, "INVITE", sdp(6000))]
    for step in reversed(steps) if is_late else steps:
        stage.wait(0)
        step()
    stage.wait(0)
    told = [each for each in call.engine.said() if " media " in each]
    assert told == ([f"play media {tag}", f"stop media {tag}"] if tag else [])


@pytest.mark.parametrize(("leaves", "is_held"), [(1, 0), (0, 0), (1, 1)])
def test_he_hears_it_if_a_media_server_refuses_as_the_worker_dies(tmp_path, leaves, is_held):
    """Unless somebody still talks to him, or he has been put on hold."""

    async def policy(request) -> None:
        call = request
        if request.method == "REFER":
            call = await request.transfer(music="sip:moh@192.0.2.9", renegotiate=is_held)
        if call is not None:
            await anchored(call)

    call = Call(stage := Stage(tmp_path, policy))
    stage.world.worker.features[Anchoring].music = "/music.wav"
    stage.phone("carol", 3)
    server, bob = stage.phone("moh", 9), call.bob
    call.set_up()
    stage.send(bob, bob.in_dialog("REFER", headers="Refer-To: <sip:carol@example.com>"))
    if leaves:
        call.ask(bob, "BYE")
    stage.wait(0)
    if is_held:
        call.reply(call.alice, 200, "INVITE", sdp(4000))
        stage.wait(0)
    call.reply(server, 486, "INVITE")
    if is_held:
        stage.wait(0)
    else:
        stage.restart()
    stage.world.worker.features[Anchoring].music = "/music.wav"
    call.sweep(3)
    stage.wait(0)
    told = [each for each in call.engine.said() if " media " in each]
    assert told == ["play media alice2"] * (leaves and not is_held)


def test_who_waits_keeps_place_and_music_when_his_call_is_asked_after(tmp_path):
    """The server sends its OPTIONS to itself, then."""
    stage, _ = stage_with(tmp_path, "/music.wav")
    caller, joints = stage.phone("carrier", "198.51.100.7:5060"), stage.world.joints
    stage.send(caller, caller.request("INVITE", "sip:799@example.com", headers=SDP, body=sdp(4)))
    stage.send(caller, caller.ack(caller.final_response("")))
    stage.engine.said()
    ((key, _),) = stage.world.dialog_table.scan(0, 10**6)[0]
    joints.own.ask(key)
    assert (stage.wait(1), stage.engine.said()) == ([], [])
    assert joints.open(key).profiles() == [(b"parked", b"799@example.com")]
