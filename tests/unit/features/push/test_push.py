"""Tests for push notifications: when a push is sent, which phone rings, and the responses."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.core.local_names import ServerIdentity
from proxy.features.lookups.http_lookup import PUSH_NOTIFICATION_URL_MARKER, HttpLookup, HttpLookupClient, HttpResult
from proxy.features.push.wake_up import PushNotifier, caller_id_for_push_notification
from proxy.features.stored_requests.request_store import RequestStore
from proxy.registrar.push import PushRecipient, PushRules
from proxy.registrar.rules import RegistrarRules
from proxy.sip.header_ids import FROM
from sipherd.testing.fake_worker import address
from sipherd.testing.kit_services import FakeWebServers
from tests.support.calls.bench import forwarding_state_of, request, server_of
from tests.support.calls.world import World
from tests.support.features.push_phones import TOKEN, Phones, statuses

CALL = {"provider": "apns", "param": "TEAM.org.example.voip", "prid": "00fc13ad"}


@pytest.fixture
def phones(tmp_path: Path) -> Phones:
    phones = Phones(tmp_path)
    phones.register()
    return phones


def test_connection_of_registered_phone_is_marked_bound(phones):
    assert phones.flows.has_registration(phones.mobile_address.flow)


def test_connected_phone_is_called_without_push(phones):
    sent = phones.kit.request("INVITE", "sip:bob@example.com")
    invite = phones.sent_to_mobile(sent)
    assert "00fc13ad" not in invite.data.decode()
    phones.kit.answer(invite, 180)
    phones.kit.advance(5)
    assert phones.pushes == []
    assert phones.stored_request_count == 0


def test_disconnected_phone_gets_push_and_rings_after_register(phones):
    phones.sleep()
    kit = phones.kit
    assert statuses(kit.request("INVITE", "sip:bob@example.com")) == [100]
    caller = {"caller": "sip:alice@example.com", "name": ""}
    assert phones.pushes == [{"event": "call", **CALL, "call_id": "kit-1", **caller}]
    assert phones.stored_request_count == 1
    assert kit.advance(8) == []
    phones.register()
    phones.sleep()  # disconnects again before the next check
    assert kit.advance(1) == []
    phones.register()
    invite = phones.sent_to_mobile(kit.advance(1))
    assert invite.line == "INVITE sip:bob@10.0.0.7:5063;transport=tcp;wakes"
    assert kit.advance(1) == []
    assert phones.stored_request_count == 0
    assert statuses(kit.answer(invite, 180)) == [180]
    assert statuses(kit.answer(invite, 200)) == [200]
    assert len(phones.pushes) == 1
    names = ("pushes_sent", "phones_woken", "pushes_refused")
    assert [kit.count(f"sipherd:{name}") for name in names] == [1, 1, 0]


FOR_EACH = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "REGISTER":
        return request.save()
    phones = request.lookup()
    phones[0].add_header("Alert-Info", "<bell>")
    request.relay(phones)
"""


def test_per_target_headers_reach_phone_after_push(tmp_path):
    (tmp_path / "routing.py").write_text(FOR_EACH)
    phones = Phones(tmp_path, policy=tmp_path / "routing.py")
    phones.register()
    phones.sleep()
    phones.kit.request("INVITE", "sip:bob@example.com")
    phones.register()
    assert phones.sent_to_mobile(phones.kit.advance(0.3)).header("Alert-Info") == "<bell>"


def test_per_target_headers_reach_phone_over_its_other_flow(tmp_path):
    (tmp_path / "routing.py").write_text(FOR_EACH)
    phones = Phones(tmp_path, policy=tmp_path / "routing.py")
    for flow in (1, 2):
        phones.register("", outbound=f';+sip.instance="<urn:uuid:1>";reg-id={flow}')
    first = phones.sent_to_mobile(phones.kit.request("INVITE", "sip:bob@example.com"))
    second = phones.kit.answer(first, 430)[-1]
    assert (second.to.port, second.header("Alert-Info")) == (40_001, "<bell>")


