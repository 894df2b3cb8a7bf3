"""Tests for calls that the server places on a command: billing, ringing time and recovery."""

import pytest

from proxy.constants import BRIDGED_LEG_ACTION_DUE_IPC_TYPE, LISTENER_ID_FOR_IPC_MESSAGES
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.encoding.layout import FLAG_CALLER_AUTHENTICATED
from proxy.dialog.feature_state.bridge import STEP_AWAITING_TARGET_OFFER, CallPartyReference, TransferState
from proxy.dialog.feature_state.bridged import mark_party_as_having_left, store_transfer_state
from proxy.dialog.states import DialogState, EndReason
from proxy.features.b2bua import resume
from proxy.features.b2bua.attended_transfer import ask_transfer_target_for_sdp_offer
from proxy.features.b2bua.consultation import find_call_of_transferor
from proxy.features.b2bua.refer import make_server_initiated_transfer
from proxy.features.media.bridged_media import copy_message_with_header_values
from proxy.sip.header_ids import CALL_ID, CSEQ, FROM, TO
from proxy.sip.message import parse
from proxy.sip.scanner import datagram_call_id_hash, hash_call_id
from sipherd.testing.policy_kit import PolicyKit
from tests.support.b2bua.answered_call import Call
from tests.support.b2bua.dialog_sweep import NotifyingSweep
from tests.support.calls.dialog_views import view_of
from tests.support.calls.flow import Flow
from tests.support.calls.policies import record_all, with_registrar
from tests.support.calls.world import World
from workers.control.commands.b2b import ClickToDialParty, create_click_to_dial_dialog
from workers.settings.storage import DialogSettings

ABROAD = b"sip:0900@198.51.100.9"


@pytest.mark.parametrize("payer", [b"alice@example.com", b"bob@example.com"])
def test_billed_account_carries_over_to_new_call(payer):
    """Alice has called an external number and is bridged to another external number."""
    call = Call()
    (before,) = call.records()
    bridged_calls = call.kit.world.bridged_calls
    dialog = bridged_calls.load_dialog(before.key)
    if payer != b"alice@example.com":  # this user's phone had forwarded the call
        assert dialog.update(lambda record: setattr(record, "forwarded_by", payer) is None)
    callee = CallPartyReference(dialog.key, dialog.did, before.callees[0].tag, False)
    transfer_state = make_server_initiated_transfer(callee, ABROAD, b"chance", b"b2b_bridge")
    assert dialog.update(lambda record: store_transfer_state(record, transfer_state) is None)
    bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
    (invite,) = call.kit.world.collect_sent_messages()
    assert str(invite) == "198.51.100.9:5060 INVITE sip:0900@198.51.100.9"
    assert invite.header("From").startswith("<sip:alice@example.com>;tag=")
    assert not invite.message.named(b"Referred-By")
    record = call.records()[-1]
    assert (record.forwarded_by, record.transferred_by) == (payer, b"b2b_bridge")
    call.kit.world.start_worker()
    call.kit.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
    assert str(call.kit.world.collect_sent_messages()[0]) == str(invite)
    assert call.kit.world.count("sipherd:transfers") == 1


def test_headers_are_replaced_in_any_order():
    lines = [b"CSeq: 1 INFO", b"Call-ID: c", b"To: <sip:t>;tag=t", b"From: <sip:f>;tag=f"]
    head, via = b"SIP/2.0 200 OK", b"Via: SIP/2.0/UDP h;branch=z9hG4bKx\r\n\r\n"
    values = {FROM: b"<sip:from>;tag=1", CSEQ: b"1000 INFO", TO: b"<sip:to>;tag=22", CALL_ID: b"id"}
    for order in (lines, lines[::-1]):
        message = copy_message_with_header_values(parse(b"\r\n".join([head, *order, via])), values)
        assert {name: message.header(name) for name in values} == values


