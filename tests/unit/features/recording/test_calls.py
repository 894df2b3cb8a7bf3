"""The recording follows whatever happens to the call: each party stays on its own track, as the metadata says."""

import pytest

from proxy.core.async_operations import AsyncOperation
from proxy.core.call_jobs import CallJob
from proxy.core.job_priority import Priority
from proxy.features.media.anchoring import load_media_session
from tests.support.media.office import MOVE_REASONS
from tests.support.workers.child_fixtures import is_readable

each_mode = pytest.mark.parametrize("office", [{}, {"is_b2bua": True}], indirect=True, ids=["proxy", "b2bua"])


@each_mode
def test_call_is_offered_to_one_recorder(office):
    office.record_options["headers"] = {"X-Customer": "acme"}
    calls = office.connect()
    office.assert_recorded(*calls)
    office.wait(11)
    (invite,), (summary,) = office.recorders[0].invites, office.finish(calls[1])
    assert invite.request_uri == b"sip:recorder@192.0.2.200"
    assert (invite.named(b"Require"), invite.named(b"X-Customer")) == ([b"siprec"], [b"acme"])
    assert invite.named(b"Contact")[0].endswith(b">;+sip.src")
    assert summary == {
        "session_id": office.recorders[0].metadata.find("{*}session").get("session_id"),
        "recorders": ["first"],
        "pauses": 0,
        "seconds_paused": 0,
        "seconds_unrecorded": 0,
    }
    assert not office.recorders[1].sip.received


@pytest.mark.parametrize("status", [200, 486])
def test_recording_starts_at_the_answer(office, status):
    alice, bob = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    bob.call_status = 183
    alice.dial("bob"), office.wait(2)
    office.assert_unrecorded(alice.call, bob.call)
    assert not office.recorders[0].invites
    bob.call.respond(status)
    if status == 200:
        office.assert_recorded(alice.call, bob.call)
        assert office.finish(alice.call)[0]["seconds_unrecorded"] == 0
    else:
        office.wait(3)
        assert not office.recorders[0].invites


def test_late_offer(office):
    alice, bob = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    alice.dial("bob", has_offer=False), office.wait(1)
    office.assert_recorded(alice.call, bob.call)
    office.finish(alice.call)


@each_mode
@pytest.mark.parametrize("winner", [0, 1])
def test_fork_with_early_media_records_the_phone_that_answers(office, winner):
    alice, phones = office.phone("alice", "rtp"), [office.phone("bob", "rtp") for _ in range(2)]
    phones[0].call_status = phones[1].call_status = 183
    alice.checker.checks_origin = False  # the relay numbers the early answers of all phones in one sequence
    alice.dial("bob"), phones[winner].call.repeat_early_answer()
    office.assert_recorded(alice.call, phones[winner].call)
    office.assert_audible(alice.call, phones[winner].call)
    office.finish(alice.call)


def test_answer_with_another_tag_than_the_early_media(office):
    alice, bob = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    bob.call_status = 183
    alice.dial("bob")
    bob.call.repeat_early_answer("other")
    office.assert_recorded(alice.call, bob.call)
    office.finish(alice.call)


@each_mode
@pytest.mark.parametrize("party", [0, 1])
def test_hold_and_codec_change_keep_the_tracks_and_their_codec(office, party):
    calls = office.connect()
    office.assert_recorded(*calls)
    calls[party].hold(), office.wait(1), calls[party].hold(False)
    office.assert_recorded(*calls)
    for call in calls:
        call.codecs = call.endpoint.codecs = ["0"]
    calls[party].hold(False, "UPDATE")
    office.assert_recorded(*calls)
    assert office.recorders[0].streams[0].formats[0] == "8"
    assert len({invite.call_id for invite in office.recorders[0].invites}) == 1
    assert office.finish(calls[party])[0]["seconds_unrecorded"] == 0


@each_mode
@pytest.mark.parametrize("transferor", [0, 1])
def test_blind_transfer_replaces_a_participant(office, transferor):
    calls, carol = [*office.connect()], office.phone("carol", "rtp")
    office.assert_recorded(*calls)
    calls[transferor].transfer("carol"), office.wait(1)
    calls[transferor] = carol.call
    office.assert_recorded(*calls)
    assert len({invite.call_id for invite in office.recorders[0].invites}) == 1
    assert sum(each["seconds_unrecorded"] for each in office.finish(carol.call)) < 0.2


@each_mode
@pytest.mark.parametrize("unrecorded", ["", "bob", "carol"])
def test_attended_transfer_leaves_one_recording(office, unrecorded):
    office.unrecorded_users, carol = {unrecorded}, office.phone("carol", "rtp")
    alice, bob = office.connect()
    bob.hold(), bob.transfer("carol", bob.endpoint.dial("carol")), office.wait(2)
    office.assert_recorded(alice, carol.call)
    office.finish(alice)


@each_mode
def test_parked_call_is_recorded_with_the_party_that_retrieves_it(office):
    (alice, bob), carol = office.connect(), office.phone("carol", "rtp")
    bob.transfer("701"), office.wait(2)
    carol.dial("701"), office.wait(2)
    office.assert_recorded(alice, carol.call)
    office.finish(carol.call)


