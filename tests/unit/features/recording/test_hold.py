"""A recording that gets its subscriptions during a hold has both parties from the moment that the hold ends."""

import pytest

from tests.support.media.recording_faults import loses_power


def next_recorder(office, calls):
    loses_power(office, office.recorders[0])
    return 1


def pause(office, calls):
    assert office.set_paused(calls[0], True).is_confirmed()
    office.wait(1), office.set_paused(calls[0], False)
    return 0


def relay_restart(office, calls):
    office.wait(5), office.start_move("restart")
    return 0


@pytest.mark.parametrize("holders", [[0], [1], [0, 1]], ids=["caller", "callee", "both"])
@pytest.mark.parametrize("event", [next_recorder, pause, relay_restart])
def test_end_of_a_hold_is_no_gap(office, event, holders):
    office.expected_warnings = {"recorder has failed", "gateway is down"}
    calls = office.connect()
    office.wait(2)
    for index in holders:
        calls[index].hold()
    office.wait(2)
    recorder_index = event(office, calls)
    office.wait(5)
    missed_s, stated_s = office.missed_s, office.read_status(calls[0])["seconds_unrecorded"]
    invite_count = len(office.recorders[recorder_index].invites)
    for index in holders:
        calls[index].hold(False)
    office.wait(3)
    assert office.missed_s == missed_s
    assert office.read_status(calls[0])["seconds_unrecorded"] == stated_s
    assert len(office.recorders[recorder_index].invites) == invite_count
    office.assert_recorded(*calls, by=recorder_index)
    office.finish(calls[0], has_doubt=True)
