"""Once a pause is confirmed, no audio reaches a recorder until it is resumed, whatever happens in between."""

import pytest


def hold(office, alice, bob):
    bob.hold(), bob.hold(False)
    return alice, bob


def blind_transfer(office, alice, bob):
    carol = office.phone("carol", "rtp")
    bob.transfer("carol")
    return alice, carol.call


def attended_transfer(office, alice, bob):
    carol = office.phone("carol", "rtp")
    bob.transfer("carol", bob.endpoint.dial("carol"))
    return alice, carol.call


def parking(office, alice, bob):
    bob.transfer("701"), office.wait(1)
    return alice, office.phone("carol", "rtp").dial("701")


def relay_restart(office, *calls):
    office.wait(5), office.start_move("restart")
    return calls


def worker_crash(office, *calls):
    office.restart_worker()
    return calls


@pytest.mark.parametrize("event", [hold, blind_transfer, attended_transfer, parking, relay_restart, worker_crash])
def test_pause_outlasts(office, event):
    calls = office.connect()
    office.assert_recorded(*calls)
    assert office.set_paused(calls[0], True).is_confirmed()
    office.assert_unrecorded(*calls)
    assert [stream.direction for stream in office.recorders[0].streams] == ["inactive"] * 2
    calls = event(office, *calls)
    office.wait(3), office.assert_unrecorded(*calls)
    assert office.set_paused(calls[0], False).is_confirmed()
    office.assert_recorded(*calls)
    summary = max(office.finish(calls[0]), key=lambda each: each["seconds_paused"])
    assert (summary["pauses"], summary["seconds_paused"] >= 3) == (1, True)


def test_pause_is_not_confirmed_while_the_relay_does_not_respond(office):
    calls = office.connect()
    office.assert_recorded(*calls)
    office.unreachable_relays, office.is_unreachable_relay_silent = {"first", "second", "third"}, True
    request = office.set_paused(calls[0], True)
    office.run(0.3)
    assert not request.is_confirmed()
    office.unreachable_relays.clear(), office.wait(3)
    assert request.is_confirmed()
    office.assert_unrecorded(*calls)


def test_pause_is_confirmed_although_the_first_confirmation_was_lost(office):
    calls = office.connect()
    office.assert_recorded(*calls)
    (call_id,) = office.relay.active_call_ids()
    for tag in ("recorder 1", "recorder 2"):
        office.relay.ng_command("unsubscribe", **{"call-id": call_id, "to-tag": tag})
    assert office.set_paused(calls[0], True).is_confirmed()
    assert office.set_paused(calls[0], False).is_confirmed()
    office.assert_recorded(*calls)


def test_pause_does_not_wait_for_the_recorder(office):
    office.expected_warnings = {"recorder has failed"}
    calls = office.connect()
    office.assert_recorded(*calls)
    office.recorders[0].status = 0
    assert office.set_paused(calls[0], True).is_confirmed()
    office.wait(6), office.assert_unrecorded(*calls)
    assert office.set_paused(calls[0], False).is_confirmed()
    office.assert_recorded(*calls, by=1)


def test_pause_before_the_answer(office):
    alice, bob = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    bob.call_status = 180
    assert office.set_paused(alice.dial("bob"), True).is_confirmed()
    bob.call.respond(200), office.wait(2), office.assert_unrecorded(alice.call, bob.call)
    office.set_paused(alice.call, False), office.assert_recorded(alice.call, bob.call)
    assert office.finish(alice.call)[0]["seconds_unrecorded"] == 0
