"""Tests for accepting a REFER: authorization and the account that is billed."""

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from sipherd.testing.fake_worker import address
from sipherd.testing.policy_kit import PolicyKit, credentials
from tests.support.b2bua.answered_call import EXTERNAL_URI, Call

REDIRECT_POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "REFER":
        await request.transfer()
    elif request.method == "REGISTER":
        request.save()
    elif request.in_dialog:
        request.relay()
    else:
        request.record_route()
        request.headers.add("Subject", "anew" if "Diversion" in request.headers else "first", below_added=True)
        await request.follow_redirect(await request.relay(request.lookup()))
"""


@pytest.mark.parametrize("from_address", ["alice@example.com", "alice@192.0.2.100", "4930@example.com"])
def test_transferor_authenticates_and_is_billed(tmp_path, from_address):
    """In a call from a carrier, the transferor's URI may use the server's address or a number."""
    (tmp_path / "sipherd.toml").write_text('[auth]\nrealm = "office"\n')
    options = {"domains": ["example.com"], "listeners": ["192.0.2.100:5060"]}
    call = Call(from_address, settings=tmp_path / "sipherd.toml", **options)
    accepted, datagram = call.refer("sip:carol@example.com", 11, refer_credentials(call, 11))
    assert (accepted.message.status, datagram.message.method) == (202, "NOTIFY")
    assert (datagram.to.hostport, datagram.header("Event")) == (b"192.0.2.1:5060", "refer;id=11")
    (invite,) = call.kit.advance(0)
    assert str(invite) == "192.0.2.3:5060 INVITE sip:carol@192.0.2.3:5060"
    assert invite.header("From").startswith(f"<{EXTERNAL_URI}>;tag=")
    assert invite.header("Referred-By") == f"<sip:{from_address}>"
    record = call.records()[-1]
    assert (record.forwarded_by, record.transferred_by) == (b"alice@example.com",) * 2
    call.kit.world.start_worker()
    call.kit.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(call.records()[0].key)
    assert str(call.kit.advance(0)[-1]) == str(invite)
    assert call.records()[-1].forwarded_by == b"alice@example.com", "stored for a restarted worker too"


def test_digest_uri_of_proxy_is_rejected_without_topology_hiding():
    call = Call()
    credentials = refer_credentials(call, 11, "sip:192.0.2.100")
    (again,) = call.refer("sip:carol@example.com", 11, credentials)
    assert again.message.status == 407


def test_callee_cannot_bill_transfer_to_caller():
    """The callee knows the dialog identifiers and the Route, but no password."""
    call = Call()
    (rejected,) = call.refer("sip:0900@198.51.100.9", 10, by_callee=True)
    assert (rejected.message.status, rejected.to.host) == (403, b"198.51.100.7")
    assert call.kit.advance(0) == []


@pytest.mark.parametrize("group", [0, 1, None])
def test_refer_from_trusted_pbx_address_needs_no_password(group):
    """The PBX is listed in an address group or configured as a gateway."""
    gateways = {"offices": {"members": {"one": {"uri": "sip:192.0.2.1"}}}}
    call = Call(gateways=gateways if group is None else None)
    if group is not None:
        call.kit.add_address(group, "192.0.2.1")
    accepted, _ = call.refer("sip:carol@example.com", 10)
    assert accepted.message.status == 202
    assert call.records()[-1].forwarded_by == b""


def test_second_refer_during_transfer_gets_491():
    call = Call().trust_callee()
    statuses = [
        call.refer(f"sip:{user}@example.com", number, by_callee=True)[0].message.status
        for number, user in enumerate(("carol", "bob"), 10)
    ]
    assert statuses == [202, 491]
    assert call.refer("sip:bob@example.com", 12)[0].message.status == 407, "the transferor has to authenticate"


@pytest.mark.parametrize("to", ["mailto:carol@example.com", "sip:carol@example.com;method=BYE"])
def test_unsupported_refer_to_gets_400(to):
    (response,) = Call().refer(to, 10)
    assert response.message.status == 400


def test_target_sees_transferee_display_name_known_to_transferor():
    call = Call()
    call.alice.remote = f'"Ticket office" {call.alice.remote}'
    accepted, _ = call.refer("sip:carol@example.com", 10, refer_credentials(call, 10))
    assert accepted.message.status == 202
    (invite,) = call.kit.advance(0)
    assert invite.header("From").startswith(f'"Ticket office" <{EXTERNAL_URI}>;tag=')


def refer_credentials(call: Call, number: int, uri: str = EXTERNAL_URI) -> str:
    """Send a REFER without credentials and return the authorization line for its challenge."""
    (datagram,) = call.refer("sip:carol@example.com", number - 1)
    assert datagram.message.status == 407
    return credentials(datagram.message, "REFER", uri, "alice", "secret")


def test_refer_sub_false_suppresses_notify():
    """RFC 4488 §4."""
    call = Call().trust_callee()
    (accepted,) = call.refer("sip:carol@example.com", 10, "Refer-Sub: False", by_callee=True)
    assert (accepted.message.status, accepted.header("Refer-Sub")) == (202, "false")


def test_refer_in_ended_call_gets_481():
    call = Call().trust_callee()
    (bye,) = call.kit.follow_up(call.answer, "BYE")
    call.kit.answer(bye, 200)
    (response,) = call.refer("sip:carol@example.com", 10, by_callee=True)
    assert response.message.status == 481


def test_policy_runs_again_when_transfer_target_redirects(tmp_path):
    (tmp_path / "routing.py").write_text(REDIRECT_POLICY)
    kit = PolicyKit(tmp_path / "routing.py", profiles=[])
    for number, name in enumerate(("bob", "carol", "dave"), 2):
        kit.register(f"sip:{name}@example.com", f"sip:{name}@192.0.2.{number}:5060")
    *_, invite = kit.request("INVITE", "sip:bob@example.com")
    (response,) = kit.answer(invite, 200)
    kit.follow_up(response, "ACK")
    alice = ScriptedPhone("alice", address("192.0.2.1:5060"))
    alice.enter_dialog(response.message, caller=True)
    refer = alice.in_dialog("REFER", headers="Refer-To: <sip:carol@example.com>", cseq="9")
    kit.receive(refer, source=alice.address)
    (new_invite,) = kit.advance(0)
    carol = ScriptedPhone("carol", new_invite.to)
    carol.received.append(new_invite.message)
    moved = carol.reply(302, "INVITE", contact="sip:dave@example.com")
    onward = kit.receive(moved, source=carol.address)[-1]
    assert onward.line == "INVITE sip:dave@192.0.2.4:5060"
    assert b"anew" in onward.message.named(b"Subject")
