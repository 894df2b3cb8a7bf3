"""Tests for repeated transfers of one caller, and for transfers resumed after a crash."""

from dataclasses import replace
from functools import partial

import pytest

from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.encoding.decoded import decode_dialog_record, encode_dialog_record
from proxy.dialog.feature_state.bridge import (
    STEP_BRIDGING_CALLS,
    STEP_CALLING_TARGET,
    STEP_CALLS_BRIDGED,
    STEP_REINVITING_TARGET,
    STEP_REINVITING_TRANSFEREE,
    STEP_TRANSFER_FAILED,
)
from proxy.dialog.feature_state.bridged import is_being_transferred
from proxy.dialog.states import DialogEvent, EndReason
from proxy.limits.counters import CALL_TRANSFERS_STARTED
from tests.support.b2bua.attended_transfer import AttendedTransfer
from tests.support.b2bua.blind_transfer import CARRIER_SDP, TARGET_SDP, BlindTransfer, build_sdp
from tests.support.b2bua.dialog_sweep import NotifyingSweep
from tests.support.b2bua.transferor_phone import SDP
from tests.support.b2bua.transferred_dialog import transferred_call_key
from tests.support.calls.policies import (
    transfer_notify_never,
    transfer_notify_result,
    transfers,
    with_pings,
    with_registrar,
)
from tests.support.features.blf_harness import Harness