def test_recording_survives_transfers_of_both_parties(office):
    (alice, bob), carol, dave = office.connect(), office.phone("carol", "rtp"), office.phone("dave", "rtp")
    office.unrecorded_users = {"carol", "dave"}
    bob.transfer("carol"), office.wait(1), alice.transfer("dave"), office.wait(2)
    office.assert_recorded(
        *sorted([dave.call, carol.call], key=lambda call: office.recorders[0].senders.index(call.endpoint.user))
    )
    assert len({each["session_id"] for each in office.finish(dave.call)}) == 1


def test_picked_up_call_names_who_speaks(office):
    alice, bob, carol = (office.phone(user, "rtp") for user in ("alice", "bob", "carol"))
    bob.call_status = 180
    ringing = alice.dial("bob")
    carol.dial("*8bob"), alice.send(ringing.sip.cancel()), office.wait(2)
    office.assert_recorded(carol.call, alice.call)
    office.finish(carol.call)


@pytest.mark.parametrize("reason", MOVE_REASONS)
def test_recording_follows_the_media_to_another_relay(office, reason):
    calls = office.connect()
    office.wait(5), office.start_move(reason), office.wait(3)
    office.assert_recorded(*calls)
    (summary,) = office.finish(calls[0])
    assert summary["recorders"] == ["first"]
    assert summary["seconds_unrecorded"] < 3


class SlowMove(CallJob):
    def priority(self):
        return Priority.RESTORES_AUDIO

    async def run(self):
        while True:
            await self.wait(AsyncOperation(), 0.2)
            await self.sleep(0)


def test_other_calls_get_their_audio_back_first_but_a_pause_does_not_wait(office):
    calls, moves = office.connect(), [SlowMove(office.world.worker) for _ in range(60)]
    office.wait(5), office.assert_recorded(*calls)
    office.start_move("restart"), [move.start() for move in moves], office.wait(4)
    assert len(office.recorders[0].invites) == 1
    [move.cancel() for move in moves], office.run(0.1)
    office.assert_recorded(*calls)
    [move.start() for move in moves], office.run(0.1)
    office.set_paused(calls[0], True)
    office.assert_unrecorded(*calls)
    (summary,) = office.finish(calls[0])
    assert 3.5 < summary["seconds_unrecorded"] < 5


def test_recording_does_not_wait_until_a_move_by_command_is_final(office):
    calls = office.connect()
    office.wait(5), office.assert_recorded(*calls)
    old_sdp = calls[1].remote
    office.start_move("command")
    while calls[1].remote == old_sdp:
        office.run(0.01)
    office.assert_recorded(*calls)
    assert any(load_media_session(call).previous_relay for call in office.dialogs())
    office.wait(3), office.assert_recorded(*calls)
    office.finish(calls[0])


def test_worker_may_crash_before_any_message(office):
    """The parties' own messages are delivered first, so that only the recording has to recover."""
    office.expected_warnings = {"recorder has failed"}
    alice, bob = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    for crash_at in range(1, 12):
        steps = iter(range(crash_at - 1, -1_000, -1))
        alice.checker.violations.clear()

        def crash(steps=steps):
            is_answered = any(call.is_live and call.answered_ms for call in office.dialogs())
            if is_answered and alice.call.sip.peer and next(steps) == 0:
                office.restart_worker()

        office.before_delivery = crash
        alice.dial("bob"), office.wait(2)
        office.before_delivery = lambda: None
        recorder = next(index for index, each in enumerate(office.recorders) if each.open_sessions)
        office.assert_recorded(alice.call, bob.call, by=recorder)
        office.finish(alice.call)


def test_other_socket_does_not_attract_the_audio(office):
    calls, other = office.connect(), office.bind("127.0.83.2", 0)
    for _ in range(2):  # before and after the first audio
        for stream in office.recorders[0].streams * 5:
            other.sendto(b"\x80\x08" + bytes(170), (stream.address, stream.port))
        office.assert_recorded(*calls)
    assert not is_readable(other)


def test_names_stay_text_in_the_metadata(office):
    alice, _ = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    send = alice.network
    alice.network = lambda phone, data: send(
        phone, data.replace(b"From: <", b'From: "</name>&\\"\xef\xbf\xbf\xc3\xa4" <')
    )
    alice.dial("bob"), office.wait(1)
    assert office.recorders[0].metadata.findtext(".//{*}name") == '</name>&"\ufffdä'


def test_relay_survives_a_second_audio_line_that_replaces_the_first(office):
    """rtpengine 12.5 crashes if a subscription is answered again after that."""
    office.expected_warnings |= {"a call's audio has moved to another m= line, which is not recorded"}
    calls = office.connect()
    office.assert_recorded(*calls)
    calls[0].local = calls[0].local.replace(f"m=audio {calls[0].port}", "m=audio 0") + "m=audio 9 RTP/AVP 8\r\n"
    calls[0].hold(False)
    office.muted |= {*calls}
    office.wait(3)
    assert office.read_status(calls[0])["state"] == "unrecorded"
    assert office.finish(calls[0], has_doubt=True)[0]["seconds_unrecorded"] > 2