def test_other_phone_registering_does_not_get_waiting_call(phones):
    """The other phone belongs to the same user but has its own push token."""
    phones.sleep()
    phones.kit.request("INVITE", "sip:bob@example.com")
    phones.register(TOKEN.replace("00fc", "11fc"))
    assert phones.kit.advance(1) == []
    assert phones.stored_request_count == 1


def test_expired_message_sends_no_cancel_push(phones):
    """Linphone has a separate token for messages."""
    params = ";pn-provider=apns;pn-param=TEAM.org.linphone.phone.remote&voip"
    phones.register(params + ";pn-prid=AAAA:remote&BBBB:voip")
    phones.sleep()
    phones.kit.request("MESSAGE", "sip:bob@example.com")
    phones.kit.advance(21)
    event_by_token = {push["prid"]: push["event"] for push in phones.pushes}
    assert event_by_token == {"00fc13ad": "message", "AAAA": "message"}


@pytest.mark.parametrize(
    ("caller", "caller_id"),
    [
        ('"Alice" <sip:101@example.com>;tag=1', ("sip:101@example.com", "Alice")),
        ('"Alice" <sip:101@example.com>;tag=1\r\nPrivacy: id', ("", "")),
        (f'"{"A" * 300}" <sip:101@example.com>;tag=1', ("sip:101@example.com", "A" * 256)),
        ('"Anonymous" <sip:anonymous@anonymous.invalid>;tag=1', ("", "")),
        ('"Somebody" <sip:x17@unknown.invalid>;tag=1', ("", "")),
        ('"Somebody" <sip:Anonymous@example.com>;tag=1', ("", "")),
    ],
)
def test_push_includes_caller_id_unless_withheld(phones, caller, caller_id):
    phones.sleep()
    lines = [
        "INVITE sip:bob@example.com SIP/2.0",
        "Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK-1",
        "Max-Forwards: 70",
        f"From: {caller}",
        "To: <sip:bob@example.com>",
        "Call-ID: 1",
        "CSeq: 1 INVITE",
        "P-Asserted-Identity: <sip:101@example.com>",
        "Contact: <sip:101@192.0.2.1>",
    ]
    phones.kit.receive("\r\n".join([*lines, "", ""]).encode())
    (push,) = phones.pushes
    assert (push["caller"], push["name"]) == caller_id


def test_push_has_caller_id_as_rewritten_by_policy(tmp_path):
    forwarding = forwarding_state_of(World(tmp_path), request())
    forwarding.rewrite_from_to_or_call_id(FROM, b'"Sales" <sip:100@example.com>;tag=a')
    assert caller_id_for_push_notification(forwarding) == {"caller": "sip:100@example.com", "name": "Sales"}
    forwarding.rewrite_from_to_or_call_id(FROM, b'"%b" <sip:%b@example.com>;tag=a' % ("ä".encode() * 300, b"1" * 300))
    assert caller_id_for_push_notification(forwarding) == {"caller": "sip:" + "1" * 252, "name": "ä" * 256}
    forwarding.rewrite_from_to_or_call_id(FROM, b'"J\xf6rg" <sip:100@example.com>;tag=a')
    assert caller_id_for_push_notification(forwarding)["name"] == "J\ufffdrg"
    forwarding.pending_header_changes.add(b"Privacy", b"id")
    assert caller_id_for_push_notification(forwarding) == {"caller": "", "name": ""}


@pytest.mark.parametrize(("after", "max_delay_s"), [(0.5, 0.2), (5.5, 0.2), (8.5, 1.0)])
def test_polling_for_woken_phone_is_faster_at_first(phones, after, max_delay_s):
    phones.sleep()
    phones.kit.request("INVITE", "sip:bob@example.com")
    phones.kit.advance(after)
    phones.register()
    assert phones.sent_to_mobile(phones.kit.advance(max_delay_s)).message.method == "INVITE"


def test_two_disconnected_phones_each_get_push(phones):
    phones.register(TOKEN.replace("00fc", "11fc"))
    for slot in (1, 2):
        phones.flows.mark_connection_closed(slot)
    phones.kit.request("INVITE", "sip:bob@example.com")
    assert (phones.stored_request_count, len(phones.pushes)) == (2, 2)