def test_each_cdr_names_the_call_it_was_bridged_to(tmp_path):
    harness = BlindTransfer(tmp_path)
    first, third = harness.phones["101"], harness.target
    harness.answer(third, TARGET_SDP)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.send(third, third.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    harness.advance(1)
    harness.answer(first, build_sdp(7000, host="192.0.2.1"))
    harness.answer(harness.carrier, CARRIER_SDP)
    dialog_records = [decode_dialog_record(*row) for row in harness.world.dialog_table.scan(0, 100)[0]]
    calls = {record.callees[0].tag: build_cdr(record) for record in dialog_records}
    joined = [calls[name]["joined"] for name in (b"102", b"103", b"101")]
    assert joined == [calls[name]["did"] for name in (b"101", b"102", b"102")]


def test_refer_in_bridged_call_is_handled_by_proxy(tmp_path):
    """Even a phone that supports REFER does not know the party on the other bridged leg."""
    harness = BlindTransfer(tmp_path)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.send(harness.transferor, harness.transferor.reply(200, "BYE"))
    refer = harness.carrier.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>")
    assert [message.status for message in harness.send(harness.carrier, refer)] == [202, 0]


def test_ending_the_call_cancels_ringing_transfer_target(tmp_path):
    harness = BlindTransfer(tmp_path)
    harness.answer(harness.target, status=180)
    bridged_calls = harness.world.bridged_calls
    bridged_calls.in_dialog_sender.end_call(
        bridged_calls.load_dialog(transferred_call_key(harness)), EndReason.MI_TERMINATION
    )
    harness.advance()
    assert harness.new_methods(harness.target)[-1] == "CANCEL"


@pytest.mark.parametrize("worker_survives", [True, False])
def test_transfer_that_may_be_crashing_workers_is_abandoned(tmp_path, worker_survives):
    """A transfer is kept if workers survive it for a while."""
    harness = BlindTransfer(tmp_path)
    for _ in range(4):
        harness.world.start_worker()
        for _ in range(1 + worker_survives):
            harness.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(transferred_call_key(harness))
            harness.advance()
    assert (b"500" in harness.transferor.last("NOTIFY").body) != worker_survives


def complete_transfer(directory, policy=None):
    """Complete a transfer of the carrier to 103; return the office and the dialog with 103."""
    harness = BlindTransfer(directory, policy=policy)
    key = harness.world.bridged_calls.load_dialog(transferred_call_key(harness)).transfer.target_call_key
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.send(harness.transferor, harness.transferor.reply(200, "BYE"))
    harness.new_methods(harness.target), harness.new_methods(harness.carrier)
    return harness, harness.world.bridged_calls.load_dialog(key)


def test_replacement_worker_ends_other_bridged_leg(tmp_path):
    harness, call = complete_transfer(tmp_path)
    assert call.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    harness.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(call.key)
    harness.advance()
    assert harness.new_methods(harness.carrier) == ["BYE"]


def test_request_is_not_bridged_to_different_call_with_same_key(tmp_path):
    harness, call = complete_transfer(tmp_path)
    other_call = replace(call.record(), dialog_id_serial_number=99)
    assert call.update(lambda _: bytearray(encode_dialog_record(other_call)))
    harness.send(harness.carrier, harness.carrier.in_dialog("INFO"))
    assert harness.new_methods(harness.target) == []


def test_ping_after_transfer_does_not_repeat_old_sdp(tmp_path):
    harness, _ = complete_transfer(tmp_path, with_registrar(partial(transfers, policy=with_pings)))
    harness.world.wait(300)
    NotifyingSweep(harness.world.bridged_calls).process_due_dialogs()
    harness.advance()
    assert harness.new_methods(harness.carrier) == harness.new_methods(harness.target) == ["OPTIONS"]


def test_bridged_request_uses_route_set_of_other_leg(tmp_path):
    harness = BlindTransfer(tmp_path)
    third, edge = harness.target, b"<sip:192.0.2.3;lr>"
    response = third.reply(200, "INVITE", SDP, body=TARGET_SDP)
    harness.send(third, response.replace(b"Record-Route: ", b"Record-Route: %b, " % edge, 1))
    harness.advance()
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.send(harness.carrier, harness.carrier.in_dialog("INFO"))
    assert third.last("INFO").named(b"Route") == [edge]


def test_ack_from_departed_transferor_is_not_bridged(tmp_path):
    harness, _ = complete_transfer(tmp_path)
    harness.send(harness.transferor, harness.transferor.in_dialog("ACK"))
    assert harness.new_methods(harness.target) == []


def test_response_handed_over_reaches_worker_that_sent_request(tmp_path):
    harness = BlindTransfer(tmp_path)
    bridged_calls, handed_over = harness.world.bridged_calls, []
    harness.answer(harness.target, TARGET_SDP)
    harness.world.worker.hand_over_to_call_id_owner = lambda listener, source, data: not handed_over.append(data)
    assert bridged_calls.send_to_owning_worker(
        transferred_call_key(harness), harness.carrier.reply(200, "INVITE", SDP, body=CARRIER_SDP)
    )
    harness.world.worker.hand_over_to_call_id_owner = None
    bridged_calls.on_worker_message(handed_over[0][1:])
    harness.advance()
    assert harness.new_methods(harness.carrier) == ["INVITE", "ACK"]


@pytest.mark.parametrize("step", [STEP_CALLING_TARGET, STEP_CALLS_BRIDGED, STEP_TRANSFER_FAILED, b""])
def test_calls_of_a_transfer_are_needed_until_it_finishes(tmp_path, step):
    """They are also no longer needed once the call that carried the REFER has ended."""
    harness = BlindTransfer(tmp_path)
    Harness.last = None  # no real transfer has the state below
    bridged_calls, key = harness.world.bridged_calls, transferred_call_key(harness)
    assert bridged_calls.get_or_create_transfer(key).set_transfer_state_fields(
        step=step or STEP_CALLING_TARGET, target_call_key=b"new", moh_call_key=b"music"
    )
    assert step or bridged_calls.load_dialog(key).end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    expected = [bridged_calls.is_transfer_active(call_key, key) for call_key in (key, b"new", b"music", b"other")]
    assert expected == [step == STEP_CALLING_TARGET] * 3 + [False]


class LoopbackTransfer(BlindTransfer):
    """A transfer scenario that loops messages sent to the server's own address back in."""

    def deliver(self, sent) -> None:
        super().deliver(sent)
        for datagram in sent:
            if datagram.to == self.world.listeners[0]:
                self.deliver(self.world.deliver(datagram.data, datagram.to))

    def respond_again(self, phone, data: bytes) -> list[str]:
        """Send a response from `phone` and return the methods of the requests it triggers."""
        return [message.method for message in self.send(phone, data)]


def test_2xx_for_call_lost_in_worker_crash_gets_ack_and_bye(tmp_path):
    """The BYE waits five seconds, during which the replacement worker may resume the call."""
    harness = LoopbackTransfer(tmp_path)
    third, carrier = harness.target, harness.carrier
    ringing, response = third.reply(180, "INVITE"), third.reply(200, "INVITE", SDP, body=TARGET_SDP)
    harness.world.start_worker()
    harness.send(carrier, carrier.in_dialog("BYE"))
    harness.send(harness.transferor, harness.transferor.reply(200, "BYE"))
    for seconds in (4.9, 0.2):
        assert harness.respond_again(third, response) == []
        harness.world.wait(seconds)
    elsewhere = response.replace(b" 200 ", b" 300 ", 1)
    for other in (ringing, elsewhere, response.replace(b"1 INVITE", b"1 INFO")):
        assert harness.respond_again(third, other) == []
    assert harness.respond_again(third, response) == ["ACK", "BYE"]


def test_late_2xx_to_reinvite_in_bridged_call_gets_ack(tmp_path):
    """The replacement worker sends the ACK, and no BYE."""
    harness = LoopbackTransfer(tmp_path)
    third, carrier = harness.target, harness.carrier
    harness.answer(third, TARGET_SDP)
    harness.answer(carrier, CARRIER_SDP)
    harness.send(harness.transferor, harness.transferor.reply(200, "BYE"))
    harness.world.start_worker()
    harness.world.wait(6)
    moved = carrier.last_sent("200")
    assert harness.respond_again(third, third.last_sent("200")) == ["ACK"]
    for old, new in ((b" 200 ", b" 180 "), (b" 200 ", b" 300 "), (b" INVITE", b" INFO")):
        assert harness.respond_again(carrier, moved.replace(old, new, 1)) == []
    assert harness.respond_again(carrier, moved) == ["ACK"]
    assert carrier.last("ACK").cseq == carrier.last("INVITE").cseq
    assert harness.world.dialog_table.count_early_and_active() == (0, 2)


def test_refer_retransmitted_after_crash_does_not_revive_subscription(tmp_path):
    harness = BlindTransfer(tmp_path)
    second, refer = harness.transferor, harness.transferor.last_sent("REFER")
    second.status = 0
    harness.answer(harness.target, status=486)
    last = second.last("NOTIFY").data
    harness.world.start_worker()
    response, *messages = harness.send(second, refer)
    assert (response.status, [message.data for message in messages]) == (202, [last])


def test_refer_retransmitted_after_crash_starts_no_second_transfer(tmp_path):
    harness = BlindTransfer(tmp_path)
    assert harness.world.worker.counters.get(CALL_TRANSFERS_STARTED) == 1
    harness.world.start_worker()
    counted = harness.world.worker.counters.get(CALL_TRANSFERS_STARTED)
    response, *_ = harness.send(harness.transferor, harness.transferor.last_sent("REFER"))
    assert (response.status, harness.world.worker.counters.get(CALL_TRANSFERS_STARTED)) == (202, counted)


def test_replacement_worker_retransmits_bye_to_transferor(tmp_path):
    harness = BlindTransfer(tmp_path)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.world.start_worker()
    harness.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(transferred_call_key(harness))
    harness.advance()
    assert len({message.data for message in harness.transferor.received if message.method == "BYE"}) == 1


@pytest.mark.parametrize("ends", [0, 1])
def test_call_that_ended_during_worker_crash_is_not_bridged(tmp_path, ends):
    """The party in the other call is not left in a call without a peer."""
    harness = BlindTransfer(tmp_path)
    harness.answer(harness.target, TARGET_SDP)
    bridged_calls, key = harness.world.bridged_calls, transferred_call_key(harness)
    assert bridged_calls.get_or_create_transfer(key).set_transfer_state_fields(step=STEP_BRIDGING_CALLS)
    ended = bridged_calls.load_dialog((key, bridged_calls.load_dialog(key).transfer.target_call_key)[ends])
    assert ended.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    harness.world.start_worker()
    harness.world.bridged_calls.get_or_create_transfer(key).bridge_calls()
    harness.advance()
    assert b" 487 " in harness.transferor.last("NOTIFY").body
    assert ends or harness.new_methods(harness.target)[-1] == "BYE"


@pytest.mark.parametrize("status", [200, 486])
def test_second_transferor_that_hangs_up_gets_no_bye(tmp_path, status):
    """If the second transfer and the recall fail, the transferee's call ends."""
    harness, call = complete_transfer(tmp_path)
    third = harness.target
    harness.send(third, third.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    harness.send(third, third.in_dialog("BYE"))
    harness.advance(1)
    harness.answer(harness.phones["101"], build_sdp(7000, host="192.0.2.1"), status)
    if status == 200:
        harness.answer(harness.carrier, CARRIER_SDP)
    else:
        harness.answer(third, status=status)
    assert "BYE" not in harness.new_methods(third)
    assert ("BYE" in harness.new_methods(harness.carrier)) == (status != 200)
    (leg,) = harness.world.bridged_calls.load_dialog(call.key).record().callees
    assert leg.ended_at_ms > leg.answered_at_ms


def test_replacement_worker_repeats_initial_notify_in_result_only_mode(tmp_path):
    """The first NOTIFY may have been lost in the worker crash (RFC 6665 §4.2.1.2)."""
    harness = BlindTransfer(tmp_path, policy=with_registrar(transfer_notify_result))
    first = harness.transferor.last("NOTIFY")
    harness.world.start_worker()
    _, message = harness.send(harness.transferor, harness.transferor.last_sent("REFER"))
    assert message.data == first.data


def test_retransmitted_2xx_during_next_transfer_gets_ack_but_no_bye(tmp_path):
    harness, _ = complete_transfer(tmp_path)
    third, carrier = harness.target, harness.carrier
    harness.send(carrier, carrier.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    harness.advance()
    harness.answer(harness.phones["101"], build_sdp(7000))
    harness.send(third, third.last_sent("200")), harness.advance()
    assert harness.new_methods(third) == ["INVITE", "ACK"]


@pytest.mark.parametrize("kind", [BlindTransfer, AttendedTransfer])
def test_unanswered_bye_does_not_affect_next_transfer(tmp_path, kind):
    """102 does not respond to its BYE.

    The carrier then transfers and must still count as present.
    """

    async def policy(request) -> None:
        is_first = request.source.host == "192.0.2.2"
        await (transfer_notify_never if is_first else transfer_notify_result)(request)

    harness = kind(tmp_path, policy=with_registrar(policy))
    first, carrier = harness.phones["101"], harness.carrier
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(carrier, CARRIER_SDP)
    harness.send(carrier, carrier.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    harness.advance()
    harness.answer(first, status=180)
    harness.deliver(harness.world.wait(32))
    harness.answer(first, status=486)
    assert b" 486 " in carrier.last("NOTIFY").body
    assert "BYE" not in harness.new_methods(harness.target)


def test_replacement_worker_sends_bye_to_second_fork_only_on_2xx(tmp_path):
    harness = LoopbackTransfer(tmp_path)
    third = harness.target
    harness.send(third, third.reply(180, "INVITE", tag="late"))
    late = third.reply(200, "INVITE", SDP, tag="late", body=TARGET_SDP)
    harness.answer(third, TARGET_SDP)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.world.start_worker()
    for old, new in ((b" 200 ", b" 180 "), (b" 200 ", b" 300 "), (b" INVITE", b" INFO")):
        assert harness.respond_again(third, late.replace(old, new, 1)) == []
    assert harness.respond_again(third, late) == ["ACK", "BYE"]


def test_transferee_counts_as_moving_from_reinvite_until_bridged(tmp_path):
    harness, call = complete_transfer(tmp_path)
    bridged_calls, third = harness.world.bridged_calls, harness.target
    other = bridged_calls.find_dialog_bridged_to(call)
    harness.send(third, third.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    for step in (
        STEP_CALLING_TARGET,
        STEP_REINVITING_TRANSFEREE,
        STEP_REINVITING_TARGET,
        STEP_BRIDGING_CALLS,
        STEP_CALLS_BRIDGED,
        STEP_TRANSFER_FAILED,
    ):
        assert bridged_calls.get_or_create_transfer(call.key).set_transfer_state_fields(step=step)
        assert is_being_transferred(bridged_calls.dialog_tracker, other) == (
            step in (STEP_REINVITING_TRANSFEREE, STEP_REINVITING_TARGET, STEP_BRIDGING_CALLS)
        )
