"""Calls that share a recorder are checked rarely, but are repaired as quickly and accounted as truly as a single one.

With `any_calls`, a scenario also runs with a check of every call in every second, which is the control.
"""

from collections import Counter

import orjson
import pytest

from proxy.dialog.billing.call_detail import format_cdr
from proxy.dialog.billing.ended_call import build_call_history_entry
from proxy.features.media.relay_audio import RelayAudioWatch
from proxy.features.media_moves.mover import encode_check_request
from proxy.features.recording import check_schedule
from proxy.features.recording.audio_check import AudioCheck, Verdict
from proxy.features.recording.check_schedule import SentinelGroups, select_interval_ms
from proxy.features.recording.operations import PauseRequest
from tests.support.media.recording_faults import (
    LONGEST_GAP_BY_FAULT,
    TAGS,
    build_response,
    hangs_up,
    loses_power,
    one_recorder,
    restarts,
)

pytestmark = pytest.mark.slow

CALL_COUNT = 3


class Calls(list):
    """The callers of several recorded calls on one relay. The first one is the sentinel."""

    def __init__(self, office):
        self.office = office
        office.expected_warnings = {"recorder has failed", "gateway is down", "gateway is up again"}
        client = office.media.relay_client
        client.set_relays({0: [client.relays_by_name["first"]]})
        for number in range(CALL_COUNT):
            office.phone(f"b{number}", "rtp")
            self.append(office.phone(f"a{number}", "rtp").dial(f"b{number}"))
            office.run(0.2)
        self.sessions = [invite.call_id for invite in office.recorders[0].invites]
        office.wait(4)

    def count_pings(self):
        return Counter(each.call_id for each in self.office.recorders[0].sip.received if each.method == "OPTIONS")

    def wait_for_check(self, index):
        """Advance the time until just after a call's next check."""
        count = self.count_pings()[self.sessions[index]]
        while self.count_pings()[self.sessions[index]] == count:
            self.office.run(0.1)

    def respond_in_session(self, index, status, monkeypatch):
        """Let the first recorder respond with this status in one session; with 0, not at all."""
        recorder, receive = self.office.recorders[0], self.office.recorders[0].receive

        def receive_in_session(message):
            if message.call_id != self.sessions[index]:
                receive(message)
            elif status:
                recorder.sip.received.append(message)
                self.office.send(recorder, recorder.sip.reply(status, message.method))

        monkeypatch.setattr(recorder, "receive", receive_in_session)

    def end_subscription(self, index):
        (call_id,) = (x for x in self.office.relay.active_call_ids() if self[index].sip.call_id.encode() in x)
        self.office.relay.ng_command("unsubscribe", **{"call-id": call_id, "to-tag": TAGS[1]})

    def finish(self):
        """Hang up, and return each call's unrecorded seconds."""
        for call in reversed(self):
            if not call.is_ended:
                call.hang_up()
        self.office.wait(5)
        assert not [x for x in self.office.world.log.events if x[0] == "error"]
        assert not self.office.world.worker.features[SentinelGroups]
        assert not self.office.relay.active_call_ids()
        cdrs = {x["call_id"]: x for x in (orjson.loads(format_cdr(y, ())) for y in self.office.ended_calls.values())}
        return [cdrs[call.sip.call_id]["siprec"]["seconds_unrecorded"] for call in self]


@pytest.fixture(autouse=True)
def ignore_silent_relay(monkeypatch):
    """The relay's clock is real, so on the simulated one all its calls would seem to fall silent together."""
    monkeypatch.setattr(RelayAudioWatch, "observe", lambda *_: False)


@pytest.fixture
def calls(office):
    return Calls(office)


@pytest.fixture(params=["followers", "control"])
def any_calls(request, office, monkeypatch):
    """Calls that rely on a sentinel, and as the control the same calls with a check every second."""
    if request.param == "control":
        monkeypatch.setattr(check_schedule, "FOLLOWER_INTERVAL_MS", 1_000)
    return Calls(office)


