"""Tests for session changes when the media relay fails, restarts or would lose SRTP keys."""

from __future__ import annotations

import pytest

from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.bypass import configure_media_bypass
from proxy.features.media.music_on_hold import start_music
from tests.support.calls.world import address
from tests.support.features.fake_media_relay import FakeRelay, MediaProxy, anchoring, sdp
from tests.support.features.media_call import Call

SRTP_SDP = sdp(4000).replace("RTP/AVP", "RTP/SAVP")
T38_SDP = sdp(5002).replace("m=audio 5002 RTP/AVP 0", "m=image 5002 udptl t38")


@pytest.fixture
def pair(tmp_path) -> tuple[Call, FakeRelay, FakeRelay]:
    """Return an established call, its media relay and a spare relay."""
    proxy = MediaProxy(tmp_path, relay_count=2)
    call = Call(proxy)
    call.send_invite()
    first, second = proxy.relays if proxy.relays[0].command_log else proxy.relays[::-1]
    call.reply(call.bob, 200, "INVITE", sdp(5000))
    call.ack()
    first.pop_commands()
    return call, first, second


def test_reinvite_fails_over_when_relay_times_out(pair):
    call, first, second = pair
    first.is_unresponsive = True
    call.request(call.bob, "INVITE", sdp(5002))
    call.proxy.wait(1)
    assert call.reply(call.alice, 200, "INVITE", sdp(4002)) == 14002
    assert second.pop_commands() == ["offer bob 5002", "answer bob alice2 4002"]
    call.proxy.world.worker.features[MediaAnchor].relay_client.tick()
    first.is_unresponsive = False
    call.proxy.world.worker.features[MediaAnchor].relay_client.tick()
    call.proxy.world.worker.features[MediaAnchor].relay_client.tick()
    assert not first.calls
    events = [event for _, event, _ in call.proxy.world.log.events if event.startswith("media")]
    assert events == ["media relay is down", "media relay is up again"]
    assert call.proxy.world.count("sipherd:media_silences") > 0
    call.request(call.alice, "BYE")
    call.reply(call.bob, 200, "BYE")
    call.sweep()
    assert second.pop_commands() == ["delete alice2"]
    assert second.commands[-1][b"from-tag"] == b"alice2"
    assert not second.calls


def test_moved_call_keeps_its_id_at_relay_until_it_moves_again(pair):
    call, first, second = pair
    first.failure = b"Ran out of ports"
    call.request(call.alice, "INVITE", sdp(4002))
    first.failure = b""
    call.reply(call.bob, 183, "INVITE"), first.pop_commands()
    assert len(first.calls) == 1, "media stays on the first relay until the offer is answered"
    call.reply(call.bob, 200, "INVITE", sdp(5002))
    call.request(call.alice, "INVITE", sdp(4004)), call.reply(call.bob, 488, "INVITE")
    media = call.proxy.world.worker.features.get(MediaAnchor)
    media.music_on_hold_path = "/music.wav"
    start_music(media, media.worker.dialog_tracker.get_dialog(b"alice-2\0alice2"), b"bob")
    assert first.pop_commands() == ["delete alice2"]
    assert second.pop_commands()[-3:] == ["offer alice2 bob 4002", "answer alice2 bob 5002", "play media bob"]
    assert {command[b"call-id"] for command in second.commands} == second.calls
    assert len(second.calls) == 1
    call.proxy.wait(1)
    second.failure = b"Ran out of ports"
    call.request(call.alice, "INVITE", sdp(4006))
    second.failure = b""
    call.reply(call.bob, 200, "INVITE", sdp(5002))
    assert (len(first.calls), second.calls) == (1, set())


def test_previous_relay_gets_delete_even_after_dialog_is_gone(pair):
    call, first, _ = pair
    worker = call.proxy.world.worker
    dialog = worker.dialog_tracker.get_dialog(call.bob.last("INVITE").call_id + b"\0alice2")
    call.hang_up_and_get_cdr()
    call.sweep(60)
    assert worker.features[MediaAnchor].reload_dialog(dialog) is None
    first.calls, first.is_unresponsive = {b"left"}, True
    worker.features[MediaAnchor].delete_session_on_previous_relay(dialog, first.name, b"left")
    call.proxy.wait(4)
    first.is_unresponsive = False
    for _ in range(2):
        worker.features[MediaAnchor].relay_client.tick()
    assert not first.calls


