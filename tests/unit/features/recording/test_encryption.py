"""The recorder can decrypt both parties whatever happens, never gets their keys, and does not disturb their SRTP."""

import re

import pytest

from tests.support.media.endpoint import SUITE
from tests.support.media.offer_answer import streams_of
from tests.support.media.recording import PAYLOAD

OTHER_SUITES = {"AEAD_AES_256_GCM": "A" * 59 + "=", "AES_CM_128_HMAC_SHA1_32": "B" * 40}


def assert_keys_are_separate(recorders, calls):
    keys = re.findall(r"inline:([\w+/]+)", "".join(call.local + call.remote for call in calls))
    invites = [invite for recorder in recorders for invite in recorder.invites]
    assert not [key for key in keys for invite in invites if key.encode() in invite.body]


def read_keys(recorder):
    return {key for stream in recorder.streams for key in stream.keys.values()}


@pytest.mark.parametrize(
    ("kinds", "profile", "protocol"),
    [
        (("srtp", "rtp"), "", "RTP/SAVP"),
        (("srtp", "srtp"), "", "RTP/SAVP"),
        (("rtp", "webrtc"), "", "RTP/SAVP"),
        (("rtp", "rtp"), "srtp", "RTP/SAVP"),
        (("srtp", "rtp"), "rtp", "RTP/AVP"),
        (("rtp+video", "rtp+video"), "", "RTP/AVP"),
        (("srtp+video", "srtp+video"), "", "RTP/SAVP"),
    ],
)
def test_encryption_has_keys_of_its_own(office, kinds, profile, protocol):
    office.record_options["profile"] = profile
    calls = office.connect(kinds)
    payloads, recorder = office.assert_recorded(*calls), office.recorders[0]
    assert [(stream.kind, stream.protocol) for stream in recorder.streams] == [("audio", protocol)] * 2
    assert set(payloads) == {PAYLOAD}
    assert_keys_are_separate([recorder], calls)
    office.finish(calls[0])


def pause(office, calls):
    office.set_paused(calls[0], True), office.wait(1), office.set_paused(calls[0], False)


def hold(office, calls):
    calls[1].hold(), office.wait(1), calls[1].hold(False)


def next_recorder(office, calls):
    office.expected_warnings, first = {"recorder has failed"}, office.recorders[0]
    first.open_sessions.clear()
    first.send(first.sip.in_dialog("BYE"))


def worker_crash(office, calls):
    office.restart_worker()


@pytest.mark.parametrize("event", [pause, hold, next_recorder, worker_crash])
@pytest.mark.parametrize("kinds", [("rtp", "rtp"), ("srtp", "rtp"), ("srtp", "srtp")], ids="-".join)
def test_recorder_can_decrypt_after_the_sequence_number_has_wrapped(office, kinds, event):
    office.record_options["profile"] = "srtp"
    calls = office.connect(kinds)
    office.sequence_by_call = dict.fromkeys(calls, 0x10000 - 15)
    office.wait(3), office.assert_recorded(*calls)
    old_keys, index = read_keys(office.recorders[0]), int(event is next_recorder)
    event(office, calls), office.wait(3)
    assert set(office.assert_recorded(*calls, by=index)) == {PAYLOAD}
    office.assert_audible(*calls)
    assert old_keys.isdisjoint(read_keys(office.recorders[index])) == (event in (pause, next_recorder))
    assert_keys_are_separate(office.recorders, calls)
    assert office.finish(calls[0])[0]["seconds_unrecorded"] < 0.3


def test_parties_can_decrypt_if_the_sequence_number_wraps_before_a_paused_recording_begins(office):
    alice, bob = office.phone("alice", "srtp"), office.phone("bob", "srtp")
    bob.call_status = 180
    office.set_paused(alice.dial("bob"), True)
    bob.call.respond(200)
    calls = alice.call, bob.call
    office.sequence_by_call = dict.fromkeys(calls, 0x10000 - 15)
    office.wait(2), office.assert_unrecorded(*calls)
    office.set_paused(alice.call, False), office.wait(1)
    office.assert_recorded(*calls), office.assert_audible(*calls)
    office.finish(alice.call)


