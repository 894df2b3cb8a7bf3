"""Tests for trunk authentication towards gateways, on initial and in-dialog requests."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.dialog.encoding.layout import BYE_PENDING_FLAGS
from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.dialog.feature_state.bridged import store_transfer_state
from proxy.dialog.legs.local_requests import HeadersAndBody
from proxy.dialog.states import EndReason
from proxy.features.b2bua.refer import make_server_initiated_transfer
from proxy.features.gateways.failover import Gateways
from proxy.features.uac.byes import DIALOG_VARIABLE_FOR_BYE_HEADERS
from proxy.features.uac.dialog_client import DialogRequest
from proxy.features.uac.dialog_requests import InDialogSender
from proxy.gateways.gateway import Gateway, GatewayEntry
from proxy.gateways.sources import GatewaysBySourceAddress
from proxy.sip.patching import build_response
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.dialog_views import view_of
from tests.support.features.gateway_calls import (
    POLICY,
    answered_call,
    call,
    callee_sends,
    calls_on,
    challenge,
    digest_params,
    requests,
    responses,
    trunk_kit,
)
from tests.support.policy_text import EVERY_REQUEST

RETARGETING_POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        outcome = await request.relay()
        if outcome.status == 403:
            await request.relay("sip:other@{}")
    else:
        request.record_route()
        await request.relay_to("trunk")
"""


@pytest.fixture
def kit(tmp_path: Path) -> PolicyKit:
    return trunk_kit(tmp_path)


# -- Initial requests -----------------------------------------------------------------------------


def test_challenged_invite_is_resent_with_credentials_and_next_cseq(kit: PolicyKit) -> None:
    first = call(kit)
    number = first.message.cseq
    (second,) = requests(kit.answer(first, 407, headers=challenge()))
    assert second.message.cseq == number + 1
    assert second.message.branch != first.message.branch
    assert digest_params(second)[b"username"] == b"Us"
    assert digest_params(second)[b"uri"] == b"sip:+4930@192.0.2.50"
    (answer,) = responses(kit.answer(second, 200))
    assert answer.message.cseq == number
    (ack,) = kit.follow_up(answer, "ACK")
    assert (ack.message.method, ack.message.cseq) == ("ACK", number + 1)
    (bye,) = kit.follow_up(answer, "BYE")
    sent = int(bye.message.cseq)
    assert sent > number + 1
    (over,) = kit.answer(bye, 200)
    assert over.message.cseq == sent - 1


def test_auth_int_digest_covers_body(kit: PolicyKit) -> None:
    # the same client nonce each time
    kit.world.worker.features[Gateways].random_float_function = lambda: 0.5
    covers = challenge() | {"Proxy-Authenticate": 'Digest realm="r", nonce="n", qop="auth-int"'}
    digests = set()
    for number, body in enumerate(("v=0", "v=0", "v=1")):
        first = kit.receive(
            "INVITE sip:+4930@example.com SIP/2.0\n"
            f"Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK{number}\n"
            "From: <sip:alice@example.com>;tag=a\nTo: <sip:+4930@example.com>\n"
            f"Call-ID: {number}\nCSeq: 1 INVITE\nContact: <sip:alice@192.0.2.1>\n"
            f"Max-Forwards: 70\nContent-Length: 3\n\n{body}"
        )[-1]
        (second,) = requests(kit.answer(first, 407, headers=covers))
        digests.add(digest_params(second)[b"response"])
    assert len(digests) == 2


def test_failover_after_challenge_uses_callers_cseq(kit: PolicyKit) -> None:
    first = call(kit)
    (second,) = requests(kit.answer(first, 407, headers=challenge()))
    (third,) = requests(kit.answer(second, 503))
    assert (third.to.host, third.message.cseq) == (b"192.0.2.51", first.message.cseq)
    (answer,) = responses(kit.answer(third, 200))
    (ack,) = kit.follow_up(answer, "ACK")
    assert ack.message.cseq == third.message.cseq


@pytest.mark.parametrize(("method", "more"), [("MESSAGE", 1), ("SUBSCRIBE", 0), ("REFER", 0)])
def test_dialog_creating_request_keeps_its_cseq_when_resent(kit: PolicyKit, method: str, more: int) -> None:
    (datagram,) = kit.request(method, "sip:+4930@example.com")
    (again,) = kit.answer(datagram, 407, headers=challenge())
    assert again.message.cseq == datagram.message.cseq + more


