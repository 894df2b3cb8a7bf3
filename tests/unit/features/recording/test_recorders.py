"""Recorders that fail, recover or send requests of their own. None of that may disturb the call."""

import re

import pytest

from proxy.core.next_hop.large_requests import TcpFallbackForLargeRequests
from proxy.dialog.billing.ended_call import build_call_history_entry
from proxy.features.gateways.health_check import GatewayProber
from proxy.features.recording.recorder_set import SetsWithoutReinviteChecks
from tests.support.media.endpoint import SDP_TYPE
from tests.support.media.recording import PAYLOAD
from tests.support.media.recording_faults import (
    LONGEST_GAP_BY_FAULT,
    crashes,
    hangs_up,
    loses_power,
    one_recorder,
    restarts,
)


@pytest.fixture(autouse=True)
def expect_failures(office):
    office.expected_warnings = {"recorder has failed", "gateway is down", "gateway is up again"}


def count_requests(*calls):
    return sum(message.is_request for call in calls for message in call.sip.received)


@pytest.mark.parametrize(("status", "gap"), [(503, 0), (488, 0), (0, 2.6)])
def test_next_recorder_takes_a_call_that_the_first_does_not(office, status, gap):
    office.recorders[0].status = status
    calls = office.connect()
    office.wait(6), office.assert_recorded(*calls, by=1)
    assert count_requests(*calls) == 2
    (summary,) = office.finish(calls[0])
    assert (summary["recorders"], summary["seconds_unrecorded"]) == (["second"], pytest.approx(gap, abs=0.11))


@pytest.mark.parametrize(("fault", "longest_gap"), LONGEST_GAP_BY_FAULT.items())
def test_next_recorder_continues_the_session(office, fault, longest_gap):
    calls, (first, second) = office.connect(), office.recorders
    office.wait(6), office.run(0.6)
    fault(office, first)
    office.wait(7), office.assert_recorded(*calls, by=1)
    assert first.metadata.find("{*}session").attrib == second.metadata.find("{*}session").attrib
    assert count_requests(*calls) == 2
    (summary,) = office.finish(calls[0])
    assert summary["recorders"] == ["first", "second"]
    assert summary["seconds_unrecorded"] <= longest_gap
    entries = [build_call_history_entry(call.record()) for call in office.ended_calls.values()]
    assert sum(b"recorded by first and second" in entry.details for entry in entries) == 1
    assert office.world.count("sipherd:ms_unrecorded") == summary["seconds_unrecorded"] * 1_000
    assert [office.world.count(f"sipherd:{name}") for name in ("recorder_sessions", "recorder_failures")] == [2, 1]


def test_former_recorder_gets_no_audio_while_the_next_one_is_asked(office):
    calls, (first, second) = office.connect(), office.recorders
    office.assert_recorded(*calls)
    second.status = 0
    first.send(first.sip.in_dialog("BYE")), office.wait(1)
    assert second.invites
    office.assert_unrecorded(*calls)


@pytest.mark.parametrize("seconds_after_ping", [0.1, 0.5, 0.9])
def test_silent_recorder_costs_at_most_three_seconds(office, seconds_after_ping):
    calls = office.connect()
    office.wait(3), office.run(seconds_after_ping), office.recorders[0].lose_power(), office.wait(4)
    assert office.missed_s <= 3
    office.assert_recorded(*calls, by=1)
    assert office.finish(calls[0])[0]["seconds_unrecorded"] <= 3


@pytest.mark.parametrize(
    "delays_ms", [[1_400, 0, 1_400], [1_200, 2_200, 0, 3_400, 3_400]], ids=["suddenly", "more and more"]
)
def test_slow_recorder_keeps_the_call(office, delays_ms):
    calls, (first, second) = office.connect(), office.recorders
    office.wait(3)
    for first.delay_ms in [*delays_ms, 0]:
        office.wait(5)
    office.assert_recorded(*calls)
    assert not second.sip.received
    assert office.missed_s == 0
    office.finish(calls[0], has_doubt=True)


