"""Tests the use of the relay's packet counts as evidence. `finish` compares each CDR with the decoded audio."""

from dataclasses import replace

import pytest

from proxy.dialog.feature_state.recording import load_recording, put_recording
from proxy.features.recording.audio_check import AudioCheck, Verdict
from tests.support.media.endpoint import AUDIO_CODECS
from tests.support.media.recording_faults import TAGS, build_response


def end_subscription(office):
    (call_id,) = office.relay.active_call_ids()
    office.relay.ng_command("unsubscribe", **{"call-id": call_id, "to-tag": TAGS[1]})


def test_subscription_that_stops_is_a_gap_and_is_replaced(office):
    office.expected_warnings = {"media relay does not send to the recorder"}
    calls = office.connect()
    office.wait(3), end_subscription(office), office.wait(2)
    office.assert_recorded(*calls)
    assert 0 < office.finish(calls[0])[0]["seconds_unrecorded"] <= 2


def test_session_that_the_relay_has_lost_is_a_gap_although_the_call_is_not_moved(office, monkeypatch):
    monkeypatch.setattr(office, "_check_media", lambda call: None)
    calls = office.connect()
    office.wait(3), office.restart_relay(), office.wait(6)
    assert office.read_status(calls[0])["state"] == "unrecorded"
    assert office.world.count("sipherd:ms_unrecorded") >= 3_000
    assert office.finish(calls[0])[0]["seconds_unrecorded"] >= 6


@pytest.mark.parametrize("kind", ["muted party", "hold", "silent hold", "mutual silence"])
def test_party_that_sends_nothing_is_no_gap(office, kind):
    calls = office.connect()
    office.wait(2)
    if "hold" in kind:
        calls[0].hold()
    office.muted.update({"muted party": calls[:1], "hold": (), "silent hold": calls, "mutual silence": calls}[kind])
    office.wait(5)
    office.muted.clear(), office.wait(2)
    assert office.finish(calls[0])[0]["seconds_unrecorded"] == 0
    assert len(office.recorders[0].invites) == 1


def test_silence_at_the_start_and_at_the_end_is_no_gap(office):
    calls = office.connect()
    office.muted.update(calls), office.wait(5)
    office.muted.clear(), office.wait(1)
    office.muted.update(calls), office.wait(5)
    assert office.finish(calls[0])[0]["seconds_unrecorded"] == 0


@pytest.mark.parametrize("profile", ["rtp", "srtp"])
@pytest.mark.parametrize("signal", [(101, b"\x04\x8a\x00\xa0"), (13, b"\x50")], ids=["DTMF", "comfort noise"])
def test_party_that_sends_only_digits_or_comfort_noise_is_no_gap(office, monkeypatch, profile, signal):
    """rtpengine 10.5 does not count the packets that it sends, so only later versions can fail this test."""
    monkeypatch.setitem(AUDIO_CODECS, "13", "CN/8000")
    monkeypatch.setitem(AUDIO_CODECS, "101", "telephone-event/8000")
    office.record_options = {"required": True, "max_gap": 3}
    alice, bob = office.phone("alice", profile), office.phone("bob", profile)
    alice.codecs = bob.codecs = ["8", "13", "101"]
    calls = office.expect_recording_of(alice.dial("bob"), bob.call)
    office.wait(2)
    office.signals[calls[0]] = signal
    office.wait(6)
    assert (calls[0].is_ended, len(office.recorders[0].invites)) == (False, 1)
    assert office.finish(calls[0])[0]["seconds_unrecorded"] == 0


def test_call_without_any_audio_at_the_relay_is_not_called_recorded_nor_ended(office):
    office.record_options = {"required": True, "max_gap": 3}
    calls = office.connect()
    office.muted.update(calls), office.wait(8)
    assert not calls[0].is_ended
    assert office.finish(calls[0], has_doubt=True)[0]["seconds_unrecorded"] == pytest.approx(8, abs=0.2)


def test_silent_control_port_is_no_gap_once_the_counts_show_that_the_audio_has_flowed(office):
    office.record_options = {"required": True, "max_gap": 2}
    office.expected_warnings = {"media relay is down", "media relay is up again"}
    calls = office.connect()
    office.wait(2)
    office.unreachable_relays, office.is_unreachable_relay_silent = {"first", "second", "third"}, True
    office.wait(3), office.unreachable_relays.clear(), office.wait(3)
    assert not calls[0].is_ended
    assert office.finish(calls[0])[0]["seconds_unrecorded"] == 0