@pytest.mark.parametrize(("status", "forwarded_status"), [(486, 486), (404, 404), (503, 200)])
def test_response_to_authenticated_invite_decides_failover(kit: PolicyKit, status: int, forwarded_status: int) -> None:
    (second,) = requests(kit.answer(call(kit), 407, headers=challenge()))
    sent = kit.answer(second, status)
    for invite in requests(sent):
        sent = kit.answer(invite, 200)
    assert [response.message.status for response in responses(sent)] == [forwarded_status]


def test_rejected_credentials_cause_failover(kit: PolicyKit) -> None:
    (second,) = requests(kit.answer(call(kit), 407, headers=challenge()))
    (third,) = requests(kit.answer(second, 407, headers=challenge("n2")))
    assert third.to.host == b"192.0.2.51"
    assert third.header("Proxy-Authorization") is None
    log = [line for line in kit.log if line.startswith("gateway refuses our login")]
    assert log == ["gateway refuses our login {'gateway': 'north', 'status': 407, 'times': 1}"]
    (rejection,) = responses(kit.answer(third, 503))
    assert rejection.message.status == 500


def test_challenge_after_cancel_is_not_retried_or_forwarded(kit: PolicyKit) -> None:
    first = call(kit)
    kit.answer(first, 180)
    kit.hang_up()
    sent = kit.answer(first, 407, headers=challenge())
    assert [datagram.line[:3] for datagram in sent] == ["ACK", "487"]


def test_stale_nonce_is_retried(kit: PolicyKit) -> None:
    first = call(kit)
    (second,) = requests(kit.answer(first, 407, headers=challenge()))
    (third,) = requests(kit.answer(second, 407, headers=challenge("n2", ", stale=true")))
    assert (third.to.host, digest_params(third)[b"nonce"]) == (b"192.0.2.50", b"n2")
    assert third.message.cseq == first.message.cseq + 2
    (answer,) = responses(kit.answer(third, 200))
    (ack,) = kit.follow_up(answer, "ACK")
    assert ack.message.cseq == third.message.cseq


def test_challenge_is_forwarded_if_gateway_has_no_credentials(kit: PolicyKit) -> None:
    kit.gateway("north", up=False)
    (rejection,) = responses(kit.answer(call(kit), 407, headers=challenge()))
    assert rejection.message.status == 407


def test_plain_relay_does_not_use_gateway_credentials(tmp_path: Path) -> None:
    kit = trunk_kit(tmp_path, f"{EVERY_REQUEST}    request.relay()\n")
    (invite,) = requests(kit.request("INVITE", "sip:+4930@192.0.2.50"))
    (rejection,) = responses(kit.answer(invite, 407, headers=challenge()))
    assert rejection.message.status == 407


def test_untracked_call_keeps_its_cseq_when_resent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sipherd.testing.policy_kit.DIALOG_CAPACITY", 4)
    kit = trunk_kit(tmp_path)
    while not kit.count("sipherd:dialogs_untracked"):
        (first,) = requests(kit.request("INVITE", "sip:112@example.com"))  # only an emergency call passes
    (second,) = requests(kit.answer(first, 407, headers=challenge()))
    (answer,) = responses(kit.answer(second, 200))
    (ack,) = kit.follow_up(answer, "ACK")
    assert first.message.cseq == second.message.cseq == ack.message.cseq
    for method, more in (("INFO", 0), ("BYE", 1)):  # nothing follows a BYE
        (datagram,) = kit.follow_up(answer, method)
        (again,) = kit.answer(datagram, 407, headers=challenge())
        assert again.message.cseq == datagram.message.cseq + more


# -- In-dialog requests ---------------------------------------------------------------------------


def test_challenged_bye_is_authenticated_and_ends_call(kit: PolicyKit) -> None:
    (bye,) = kit.follow_up(answered_call(kit), "BYE")
    assert calls_on(kit, "north") == 1
    (again,) = kit.answer(bye, 407, headers=challenge())
    assert again.message.cseq == bye.message.cseq + 1
    assert again.message.branch != bye.message.branch
    assert digest_params(again)[b"uri"] == again.message.request_uri
    (over,) = kit.answer(again, 200)
    assert (over.message.status, over.message.cseq) == (200, bye.message.cseq)
    assert calls_on(kit, "north") == 0


def test_requests_after_authenticated_reinvite_use_shifted_cseq(kit: PolicyKit) -> None:
    answer = answered_call(kit)
    (invite,) = requests(kit.follow_up(answer, "INVITE"))
    number = invite.message.cseq
    (again,) = requests(kit.answer(invite, 407, headers=challenge()))
    assert again.message.cseq == number + 1
    # the policy kit needs it to build the ACK
    routes = {"Record-Route": answer.header("Record-Route") or ""}
    (response,) = responses(kit.answer(again, 200, headers=routes))
    assert response.message.cseq == number
    (ack,) = kit.follow_up(response, "ACK")
    assert ack.message.cseq == number + 1
    (bye,) = kit.follow_up(answer, "BYE")
    assert bye.message.cseq > number + 1