def test_desk_phone_rings_during_push_and_either_may_answer(phones):
    phones.kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    phones.sleep()
    kit = phones.kit
    _, desk = kit.request("INVITE", "sip:bob@example.com")
    kit.answer(desk, 180)
    phones.register()
    mobile = phones.sent_to_mobile(kit.advance(0.3))
    kit.answer(mobile, 180)
    sent = kit.answer(mobile, 200)
    assert [str(datagram).split()[1] for datagram in sent] == ["200", "CANCEL"]


@pytest.mark.parametrize(("method", "events"), [("INVITE", ["call", "cancel"]), ("MESSAGE", ["message"])])
def test_desk_phone_answers_before_mobile_registers(phones, method, events):
    phones.kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    phones.sleep()
    desk = phones.kit.request(method, "sip:bob@example.com")[-1]
    assert statuses(phones.kit.answer(desk, 200)) == [200]
    phones.kit.advance(0.3)
    assert (phones.stored_request_count, [push["event"] for push in phones.pushes]) == (0, events)
    phones.register()
    assert phones.kit.advance(1) == []


def test_message_delivered_to_desk_phone_leaves_no_reference_cycle(phones):
    phones.kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    phones.sleep()
    desk = phones.kit.request("MESSAGE", "sip:bob@example.com")[-1]
    branches = phones.kit.world.layer.server_transactions.list_by_method("MESSAGE")[0].transaction_user.fork.branches
    phones.kit.answer(desk, 200)
    phones.kit.advance(40)
    assert [branch.fork for branch in branches] == [None, None]


def test_486_from_desk_phone_is_held_until_push_times_out(phones):
    phones.kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    phones.sleep()
    _, desk = phones.kit.request("INVITE", "sip:bob@example.com")
    assert statuses(phones.kit.answer(desk, 486)) == []
    assert statuses(phones.kit.advance(19)) == []
    assert set(statuses(phones.kit.advance(2))) == {486}
    assert phones.kit.count("sipherd:phones_too_late") == 1


def test_6xx_ends_wait_for_pushed_phone(phones):
    phones.kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    phones.sleep()
    _, desk = phones.kit.request("INVITE", "sip:bob@example.com")
    assert statuses(phones.kit.answer(desk, 603)) == [603]


def test_cancel_ends_wait_and_sends_cancel_push(phones):
    phones.sleep()
    phones.kit.request("INVITE", "sip:bob@example.com")
    assert sorted(statuses(phones.kit.hang_up())) == [200, 487]
    phones.register()
    assert phones.kit.advance(1) == []
    assert [push["event"] for push in phones.pushes] == ["call", "cancel"]


@pytest.mark.parametrize("patience", [5.0, 20.0])
def test_push_wait_uses_configured_timeout(phones, patience):
    push = PushRules((b"apns",), 604_800, wait_for_register_s=patience)
    phones.kit.world.worker.registrar.rules = RegistrarRules([b"example.com"], push=push)
    phones.sleep()
    phones.kit.request("INVITE", "sip:bob@example.com")
    assert statuses(phones.kit.advance(patience - 1)) == []
    assert set(statuses(phones.kit.advance(2))) == {480}
    assert phones.stored_request_count == 0
    assert [payload["event"] for payload in phones.pushes] == ["call", "cancel"]


def test_only_invite_and_message_trigger_push(phones):
    phones.sleep()
    assert phones.kit.request("MESSAGE", "sip:bob@example.com") == []
    assert [push["event"] for push in phones.pushes] == ["message"]
    phones.register()
    message = phones.sent_to_mobile(phones.kit.advance(0.3))
    assert statuses(phones.kit.answer(message, 200)) == [200]
    phones.sent_to_mobile(phones.kit.request("OPTIONS", "sip:bob@example.com"))
    phones.kit.advance(5)
    phones.kit.world.unreachable_addresses.add(phones.mobile_address)
    for _ in range(2):
        assert statuses(phones.kit.request("OPTIONS", "sip:bob@example.com")) == [480]
        phones.sleep()
    assert len(phones.pushes) == 1
    # as after a reload that disables push
    phones.kit.world.worker.registrar.rules = RegistrarRules([b"example.com"])
    assert statuses(phones.kit.request("MESSAGE", "sip:bob@example.com")) == [480]


