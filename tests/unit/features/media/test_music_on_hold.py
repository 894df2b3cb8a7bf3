"""Tests for music on hold played by the media relay."""

from __future__ import annotations

from dataclasses import replace

import pytest

from proxy.features.b2bua.parking import find_parked_call, start_parking_recall
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.music_on_hold import on_play_response, start_music, stop_music
from tests.support.calls.policies import parking_slots, with_registrar
from tests.support.features.fake_media_relay import MediaProxy, anchored, port_in, sdp, transferring
from tests.support.features.media_call import Call

SDP = "Content-Type: application/sdp"
NO_MUSIC = "no music: the engine cannot play it"


def parking_proxy(tmp_path, music: str) -> tuple[MediaProxy, list[object]]:
    """Return a `MediaProxy` that parks calls, and the list that collects its log warnings."""
    proxy, warnings = MediaProxy(tmp_path, with_registrar(parking_slots)), []
    worker = proxy.world.worker
    worker.features[MediaAnchor].music_on_hold_path = music
    worker.log.warning = lambda event, **fields: warnings.append((event, fields))
    return proxy, warnings


def park(proxy: MediaProxy, name: str) -> None:
    """Call a parking slot from phone `name`, then hang up."""
    caller = proxy.phone(name, "198.51.100.7:5060")
    caller.call_id = name
    proxy.send(caller, caller.request("INVITE", "sip:799@example.com", headers=SDP, body=sdp(4_000)))
    answer = caller.final_response("")
    assert (port_in(answer), b"a=sendrecv" in answer.body) == (10_009, True)
    proxy.send(caller, caller.ack(answer))
    proxy.send(caller, caller.in_dialog("BYE"))


def test_music_starts_once_caller_is_parked(tmp_path):
    proxy, warned = parking_proxy(tmp_path, "/music.wav")
    park(proxy, "carrier")
    kinds = [line.partition(" ")[0] for line in proxy.relay.pop_commands()]
    assert kinds == ["offer", "answer", "play"]
    command = next(item for item in proxy.relay.commands if item[b"command"] == b"play media")
    assert command[b"file"] == b"/music.wav"
    assert command[b"repeat-times"] > 1_000
    assert warned == []


def test_music_stops_when_call_is_retrieved(tmp_path):
    proxy, _ = parking_proxy(tmp_path, "/music.wav")
    carrier, desk = proxy.phone("carrier", "198.51.100.7:5060"), proxy.phone("desk", 1)
    for phone in (carrier, desk):
        proxy.send(phone, phone.request("INVITE", "sip:701@example.com", headers=SDP, body=sdp(4_000)))
        proxy.send(phone, phone.ack(phone.final_response("")))
        proxy.wait(0)
    proxy.send(carrier, carrier.reply(200, "INVITE", headers=SDP, body=sdp(4_000)))
    proxy.wait(1)
    commands = [command for command in proxy.relay.pop_commands() if " media " in command]
    tag = carrier.final_response("").from_tag.decode()
    assert commands == [f"play media {tag}", f"stop media {tag}"]


@pytest.mark.parametrize(
    "answer", [sdp(4000), sdp(9, "c=IN IP4 0.0.0.0\r\na=ice-ufrag:abcd\r\n")], ids=["plain", "ICE"]
)
def test_caller_parked_by_transfer_hears_music(tmp_path, answer):
    call = Call(proxy := parking_proxy(tmp_path, "/music.wav")[0])
    call.send_invite(), call.reply(call.bob, 200, "INVITE", sdp(5000)), call.ack()
    proxy.send(call.bob, call.bob.in_dialog("REFER", headers="Refer-To: <sip:701@example.com>"))
    proxy.wait(0)
    call.reply(call.alice, 200, "INVITE", answer), proxy.wait(0)
    assert [command for command in call.relay.pop_commands() if " media " in command][-1].startswith("play ")