def test_rejected_bye_credentials_yield_500_and_end_call(kit: PolicyKit) -> None:
    (bye,) = kit.follow_up(answered_call(kit), "BYE")
    (again,) = kit.answer(bye, 407, headers=challenge())
    over, own_bye = kit.answer(again, 407, headers=challenge("n2"))
    assert (over.message.status, own_bye.message.method, own_bye.to) == (500, "BYE", bye.to)
    assert calls_on(kit, "north") == 0
    assert any(line.startswith("gateway refuses our login") for line in kit.log)
    gateways = kit.world.worker.features.get(Gateways)
    assert gateways.state_table.failures_by_code(gateways.gateway("north").state_table_row) == {407: 1}


def test_bye_of_callee_is_authenticated_to_calling_gateway(kit: PolicyKit) -> None:
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    sent = kit.request("INVITE", "sip:bob@example.com", source="192.0.2.50:5060")
    (invite,) = requests(sent)
    (answer,) = responses(kit.answer(invite, 200))
    kit.follow_up(answer, "ACK")
    (bye,) = callee_sends(kit, invite, "BYE", 1)
    assert bye.to.host == b"192.0.2.50"
    (again,) = kit.answer(bye, 407, headers=challenge())
    assert digest_params(again)[b"username"] == b"Us"
    assert again.message.cseq == 2
    (over,) = kit.answer(again, 200)
    assert (over.message.status, over.message.cseq) == (200, 1)


def test_challenge_from_callee_phone_gets_no_gateway_credentials(kit: PolicyKit) -> None:
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    sent = kit.request("INVITE", "sip:bob@example.com", source="192.0.2.50:5060")
    (answer,) = responses(kit.answer(requests(sent)[0], 200))
    kit.follow_up(answer, "ACK")
    (bye,) = kit.follow_up(answer, "BYE")
    (rejection,) = kit.answer(bye, 407, headers=challenge())
    assert rejection.message.status == 407


def test_challenge_from_caller_gets_no_gateway_credentials(kit: PolicyKit) -> None:
    invite = call(kit)
    kit.follow_up(responses(kit.answer(invite, 200))[0], "ACK")
    (bye,) = callee_sends(kit, invite, "BYE", 1)
    (rejection,) = kit.answer(bye, 407, headers=challenge())
    assert (rejection.to, rejection.message.status) == (invite.to, 407)


@pytest.mark.parametrize(("new_target", "user"), [("192.0.2.70", None), ("192.0.2.51", None), ("192.0.2.50", b"Us")])
def test_credentials_go_only_to_their_gateway_when_policy_retargets(
    tmp_path: Path, new_target: str, user: bytes | None
) -> None:
    """The policy retargets an in-dialog request after the gateway has rejected it."""
    kit = trunk_kit(tmp_path, RETARGETING_POLICY.format(new_target))
    (bye,) = kit.follow_up(answered_call(kit), "BYE")
    (moved,) = kit.answer(bye, 403)
    assert moved.to.host == new_target.encode()
    (sent,) = kit.answer(moved, 407, headers=challenge())
    if user is None:
        assert sent.message.status == 407
    else:
        assert digest_params(sent)[b"username"] == user


def test_per_target_headers_are_kept_in_authenticated_retry(tmp_path: Path) -> None:
    marked = 'there = sipherd.Target(request.uri); there.add_header("X", "1")'
    policy = POLICY.replace("request.relay()", f"{marked}; request.relay([there])")
    kit = trunk_kit(tmp_path, policy)
    (info,) = kit.follow_up(answered_call(kit), "INFO")
    (again,) = kit.answer(info, 407, headers=challenge())
    assert (again.header("X"), digest_params(again)[b"username"]) == ("1", b"Us")


def test_listener_selects_between_two_accounts_at_one_address(kit: PolicyKit) -> None:
    sources = kit.world.worker.features[Gateways].index_by_source_address = GatewaysBySourceAddress()
    for name, socket in (("them", ""), ("we", "192.0.2.100:5060")):
        entry = GatewayEntry(name, "sip:192.0.2.50", username=name, socket=socket)
        sources.set_addresses(Gateway(entry, 0), (address("192.0.2.50:5060"),))
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    (invite,) = requests(kit.request("INVITE", "sip:bob@example.com", source="192.0.2.50:5060"))
    kit.answer(invite, 200)
    (again,) = kit.answer(callee_sends(kit, invite, "BYE", 1)[0], 407, headers=challenge())
    assert digest_params(again)[b"username"] == b"we"