def test_recorder_is_pinged_every_second_and_each_call_every_ten(office, calls, monkeypatch):
    office.wait(8)
    commands, ask_relay, before = [], office._ask_relay, calls.count_pings()
    monkeypatch.setattr(office, "_ask_relay", lambda x: commands.append(x) or ask_relay(x))
    for _ in range(20):
        office.wait(1)
        statuses = [office.read_status(call) for call in calls]
        assert {(each["state"], each["seconds_unrecorded"]) for each in statuses} == {("recording", 0)}
    assert [(calls.count_pings() - before)[each] for each in calls.sessions] == [20, 2, 2]
    assert sum(b"5:query" in each and b"recorder " in each for each in commands) == 2 * 24
    assert calls.finish() == [0] * CALL_COUNT
    assert not any(b"unrecorded" in build_call_history_entry(x.record()).details for x in office.ended_calls.values())


@pytest.mark.parametrize(("max_gap_s", "interval_s"), [(0, 10), (2, 1), (5, 1), (6, 2), (10, 3), (30, 10), (600, 10)])
def test_interval_is_a_third_of_max_gap(max_gap_s, interval_s):
    assert select_interval_ms(max_gap_s * 1_000) == interval_s * 1_000


each_recorder_fault = pytest.mark.parametrize("fault", [each for each in LONGEST_GAP_BY_FAULT if each is not hangs_up])


def assert_failover_in_time(office, calls, fault, call_count):
    """Inject a fault into the first recorder, and assert that the second one gets all calls in time."""
    fault(office, office.recorders[0])
    for _ in range(round(LONGEST_GAP_BY_FAULT[fault] * 10)):
        office.run(0.1)
    assert len(office.recorders[1].open_sessions) == call_count
    office.wait(3)
    assert all(0 < gap <= 3 for gap in calls.finish())


@pytest.mark.parametrize("seconds_after_ping", [0.1, 0.9])
@each_recorder_fault
def test_all_calls_leave_a_failed_recorder_in_time(office, any_calls, fault, seconds_after_ping):
    any_calls.wait_for_check(0), office.run(seconds_after_ping)
    assert_failover_in_time(office, any_calls, fault, CALL_COUNT)


def start_new_call(office, calls):
    """Add a call whose recorder has answered, but has not been pinged yet."""
    office.phone("new_callee", "rtp")
    calls.append(office.phone("new_caller", "rtp").dial("new_callee"))
    office.run(0.2)
    assert len(office.recorders[0].open_sessions) == CALL_COUNT + 1
    assert len(calls.count_pings()) == CALL_COUNT


@each_recorder_fault
def test_call_leaves_a_recorder_that_fails_before_its_first_ping(office, calls, fault):
    start_new_call(office, calls)
    assert_failover_in_time(office, calls, fault, CALL_COUNT + 1)


def test_new_call_stays_with_a_recorder_that_stalls_for_a_second(office, calls):
    start_new_call(office, calls)
    office.run(0.5)
    office.recorders[0].is_connected = False
    office.run(0.5), office.run(0.5)
    office.recorders[0].is_connected = True
    office.wait(6)
    assert not office.recorders[1].invites
    assert max(calls.finish()) <= 3


@pytest.mark.parametrize("fault", [restarts, loses_power])
def test_follower_that_finds_the_crash_first_has_the_same_gap(office, calls, fault):
    calls.wait_for_check(2), office.wait(9), office.run(0.9)
    fault(office, office.recorders[0]), office.wait(3)
    assert len(office.recorders[1].open_sessions) == CALL_COUNT
    office.wait(3)
    assert all(0 < gap <= 3 for gap in calls.finish())