def test_rejected_reinvite_keeps_call_on_its_relay(pair):
    call, first, second = pair
    first.is_unresponsive = True
    call.request(call.alice, "INVITE", sdp(4002))
    call.proxy.wait(1)
    first.is_unresponsive = False
    call.reply(call.bob, 488, "INVITE")
    for _ in range(2):
        call.proxy.world.worker.features[MediaAnchor].relay_client.tick()
    assert second.pop_commands() == ["offer alice2 4002", "delete"]
    first.pop_commands()
    call.request(call.alice, "INVITE", sdp(4004))
    assert first.pop_commands() == ["offer alice2 bob 4004"]


def test_call_survives_reinvite_that_no_relay_accepts(pair):
    call, first, second = pair
    first.is_unresponsive = second.defers_responses = True
    call.request(call.alice, "INVITE", sdp(4002))
    call.proxy.wait(4)
    assert call.alice.received[-1].status == 500
    first.is_unresponsive = second.defers_responses = False
    second.respond()  # too late, but the relay now has a session for the call
    for _ in range(2):
        call.proxy.world.worker.features[MediaAnchor].relay_client.tick()
    assert call.request(call.alice, "INVITE", sdp(4004)) == 14004
    assert first.pop_commands()[-1] == "offer alice2 bob 4004"
    assert len(first.calls) == 1
    assert not second.calls
    call.request(call.bob, "BYE")
    call.reply(call.alice, 200, "BYE")
    call.sweep()
    assert not first.calls


def test_relay_that_misses_an_answer_keeps_the_call(pair):
    call, first, _ = pair
    call.request(call.alice, "INVITE", sdp(4002))
    first.is_unresponsive = True
    call.reply(call.bob, 200, "INVITE", sdp(5002))
    call.proxy.wait(4)
    assert call.alice.received[-1].status == 200
    first.is_unresponsive = False
    for _ in range(3):
        call.proxy.world.worker.features[MediaAnchor].relay_client.tick()
    assert len(first.calls) == 1


def test_packet_counts_of_two_relays_are_summed(pair):
    call, first, second = pair
    streams = [{"flags": ["RTP"], "stats": {"packets": 9}}]
    statistics = {"tags": {"alice2": {"medias": [{"streams": streams}]}}}
    first.delete_result = second.delete_result = statistics
    first.failure = b"Ran out of ports"
    call.request(call.alice, "INVITE", sdp(4002))
    first.failure = b""
    call.reply(call.bob, 200, "INVITE", sdp(5002))
    call.proxy.wait(1)
    second.failure = b"Ran out of ports"
    call.request(call.alice, "INVITE", sdp(4004))
    second.failure = b""
    call.reply(call.bob, 200, "INVITE", sdp(5002))
    first.delete_result = {"tags": {"alice2": {}, "bob": statistics["tags"]["alice2"]}}
    media = call.hang_up_and_get_cdr()["media"]
    assert (media["caller"], media["callee"]) == ({"packets": 18}, {"packets": 9})
    assert [move["to"] for move in media["moves"]] == [second.name, first.name]
    assert first.pop_commands()[-1] == "delete alice2", "the delete has the caller's tag, or it returns no statistics"


def test_reoffer_carries_all_options_for_restarted_relay(tmp_path):
    call = Call(MediaProxy(tmp_path, anchoring(networks=("inside", "outside"), record=True)))
    call.set_up()
    call.request(call.bob, "INVITE", sdp(5002))
    offer = call.relay.commands[-1]
    assert offer[b"direction"] == [b"outside", b"inside"]
    assert offer[b"record-call"] == b"yes"
    assert offer[b"address-family"] == b"IP4"
    assert b"via-branch" not in offer, "a re-INVITE is not forked"