def test_recorder_that_is_slow_to_answer_gets_the_call(office):
    first, second = office.recorders
    first.status = 100
    calls = office.connect()
    office.wait(3), office.run(0.6)
    first.status = 200
    first.receive(first.invites[-1]), office.assert_recorded(*calls)
    assert not second.sip.received
    office.finish(calls[0])


def test_slow_recorder_gets_the_call_if_no_other_one_does(office):
    first, second = office.recorders
    first.status, second.status = 0, 503
    office.expected_warnings.add("late answer hung up")  # to the INVITE of the first round
    calls = office.connect()
    office.wait(7)
    first.status = 200
    first.receive(first.invites[-1]), office.assert_recorded(*calls)
    office.finish(calls[0])


def test_recorder_that_has_returned_replaces_its_silent_successor(office):
    calls, (first, second) = office.connect(), office.recorders
    office.wait(2), hangs_up(office, first), office.wait(31)
    second.lose_power(), office.wait(3)
    office.assert_recorded(*calls)
    assert office.finish(calls[0])[0]["recorders"] == ["first", "second", "first"]


@one_recorder
def test_lost_pings_are_not_retransmitted_after_a_later_one_has_succeeded(office):
    calls, (recorder,) = office.connect(), office.recorders
    office.wait(3)
    recorder.is_connected = False
    office.wait(3), office.run(0.6)
    recorder.is_connected = True
    office.wait(6)
    numbers = [each.cseq for each in recorder.sip.received if each.method == "OPTIONS"]
    assert numbers == sorted(numbers)
    office.finish(calls[0])


def test_lost_ping_is_a_false_alarm(office):
    calls, first = office.connect(), office.recorders[0]
    office.wait(3), office.run(0.9)
    first.is_connected = False
    office.run(1.4)
    first.is_connected = True
    office.wait(5), office.assert_recorded(*calls)
    assert office.finish(calls[0])[0]["recorders"] == ["first"]


@pytest.mark.parametrize("office", [{"recorder_count": 1}, {"silence": 5}], indirect=True, ids=["alone", "raised"])
def test_short_silence_is_a_false_alarm(office):
    calls, first = office.connect(), office.recorders[0]
    office.wait(9)
    first.status = 0
    office.wait(3)
    first.status = 200
    office.wait(10), office.assert_recorded(*calls)
    (summary,) = office.finish(calls[0], has_doubt=True)
    assert (len({invite.call_id for invite in first.invites}), summary["recorders"]) == (1, ["first"])
    assert summary["seconds_unrecorded"] <= 4.2


def reject_pings(recorder, monkeypatch, status, also_outside_dialogs=False):
    """Let a recorder respond to each OPTIONS in a session with this status; with 0, not at all."""
    receive = recorder.receive

    def receive_or_reject(message):
        if message.cseq_method != "OPTIONS" or not (message.to_tag or also_outside_dialogs):
            receive(message)
        elif status and recorder.is_connected:
            recorder.sip.received.append(message)
            recorder.office.send(recorder, recorder.sip.reply(status, "OPTIONS"))

    monkeypatch.setattr(recorder, "receive", receive_or_reject)


@pytest.fixture(params=[True, False], ids=["re-INVITE checks", "no re-INVITE checks"])
def has_reinvite_checks(request, office):
    names = () if request.param else ("recorders",)
    office.world.worker.features[SetsWithoutReinviteChecks] = SetsWithoutReinviteChecks(names)
    return request.param


@pytest.mark.slow
@pytest.mark.parametrize("also_outside_dialogs", [False, True])
@pytest.mark.parametrize("status", [0, 405, 481, 501])
def test_recorder_that_accepts_no_pings_keeps_the_call(
    office, monkeypatch, has_reinvite_checks, status, also_outside_dialogs
):
    office.record_options["required"] = True
    reject_pings(first := office.recorders[0], monkeypatch, status, also_outside_dialogs)
    calls = office.connect()
    office.wait(38), office.assert_recorded(*calls)
    assert (len(first.invites) > 1) == (has_reinvite_checks and status in (0, 481))
    (summary,) = office.finish(calls[0])
    assert (summary["recorders"], summary["seconds_unrecorded"]) == (["first"], 0)


