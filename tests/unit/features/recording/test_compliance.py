"""Calls that must be recorded, recordings that start in mid-call, their state, and who the metadata names."""

import orjson
import pytest

from proxy.dialog.billing.call_detail import format_cdr
from proxy.features.gateways.failover import Gateways
from proxy.gateways.health import set_gateway_health
from tests.support.media.endpoint import SDP_TYPE
from tests.support.media.office import RELAY_NAMES

FAILURE_WARNINGS = {"recorder has failed", "gateway is down", "ending a call that cannot be recorded"}
ANONYMOUS = "sip:anonymous@anonymous.invalid"


def read_final_status(call, method="INVITE"):
    return [each.status for each in call.sip.received if not each.is_request and each.cseq_method == method][-1]


def disable_recorders(office):
    gateways = office.world.worker.features[Gateways]
    for member in gateways.get_gateway_set("recorders").members:
        set_gateway_health(gateways.state_table, member.state_table_row, True, b"", office.world.worker.wall_ms)


def disable_relays(office):
    for name in RELAY_NAMES:
        office.media.relay_client.set_relay_health(name, True)


def omit_anchoring(office):
    office.unanchored_users = {"bob"}


@pytest.mark.parametrize("obstacle", [disable_recorders, disable_relays, omit_anchoring])
def test_required_call_is_rejected_if_it_cannot_be_recorded(office, obstacle):
    office.record_options["required"] = True
    alice, bob = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    obstacle(office)
    assert (read_final_status(alice.dial("bob")), bob.calls[1:]) == (503, [])
    office.wait(2)
    assert [orjson.loads(format_cdr(each, ()))["cause"] for each in office.ended_calls.values()] == ["not_recordable"]


def test_call_that_is_not_required_proceeds_without_recorders(office):
    disable_recorders(office)
    assert read_final_status(office.connect()[0]) == 200


@pytest.mark.parametrize(("options", "lifetime"), [({"required": True}, 10), ({"max_gap": 4}, 4), ({}, 0)])
@pytest.mark.parametrize("recorded_s", [0, 3])
def test_call_ends_if_its_recording_stays_lost(office, options, lifetime, recorded_s):
    office.record_options, office.expected_warnings = options, FAILURE_WARNINGS
    for recorder in office.recorders[bool(recorded_s) :]:
        recorder.status = 488
    calls = office.connect()
    office.wait(recorded_s), office.recorders[0].lose_power(), office.wait((lifetime or 14) - 1)
    assert not any(call.is_ended for call in calls)
    office.wait(2)
    assert [call.is_ended for call in calls] == [bool(lifetime)] * 2
    assert office.finish(calls[0])[0].get("ended_call", False) == bool(lifetime)
    assert office.world.count("sipherd:unrecorded_calls_ended") == bool(lifetime)


def test_required_call_survives_a_pause_and_a_change_of_the_recorder(office):
    office.record_options, office.expected_warnings = {"required": True}, FAILURE_WARNINGS
    calls = office.connect()
    office.wait(2), office.set_paused(calls[0], True), office.wait(12), office.set_paused(calls[0], False)
    office.wait(2), office.recorders[0].lose_power(), office.wait(12)
    office.assert_recorded(*calls, by=1)
    assert "ended_call" not in office.finish(calls[0])[0]


@pytest.mark.parametrize("office", [{"silence": 12}], indirect=True)
def test_required_call_waits_for_the_successor_of_a_recorder_that_may_be_slow(office):
    office.record_options, office.expected_warnings = {"required": True}, FAILURE_WARNINGS
    calls = office.connect()
    office.wait(2), office.recorders[0].lose_power(), office.wait(20)
    office.assert_recorded(*calls, by=1)


def test_emergency_call_is_neither_rejected_nor_ended(office):
    office.record_options, office.expected_warnings = {"required": True, "max_gap": 2}, FAILURE_WARNINGS
    disable_recorders(office)
    for recorder in office.recorders:
        recorder.lose_power()
    alice, operator = office.phone("alice", "rtp"), office.phone("112", "rtp")
    alice.dial("112"), office.wait(6)
    office.assert_audible(alice.call, operator.call)
    assert not alice.call.is_ended


def test_call_that_is_transferred_to_an_emergency_number_is_not_ended(office):
    office.record_options, office.expected_warnings = {"max_gap": 2}, FAILURE_WARNINGS
    (alice, bob), operator = office.connect(), office.phone("112", "rtp")
    bob.transfer("112"), office.wait(2)
    for recorder in office.recorders:
        recorder.lose_power()
    office.wait(8)
    assert (alice.is_ended, operator.call.is_ended) == (False, False)


def request_recording(call, recorders="recorders"):
    call.endpoint.send(call.sip.in_dialog("INFO", headers="Content-Type: text/plain", body=recorders))
    return read_final_status(call, "INFO")