@pytest.mark.parametrize("is_caller", [True, False])
def test_new_call_has_source_and_listener_of_leaving_party(tmp_path, is_caller):
    """A billed account whose user name contains an @ also carries over."""
    seen = []

    async def policy(call) -> None:
        seen.append((call.source.host.encode(), listeners.index(call.socket)))
        await record_all(call)

    flow = Flow(tmp_path)
    listeners = "192.0.2.100:5060", "192.0.2.100:5070", "192.0.2.100:5080"
    settings = DialogSettings(enabled=True, capacity=99)
    flow._world = World(tmp_path, with_registrar(policy), listeners=listeners, dialogs=settings)
    for number, name in enumerate(("alice", "bob"), 1):
        flow.run([f"registered {name} 192.0.2.{number}:5060 to={listeners[number]}"])
    flow.run(["invite alice bob call_id=x", "reply bob 200", "ack alice"])
    bridged_calls = flow.world.bridged_calls
    dialog = bridged_calls.load_dialog(b"x\0alice2")
    transfer_state = make_server_initiated_transfer(
        CallPartyReference(dialog.key, dialog.did, b"bob", is_caller), ABROAD, b"chance", b"b2b_bridge"
    )
    assert dialog.update(lambda record: not setattr(record, "forwarded_by", b"a@b@example.com"))
    assert dialog.update(lambda record: store_transfer_state(record, transfer_state) is None)
    bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
    assert seen[-1] == ((b"192.0.2.1", 1) if is_caller else (b"192.0.2.2", 2))
    payer = resume.find_user_to_bill_for_transfer(
        flow.world.worker, [dialog.party(transfer_state.transferor_endpoint(dialog.key))]
    )
    assert (payer.name, payer.domain) == (b"a@b", b"example.com")


def test_staying_party_is_billed_if_leaving_party_is_not_local(tmp_path):
    flow = Flow(tmp_path)
    flow.run(["world dialogs=99", "phone far 198.51.100.7:5060", "registered bob 192.0.2.2:5060"])
    flow.run(['invite far bob call_id=x from="<sip:49@far.example>;tag=far"', "reply bob 200"])
    flow.run(["ack far"])
    dialog = flow.world.bridged_calls.load_dialog(b"x\0far")
    transfer_state = make_server_initiated_transfer(
        CallPartyReference(dialog.key, dialog.did, b"bob", True), ABROAD, b"chance", b"b2b_bridge"
    )
    assert dialog.update(lambda record: store_transfer_state(record, transfer_state) is None)
    flow.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
    assert (
        flow.world.bridged_calls.load_dialog(transfer_state.target_call_key).record().forwarded_by == b"bob@example.com"
    )


def test_unauthenticated_from_identity_is_not_billed():
    """A caller that needs no password claims to be alice, whose own phone is elsewhere."""
    call = Call()
    (before,) = call.records()
    bridged_calls = call.kit.world.bridged_calls
    dialog = bridged_calls.load_dialog(before.key)
    assert dialog.update(lambda record: setattr(record, "flags", record.flags & ~FLAG_CALLER_AUTHENTICATED) is None)
    callee = CallPartyReference(dialog.key, dialog.did, before.callees[0].tag, False)
    transfer_state = make_server_initiated_transfer(callee, ABROAD, b"chance", b"b2b_bridge")
    assert dialog.update(lambda record: store_transfer_state(record, transfer_state) is None)
    bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
    assert call.kit.world.collect_sent_messages() == []


@pytest.mark.parametrize("is_caller", [True, False])
@pytest.mark.parametrize("other", [b"sip:49@carrier.example", b"sip:example.com"])
def test_local_user_is_billed_when_authentication_is_off(is_caller, other):
    names = (b"sip:b%6fb@192.0.2.100", other)[:: 1 if is_caller else -1]
    record = DialogRecord(b"c\0a", from_uri=names[0], to_uri=names[1], callees=[LegRecord(b"b")])
    party = view_of(record).find_party(b"b", is_caller)
    user = resume.find_user_to_bill_for_transfer(PolicyKit().world.worker, [party.other, party])
    assert user.aor == b"bob@example.com"