def test_callee_is_offered_codecs_named_by_policy(tmp_path):
    policy = anchoring(codecs=("PCMU", "PCMA"))
    opus = sdp(4000, "a=rtpmap:111 opus/48000/2\r\n").replace("AVP 0", "AVP 111")
    call = Call(MediaProxy(tmp_path, policy), opus)
    call.set_up()
    call.request(call.alice, "UPDATE", opus), call.reply(call.bob, 200, "UPDATE", sdp(5000))
    call.relay.forced_result = {"sdp": sdp(14000)}  # with the codec that the callee is offered
    call.request(call.alice, "INVITE", opus)
    call.relay.forced_result = None
    call.reply(call.bob, 200, "INVITE", sdp(5000))
    call.request(call.bob, "INVITE", sdp(5000))
    codec_options = [command.get(b"codec") for command in call.relay.commands]
    only_codec = {b"mask": [b"all"], b"except": [b"telephone-event"], b"transcode": [b"PCMU", b"PCMA"]}
    assert codec_options == [only_codec, None, only_codec, None, None, {b"transcode": [b"OPUS"]}]
    (tmp_path / "late").mkdir()
    late = Call(MediaProxy(tmp_path / "late", policy), "")  # the callee makes the offer
    late.send_invite()
    assert late.reply(late.bob, 200, "INVITE", sdp(5000)) == 15000


def test_rejected_t38_offer_preserves_srtp_keys(tmp_path):
    call = Call(MediaProxy(tmp_path), SRTP_SDP)
    call.set_up()
    (voice,) = call.relay.calls
    call.request(call.bob, "INVITE", T38_SDP)
    call.reply(call.alice, 488, "INVITE")
    call.proxy.world.worker.features[MediaAnchor].relay_client.tick()
    assert call.relay.pop_commands() == ["offer bob 5002", "delete"]
    assert call.relay.calls == {voice}
    call.request(call.bob, "INVITE", T38_SDP)
    assert call.reply(call.alice, 200, "INVITE", T38_SDP) == 15002
    assert len(call.relay.calls) == 1
    assert voice not in call.relay.calls


def test_accepted_t38_survives_cleanup_of_previous_rejected_one(tmp_path):
    call = Call(MediaProxy(tmp_path), SRTP_SDP)
    call.set_up()
    for status, answer in ((488, ""), (200, T38_SDP)):
        call.request(call.bob, "UPDATE", T38_SDP), call.reply(call.alice, status, "UPDATE", answer)
        call.proxy.wait(0.1)
    call.proxy.world.worker.features[MediaAnchor].relay_client.tick()
    assert len(call.relay.calls) == 1


def test_each_fork_is_offered_its_own_address_family(tmp_path):
    call = Call(MediaProxy(tmp_path, listeners=("192.0.2.100:5060", "[2001:db8::100]:5060")))
    mobile = call.add_fork_target("mobile", "[2001:db8::7]:5060")
    call.send_invite()
    families = {command.get(b"via-branch"): command[b"address-family"] for command in call.relay.commands}
    assert families == {call.bob.last("INVITE").branch: b"IP4", mobile.last("INVITE").branch: b"IP6"}
    call.reply(mobile, 200, "INVITE", sdp(6000).replace("IP4 10.0.0.1", "IP6 2001:db8::7"))
    call.ack()
    call.request(call.alice, "INVITE", sdp(4002))
    assert call.relay.commands[-1][b"address-family"] == b"IP6"


def test_per_branch_offer_is_regenerated_on_retry(tmp_path):
    async def policy(request) -> None:
        if request.method == "REGISTER":
            request.save()
            return
        assert request.anchor_media(callee="srtp")
        for _ in range(2):
            await request.relay(request.lookup())

    call = Call(MediaProxy(tmp_path, policy))
    call.send_invite()
    call.reply(call.bob, 486, "INVITE")
    branches = {message.branch for message in call.bob.received if message.method == "INVITE"}
    assert {command[b"via-branch"] for command in call.relay.commands} == branches
    assert len(branches) == 2