@pytest.mark.parametrize("tenths", [5, 12, 15, 19])
def test_crash_is_noticed_in_time_although_the_sentinel_hangs_up(office, calls, tenths):
    calls.wait_for_check(0), loses_power(office, office.recorders[0])
    for tenth in range(30):
        if tenth == tenths:
            calls[0].hang_up()
        office.run(0.1)
    assert len(office.recorders[1].open_sessions) == CALL_COUNT - 1
    assert max(calls.finish()) <= 3


@one_recorder
def test_recorder_that_restarts_at_once_gets_all_calls_again(office, any_calls, monkeypatch):
    office.recorders[0].open_sessions.clear()
    for index in range(CALL_COUNT):
        any_calls.respond_in_session(index, 481, monkeypatch)
    office.wait(3)
    assert len(office.recorders[0].open_sessions) == CALL_COUNT
    assert all(1 <= gap <= 3 for gap in any_calls.finish())


@one_recorder
def test_recorder_that_accepts_any_ping_after_its_restart_gets_all_calls_again(office, any_calls):
    office.recorders[0].lose_power(), office.wait(3)
    office.recorders[0].is_connected = True
    office.wait(5)
    assert len(office.recorders[0].open_sessions) == CALL_COUNT
    assert all(3 <= gap <= 6 for gap in any_calls.finish())


@pytest.mark.parametrize("status", [481, 503, 0])
@pytest.mark.parametrize("index", [0, 2], ids=["sentinel", "follower"])
def test_loss_of_one_session_costs_only_that_call(office, any_calls, monkeypatch, index, status):
    any_calls.wait_for_check(index), any_calls.respond_in_session(index, status, monkeypatch)
    lost_at_ms = office.world.worker.wall_ms
    while not office.recorders[1].invites:
        office.run(0.1)
    missed_s = (office.world.worker.wall_ms - lost_at_ms) / 1_000
    office.wait(3)
    assert missed_s <= 14
    assert (len(office.recorders[0].invites), len(office.recorders[1].invites)) == (CALL_COUNT, 1)
    gaps = any_calls.finish()
    assert (gaps.pop(index), gaps) == (pytest.approx(missed_s, abs=0.3), [0] * (CALL_COUNT - 1))


@pytest.mark.parametrize("is_lost", [True, False], ids=["lost", "false alarm"])
@pytest.mark.parametrize("seconds_after_sentinel_check", [0, 0.1, 0.5, 0.9])
def test_session_that_is_lost_shortly_before_the_end_is_a_gap(
    office, calls, monkeypatch, seconds_after_sentinel_check, is_lost
):
    calls.wait_for_check(2)
    lost_at_ms = office.world.worker.wall_ms
    if is_lost:
        calls.respond_in_session(2, 481, monkeypatch)
    office.wait(5), calls.wait_for_check(0), office.run(seconds_after_sentinel_check)
    missed_s = (office.world.worker.wall_ms - lost_at_ms) / 1_000
    calls[2].hang_up(), office.wait(5)
    assert calls.finish() == [0, 0, pytest.approx(missed_s, abs=0.3) if is_lost else 0]


@pytest.mark.parametrize("delays_ms", [[1_400, 0, 1_400], [800, 0], [1_200, 2_200, 0]], ids=str)
def test_slow_recorder_is_a_false_alarm(office, any_calls, delays_ms):
    for office.recorders[0].delay_ms in [*delays_ms, 0]:
        office.wait(5)
    assert not office.recorders[1].sip.received
    gaps = any_calls.finish()
    assert max(gaps) <= (len(delays_ms) * 5 if max(delays_ms) > 1_000 else 0)


@pytest.mark.parametrize(("outage_s", "has_gap"), [(0.4, False), (1.4, True)])
def test_lost_ping_is_a_false_alarm(office, any_calls, outage_s, has_gap):
    any_calls.wait_for_check(0), office.run(0.8)
    office.recorders[0].is_connected = False
    office.run(outage_s)
    office.recorders[0].is_connected = True
    office.wait(5)
    assert not office.recorders[1].sip.received
    assert 0 < max(any_calls.finish()) <= 3 if has_gap else not any(any_calls.finish())