@pytest.mark.parametrize("office", [{}, {"is_b2bua": True}], indirect=True, ids=["proxy", "b2bua"])
@pytest.mark.parametrize("is_transferred", [False, True])
def test_recording_starts_in_mid_call(office, is_transferred):
    office.unrecorded_users, office.expected_warnings = {"bob", "carol"}, {"cannot start a recording"}
    calls, carol = office.connect(), office.phone("carol", "rtp")
    if is_transferred:
        calls[1].transfer("carol"), office.wait(1)
        calls = calls[0], carol.call
    office.wait(3), office.assert_unrecorded(*calls)
    office.missed_s = 0
    assert [request_recording(calls[0], name) for name in ("recorders", "recorders", "others")] == [200, 200, 503]
    office.wait(2), office.assert_recorded(*calls)
    assert len(office.recorders[0].invites) == 1
    assert sum(each["seconds_unrecorded"] for each in office.finish(calls[0])) == 0


@pytest.mark.parametrize(("kinds", "status"), [(("srtp", "srtp"), 503), (("srtp", "rtp"), 200)])
def test_start_in_mid_call_never_silences_srtp_whose_sequence_number_has_wrapped(office, kinds, status):
    office.unrecorded_users, office.expected_warnings = {"bob"}, {"cannot start a recording"}
    calls = office.connect(kinds)
    office.sequence_by_call = dict.fromkeys(calls, 0x10000 - 15)
    office.wait(2)
    assert request_recording(calls[0]) == status
    office.wait(1), office.assert_audible(*calls)
    office.missed_s = 0
    assert len(office.finish(calls[0])) == (status == 200)


def test_call_without_a_relay_cannot_start_a_recording(office):
    office.unrecorded_users = office.unanchored_users = {"bob"}
    assert request_recording(office.connect()[0]) == 503


def test_status_says_recording_only_with_evidence(office):
    office.expected_warnings = FAILURE_WARNINGS
    alice, bob = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    bob.call_status = 180
    call = alice.dial("bob")

    def read(*names):
        return [office.read_status(call)[name] for name in names]

    assert read("state", "recorder") == ["waiting", None]
    bob.call.respond(200), office.run(0.1)
    assert read("state", "recorder", "confirmed_at") == ["unconfirmed", "first", None]
    office.wait(2), office.run(0.5)
    assert read("state", "seconds_unrecorded") == ["recording", 0]
    office.set_paused(call, True), office.wait(2)
    assert read("state", "paused", "seconds_paused") == ["paused", True, 2]
    office.set_paused(call, False), office.wait(2), office.recorders[0].lose_power(), office.wait(2)
    assert read("state", "seconds_unrecorded") == ["unrecorded", 2]
    office.wait(4)
    assert read("state", "recorder", "recorders") == ["recording", "second", ["first", "second"]]


def add_header(phone, start, line):
    send = phone.network

    def edit(data):
        is_selected = data.startswith(start) and SDP_TYPE.encode() in data
        return data.replace(b"\r\nCall-ID:", b"\r\n%b\r\nCall-ID:" % line, 1) if is_selected else data

    phone.network = lambda sender, data: send(sender, edit(data))


def read_participants(recorder):
    return [(each.get("aor"), each.findtext("{*}name")) for each in recorder.metadata.iterfind(".//{*}nameID")]


@pytest.mark.parametrize("line", [b"Privacy: id", b"Privacy: user", b"Remote-Party-ID: <sip:x@y>;privacy=full"])
@pytest.mark.parametrize("index", [0, 1])
def test_party_that_asks_for_privacy_is_anonymous_also_after_a_transfer(office, index, line):
    phones, _ = [office.phone(user, "rtp") for user in ("alice", "bob")], office.phone("carol", "rtp")
    add_header(phones[index], [b"INVITE", b"SIP/2.0 200"][index], line)
    phones[0].dial("bob"), office.wait(1)
    phones[1 - index].call.transfer("carol"), office.wait(1)
    recorder = office.recorders[0]
    assert read_participants(recorder)[index] == (ANONYMOUS, "Anonymous")
    assert recorder.senders[1 - index] == "carol"
    assert not any(f"sip:{phones[index].user}".encode() in invite.data for invite in recorder.invites)


def test_policy_sets_the_participants(office):
    office.record_options = {"caller": '"Agent 7" <sip:7@bank.example>', "callee": "tel:+4930123"}
    alice, _ = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    add_header(alice, b"INVITE", b"Privacy: id")
    alice.dial("bob"), office.wait(1)
    assert read_participants(office.recorders[0]) == [("sip:7@bank.example", "Agent 7"), ("tel:+4930123", None)]