def test_connected_but_unresponsive_phone_gets_push(phones):
    kit = phones.kit
    phones.sent_to_mobile(kit.request("INVITE", "sip:bob@example.com"))
    kit.advance(0.9)
    assert phones.pushes == []
    kit.advance(1.1)
    assert [push["event"] for push in phones.pushes] == ["call"]
    phones.register()
    invite = phones.sent_to_mobile(kit.advance(0.3))
    assert statuses(kit.answer(invite, 486)) == [486]


def test_phone_reconnecting_with_same_contact_gets_invite(phones):
    phones.register(port=5999)
    phones.sent_to_mobile(phones.kit.request("INVITE", "sip:bob@example.com"))
    phones.register(port=5999)
    assert phones.sent_to_mobile(phones.kit.advance(0.3)).message.method == "INVITE"


def test_register_on_same_connection_resends_only_for_new_contact(phones):
    """TCP loses nothing, so the INVITE is sent again only if the Contact has changed."""
    phones.register(port=5999)
    phones.kit.request("INVITE", "sip:bob@example.com")
    phones.register(port=5999, connects=False)
    assert phones.kit.advance(0.5) == []
    phones.kit.request("INVITE", "sip:bob@example.com")
    phones.register(port=6000, connects=False)
    assert phones.sent_to_mobile(phones.kit.advance(0.5)).message.method == "INVITE"


def test_phone_that_never_responds_gets_one_call_push(phones):
    phones.kit.request("INVITE", "sip:bob@example.com")
    assert 408 in statuses(phones.kit.advance(40))
    assert ([push["event"] for push in phones.pushes], phones.stored_request_count) == (["call", "cancel"], 0)


def test_late_answer_is_accepted_although_push_token_is_invalid(phones):
    phones.kit.web.answers[PUSH_NOTIFICATION_URL_MARKER] = (410, b"")
    invite = phones.sent_to_mobile(phones.kit.request("INVITE", "sip:bob@example.com"))
    assert statuses(phones.kit.advance(25)) == []
    assert len(phones.pushes) == 1
    assert statuses(phones.kit.answer(invite, 200)) == [200]


@pytest.mark.parametrize("status", [200, 603])
def test_no_push_once_another_phone_has_answered_or_declined(phones, status):
    kit = phones.kit
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    sent = kit.request("INVITE", "sip:bob@example.com")
    phones.sent_to_mobile(sent)
    kit.answer(next(datagram for datagram in sent if "192.0.2.2:5060" in datagram.line), status)
    phones.sleep()
    kit.world.unreachable_addresses.add(phones.mobile_address)
    kit.advance(40)
    assert phones.pushes == []


@pytest.mark.parametrize("rings", [False, True])
def test_ringing_phone_gets_no_cancel_push(phones, rings):
    kit = phones.kit
    invite = phones.sent_to_mobile(kit.request("INVITE", "sip:bob@example.com"))
    kit.advance(2)
    if rings:
        kit.answer(invite, 180)
    kit.hang_up()
    kit.advance(1)
    assert [push["event"] for push in phones.pushes] == ["call", "cancel"][: 2 - rings]


def test_phone_that_rejected_call_gets_no_cancel_push(phones):
    invite = phones.sent_to_mobile(phones.kit.request("INVITE", "sip:bob@example.com"))
    phones.kit.advance(2)
    phones.kit.answer(invite, 486)
    phones.kit.advance(1)
    assert [push["event"] for push in phones.pushes] == ["call"]


def test_no_push_for_finished_request(phones):
    """The caller has cancelled, or another phone has accepted the MESSAGE."""
    kit = phones.kit
    invite = phones.sent_to_mobile(kit.request("INVITE", "sip:bob@example.com"))
    kit.hang_up()
    kit.answer(invite, 430)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    sent = kit.request("MESSAGE", "sip:bob@example.com")
    kit.answer(next(datagram for datagram in sent if datagram.to != phones.mobile_address), 200)
    kit.answer(phones.sent_to_mobile(sent), 430)
    assert phones.pushes == []