@pytest.mark.parametrize("event", ["nothing", "pause", "end"])
def test_subscription_that_stops_is_found_by_the_next_or_the_last_reading(office, calls, event):
    office.expected_warnings.add("media relay does not send to the recorder")
    calls.wait_for_check(2), calls.end_subscription(2), office.wait(6)
    if event == "pause":
        assert office.set_paused(calls[2], True).is_confirmed()
    elif event == "end":
        calls[2].hang_up()
    office.wait(6)
    assert calls.finish() == [0, 0, pytest.approx(10 if event == "nothing" else 6, abs=0.3)]


@pytest.mark.parametrize("index", [0, 2], ids=["sentinel", "follower"])
@pytest.mark.parametrize("event", ["pause", "hold", "end", "restart"])
def test_event_between_two_checks_is_no_gap(office, calls, event, index):
    calls.wait_for_check(2), office.wait(7)
    if event == "pause":
        assert office.set_paused(calls[index], True).is_confirmed()
        office.wait(2), office.set_paused(calls[index], False)
    else:
        {"hold": calls[index].hold, "end": calls[index].hang_up, "restart": office.restart_worker}[event]()
    office.wait(12)
    assert calls.finish() == [0] * CALL_COUNT


def test_transfer_of_a_follower_is_no_gap(office, calls):
    carol = office.phone("carol", "rtp")
    calls.wait_for_check(2), office.wait(7), calls[2].transfer("carol"), office.wait(12)
    assert b"sip:carol@" in office.recorders[0].invites[-1].body
    carol.call.hang_up()
    assert max(calls.finish()) < 0.2


def test_pause_that_is_stored_without_an_event_takes_effect_within_a_second(office, calls):
    calls.wait_for_check(2)
    pause = PauseRequest(office.world.worker.dialog_tracker, office.find_dialog(calls[2]).key, True)
    pause.store(), office.wait(1)
    assert pause.is_confirmed()


@pytest.mark.parametrize("is_taken_over", [False, True])
def test_gap_of_a_relay_restart_starts_at_the_restart(office, any_calls, monkeypatch, is_taken_over):
    any_calls.wait_for_check(2), office.wait(7), office.restart_relay()
    restarted_ms = office.world.worker.wall_ms

    def check_media(call):
        office.moves.on_check_request(encode_check_request(call, restarted_ms)[1])

    monkeypatch.setattr(office, "_check_media", check_media)
    if is_taken_over:
        office.restart_worker()
    office.wait(5)
    assert all(0 < gap <= 3 for gap in any_calls.finish())


def test_required_follower_ends_after_max_gap(office):
    office.record_options = {"required": True}
    calls = Calls(office)
    office.recorders[1].status = 488
    office.recorders[0].lose_power(), office.wait(8)
    assert not any(call.is_ended for call in calls)
    office.wait(3)
    assert all(call.is_ended for call in calls)


@pytest.mark.parametrize(
    ("counts", "verdict", "share"),
    [
        ((550, 550), Verdict.SENT, 0),
        ((550, 250), Verdict.NOT_SENT, 0.4),
        ((550, 50), Verdict.BROKEN, 0),
        ((550, 350, 4000, 116), Verdict.SENT, 0),  # four seconds of DTMF events
        ((550, 550, 4000, 300), Verdict.SENT, 0),  # a higher bit rate
    ],
)
def test_counts_show_when_a_stream_has_stopped_between_two_readings(counts, verdict, share):
    check = AudioCheck(TAGS, is_new=False)
    check.judge([build_response(tag, 50, 50) for tag in TAGS], (True, True), b"", is_moving=False)
    responses = [build_response(TAGS[0], 550, 550), build_response(TAGS[1], *counts)]
    assert check.judge(responses, (True, True), b"", is_moving=False, is_rare=True) is verdict
    assert check.sent_share == pytest.approx(share)