def switch_over_without_move(office, monkeypatch, is_peer_running=True):
    """Leave the calls on the old node's relay, as with phones that do not reconnect. This node's relay denies them."""
    ask_relay, denial = office._ask_relay, b" d6:result5:error12:error-reason15:Unknown call-ide"
    monkeypatch.setattr("proxy.features.recording.step.is_on_peer_loopback", lambda *_: True)
    monkeypatch.setattr(office, "_check_media", lambda _: None)
    monkeypatch.setattr(office, "_ask_relay", lambda x: x.split()[0] + denial if b"call-id" in x else ask_relay(x))
    office.media.relay_client.liveness.are_peers_running = lambda: is_peer_running


@pytest.mark.parametrize("failed", [None, "peer", "recorder"])
def test_required_call_continues_while_the_peers_relay_may_record_it(office, monkeypatch, failed):
    office.record_options = {"required": True}
    calls = office.connect()
    office.wait(2)
    switch_over_without_move(office, monkeypatch, failed != "peer")
    if failed == "recorder":
        office.recorders[0].lose_power()
    office.wait(16)
    assert [call.is_ended for call in calls] == [bool(failed)] * 2
    if not failed:
        assert office.read_status(calls[0])["state"] == "unconfirmed"
        office.assert_recorded(*calls)


@pytest.mark.parametrize("is_peer_running", [True, False])
def test_pause_is_not_confirmed_while_the_peers_relay_may_send(office, monkeypatch, is_peer_running):
    calls = office.connect()
    office.wait(2)
    switch_over_without_move(office, monkeypatch, is_peer_running)
    assert office.set_paused(calls[0], True).is_confirmed() != is_peer_running


def test_codec_that_the_relay_cannot_convert_is_a_gap(office, monkeypatch):
    office.expected_warnings.add("media relay cannot convert the call's codec for the recorder")
    monkeypatch.setitem(AUDIO_CODECS, "112", "BV16/8000")
    alice, bob = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    alice.codecs = bob.codecs = ["112", "8"]
    office.expect_recording_of(alice.dial("bob"), bob.call)
    office.wait(6)
    assert office.finish(alice.call)[0]["seconds_unrecorded"] > 5


def test_recording_that_release_1_2_has_started_continues_without_a_gap(office):
    calls = office.connect()
    office.wait(5)
    call = office.find_dialog(calls[0])
    state = replace(load_recording(call), needs_evidence=0, confirmed_ms=0, plan_digest=b"", phase_since_ms=0)
    call.update(put_recording, state)
    assert office.read_status(calls[0])["seconds_unrecorded"] == 0
    office.restart_worker(), office.wait(2), office.assert_recorded(*calls)
    assert (len(office.recorders[0].invites), office.finish(calls[0])[0]["seconds_unrecorded"]) == (1, 0)


@pytest.mark.parametrize(
    ("second_stream", "verdict"),
    [
        ((50, 50), Verdict.SENT),
        ((50, 0), Verdict.BROKEN),
        ((4, 0), Verdict.SENT),  # RTCP
        ((50, 0, 4000, 16), Verdict.SENT),  # DTMF events
        ((50, 0, 4000, 52), Verdict.SENT),  # those of a browser
        ((50, 0, 4000, 92), Verdict.BROKEN),  # 10 ms of G.711
        ((50, 0, 0, 32), Verdict.BROKEN),  # G.729 without a destination
        ((50, None), Verdict.SENT),  # rtpengine 10.5
        ((50, None, 0), Verdict.BROKEN),
        (("many", 50), Verdict.BROKEN),
    ],
)
def test_verdict_needs_sent_packets_of_each_audible_party(second_stream, verdict):
    responses = [build_response(TAGS[0], 50, 50), build_response(TAGS[1], *second_stream)]
    assert AudioCheck(TAGS, is_new=False).judge(responses, (True, True), b"", is_moving=False) is verdict


def test_audio_in_a_second_media_line_is_not_recorded():
    responses = [build_response(tag, 0, None) for tag in TAGS]
    source = responses[0][b"tags"][b"a"]
    source[b"medias"] = [*source[b"medias"], {b"type": b"audio", b"streams": [{b"stats": {b"packets": 50}}]}]
    assert AudioCheck(TAGS, is_new=False).judge(responses, (True, True), b"", is_moving=False) is Verdict.NOT_SENT