def test_each_resolved_address_gets_its_own_offer(tmp_path):
    names = {b"bob.example": (address("192.0.2.2:5060"), address("[2001:db8::7]:5060"))}
    listeners = ("192.0.2.100:5060", "[2001:db8::100]:5060")
    call = Call(MediaProxy(tmp_path, anchoring(callee="srtp"), names=names, listeners=listeners))
    other = call.proxy.phone("other", "[2001:db8::7]:5060")
    call.proxy.send(call.bob, call.bob.register("0"))
    call.proxy.send(call.bob, call.bob.register(contact="<sip:bob@bob.example>"))
    call.send_invite(), call.reply(call.bob, 503, "INVITE")
    families = {command[b"via-branch"]: command[b"address-family"] for command in call.relay.commands}
    assert families == {call.bob.last("INVITE").branch: b"IP4", other.last("INVITE").branch: b"IP6"}


def test_relay_gets_body_modified_by_policy(tmp_path):
    async def policy(request) -> None:
        if request.method == "REGISTER":
            request.save()
            return
        assert request.anchor_media()
        for port in (b"4002", b"4004"):
            request.replace_body(request.received.body.replace(b"4000", port))
            await request.relay(request.lookup())

    call = Call(MediaProxy(tmp_path, policy))
    call.send_invite()
    call.reply(call.bob, 486, "INVITE")
    assert call.relay.pop_commands() == ["offer alice2 4002", "offer alice2 4004"]


def test_reinvite_skips_relay_known_to_be_down(pair):
    call, first, second = pair
    first.is_unresponsive = True
    call.request(call.alice, "INVITE", sdp(4002))
    call.proxy.wait(1)
    call.reply(call.bob, 488, "INVITE")
    first.pop_commands(), second.pop_commands()
    assert call.request(call.alice, "INVITE", sdp(4004)) == 14004
    assert (first.pop_commands(), second.pop_commands()) == ([], ["offer alice2 4004"])


def test_bye_during_relay_failover_deletes_both_sessions(pair):
    call, first, second = pair
    first.failure = b"Ran out of ports"
    call.request(call.bob, "INVITE", sdp(5002))
    first.failure = b""
    assert (len(first.calls), len(second.calls)) == (1, 1)
    call.request(call.alice, "BYE")
    call.reply(call.bob, 200, "BYE")
    call.sweep()
    assert (first.calls, second.calls) == (set(), set())


def test_offer_rejected_by_all_relays_causes_no_rollback(tmp_path):
    """The latest negotiated session stays in effect, not the one before it."""
    call = Call(MediaProxy(tmp_path))
    call.set_up()
    call.request(call.alice, "INVITE", sdp(4002))
    call.reply(call.bob, 200, "INVITE", sdp(5000))
    call.ack()
    call.relay.pop_commands()
    call.relay.failure = b"Ran out of ports"
    call.request(call.alice, "INVITE", sdp(4004))
    assert call.alice.received[-1].status == 500
    call.proxy.world.worker.features[MediaAnchor].relay_client.tick()
    assert call.relay.pop_commands() == ["offer alice2 bob 4004"], "no rollback and no delete"


@pytest.mark.parametrize(
    ("phone", "status", "method", "commands"),
    [
        ("bob", 180, "INVITE", []),
        ("bob", 300, "INVITE", []),
        ("bob", 200, "PRACK", []),
        ("bob", 200, "INVITE", ["answer alice2 bob 5000"]),
        ("dave", 200, "INVITE", []),  # this phone has sent no SDP
    ],
)
def test_200_without_sdp_selects_early_media_of_its_fork(tmp_path, phone, status, method, commands):
    """Two forks have sent early media, and a third has not."""
    call = Call(MediaProxy(tmp_path))
    phones = {"bob": call.bob}
    phones |= {name: call.add_fork_target(name, n) for n, name in ((3, "carol"), (4, "dave"))}
    call.send_invite()
    call.reply(call.bob, 183, "INVITE", sdp(5000))
    call.alice.enter_dialog(call.alice.received[-1], caller=True)
    call.request(call.alice, "PRACK")
    call.reply(phones["carol"], 183, "INVITE", sdp(6000))
    call.relay.pop_commands()
    call.reply(phones[phone], status, method)
    assert call.relay.pop_commands() == commands
    call.proxy.send(phones[phone], phones[phone].last_sent(str(status)))
    assert call.relay.pop_commands() == [], "the relay already has this answer"