def test_leg_claimed_by_one_transfer_is_denied_to_another():
    """Of two concurrent transfers, the second finds the transfer target's call already bridged."""
    call = Call()
    (before,) = call.records()
    bridged_calls = call.kit.world.bridged_calls
    call.kit.world.worker.hand_over_to_call_id_owner = lambda *notice: True
    caller = CallPartyReference(before.key, b"", before.callees[0].tag, True)
    transfer_state = TransferState(
        STEP_AWAITING_TARGET_OFFER,
        target_call_key=before.key,
        target_call_callee_tag=caller.callee_tag,
        target_is_caller=1,
    )
    assert ask_transfer_target_for_sdp_offer(bridged_calls, b"a call", transfer_state, b"", b"")
    assert ask_transfer_target_for_sdp_offer(bridged_calls, b"a call", transfer_state, b"", b""), (
        "the same transfer may claim it again after a worker crash"
    )
    assert not ask_transfer_target_for_sdp_offer(bridged_calls, b"another call", transfer_state, b"", b"")
    assert bridged_calls.load_dialog(before.key).update(
        lambda record: mark_party_as_having_left(record, caller, caller) is None
    )
    assert not ask_transfer_target_for_sdp_offer(bridged_calls, b"a call", transfer_state, b"", b"")


def test_transferee_is_not_moved_into_ended_call():
    call = Call()
    (before,) = call.records()
    call.kit.world.bridged_calls.end_call(before.key, EndReason.MI_TERMINATION)
    assert not ask_transfer_target_for_sdp_offer(
        call.kit.world.bridged_calls,
        b"a call",
        TransferState(STEP_AWAITING_TARGET_OFFER, target_call_key=before.key),
        b"",
        b"",
    )


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda record, leg: None, True),
        (lambda record, leg: setattr(leg, "state", DialogState.DELETED), False),
        (lambda record, leg: setattr(leg, "state", DialogState.EARLY), True),
        (
            lambda record, leg: setattr(record, "transfer_state", TransferState(STEP_AWAITING_TARGET_OFFER).encode()),
            False,
        ),
        (lambda record, leg: mark_party_as_having_left(record, CallPartyReference(b"", b"", leg.tag, True)), False),
        (lambda record, leg: setattr(record.caller, "contact", b"sip:else@192.0.2.9"), False),
    ],
)
def test_consultation_call_must_be_live_and_include_transferor(change, expected):
    """Otherwise the Replaces is passed to the transfer target, whose phone may know the dialog."""
    call = Call()
    (before,) = call.records()
    bridged_calls, (leg,) = call.kit.world.bridged_calls, before.callees
    assert bridged_calls.load_dialog(before.key).update(lambda record: not change(record, record.callees[0]))
    name = b"%b;to-tag=%b;from-tag=%b" % (before.call_id, leg.tag, before.caller.tag)
    consultation = find_call_of_transferor(bridged_calls, name, b"sip:alice@192.0.2.1:5060", lambda _: True)
    assert (consultation and consultation[0]) == (
        CallPartyReference(before.key, before.did.encode(), leg.tag, True) if expected else None
    )


def test_first_party_may_ring_for_a_minute():
    kit = Call().kit
    bridged_calls = kit.world.bridged_calls
    both = [ClickToDialParty(b"sip:%b@example.com" % name, b"") for name in (b"carol", b"bob")]
    dialog = create_click_to_dial_dialog(bridged_calls.dialog_tracker, *both, {b"ticket": b"17"}, (b"one", b"two"))
    bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
    (invite,) = kit.world.collect_sent_messages()
    assert str(invite) == "192.0.2.3:5060 INVITE sip:carol@192.0.2.3:5060"
    kit.answer(invite, 180)
    for _ in range(60):
        assert not kit.advance(1)
        NotifyingSweep(bridged_calls).process_due_dialogs()
    record = bridged_calls.load_dialog(dialog.key).record()
    assert (record.state, record.forwarded_by) == (DialogState.EARLY, b"carol@example.com")
    assert record.variables == {b"ticket": b"17"}
    for _ in range(2):  # its worker reports progress every second
        assert not kit.advance(1)
        assert bridged_calls.load_dialog(dialog.key).record().next_check_at > kit.world.worker.wall + 1
    kit.world.start_worker()  # the replacement worker resumes the call
    assert not kit.advance(3)
    NotifyingSweep(kit.world.bridged_calls).process_due_dialogs()
    assert str(kit.world.collect_sent_messages()[0]) == str(invite)