@pytest.mark.parametrize("ending", ["retrieval", "recall", "none"])
def test_music_of_call_parked_by_transfer_stops_in_the_session_that_plays_it(tmp_path, ending):
    async def policy(request) -> None:
        if request.method == "INVITE" and not request.in_dialog:
            request.anchor_media()
        await parking_slots(request)

    call = Call(proxy := MediaProxy(tmp_path, with_registrar(policy)))
    proxy.world.worker.features[MediaAnchor].music_on_hold_path = "/music.wav"
    desk = proxy.phone("desk", 3)
    call.send_invite(), call.reply(call.bob, 200, "INVITE", sdp(5000)), call.ack()
    proxy.send(call.bob, call.bob.in_dialog("REFER", headers="Refer-To: <sip:701@example.com>"))
    proxy.wait(0)
    call.reply(call.alice, 200, "INVITE", sdp(4000)), proxy.wait(3)
    bridges = proxy.world.bridged_calls
    if ending == "retrieval":
        proxy.send(desk, desk.request("INVITE", "sip:701@example.com", headers=SDP, body=sdp(6000)))
        proxy.send(desk, desk.ack(desk.final_response("")))
    elif ending == "recall":
        parked = find_parked_call(bridges, b"701@example.com")
        assert start_parking_recall(bridges, parked, replace(parked.parking, recall_uri=b"sip:desk@example.com"))
        proxy.deliver(proxy.world.collect_sent_messages())
    for phone, port in ((desk, 6000), (call.alice, 4000)) if ending != "none" else ():
        proxy.wait(0)
        call.reply(phone, 200, "INVITE", sdp(port))
    proxy.wait(0.2)
    played, stopped = (
        {(each[b"call-id"], each[b"from-tag"]) for each in proxy.relay.commands if each[b"command"] == name}
        for name in (b"play media", b"stop media")
    )
    assert len(played) == 1
    assert stopped == (set() if ending == "none" else played)


def test_parked_call_keeps_relay_options_of_policy(tmp_path):
    async def policy(request) -> None:
        request.anchor_media(record=True)
        await parking_slots(request)

    proxy = MediaProxy(tmp_path, with_registrar(policy))
    proxy.world.worker.features[MediaAnchor].music_on_hold_path = "/music.wav"
    park(proxy, "carrier")
    assert proxy.relay.commands[0][b"record-call"] == b"yes"


def test_call_parked_before_music_was_configured_stays_inactive(tmp_path):
    call = Call(proxy := parking_proxy(tmp_path, "")[0])
    (call.request(call.alice, "INVITE", sdp(4000), uri="sip:701@example.com", is_initial=True), call.ack())
    proxy.world.worker.features[MediaAnchor].music_on_hold_path = "/music.wav"
    call.request(call.alice, "INVITE", sdp(4002))
    assert b"a=inactive" in call.alice.final_response().body


def test_playback_failure_is_logged_once_per_relay(tmp_path):
    proxy, warned = parking_proxy(tmp_path, "/music.wav")
    proxy.relay.can_play_media = False
    for name in ("one", "two"):
        park(proxy, name)
    on_play_response(
        proxy.world.worker.features.get(MediaAnchor), "other", {b"result": b"error", b"error-reason": b"none"}
    )
    relay_names = proxy.relay.name, "other"
    assert warned == [(NO_MUSIC, {"engine": relay, "reason": b"none"}) for relay in relay_names]


def test_failed_stop_or_timeout_is_not_logged_as_playback_failure(tmp_path):
    call = Call(proxy := MediaProxy(tmp_path))
    media, call.offer = proxy.world.worker.features.get(MediaAnchor), ""
    media.music_on_hold_path, proxy.relay.can_play_media = "/music.wav", False
    call.send_invite()
    for action in (start_music, stop_music):  # the call is not on any relay yet
        action(media, media.worker.dialog_tracker.get_dialog(b"alice-2\0alice2"), b"bob")
    call.reply(call.bob, 200, "INVITE", sdp(5000))
    dialog = media.worker.dialog_tracker.get_dialog(b"alice-2\0alice2")
    stop_music(media, dialog, b"bob")
    assert proxy.relay.pop_commands() == ["offer bob 5000", "stop media bob"]
    proxy.relay.is_unresponsive = True
    start_music(media, dialog, b"bob"), proxy.wait(1)
    warned = [event for level, event, _ in proxy.world.log.events if level != "debug"]
    assert warned == ["media relay is down"]