def test_prack_without_sdp_does_not_request_an_offer(tmp_path):
    """An identical SDP in the 200 is therefore not treated as the answer to a new offer."""
    call = Call(MediaProxy(tmp_path))
    call.send_invite()
    ringing = "Content-Type: application/sdp|Require: 100rel|RSeq: 1"
    call.reply(call.bob, 183, "INVITE", sdp(5000), headers=ringing)
    call.alice.enter_dialog(call.alice.received[-1], caller=True)
    call.request(call.alice, "PRACK")
    call.reply(call.bob, 200, "PRACK")
    assert call.reply(call.bob, 200, "INVITE", sdp(5000)) == 15000
    assert call.relay.pop_commands() == ["offer alice2 4000", "answer alice2 bob 5000"]


def test_relay_commands_contain_no_unneeded_options(tmp_path):
    """An empty codec list would result in no audio."""
    call = Call(MediaProxy(tmp_path))
    call.set_up()
    offer, answer = (
        {name: command[name] for name in command if name not in (b"sdp", b"call-id")} for command in call.relay.commands
    )
    both = {b"from-tag": b"alice2", b"replace": [b"origin", b"SDP-version"], b"endpoint-learning": [b"heuristic"]}
    both |= {b"ICE": b"remove", b"SDES": [b"pad"], b"via-branch": call.bob.last("INVITE").branch}
    assert offer == both | {b"command": b"offer", b"address-family": b"IP4"}
    assert answer == both | {
        b"command": b"answer",
        b"to-tag": b"bob",
        b"transport-protocol": b"RTP/AVP",
        b"rtcp-mux": [b"demux"],
    }


def test_rejection_does_not_roll_back_offer_of_other_party(pair):
    call, first, _ = pair
    call.request(call.alice, "UPDATE", sdp(4002))
    call.request(call.bob, "UPDATE")
    call.reply(call.alice, 500, "UPDATE")
    assert call.reply(call.bob, 200, "UPDATE", sdp(5002)) == 15002
    assert first.pop_commands() == ["offer alice2 bob 4002", "answer alice2 bob 5002"]


def test_timed_out_relay_gets_no_delete_before_offer_is_answered(pair):
    call, first, _ = pair
    relay_client = call.proxy.world.worker.features[MediaAnchor].relay_client
    first.is_unresponsive = True
    call.request(call.alice, "INVITE", sdp(4002))
    call.proxy.wait(1)
    assert first.name not in [name for name, _ in relay_client.deletes_for_down_relays], (
        "the first relay keeps the call until the offer is answered"
    )


def bypassing_call(tmp_path, offer: str = sdp(4000)) -> Call:
    """Return a call, not yet begun, on a server with `when_unavailable = "bypass"`."""
    call = Call(MediaProxy(tmp_path), offer)
    configure_media_bypass(call.proxy.world.worker, "bypass")
    return call


@pytest.mark.parametrize("fault", [{"is_unresponsive": True}, {"failure": b"Ran out of ports"}])
def test_bypassed_call_stays_direct_when_the_relay_recovers(tmp_path, fault):
    call = bypassing_call(tmp_path)
    vars(call.relay).update(fault)
    call.send_invite()
    call.proxy.wait(3)
    assert call.bob.last("INVITE").body == sdp(4000).encode()
    call.relay.is_unresponsive, call.relay.failure = False, b""
    assert call.reply(call.bob, 200, "INVITE", sdp(5000)) == 5000
    call.ack()
    assert call.request(call.bob, "INVITE", sdp(5002)) == 5002
    assert call.proxy.world.count("sipherd:media_failures") == 1


def test_late_offer_and_its_answer_both_bypass_a_failed_relay(tmp_path):
    call = bypassing_call(tmp_path, offer="")
    call.send_invite()
    call.relay.failure = b"Ran out of ports"
    assert call.reply(call.bob, 200, "INVITE", sdp(5000)) == 5000
    call.relay.failure = b""
    call.alice.enter_dialog(call.alice.final_response(), caller=True)
    assert call.request(call.alice, "ACK", sdp(4000)) == 4000


def test_anchored_call_never_bypasses_its_relay(tmp_path):
    call = bypassing_call(tmp_path)
    call.set_up()
    call.relay.failure = b"Ran out of ports"
    assert call.request(call.alice, "INVITE", sdp(4002)) == 0
    assert call.alice.final_response().status == 500