@pytest.mark.parametrize("first", [ABROAD, b"sip:example.com"])
def test_local_party_of_the_two_is_billed(first):
    kit = Call().kit
    bridged_calls = kit.world.bridged_calls
    both = ClickToDialParty(first, b""), ClickToDialParty(b"sip:c%61rol@192.0.2.100", b"")
    dialog = create_click_to_dial_dialog(bridged_calls.dialog_tracker, *both, {}, (b"one", b"two"))
    bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
    invites = ["198.51.100.9:5060 INVITE sip:0900@198.51.100.9"]
    assert [*map(str, kit.world.collect_sent_messages())] == invites * (first == ABROAD)
    assert bridged_calls.load_dialog(dialog.key).record().forwarded_by == b"carol@example.com"


@pytest.mark.parametrize(("status", "methods"), [(300, ["ACK"]), (486, ["ACK"]), (200, ["ACK", "BYE"])])
def test_second_party_is_not_called_if_first_does_not_answer(status, methods):
    """A 2xx without SDP also counts as a failure, because no media could be set up."""
    kit = Call().kit
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    bridged_calls, servers = kit.world.bridged_calls, kit.world.transaction_and_timer_counts()[0]
    both = [ClickToDialParty(b"sip:%b@example.com" % name, b"") for name in (b"carol", b"bob")]
    dialog = create_click_to_dial_dialog(bridged_calls.dialog_tracker, *both, {}, (b"one", b"two"))
    bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
    (invite,) = kit.world.collect_sent_messages()
    sent = kit.answer(invite, status) + kit.advance(1)
    assert [datagram.message.method for datagram in sent][: len(methods)] == methods
    assert {datagram.to.host for datagram in sent} == {b"192.0.2.3"}
    assert bridged_calls.load_dialog(dialog.key).record().state == DialogState.DELETED
    assert not bridged_calls.load_dialog(dialog.key).record().transfer_state
    assert not bridged_calls.transfers
    again = kit.answer(invite, status) + kit.advance(0)
    assert [datagram.message.method for datagram in again] == ["ACK"]
    kit.advance(10)
    assert status == 200 or kit.world.transaction_and_timer_counts()[0] == servers, (
        "the locally generated INVITE has been acknowledged"
    )


def test_worker_that_owns_call_is_notified_to_continue():
    """The owner may differ from the worker that stored the plan."""
    kit = Call().kit
    bridged_calls, worker = kit.world.bridged_calls, kit.world.worker
    both = [ClickToDialParty(b"sip:%b@example.com" % name, b"") for name in (b"carol", b"bob")]
    dialog = create_click_to_dial_dialog(bridged_calls.dialog_tracker, *both, {}, (b"one", b"two"))
    handed_over: list[tuple[int, bytes, bytes]] = []
    worker.hand_over_to_call_id_owner = lambda *notice: not handed_over.append(notice)
    bridged_calls.notify_owning_worker(dialog.key)
    assert kit.world.collect_sent_messages() == []
    ((listener, _, data),) = handed_over
    assert (listener, data[0]) == (LISTENER_ID_FOR_IPC_MESSAGES, BRIDGED_LEG_ACTION_DUE_IPC_TYPE)
    assert datagram_call_id_hash(data) == hash_call_id(dialog.key.partition(b"\0")[0])
    worker.hand_over_to_call_id_owner = None
    bridged_calls.on_worker_message(data[1:])
    assert [datagram.line for datagram in kit.world.collect_sent_messages()] == ["INVITE sip:carol@192.0.2.3:5060"]
    # the call has ended in the meantime
    bridged_calls.on_worker_message(data[1:].replace(dialog.key, b"gone\0tag\0"))
    assert kit.world.collect_sent_messages() == []