def test_without_music_parked_caller_is_on_hold(tmp_path):
    proxy, _ = parking_proxy(tmp_path, "")
    caller = proxy.phone("carrier", "198.51.100.7:5060")
    proxy.send(caller, caller.request("INVITE", "sip:799@example.com", headers=SDP, body=sdp(4)))
    assert b"a=inactive" in caller.final_response("").body
    assert proxy.relay.pop_commands() == []


@pytest.mark.parametrize(
    ("music", "is_late", "tag"),
    [("/music.wav", 0, "alice2"), ("/music.wav", 0, "bob"), ("/music.wav", 1, ""), ("", 0, "")],
)
def test_transferee_hears_music_from_transferor_bye_until_target_answers(tmp_path, music, is_late, tag):
    call = Call(proxy := MediaProxy(tmp_path, transferring))
    proxy.world.worker.features[MediaAnchor].music_on_hold_path = music
    carol, transferor = proxy.phone("carol", 3), call.alice if tag == "bob" else call.bob
    call.set_up()
    proxy.send(transferor, transferor.in_dialog("REFER", headers="Refer-To: <sip:carol@example.com>"))
    steps = [lambda: call.request(transferor, "BYE"), lambda: call.reply(carol, 200, "INVITE", sdp(6000))]
    for step in reversed(steps) if is_late else steps:
        proxy.wait(0)
        step()
    proxy.wait(0)
    commands = [command for command in call.relay.pop_commands() if " media " in command]
    assert commands == ([f"play media {tag}", f"stop media {tag}"] if tag else [])


@pytest.mark.parametrize(("leaves", "is_held"), [(1, 0), (0, 0), (1, 1)])
def test_relay_plays_music_if_media_server_rejects_during_worker_crash(tmp_path, leaves, is_held):
    """No music plays if the transferor is still connected or the transferee is on hold."""

    async def policy(request) -> None:
        if request.method == "REFER":
            await request.transfer(music="sip:moh@192.0.2.9", renegotiate=is_held)
        else:
            await anchored(request)

    call = Call(proxy := MediaProxy(tmp_path, policy))
    proxy.world.worker.features[MediaAnchor].music_on_hold_path = "/music.wav"
    proxy.phone("carol", 3)
    server, bob = proxy.phone("moh", 9), call.bob
    call.set_up()
    proxy.send(bob, bob.in_dialog("REFER", headers="Refer-To: <sip:carol@example.com>"))
    if leaves:
        call.request(bob, "BYE")
    proxy.wait(0)
    if is_held:
        call.reply(call.alice, 200, "INVITE", sdp(4000))
        proxy.wait(0)
    call.reply(server, 486, "INVITE")
    if is_held:
        proxy.wait(0)
    else:
        proxy.restart()
    proxy.world.worker.features[MediaAnchor].music_on_hold_path = "/music.wav"
    call.sweep(3)
    proxy.wait(0)
    commands = [command for command in call.relay.pop_commands() if " media " in command]
    assert commands == ["play media alice2"] * (leaves and not is_held)


def test_pinging_parked_call_keeps_its_slot_and_music(tmp_path):
    """For a parked call the server sends the OPTIONS to itself."""
    proxy, _ = parking_proxy(tmp_path, "/music.wav")
    caller, bridged_calls = proxy.phone("carrier", "198.51.100.7:5060"), proxy.world.bridged_calls
    proxy.send(caller, caller.request("INVITE", "sip:799@example.com", headers=SDP, body=sdp(4)))
    proxy.send(caller, caller.ack(caller.final_response("")))
    proxy.relay.pop_commands()
    ((key, _),) = proxy.world.dialog_table.scan(0, 10**6)[0]
    bridged_calls.in_dialog_sender.probe_dialog(key)
    assert (proxy.wait(1), proxy.relay.pop_commands()) == ([], [])
    assert bridged_calls.load_dialog(key).profiles() == [(b"parked", b"799@example.com")]
