"""Tests for what carriers and phones need from a transfer: identity, SDP rules and the recall."""

import pytest

from proxy.features.auth.address_groups import AddressGroups
from proxy.shm.shards import SHARD_COUNT
from proxy.sip.message import parse
from proxy.sip.scanner import hash_call_id
from proxy.sip.sdp import parse_sdp
from tests.support.b2bua.answered_call import Call
from tests.support.b2bua.attended_transfer import AttendedTransfer
from tests.support.b2bua.blind_transfer import (
    CARRIER_SDP,
    RENEGOTIATING_POLICY,
    TARGET_SDP,
    BlindTransfer,
    assert_resumed_after_crash,
    build_sdp,
    media_of,
)
from tests.support.b2bua.parked_call import ParkRetrieval
from tests.support.b2bua.transferor_phone import SDP
from tests.support.b2bua.transferred_dialog import transferred_call_key
from tests.support.calls.policies import transfers_for_bob

RESTRICTED = "Privacy: id|P-Asserted-Identity: <sip:4940@carrier.example>"
TEAMS_TARGET = "sip:198.51.100.7:5060;x-m=8:orgid:0a1b"
TEAMS_REFERRER = "<sip:198.51.100.7:5060;x-m=8:orgid:2c3d;x-t=4e;x-ti=5f;x-tt=aGk%3D>"
BACK_TO_GATEWAY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "REFER":
        await request.transfer()
    elif request.is_transfer:
        await request.relay_to("teams")
    elif request.method == "REGISTER":
        request.save()
    else:
        request.record_route()
        request.relay()
"""


def header(message, name: str) -> list[str]:
    """Return the values of a header as text."""
    return [value.decode() for value in message.named(name.encode())]


def media_port_and_direction(message) -> tuple[int, str]:
    """Return the port and direction of a message's first stream."""
    stream = parse_sdp(message.body).streams[0]
    return stream.port, stream.direction


def transfer_with_headers(headers: str, kind: type[BlindTransfer] = BlindTransfer) -> type[BlindTransfer]:
    """Return a scenario whose carrier is trusted and adds `headers` to its INVITE."""

    class Scenario(kind):
        def connect(self, sdp: str) -> None:
            row = [b"1", b"198.51.100.7", b"32", b"0", b"any", None, b""]
            self.world.worker.features[AddressGroups].replace_entries([row])
            carrier, lines = self.carrier, f"{SDP}|{headers}"
            self.send(carrier, carrier.request("INVITE", self.transferor.aor, headers=lines, body=sdp))
            self.answer(self.transferor, build_sdp(5000))
            self.send(carrier, carrier.ack(carrier.final_response()))

    return Scenario


def bridged(directory) -> BlindTransfer:
    """Return a completed blind transfer."""
    harness = BlindTransfer(directory)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, CARRIER_SDP)
    return harness


def test_target_gets_new_call_id_of_same_worker(tmp_path):
    harness = BlindTransfer(tmp_path)
    old, new = (phone.last("INVITE").call_id for phone in (harness.transferor, harness.target))
    assert old != new
    assert hash_call_id(old) % SHARD_COUNT == hash_call_id(new) % SHARD_COUNT


def test_target_gets_privacy_and_forwarding_history(tmp_path):
    harness = transfer_with_headers(f"{RESTRICTED}|Diversion: <sip:4950@carrier.example>")(tmp_path)
    invite = harness.target.last("INVITE")
    assert header(invite, "Privacy") == ["id"]
    assert header(invite, "P-Asserted-Identity") == [], "a phone is outside the trust domain"
    assert header(invite, "Diversion") == [
        "<sip:102@example.com>;reason=deflection;counter=1",
        "<sip:4950@carrier.example>",
    ]
    harness.target.received.clear()
    harness.world.start_worker()
    harness.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(transferred_call_key(harness))
    harness.advance(0.1)
    assert harness.target.last("INVITE").data == invite.data


@pytest.mark.parametrize(
    ("target", "asserted"), [("sip:0170@example.com", ["<sip:4940@carrier.example>"]), ("sip:x@203.0.113.9", [])]
)
def test_restricted_identity_goes_only_where_policy_routes_it(tmp_path, target, asserted):
    seen = []

    async def policy(request):
        if request.method == "REFER":
            await request.transfer()
        elif request.is_transfer:
            seen.append(parse(request.received.text.encode()))
        elif request.method == "REGISTER":
            request.save()
        else:
            await transfers_for_bob(request)

    class Scenario(transfer_with_headers(RESTRICTED)):
        def refer(self) -> None:
            self.send(self.transferor, self.transferor.in_dialog("REFER", headers=f"Refer-To: <{target}>"))

    Scenario(tmp_path, policy=policy)
    assert header(seen[0], "P-Asserted-Identity") == asserted
    assert header(seen[0], "Privacy") == ["id"]


def test_gateway_gets_its_refer_to_and_referred_by_back(tmp_path):
    (tmp_path / "routing.py").write_text(BACK_TO_GATEWAY)
    member = {"uri": "sip:198.51.100.7", "our_name": "sbc.example.com:5060"}
    call = Call(script=tmp_path / "routing.py", gateways={"teams": {"members": {"one": member}}})
    call.refer(TEAMS_TARGET, 10, f"Referred-By: {TEAMS_REFERRER}", by_callee=True)
    (invite,) = call.kit.advance(0)
    assert invite.line == f"INVITE {TEAMS_TARGET}"
    assert invite.header("Referred-By") == TEAMS_REFERRER
    assert "sbc.example.com" in invite.header("Contact")