@pytest.mark.parametrize("rings_s", [0, 2])
def test_call_is_abandoned_after_repeated_worker_crashes(rings_s):
    """A crash after the phone has rung for a while is not attributed to the call."""
    kit = Call().kit
    both = [ClickToDialParty(b"sip:%b@example.com" % name, b"") for name in (b"carol", b"bob")]
    key, invites = (
        create_click_to_dial_dialog(kit.world.bridged_calls.dialog_tracker, *both, {}, (b"one", b"two")).key,
        [],
    )
    for _ in range(5):
        kit.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(key)
        invites.append(any(datagram.line.startswith("INVITE") for datagram in kit.world.collect_sent_messages()))
        kit.advance(rings_s)
        kit.world.start_worker()
    assert invites == [True] * 3 + [rings_s > 0] * 2


def test_replacement_worker_repeats_call_with_same_parameters(tmp_path):
    """It uses the same listener and user, and does not report that ringing has stopped."""
    seen = []

    async def policy(request) -> None:
        if request.is_transfer:
            seen.append(
                (listeners.index(request.socket), request.received.via_port, request.transferred_by.aor.encode())
            )
        await (request.transfer() if request.method == "REFER" else record_all(request))

    flow, listeners = Flow(tmp_path), ("192.0.2.100:5060", "192.0.2.100:5070")
    settings = DialogSettings(enabled=True, capacity=99)
    flow._world = World(tmp_path, with_registrar(policy), listeners=listeners, dialogs=settings)
    flow.run(["registered alice 192.0.2.1:5060", f"registered bob 192.0.2.2:5060 to={listeners[1]}"])
    flow.run([f"registered carol 192.0.2.3:5060 to={listeners[1]}"])
    flow.run(['invite alice bob to="<sip:b%6fb@192.0.2.100>"', "reply bob 200", "ack alice"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@192.0.2.2>"', "wait 0"])
    flow.run(["reply carol 180", "wait 0", "crash", "wait 3", "sweep", "wait 0"])
    assert seen == [(1, 5070, b"bob@example.com")] * 2
    assert flow.phones["bob"].last("NOTIFY").body == b"SIP/2.0 180 Answer\r\n"
    with_sdp = 'headers="Content-Type: application/sdp" body=media'
    flow.run([f"reply carol 200 {with_sdp}", "wait 0"])
    ack = "carol <- ACK sip:carol@192.0.2.3:5060 [vias 1, mf 70] from 192.0.2.100:5070"
    assert ack in flow.run([f"reply alice 200 {with_sdp}"])


def test_account_billed_for_either_bridged_leg_is_used():
    first, second = DialogRecord(b"c\0a"), DialogRecord(b"c\0b", forwarded_by=b"bob@example.com")
    parties = [view_of(dialog_record).caller for dialog_record in (first, second)]
    assert resume.find_user_to_bill_for_transfer(PolicyKit().world.worker, parties).aor == b"bob@example.com"


def test_media_server_may_be_a_user_and_uses_listener_of_refer(tmp_path):
    async def policy(request) -> None:
        is_refer = request.method == "REFER"
        await (request.transfer(music="sip:moh@example.com") if is_refer else record_all(request))

    flow, listeners = Flow(tmp_path), ("192.0.2.100:5060", "192.0.2.100:5070")
    settings = DialogSettings(enabled=True, capacity=99)
    flow._world = World(tmp_path, with_registrar(policy), listeners=listeners, dialogs=settings)
    for number, name in enumerate(("alice", "bob", "carol", "moh"), 1):
        flow.run([f"registered {name} 192.0.2.{number}:5060 to={listeners[1]}"])
    flow.run(["invite alice bob", "reply bob 200", "ack alice"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "wait 0"])
    invite = flow.phones["moh"].last("INVITE")
    assert invite.request_uri == b"sip:moh@192.0.2.4:5060"
    assert b"5060" not in b"".join([*invite.named(b"Via"), *invite.named(b"Record-Route")])