def test_non_push_method_is_not_retried_after_430(phones):
    sent = phones.sent_to_mobile(phones.kit.request("INFO", "sip:bob@example.com"))
    assert [datagram.line for datagram in phones.kit.answer(sent, 430)] == ["430 Answer"]


def test_send_failure_on_closed_connection_triggers_push(phones):
    phones.kit.world.unreachable_addresses.add(phones.mobile_address)
    assert statuses(phones.kit.request("INVITE", "sip:bob@example.com")) == [100]
    assert [push["event"] for push in phones.pushes] == ["call"]
    phones.register()
    assert phones.sent_to_mobile(phones.kit.advance(0.3)).message.method == "INVITE"


@pytest.mark.parametrize("sleeps", [True, False])
def test_woken_phone_gets_its_share_of_max_breadth(phones, sleeps):
    phones.kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    phones.sleep() if sleeps else phones.kit.world.unreachable_addresses.add(phones.mobile_address)
    phones.kit.request("INVITE", "sip:bob@example.com", headers={"Max-Breadth": "8"})
    phones.register()
    assert phones.sent_to_mobile(phones.kit.advance(0.3)).header("Max-Breadth") == "4"


@pytest.mark.parametrize(
    ("status", "expected", "refused", "waiting"), [(410, [100, 480, 480], 1, 0), (503, [100, 100], 2, 2)]
)
def test_push_token_is_dropped_only_after_410(phones, status, expected, refused, waiting):
    phones.sleep()
    phones.kit.web.answers[PUSH_NOTIFICATION_URL_MARKER] = (status, b"")
    sent = [datagram for _ in "12" for datagram in phones.kit.request("INVITE", "sip:bob@example.com")]
    assert statuses(sent) == expected
    assert (phones.kit.count("sipherd:pushes_refused"), phones.stored_request_count) == (refused, waiting)


@pytest.mark.parametrize("registers", [False, True])
def test_slow_push_service_does_not_block_call(phones, registers):
    """Its verdict on the token applies later, unless the phone has registered in the meantime."""
    phones.sleep()
    lookups: list[tuple[HttpLookup, Any]] = []

    class Slow(FakeWebServers):
        def start_lookup(self, *arguments: Any) -> HttpLookup:
            lookups.append((HttpLookup(), arguments))
            return lookups[-1][0]

    phones.kit.world.worker.features[HttpLookupClient] = Slow()
    assert statuses(phones.kit.request("INVITE", "sip:bob@example.com")) == [100]
    lookup, arguments = lookups[0]
    assert arguments[2:4] == ("application/json", 10.0)
    if registers:
        phones.register()
        phones.kit.advance(0.3)
    lookup.finish(HttpResult(410))
    assert statuses(phones.kit.world.collect_sent_messages()) == [480][registers:]
    phones.sleep()
    phones.kit.request("INVITE", "sip:bob@example.com")
    assert len(lookups) == 1 + registers


def test_invite_is_resent_immediately_when_udp_phone_reregisters(phones):
    """Over UDP, the next retransmission would be seconds away."""
    kit, carol = phones.kit, ScriptedPhone("carol", address("192.0.2.5:5060"))
    listeners = [address("192.0.2.100:5060"), address("192.0.2.100:5070")]
    kit.world.worker.server_identity = ServerIdentity(listeners, (b"example.com",))
    kit.world.deliver(carol.register(contact=f"<{carol.contact}{TOKEN}>"), carol.at, 1)
    kit.request("INVITE", "sip:carol@example.com")
    assert len(kit.advance(3.6)) == 3
    assert [push["event"] for push in phones.pushes] == ["call"]
    kit.world.deliver(carol.register(contact=f"<{carol.contact}{TOKEN}>"), carol.at, 1)
    (again,) = kit.advance(0.4)
    assert (again.to, again.listener, again.message.method) == (carol.at, 1, "INVITE")
    assert kit.advance(1) == []