def test_dialog_identifies_gateway_despite_others_at_same_address(kit: PolicyKit) -> None:
    answer = answered_call(kit)
    other = Gateway(GatewayEntry("other", "sip:192.0.2.50", username="them"), 0)
    sources = kit.world.worker.features[Gateways].index_by_source_address = GatewaysBySourceAddress()
    sources.set_addresses(other, (address("192.0.2.50:5060"),))
    (bye,) = kit.follow_up(answer, "BYE")
    (again,) = kit.answer(bye, 407, headers=challenge())
    assert digest_params(again)[b"username"] == b"Us"


@pytest.mark.parametrize(
    "rerouting",
    [
        '[sipherd.Target(request.uri, next_hop="sip:192.0.2.70")]',
        'request.lookup("sip:eve@example.com")',
        'request.lookup("sip:zoe@example.com")',
    ],
)
def test_intermediate_hop_added_by_policy_gets_no_credentials(tmp_path: Path, rerouting: str) -> None:
    kit = trunk_kit(tmp_path, RETARGETING_POLICY.replace('"sip:other@{}"', rerouting))
    kit.register("sip:eve@example.com", "sip:+4930@192.0.2.50", source="192.0.2.70:5060")
    kit.register("sip:zoe@example.com", "sip:+4930@192.0.2.50", path="<sip:192.0.2.70;lr>")
    (bye,) = kit.follow_up(answered_call(kit), "BYE")
    (moved,) = kit.answer(bye, 403)
    assert (moved.to.host, moved.message.request_uri) == (b"192.0.2.70", bye.message.request_uri)
    (over,) = kit.answer(moved, 407, headers=challenge())
    assert over.message.status == 407


def test_route_injected_by_caller_gets_no_credentials(kit: PolicyKit) -> None:
    answer = answered_call(kit)
    line = b"Record-Route: "
    longer = answer.data.replace(line, line + b"<sip:192.0.2.70;lr>\r\n" + line, 1)
    (bye,) = kit.follow_up(Sent(answer.at, longer, answer.to, answer.listener), "BYE")
    (again,) = kit.answer(bye, 407, headers=challenge())
    assert [(sent.to.host, sent.header("Route")) for sent in (bye, again)] == [(b"192.0.2.50", None)] * 2


def test_repeated_credential_rejection_yields_500_but_is_logged_once(kit: PolicyKit) -> None:
    for _ in range(2):
        (bye,) = kit.follow_up(answered_call(kit), "BYE")
        (again,) = kit.answer(bye, 407, headers=challenge())
        (over,) = responses(kit.answer(again, 407, headers=challenge("n2")))
        assert (over.message.status, over.header("Proxy-Authenticate")) == (500, None)
    assert sum(line.startswith("gateway refuses our login") for line in kit.log) == 1


def test_locally_generated_bye_is_resent_with_credentials(kit: PolicyKit) -> None:
    answered_call(kit)
    worker = kit.world.worker
    tracker = worker.dialog_tracker
    assert tracker is not None
    ((key, _),) = tracker.store.table.scan(0, 1000)[0]
    dialog = tracker.get_dialog(key)
    assert dialog is not None
    dialog.set_variable(DIALOG_VARIABLE_FOR_BYE_HEADERS, b"X: 1\r\n")
    # the dialog identifies the gateway
    sources = worker.features[Gateways].index_by_source_address = GatewaysBySourceAddress()
    sources.set_addresses(Gateway(GatewayEntry("other", "sip:192.0.2.50"), 0), (address("192.0.2.50:5060"),))
    own = InDialogSender(worker, tracker)
    own.probe_dialog(key)
    assert not kit.answer(kit.world.collect_sent_messages()[0], 407, headers=challenge()), (
        "a challenge to a ping shows that the peer is alive"
    )
    own.end_call(dialog, EndReason.MI_TERMINATION)
    to_north, to_caller = kit.world.collect_sent_messages()
    assert not kit.answer(to_caller, 407, headers=challenge()), "a challenge from a phone gets no credentials"
    assert to_north.to.host == b"192.0.2.50"
    (again,) = kit.answer(to_north, 407, headers=challenge())
    assert (again.message.cseq, again.header("X")) == (to_north.message.cseq + 1, "1")
    assert digest_params(again)[b"username"] == b"Us"
    assert decode_dialog_record(*tracker.store.table.scan(0, 1000)[0][0]).flags & BYE_PENDING_FLAGS, (
        "the BYE is pending until its final response"
    )
    assert not kit.answer(again, 407, headers=challenge("n2"))
    assert kit.log[0].startswith("party demands credentials")
    assert kit.log[1:] == ["gateway refuses our login {'gateway': 'north', 'status': 407}"]