def test_forwarded_sdp_continues_session_after_transfer(tmp_path):
    harness = bridged(tmp_path)
    third, carrier, hold_sdp = harness.target, harness.carrier, TARGET_SDP + "a=sendonly\r\n"
    for _ in range(2):  # the second one only refreshes the session
        harness.send(third, third.in_dialog("INVITE", headers=SDP, body=hold_sdp))
        assert b"o=- 1 3 IN IP4 198.51.100.7\r\n" in carrier.last("INVITE").body
        harness.answer(carrier, CARRIER_SDP + "a=recvonly\r\n")
        assert b"o=- 1 2 IN IP4 198.51.100.7\r\n" in third.final_response().body
        harness.send(third, third.ack(third.final_response()))
        assert carrier.last("ACK").cseq == carrier.last("INVITE").cseq


def test_reason_of_bye_reaches_other_leg(tmp_path):
    harness = bridged(tmp_path)
    harness.send(harness.carrier, harness.carrier.in_dialog("BYE", headers="Reason: Q.850;cause=31"))
    assert header(harness.target.last("BYE"), "Reason") == ["Q.850;cause=31"]


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize(("status", "more"), [(488, ""), (200, ""), (200, "a=recvonly\r\n")])
def test_consulted_target_without_usable_offer_gets_one(tmp_path, status, more, crashes):
    harness = AttendedTransfer(tmp_path)
    third, carrier = harness.target, harness.carrier
    harness.answer(third, more and TARGET_SDP + more, status)
    if crashes:
        harness.world.start_worker()
        for key, _ in harness.world.dialog_table.scan(0, 9)[0]:
            harness.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(key)
        harness.advance(0.1)
    assert media_of(third.last("INVITE").body) == media_of(CARRIER_SDP)
    harness.answer(third, TARGET_SDP)
    assert media_port_and_direction(carrier.last("INVITE")) == (6000, "sendrecv")
    harness.answer(carrier, build_sdp(4002, "0"))
    assert media_port_and_direction(third.last("INVITE")) == (4002, "sendrecv")
    harness.answer(third, TARGET_SDP)
    assert harness.transferor.last("NOTIFY").body == b"SIP/2.0 200 OK\r\n"
    assert harness.new_methods(carrier) == ["INVITE", "ACK"]


def test_consulted_target_is_held_again_if_transferee_rejects(tmp_path):
    harness = AttendedTransfer(tmp_path)
    harness.answer(harness.target, status=488)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, status=488)
    assert media_port_and_direction(harness.target.last("INVITE")) == (9, "inactive")


@pytest.mark.parametrize(("status", "sdp"), [(488, ""), (200, CARRIER_SDP + "a=recvonly\r\n")])
def test_transferee_without_usable_offer_gets_one(tmp_path, status, sdp):
    harness = BlindTransfer(tmp_path, policy=RENEGOTIATING_POLICY)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, sdp, status)
    assert media_port_and_direction(harness.carrier.last("INVITE")) == (6000, "sendrecv")
    harness.answer(harness.carrier, CARRIER_SDP)
    assert harness.transferor.last("NOTIFY").body == b"SIP/2.0 200 OK\r\n"


@pytest.mark.parametrize(
    ("headers", "identity"),
    [("Subject: none", "<sip:49301234567@example.com>"), (RESTRICTED, '"Anonymous" <sip:anonymous@anonymous.invalid>')],
)
def test_only_phones_get_connected_line_after_attended_transfer(tmp_path, headers, identity):
    harness = transfer_with_headers(headers, AttendedTransfer)(tmp_path)
    assert header(harness.target.last("INVITE"), "P-Asserted-Identity") == [identity]
    harness.answer(harness.target, TARGET_SDP)
    assert header(harness.carrier.last("INVITE"), "P-Asserted-Identity") == []


def test_retrieving_phone_gets_connected_line(tmp_path):
    harness = ParkRetrieval(tmp_path)
    identity = header(harness.desk.final_response(), "P-Asserted-Identity")
    assert identity == ["<sip:49301234567@example.com>"]


def test_refer_between_phones_is_carried_out_with_an_offer(tmp_path):
    class Internal(BlindTransfer):
        def connect(self, sdp: str) -> None:
            self.carrier = self.phones["101"]
            super().connect(sdp)

    harness = Internal(tmp_path)
    assert harness.target.last("INVITE").body.decode() == CARRIER_SDP
    harness.answer(harness.target, TARGET_SDP)
    assert harness.new_methods(harness.carrier) == ["INVITE"]
    assert header(harness.carrier.last("INVITE"), "P-Asserted-Identity") == ["<sip:103@example.com>"]


@pytest.mark.parametrize("crashes", [False, True])
def test_transferor_is_recalled_if_target_is_busy(tmp_path, crashes):
    harness = BlindTransfer(tmp_path)
    second, carrier = harness.transferor, harness.carrier
    harness.send(second, second.in_dialog("BYE"))
    harness.answer(harness.target, status=486)
    assert (harness.new_methods(second), harness.new_methods(carrier)) == (["INVITE"], [])
    if crashes:
        assert_resumed_after_crash(harness, second)
    assert second.last("INVITE").body.decode() == CARRIER_SDP
    harness.answer(second, build_sdp(5002))
    assert media_port_and_direction(carrier.last("INVITE")) == (5002, "sendrecv")
    harness.answer(carrier, CARRIER_SDP)
    harness.send(carrier, carrier.in_dialog("BYE"))
    assert harness.new_methods(second) == ["ACK", "BYE"]
    assert second.last("BYE").call_id == second.last("INVITE").call_id
