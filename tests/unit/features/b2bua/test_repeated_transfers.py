"""Tests for repeated transfers of one caller, and for transfers resumed after a crash."""

from functools import partial

import pytest

from proxy.dialog.bridge import (
    STEP_BRIDGED,
    STEP_BRIDGING,
    STEP_CALLING_TARGET,
    STEP_FAILED,
    STEP_MOVING_TRANSFEREE,
    STEP_UPDATING_TARGET,
    read_transfer_state,
)
from proxy.dialog.call_detail import build_cdr
from proxy.dialog.decoded import decode
from proxy.dialog.states import DialogEvent, EndReason
from proxy.limits.counters import TRANSFERS
from tests.support.b2bua.attended_transfer import AttendedTransfer
from tests.support.b2bua.blind_transfer import CARRIER, THIRD, BlindTransfer, build_sdp
from tests.support.b2bua.dialog_sweep import NotifyingSweep
from tests.support.b2bua.transferor_phone import SDP
from tests.support.b2bua.transferred_dialog import transferred_call_key
from tests.support.calls.policies import (
    dismisses,
    tells_the_result,
    transfers,
    watched,
    with_registrar,
)
from tests.support.features.office import Office


def test_each_cdr_names_the_call_it_was_bridged_to(tmp_path):
    office = BlindTransfer(tmp_path)
    first, third = office.phones["101"], office.third
    office.answer(third, THIRD)
    office.answer(office.carrier, CARRIER)
    office.send(third, third.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    office.turn(1)
    office.answer(first, build_sdp(7000, host="192.0.2.1"))
    office.answer(office.carrier, CARRIER)
    found = [decode(*each) for each in office.world.dialog_table.scan(0, 100)[0]]
    calls = {each.callees[0].tag: build_cdr(each) for each in found}
    joined = [calls[name]["joined"] for name in (b"102", b"103", b"101")]
    assert joined == [calls[name]["did"] for name in (b"101", b"102", b"102")]


def test_refer_in_bridged_call_is_handled_by_proxy(tmp_path):
    """Even a phone that supports REFER does not know the party on the other bridged leg."""
    office = BlindTransfer(tmp_path)
    office.answer(office.third, THIRD)
    office.answer(office.carrier, CARRIER)
    office.send(office.second, office.second.reply(200, "BYE"))
    refer = office.carrier.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>")
    assert [each.status for each in office.send(office.carrier, refer)] == [202, 0]


def test_ending_the_call_cancels_ringing_transfer_target(tmp_path):
    office = BlindTransfer(tmp_path)
    office.answer(office.third, status=180)
    joints = office.world.joints
    joints.sender.end_call(
        joints.load_dialog(transferred_call_key(office)), EndReason.MI_TERMINATION
    )
    office.turn()
    assert office.news(office.third)[-1] == "CANCEL"


@pytest.mark.parametrize("lives", [True, False])
def test_transfer_that_may_be_crashing_workers_is_abandoned(tmp_path, lives):
    """A transfer is kept if workers survive it for a while."""
    office = BlindTransfer(tmp_path)
    for _ in range(4):
        office.world.start_worker()
        for _ in range(1 + lives):
            office.world.joints.sender.run_due_actions(transferred_call_key(office))
            office.turn()
    assert (b"500" in office.second.last("NOTIFY").body) != lives


def joined(folder, policy=None):
    """Complete a transfer of the carrier to 103; return the office and the dialog with 103."""
    office = BlindTransfer(folder, policy=policy)
    key = read_transfer_state(
        office.world.joints.load_dialog(transferred_call_key(office)).encoded_record
    ).target_call_key
    office.answer(office.third, THIRD)
    office.answer(office.carrier, CARRIER)
    office.send(office.second, office.second.reply(200, "BYE"))
    office.news(office.third), office.news(office.carrier)
    return office, office.world.joints.load_dialog(key)


def test_replacement_worker_ends_other_bridged_leg(tmp_path):
    office, call = joined(tmp_path)
    assert call.end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    office.world.joints.sender.run_due_actions(call.key)
    office.turn()
    assert office.news(office.carrier) == ["BYE"]


def test_request_is_not_bridged_to_different_call_with_same_key(tmp_path):
    office, call = joined(tmp_path)
    assert call.edit_record(lambda record: not setattr(record, "dialog_id_number", 99))
    office.send(office.carrier, office.carrier.in_dialog("INFO"))
    assert office.news(office.third) == []


def test_ping_after_transfer_does_not_repeat_old_sdp(tmp_path):
    office, _ = joined(tmp_path, with_registrar(partial(transfers, policy=watched)))
    office.world.wait(300)
    NotifyingSweep(office.world.joints).process_due_dialogs()
    office.turn()
    assert office.news(office.carrier) == office.news(office.third) == ["OPTIONS"]


def test_bridged_request_uses_route_set_of_other_leg(tmp_path):
    office = BlindTransfer(tmp_path)
    third, edge = office.third, b"<sip:192.0.2.3;lr>"
    answer = third.reply(200, "INVITE", SDP, body=THIRD)
    office.send(third, answer.replace(b"Record-Route: ", b"Record-Route: %b, " % edge, 1))
    office.turn()
    office.answer(office.carrier, CARRIER)
    office.send(office.carrier, office.carrier.in_dialog("INFO"))
    assert third.last("INFO").named(b"Route") == [edge]


def test_ack_from_departed_transferor_is_not_bridged(tmp_path):
    office, _ = joined(tmp_path)
    office.send(office.second, office.second.in_dialog("ACK"))
    assert office.news(office.third) == []


def test_response_handed_over_reaches_worker_that_sent_request(tmp_path):
    office = BlindTransfer(tmp_path)
    joints, brought = office.world.joints, []
    office.answer(office.third, THIRD)
    office.world.worker.hand_over = lambda listener, source, data: not brought.append(data)
    assert joints.send_to_owning_worker(
        transferred_call_key(office), office.carrier.reply(200, "INVITE", SDP, body=CARRIER)
    )
    office.world.worker.hand_over = None
    joints.on_worker_message(brought[0][1:])
    office.turn()
    assert office.news(office.carrier) == ["INVITE", "ACK"]


@pytest.mark.parametrize("step", [STEP_CALLING_TARGET, STEP_BRIDGED, STEP_FAILED, b""])
def test_calls_of_a_transfer_are_needed_until_it_finishes(tmp_path, step):
    """They are also no longer needed once the call that carried the REFER has ended."""
    office, Office.last = BlindTransfer(tmp_path), None
    joints, key = office.world.joints, transferred_call_key(office)
    assert joints.get_or_create_transfer(key).set_stored_state_fields(
        step=step or STEP_CALLING_TARGET, target_call_key=b"new", moh_call_key=b"music"
    )
    assert step or joints.load_dialog(key).end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    wanted = [joints.is_transfer_active(each, key) for each in (key, b"new", b"music", b"other")]
    assert wanted == [step == STEP_CALLING_TARGET] * 3 + [False]


class LoopbackTransfer(BlindTransfer):
    """A transfer scenario that loops messages sent to the server's own address back in."""

    def hand_out(self, sent) -> None:
        super().hand_out(sent)
        for one in sent:
            if one.to == self.world.listeners[0]:
                self.hand_out(self.world.deliver(one.data, one.to))

    def repeat(self, phone, data: bytes) -> list[str]:
        """Send a response from `phone` and return the methods of the requests it triggers."""
        return [each.method for each in self.send(phone, data)]


def test_2xx_for_call_lost_in_worker_crash_gets_ack_and_bye(tmp_path):
    """The BYE waits five seconds, during which the replacement worker may resume the call."""
    office = LoopbackTransfer(tmp_path)
    third, carrier = office.third, office.carrier
    ringing, answer = third.reply(180, "INVITE"), third.reply(200, "INVITE", SDP, body=THIRD)
    office.world.start_worker()
    office.send(carrier, carrier.in_dialog("BYE"))
    office.send(office.second, office.second.reply(200, "BYE"))
    for seconds in (4.9, 0.2):
        assert office.repeat(third, answer) == []
        office.world.wait(seconds)
    elsewhere = answer.replace(b" 200 ", b" 300 ", 1)
    for other in (ringing, elsewhere, answer.replace(b"1 INVITE", b"1 INFO")):
        assert office.repeat(third, other) == []
    assert office.repeat(third, answer) == ["ACK", "BYE"]


def test_late_2xx_to_reinvite_in_bridged_call_gets_ack(tmp_path):
    """The replacement worker sends the ACK, and no BYE."""
    office = LoopbackTransfer(tmp_path)
    third, carrier = office.third, office.carrier
    office.answer(third, THIRD)
    office.answer(carrier, CARRIER)
    office.send(office.second, office.second.reply(200, "BYE"))
    office.world.start_worker()
    office.world.wait(6)
    moved = carrier.sent_before("200")
    assert office.repeat(third, third.sent_before("200")) == []
    for old, new in ((b" 200 ", b" 180 "), (b" 200 ", b" 300 "), (b" INVITE", b" INFO")):
        assert office.repeat(carrier, moved.replace(old, new, 1)) == []
    assert office.repeat(carrier, moved) == ["ACK"]
    assert carrier.last("ACK").cseq == carrier.last("INVITE").cseq
    assert office.world.dialog_table.count_early_and_active() == (0, 2)


def test_refer_retransmitted_after_crash_does_not_revive_subscription(tmp_path):
    office = BlindTransfer(tmp_path)
    second, refer = office.second, office.second.sent_before("REFER")
    second.status = 0
    office.answer(office.third, status=486)
    last = second.last("NOTIFY").data
    office.world.start_worker()
    answer, *told = office.send(second, refer)
    assert (answer.status, [each.data for each in told]) == (202, [last])


def test_refer_retransmitted_after_crash_starts_no_second_transfer(tmp_path):
    office = BlindTransfer(tmp_path)
    assert office.world.worker.counters.get(TRANSFERS) == 1
    office.world.start_worker()
    counted = office.world.worker.counters.get(TRANSFERS)
    answer, *_ = office.send(office.second, office.second.sent_before("REFER"))
    assert (answer.status, office.world.worker.counters.get(TRANSFERS)) == (202, counted)


def test_replacement_worker_retransmits_bye_to_transferor(tmp_path):
    office = BlindTransfer(tmp_path)
    office.answer(office.third, THIRD)
    office.answer(office.carrier, CARRIER)
    office.world.start_worker()
    office.world.joints.sender.run_due_actions(transferred_call_key(office))
    office.turn()
    assert len({each.data for each in office.second.received if each.method == "BYE"}) == 1


@pytest.mark.parametrize("ends", [0, 1])
def test_call_that_ended_during_worker_crash_is_not_bridged(tmp_path, ends):
    """The party in the other call is not left in a call without a peer."""
    office = BlindTransfer(tmp_path)
    office.answer(office.third, THIRD)
    joints, key = office.world.joints, transferred_call_key(office)
    assert joints.get_or_create_transfer(key).set_stored_state_fields(step=STEP_BRIDGING)
    ended = joints.load_dialog(
        (key, read_transfer_state(joints.load_dialog(key).encoded_record).target_call_key)[ends]
    )
    assert ended.end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    office.world.start_worker()
    office.world.joints.get_or_create_transfer(key).bridge_calls()
    office.turn()
    assert b" 487 " in office.second.last("NOTIFY").body
    assert ends or office.news(office.third)[-1] == "BYE"


@pytest.mark.parametrize("status", [200, 486])
def test_second_transferor_that_hangs_up_gets_no_bye(tmp_path, status):
    """If the second transfer and the recall fail, the transferee's call ends."""
    office, call = joined(tmp_path)
    third = office.third
    office.send(third, third.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    office.send(third, third.in_dialog("BYE"))
    office.turn(1)
    office.answer(office.phones["101"], build_sdp(7000, host="192.0.2.1"), status)
    if status == 200:
        office.answer(office.carrier, CARRIER)
    else:
        office.answer(third, status=status)
    assert "BYE" not in office.news(third)
    assert ("BYE" in office.news(office.carrier)) == (status != 200)
    (leg,) = office.world.joints.load_dialog(call.key).record().callees
    assert leg.ended_at_ms > leg.answered_at_ms


def test_replacement_worker_repeats_initial_notify_in_result_only_mode(tmp_path):
    """The first NOTIFY may have been lost in the worker crash (RFC 6665 §4.2.1.2)."""
    office = BlindTransfer(tmp_path, policy=with_registrar(tells_the_result))
    first = office.second.last("NOTIFY")
    office.world.start_worker()
    _, told = office.send(office.second, office.second.sent_before("REFER"))
    assert told.data == first.data


def test_retransmitted_2xx_during_next_transfer_gets_ack_but_no_bye(tmp_path):
    office, _ = joined(tmp_path)
    third, carrier = office.third, office.carrier
    office.send(carrier, carrier.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    office.turn()
    office.answer(office.phones["101"], build_sdp(7000))
    office.send(third, third.sent_before("200")), office.turn()
    assert office.news(third) == ["INVITE", "ACK"]


@pytest.mark.parametrize("kind", [BlindTransfer, AttendedTransfer])
def test_unanswered_bye_does_not_affect_next_transfer(tmp_path, kind):
    """102 does not respond to its BYE.

    The carrier then transfers and must still count as present.
    """

    async def policy(request) -> None:
        is_first = request.source.host == b"192.0.2.2"
        await (dismisses if is_first else tells_the_result)(request)

    office, Office.last = kind(tmp_path, policy=with_registrar(policy)), None
    first, carrier = office.phones["101"], office.carrier
    office.answer(office.third, THIRD)
    office.answer(carrier, CARRIER)
    office.send(carrier, carrier.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    office.turn()
    office.answer(first, status=180)
    office.hand_out(office.world.wait(32))
    office.answer(first, status=486)
    assert b" 486 " in carrier.last("NOTIFY").body
    assert "BYE" not in office.news(office.third)


def test_replacement_worker_sends_bye_to_second_fork_only_on_2xx(tmp_path):
    office, Office.last = LoopbackTransfer(tmp_path), None
    third = office.third
    office.send(third, third.reply(180, "INVITE", tag="late"))
    late = third.reply(200, "INVITE", SDP, tag="late", body=THIRD)
    office.answer(third, THIRD)
    office.answer(office.carrier, CARRIER)
    office.world.start_worker()
    for old, new in ((b" 200 ", b" 180 "), (b" 200 ", b" 300 "), (b" INVITE", b" INFO")):
        assert office.repeat(third, late.replace(old, new, 1)) == []
    assert office.repeat(third, late) == ["ACK", "BYE"]


def test_transferee_counts_as_moving_from_reinvite_until_bridged(tmp_path):
    office, call = joined(tmp_path)
    joints, third, Office.last = office.world.joints, office.third, None
    other = joints.find_bridged_dialog(call).key
    office.send(third, third.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    for step in (
        STEP_CALLING_TARGET,
        STEP_MOVING_TRANSFEREE,
        STEP_UPDATING_TARGET,
        STEP_BRIDGING,
        STEP_BRIDGED,
        STEP_FAILED,
    ):
        assert joints.get_or_create_transfer(call.key).set_stored_state_fields(step=step)
        assert joints.is_being_transferred(other) == (
            step in (STEP_MOVING_TRANSFEREE, STEP_UPDATING_TARGET, STEP_BRIDGING)
        )