@pytest.mark.parametrize("fault", [loses_power, crashes])
@pytest.mark.parametrize("status", [0, 481])
def test_recorder_that_accepts_no_pings_is_replaced_once_it_fails(
    office, monkeypatch, has_reinvite_checks, status, fault
):
    reject_pings(first := office.recorders[0], monkeypatch, status)
    calls = office.connect()
    office.wait(7), fault(office, first), office.wait(10 if has_reinvite_checks else 3)
    office.assert_recorded(*calls, by=1)
    office.finish(calls[0], has_doubt=has_reinvite_checks and fault is crashes)


@pytest.mark.parametrize(("fault", "longest_gap"), LONGEST_GAP_BY_FAULT.items())
def test_recorder_without_the_options_method_is_replaced_as_soon_as_any_other(office, monkeypatch, fault, longest_gap):
    first = office.recorders[0]
    reply = first.sip.reply

    def reply_without_options(status, method, **content):
        return reply(501 if (status, method) == (200, "OPTIONS") else status, method, **content)

    monkeypatch.setattr(first.sip, "reply", reply_without_options)
    calls = office.connect()
    office.wait(6), office.run(0.6), fault(office, first), office.wait(7)
    office.assert_recorded(*calls, by=1)
    assert len(first.invites) == 1
    assert office.finish(calls[0])[0]["seconds_unrecorded"] <= longest_gap


def test_501_in_place_of_a_recorder_that_has_accepted_pings_is_a_failure(office):
    calls, first = office.connect(), office.recorders[0]
    office.wait(3), first.open_sessions.clear()
    first.status = 501
    office.wait(4), office.assert_recorded(*calls, by=1)
    assert office.finish(calls[0])[0]["recorders"] == ["first", "second"]


@one_recorder
@pytest.mark.parametrize(("status", "sets"), [(0, {"recorders"}), (200, {"recorders"}), (501, ())])
def test_recorder_that_may_have_restarted_gets_a_new_session_in_place_of_a_reinvite(office, monkeypatch, status, sets):
    office.world.worker.features[SetsWithoutReinviteChecks] = SetsWithoutReinviteChecks(sets)
    reject_pings(recorder := office.recorders[0], monkeypatch, status)
    calls = office.connect()
    office.wait(4), recorder.lose_power(), office.wait(2)
    recorder.is_connected = True
    office.wait(4), office.assert_recorded(*calls)
    assert [invite.to_tag for invite in recorder.invites] == [b"", b""]
    office.finish(calls[0])


def test_gap_after_a_long_time_without_evidence_does_not_end_the_call_at_once(office, monkeypatch):
    office.world.worker.features[SetsWithoutReinviteChecks] = SetsWithoutReinviteChecks({"recorders"})
    office.record_options["required"] = True
    reject_pings(first := office.recorders[0], monkeypatch, 0, also_outside_dialogs=True)
    calls = office.connect()
    office.wait(20)
    first.delay_ms = 1_400
    office.restart_relay(), office.wait(5)
    assert not calls[0].is_ended


@pytest.mark.parametrize("seconds", [1, 3, 20])
@pytest.mark.parametrize("fault", [restarts, crashes, loses_power])
@one_recorder
def test_cdr_shows_a_failure_that_lasts_until_the_end(office, fault, seconds):
    calls = office.connect()
    office.wait(3), office.run(0.2), fault(office, office.recorders[0]), office.wait(seconds)
    counted_s = office.world.count("sipherd:ms_unrecorded") / 1_000
    (summary,) = office.finish(calls[0])
    assert summary["seconds_unrecorded"] >= seconds
    assert counted_s >= seconds - 3
    assert office.world.count("sipherd:ms_unrecorded") == summary["seconds_unrecorded"] * 1_000