def md5_of(*parts: bytes) -> bytes:
    return hashlib.md5(b":".join(parts)).hexdigest().encode()


def test_local_reinvite_gets_its_response_after_auth_int_challenge(kit: PolicyKit) -> None:
    answered_call(kit)
    covers = {"Proxy-Authenticate": 'Digest realm="r", nonce="n", qop="auth-int"'}
    own, statuses, received = kit.world.bridged_calls.in_dialog_sender, [], []
    for number, body in enumerate((b"v=0", b"v=0", b"v=1"), 20):
        record = decode_dialog_record(*kit.world.dialog_table.scan(0, 1000)[0][0])
        arguments = "INVITE", number, statuses.append, HeadersAndBody(body=body)
        own.send(DialogRequest(view_of(record).callees[0], *arguments, on_response=received.append))
        (again,) = requests(kit.answer(kit.world.collect_sent_messages()[0], 407, headers=covers))
        gateway, params = kit.world.worker.features[Gateways].gateway("north"), digest_params(again)
        ha1, ha2 = md5_of(gateway.username, b"r", gateway.password), md5_of(b"INVITE", params[b"uri"], md5_of(body))
        assert params[b"response"] == md5_of(ha1, b"n", params[b"nc"], params[b"cnonce"], b"auth-int", ha2)
        assert requests(kit.answer(again, 200), "ACK")
    assert (statuses, [message.status for message in received]) == ([200] * 3, [200] * 3)


def test_local_bye_is_not_resent_if_gateway_has_no_credentials(kit: PolicyKit) -> None:
    kit.gateway("north", up=False)
    answered_call(kit)
    bridged_calls, ((key, _),) = kit.world.bridged_calls, kit.world.dialog_table.scan(0, 1000)[0]
    bridged_calls.end_call(key, EndReason.MI_TERMINATION)
    assert not kit.answer(kit.world.collect_sent_messages()[0], 407, headers=challenge())


@pytest.mark.parametrize("logins", [0, 1])
def test_challenge_to_cancelled_reinvite_yields_487(kit: PolicyKit, logins: int) -> None:
    """The re-INVITE comes from a phone that the gateway called."""
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    sent = kit.request("INVITE", "sip:bob@example.com", source="192.0.2.50:5060")
    (forwarded,) = requests(sent)
    kit.follow_up(responses(kit.answer(forwarded, 200))[0], "ACK")
    (invite,) = requests(callee_sends(kit, forwarded, "INVITE", 1, "Contact: <sip:bob@192.0.2.2:5060>\n"))
    for _ in range(logins):
        (invite,) = requests(kit.answer(invite, 407, headers=challenge()))
    kit.answer(invite, 180)
    assert requests(kit.hang_up(), "CANCEL")
    sent = kit.answer(invite, 407, headers=challenge("n2", ", stale=true"))
    assert [datagram.line[:3] for datagram in sent] == ["ACK", "487"]


def test_deferred_ack_has_cseq_of_authenticated_invite(kit: PolicyKit) -> None:
    """The transferee is asked for an SDP offer, and the ACK carries the transfer target's answer."""
    answered_call(kit)
    bridged_calls = kit.world.bridged_calls
    ((key, _),) = kit.world.dialog_table.scan(0, 1000)[0]
    leaving_party = CallPartyReference(key, b"", b"callee-5060", True)
    plan = make_server_initiated_transfer(leaving_party, b"sip:carol@example.com", b"chance", b"b2b_bridge")
    assert bridged_calls.load_dialog(key).update(lambda record: not store_transfer_state(record, plan))
    transfer = bridged_calls.get_or_create_transfer(key)
    transfer.request_transferee_offer(lambda result: None)
    (first,) = requests(kit.world.collect_sent_messages())
    (second,) = requests(kit.answer(first, 407, headers=challenge()))
    lines = b"Content-Type: application/sdp\r\n"
    offer = build_response(second.message, 200, b"OK", b"", lines, b"v=0\r\n")
    assert kit.world.deliver(offer, second.to) == []
    assert transfer.answer_transferee(b"v=0", lambda: None)
    (ack,) = requests(kit.world.collect_sent_messages(), "ACK")
    assert ack.message.cseq == second.message.cseq == first.message.cseq + 1