def test_caller_gets_100_promptly_while_waiting_for_push(phones):
    """The request is stored for other workers, so the caller need not retransmit it."""
    phones.sleep()
    phones.kit.world.worker.trying_delay_s = 0.2
    assert phones.kit.request("INVITE", "sip:bob@example.com") == []
    assert statuses(phones.kit.advance(0.3)) == [100]


@pytest.mark.parametrize("token", [TOKEN, ""])
def test_server_lookup_includes_disconnected_phone_with_push_token(phones, token):
    phones.register(token=token)
    phones.sleep()
    targets = server_of(phones.kit.world).lookup("sip:bob@example.com")
    assert len([target for target in targets if target.uri.port == 5062]) == bool(token)


def test_full_stored_request_table_yields_480(phones, monkeypatch):
    phones.sleep()
    monkeypatch.setattr(phones.kit.world.worker.features.get(RequestStore), "store", lambda *_: False)
    assert statuses(phones.kit.request("INVITE", "sip:bob@example.com")) == [100, 480]
    assert phones.pushes == []
    assert phones.kit.count("sipherd:pushes_refused") == 1


def test_replacement_worker_resumes_waiting_call(phones):
    phones.sleep()
    kit = phones.kit
    kit.request("INVITE", "sip:bob@example.com")
    (row,) = phones.kit.world.worker.features[RequestStore].list_stored_requests()
    kit.world.start_worker()
    phones.prepare(os.getpid() + 1)
    kit.world.core.receive_batch([(row.listener, row.source_sockaddr, 0, row.raw_message)])
    kit.world.collect_sent_messages()
    assert phones.stored_request_count == 1
    phones.register()
    invite = phones.sent_to_mobile(kit.advance(0.3))
    assert statuses(kit.answer(invite, 200)) == [200]
    assert len(phones.pushes) == 1
    assert phones.stored_request_count == 0


def test_replacement_worker_keeps_original_push_deadline(phones):
    phones.sleep()
    kit = phones.kit
    kit.request("INVITE", "sip:bob@example.com")
    (row,) = kit.world.worker.features[RequestStore].list_stored_requests()
    kit.advance(15)
    kit.world.start_worker()
    phones.prepare(os.getpid() + 1)
    kit.world.core.receive_batch([(row.listener, row.source_sockaddr, 0, row.raw_message)])
    assert 480 in statuses(kit.advance(5.5))


def test_failed_flow_yields_480(tmp_path):
    """A 500 would make the caller try another server (RFC 5626 §5.3)."""
    phones = Phones(tmp_path)
    phones.register(token="")
    phones.kit.world.unreachable_addresses |= {phones.mobile_address}
    phones.kit.world.worker.features[PushNotifier] = None
    sent = phones.kit.request("INVITE", "sip:bob@example.com")
    assert statuses(sent)[-1] == 480


def test_request_is_not_stored_while_row_is_locked(phones):
    table, world = phones.table, phones.kit.world
    table.lock_stripe(table.hash_key(b"key") & table.lock_stripe_mask)
    assert not world.worker.features[RequestStore].store(
        b"key", forwarding_state_of(world, request()), world.worker.wall + 9
    )
    table.arena.unlock(table.stripe_lock_offset(table.hash_key(b"key")))


@pytest.mark.parametrize(
    ("kinds", "prid"),
    [
        ("voip&remote", "AAAA:voip&BBBB"),
        ("voip&remote", "AAAA&BBBB:remote"),
        ("voip&remote", "AAAA&BBBB"),
        ("remote&voip", "BBBB&AAAA"),
        ("remote&voip", "BBBB:remote&AAAA"),
        ("voip", "AAAA:voip&BBBB"),
    ],
)
def test_unnamed_apple_token_gets_the_remaining_type(kinds, prid):
    client = PushRecipient(b"bob", f"apns TEAM.app.{kinds} {prid}".encode(), b"")
    parameters = [client.push_parameters(event) for event in ("call", "message")]
    assert [(params["prid"], params["param"]) for params in parameters] == [
        ("AAAA", "TEAM.app.voip"),
        ("BBBB", "TEAM.app"),
    ]