@pytest.mark.parametrize("seconds", [3, 10])
@one_recorder
def test_cdr_shows_an_outage_of_the_network_that_the_session_survives(office, seconds):
    calls, (recorder,) = office.connect(), office.recorders
    office.wait(3), office.run(0.6)
    recorder.is_connected = False
    office.wait(seconds)
    recorder.is_connected = True
    office.wait(5), office.assert_recorded(*calls)
    assert office.read_status(calls[0])["state"] == "recording"
    assert office.finish(calls[0])[0]["recorders"] == ["first"]


@one_recorder
@pytest.mark.parametrize("seconds", [2, 4])
def test_recorder_that_accepts_any_ping_after_its_restart_gets_a_new_session(office, seconds):
    office.expected_warnings.add("recorder has failed")
    calls, (recorder,) = office.connect(), office.recorders
    office.wait(3), recorder.lose_power(), office.wait(seconds)
    recorder.is_connected = True
    office.wait(8), office.assert_recorded(*calls)
    assert office.finish(calls[0])[0]["recorders"] == ["first", "first"]


@pytest.mark.parametrize(("name", "value"), [("rejected_labels", {2}), ("direction", "inactive")])
def test_next_recorder_is_tried_before_a_call_is_ended_for_missing_streams(office, name, value):
    office.expected_warnings.add("recorder has failed")
    office.record_options["required"] = True
    setattr(office.recorders[0], name, value)
    calls = office.connect()
    office.wait(12), office.assert_recorded(*calls, by=1)
    assert office.finish(calls[0])[0]["recorders"] == ["second"]


@one_recorder
def test_call_is_offered_as_soon_as_an_unreachable_recorder_responds_again(office):
    (recorder,) = office.recorders
    crashes(office, recorder)
    calls = office.connect()
    office.wait(18)
    recorder.is_connected = True
    office.world.unreachable_addresses.clear()
    GatewayProber(office.world.worker).send_options_ping(b"probe\0first")
    office.wait(2), office.assert_recorded(*calls)
    office.finish(calls[0])


@one_recorder
def test_recorder_that_keeps_hanging_up_does_not_use_up_the_ports_of_the_relay(office):
    calls, (recorder,) = office.connect(), office.recorders
    office.muted.update(calls)
    for _ in range(150):
        office.run(1)
        if recorder.open_sessions:
            hangs_up(office, recorder)
    assert len(recorder.invites) == 7


def test_recorder_behind_a_firewall_that_drops_fragments_gets_the_invite_by_tcp(office, monkeypatch):
    office.world.worker.tcp_selector_for_large_requests = TcpFallbackForLargeRequests(1_300)
    first, receive = office.recorders[0], office.recorders[0].receive
    monkeypatch.setattr(first, "receive", lambda message: b"/UDP " in message.named(b"Via")[0] or receive(message))
    calls = office.connect()
    office.wait(3), office.assert_recorded(*calls)
    assert office.finish(calls[0])[0]["seconds_unrecorded"] == pytest.approx(2.5, abs=0.11)


@pytest.mark.parametrize("address", ["IP4 recorder.invalid", "IP6 ::1"])
def test_next_recorder_is_tried_if_the_relay_cannot_use_the_address(office, monkeypatch, address):
    office.expected_warnings.add("media relay returned an error")
    first, build = office.recorders[0], office.recorders[0].build_sdp
    monkeypatch.setattr(first, "build_sdp", lambda: build().replace("c=IN IP4 127.0.83.1", f"c=IN {address}"))
    calls = office.connect()
    office.wait(1), office.assert_recorded(*calls, by=1)
    assert office.finish(calls[0])[0]["seconds_unrecorded"] < 1


