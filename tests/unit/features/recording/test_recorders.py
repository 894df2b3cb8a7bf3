"""Recorders that fail, recover or send requests of their own. None of that may disturb the call."""

import pytest

from proxy.dialog.ended_call import build_call_history_entry
from tests.support.media.endpoint import SDP_TYPE

one_recorder = pytest.mark.parametrize("office", [{"recorder_count": 1}], indirect=True, ids=["one"])


@pytest.fixture(autouse=True)
def expect_failures(office):
    office.expected_warnings = {"recorder has failed", "gateway is down", "gateway is up"}


def count_requests(*calls):
    return sum(message.is_request for call in calls for message in call.sip.received)


@pytest.mark.parametrize(("status", "gap"), [(503, 0), (488, 0), (0, 4)])
def test_next_recorder_takes_a_call_that_the_first_does_not(office, status, gap):
    office.recorders[0].status = status
    calls = office.connect()
    office.wait(6), office.assert_recorded(*calls, by=1)
    assert count_requests(*calls) == 2
    (summary,) = office.finish(calls[0])
    assert (summary["recorders"], summary["seconds_unrecorded"]) == (["second"], pytest.approx(gap, abs=0.11))


@pytest.mark.parametrize(("fault", "longest_gap"), [("hangs up", 0.2), ("restarts", 5), ("is silent", 9.2)])
def test_next_recorder_continues_the_session(office, fault, longest_gap):
    calls, (first, second) = office.connect(), office.recorders
    office.wait(6)
    first.open_sessions.clear()
    if fault == "hangs up":
        first.send(first.sip.in_dialog("BYE"))
    else:
        first.status = 481 if fault == "restarts" else 0
    office.wait(10), office.assert_recorded(*calls, by=1)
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


def test_short_silence_is_a_false_alarm(office):
    calls, first = office.connect(), office.recorders[0]
    office.wait(9)
    first.status = 0
    office.wait(3)
    first.status = 200
    office.wait(10), office.assert_recorded(*calls)
    assert (len(first.invites), office.finish(calls[0])[0]["seconds_unrecorded"]) == (1, 0)


def test_recorder_that_ignores_pings_keeps_the_call(office, monkeypatch):
    first, receive = office.recorders[0], office.recorders[0].receive
    monkeypatch.setattr(first, "receive", lambda message: message.cseq_method == "OPTIONS" or receive(message))
    calls = office.connect()
    office.wait(45), office.assert_recorded(*calls)
    assert office.finish(calls[0])[0]["recorders"] == ["first"]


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