@pytest.mark.parametrize("phone_count", [1, 2])
def test_parties_can_decrypt_if_the_sequence_number_wraps_during_early_media(office, phone_count):
    alice, phones = office.phone("alice", "srtp"), [office.phone("bob", "srtp") for _ in range(phone_count)]
    for phone in phones:
        phone.call_status = 183
    alice.checker.checks_origin = False  # the relay numbers the early answers of all phones in one sequence
    alice.dial("bob")
    calls = alice.call, phones[-1].call
    office.sequence_by_call = dict.fromkeys(calls, 0x10000 - 15)
    office.wait(2)
    assert min(map(office.sequence_by_call.get, calls)) > 0x10000
    assert not office.recorders[0].invites
    calls[1].repeat_early_answer(), office.wait(1)
    office.assert_audible(*calls), office.assert_recorded(*calls)
    office.finish(alice.call)


def test_recorder_gets_a_new_key_when_a_party_changes_its_own(office):
    calls = office.connect(("srtp", "rtp"))
    office.wait(1)
    old_keys = read_keys(office.recorders[0])
    calls[0].endpoint.edit_sdp = lambda sdp: re.sub(r"inline:\S+", "inline:" + "C" * 40, sdp)
    office.restart_stream(calls[0])
    calls[0].hold(False), office.wait(2)
    assert old_keys.isdisjoint(read_keys(office.recorders[0]))
    office.assert_recorded(*calls)
    office.finish(calls[0])


def test_no_socket_attracts_the_audio_of_a_paused_srtp_call(office):
    calls = office.connect(("srtp", "srtp"))
    office.wait(1), office.set_paused(calls[0], True), office.wait(1)
    (call_id,) = office.relay.active_call_ids()
    legs = office.relay.ng_command("query", **{"call-id": call_id})[b"tags"]
    ports = [leg[b"medias"][0][b"streams"][0][b"local port"] for tag, leg in legs.items() if b" idle " in tag]
    assert len(ports) == 2
    for _ in range(3):
        for port, track in zip(ports, office.recorders[1].tracks, strict=True):
            track.sendto(b"\x80\x08" + bytes(10) + PAYLOAD, (office.relay.host, port))
        office.wait(1)
    office.assert_unrecorded(*calls)
    office.finish(calls[0])


@pytest.mark.parametrize("profile", ["", "rtp"])
def test_phone_that_offers_several_suites_keeps_the_selected_one(office, profile):
    """The callee selects the last of the caller's suites, which is also the only one that the recorder has."""
    office.record_options["profile"] = profile
    alice, bob = office.phone("alice", "srtp"), office.phone("bob", "srtp")
    lines = "".join(
        f"a=crypto:{tag} {suite} inline:{key}\r\n" for tag, (suite, key) in enumerate(OTHER_SUITES.items(), 2)
    )
    alice.edit_sdp = lambda sdp: sdp.replace("a=crypto:", lines + "a=crypto:")
    calls = alice.dial("bob"), bob.call
    for event in (pause, pause):
        assert [*streams_of(calls[0].remote)[0].keys] == [f"1 {SUITE}"]
        assert set(office.assert_recorded(*calls)) == {PAYLOAD}
        office.assert_audible(*calls)
        calls[0].hold(False), event(office, calls)
    assert_keys_are_separate(office.recorders, calls)


def test_recorder_that_selects_another_suite_gets_a_real_key_for_it(office):
    recorder = office.recorders[0]
    recorder.suite = "AES_CM_128_HMAC_SHA1_32"
    calls = office.connect(("srtp", "srtp"))
    assert set(office.assert_recorded(*calls)) == {PAYLOAD}
    assert len(recorder.invites) == 2
    pause(office, calls), office.assert_recorded(*calls)
    assert len(recorder.invites) == 4


def test_recorder_that_takes_no_encryption_gets_no_audio(office, monkeypatch):
    office.expected_warnings, office.record_options["profile"] = {"recorder has failed"}, "srtp"
    for recorder in office.recorders:
        monkeypatch.setattr(recorder, "build_sdp", lambda build=recorder.build_sdp: build().replace("SAVP", "AVP"))
    calls = office.connect()
    office.wait(2), office.assert_unrecorded(*calls)
    assert not any(recorder.open_sessions for recorder in office.recorders)