@pytest.mark.parametrize("omits_line", [False, True])
@pytest.mark.parametrize("index", [0, 1])
def test_recorder_that_takes_one_stream_gets_it_and_the_other_party_is_a_gap(office, monkeypatch, index, omits_line):
    office.expected_warnings.add("recorder takes only one of the two streams")
    first, build = office.recorders[0], office.recorders[0].build_sdp
    first.rejected_labels = {2 - index}
    if omits_line:
        monkeypatch.setattr(first, "build_sdp", lambda: re.sub(r"m=audio 0 .*\n(a=.*\n)*", "", build()))
        monkeypatch.setattr(first.checker, "observe", lambda *_, **__: None)
    calls = office.connect()
    office.wait(6)
    assert office.speak_until_recorded(calls[index], first, index) == PAYLOAD
    assert office.finish(calls[0])[0]["seconds_unrecorded"] > 5


@pytest.mark.parametrize("has_offer", [True, False], ids=["re-INVITE", "ACK"])
@pytest.mark.parametrize("profile", ["rtp", "srtp"])
def test_recorder_may_change_its_codec_and_ports(office, has_offer, profile):
    office.record_options["profile"] = profile
    calls, first = office.connect(), office.recorders[0]
    office.assert_recorded(*calls)
    first.codec, first.tracks = "0", first.tracks[::-1]
    content = {"headers": SDP_TYPE, "body": first.build_sdp()} if has_offer else {}
    first.send(first.sip.in_dialog("INVITE", **content))
    office.assert_recorded(*calls)
    assert office.finish(calls[0])[0]["seconds_unrecorded"] == 0


@one_recorder
def test_call_is_offered_again_with_growing_delays(office):
    (recorder,) = office.recorders
    recorder.status = 488
    calls = office.connect()
    office.wait(10), office.assert_unrecorded(*calls)
    assert len(recorder.invites) == 4
    recorder.status = 200
    office.wait(6), office.assert_recorded(*calls)
    assert office.finish(calls[0])[0]["seconds_unrecorded"] == pytest.approx(15, abs=0.5)


def test_answer_after_the_end_of_the_call_gets_a_bye(office):
    first = office.recorders[0]
    first.status = 0
    calls = office.connect()
    office.wait(1), calls[0].hang_up(), office.wait(1)
    first.status = 200
    first.receive(first.invites[-1]), office.wait(3)
    assert [message.method for message in first.sip.received[-2:]] == ["ACK", "BYE"]
    assert not office.relay.active_call_ids()


def test_recorder_may_pause_move_its_ports_and_ask_for_the_metadata(office):
    office.expected_warnings.add("recorder takes no audio, which counts as a gap")
    calls, first = office.connect(), office.recorders[0]
    office.assert_recorded(*calls)
    first.direction = "inactive"
    first.send(first.sip.in_dialog("INVITE", headers=SDP_TYPE, body=first.build_sdp())), office.wait(1)
    office.assert_unrecorded(*calls)
    first.direction, first.tracks = "recvonly", first.tracks[::-1]
    first.send(first.sip.in_dialog("INVITE", headers=SDP_TYPE, body=first.build_sdp()))
    office.assert_recorded(*calls)
    invite_count, headers = len(first.invites), "Content-Type: application/rs-metadata+xml"
    first.send(first.sip.in_dialog("UPDATE", headers=headers, body="<requestsnapshot/>"))
    office.assert_recorded(*calls)
    assert len(first.invites) == invite_count + 1
    assert {message.status for message in first.sip.received if not message.is_request} <= {100, 200}
    assert count_requests(*calls) == 2
    office.finish(calls[0])


def test_call_without_a_relay_is_reported_as_unrecorded(office):
    office.unanchored_users, office.expected_warnings = {"bob"}, {"cannot record a call without anchor_media()"}
    calls = office.connect()
    office.wait(3)
    (summary,) = office.finish(calls[0])
    assert (summary["recorders"], summary["seconds_unrecorded"]) == ([], 3)
