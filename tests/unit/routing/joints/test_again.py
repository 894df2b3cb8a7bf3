"""Callers who are transferred again, and transfers that are begun again."""

from functools import partial

import pytest

from proxy.dialog.bridge import AGREEING, CALLING, FAILED, JOINED, JOINING, MOVING, plan_in
from proxy.dialog.call_detail import call_detail
from proxy.dialog.decoded import decode
from proxy.dialog.states import DialogEvent, EndReason
from proxy.limits.counters import TRANSFERS
from tests.scenarios.policies import dismisses, tells_the_result, transfers, watched, with_registrar
from tests.unit.routing.joints.test_crossing import Consulted
from tests.unit.routing.joints.test_deaths import carried
from tests.unit.routing.joints.test_lamps import SDP
from tests.unit.routing.joints.test_offering import CARRIER, THIRD, Moving, described
from tests.unit.routing.joints.test_resuming import Telling
from tests.unit.subscriptions.office import Office


def test_each_record_names_another_call(tmp_path):
    office = Moving(tmp_path)
    first, third = office.phones["101"], office.third
    office.answer(third, THIRD)
    office.answer(office.carrier, CARRIER)
    office.send(third, third.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    office.turn(1)
    office.answer(first, described(7000, host="192.0.2.1"))
    office.answer(office.carrier, CARRIER)
    found = [decode(*each) for each in office.world.dialog_table.scan(0, 100)[0]]
    calls = {each.callees[0].tag: call_detail(each) for each in found}
    joined = [calls[name]["joined"] for name in (b"102", b"103", b"101")]
    assert joined == [calls[name]["did"] for name in (b"101", b"102", b"102")]


def test_who_is_in_a_joined_call_cannot_transfer_by_himself(tmp_path):
    """A phone that takes a REFER in other calls knows nothing of who is behind this one."""
    office = Moving(tmp_path)
    office.answer(office.third, THIRD)
    office.answer(office.carrier, CARRIER)
    office.send(office.second, office.second.reply(200, "BYE"))
    refer = office.carrier.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>")
    assert [each.status for each in office.send(office.carrier, refer)] == [202, 0]


def test_nobody_rings_on_for_a_call_that_has_been_ended(tmp_path):
    office = Moving(tmp_path)
    office.answer(office.third, status=180)
    joints = office.world.joints
    joints.own.end(joints.open(carried(office)), EndReason.MI_TERMINATION)
    office.turn()
    assert office.news(office.third)[-1] == "CANCEL"


@pytest.mark.parametrize("lives", [True, False])
def test_a_transfer_that_may_be_why_workers_die_is_given_up(tmp_path, lives):
    """And only such a one."""
    office = Moving(tmp_path)
    for _ in range(4):
        office.world.start_worker()
        for _ in range(1 + lives):
            office.world.joints.own.look(carried(office))
            office.turn()
    assert (b"500" in office.second.last("NOTIFY").body) != lives


def joined(folder, policy=None):
    """The carrier talks to 103; and the call that was made to 103."""
    office = Moving(folder, policy=policy)
    key = plan_in(office.world.joints.open(carried(office)).payload).new
    office.answer(office.third, THIRD)
    office.answer(office.carrier, CARRIER)
    office.send(office.second, office.second.reply(200, "BYE"))
    office.news(office.third), office.news(office.carrier)
    return office, office.world.joints.open(key)


def test_the_next_worker_ends_the_other_one_of_two_calls(tmp_path):
    office, call = joined(tmp_path)
    assert call.end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    office.world.joints.own.look(call.key)
    office.turn()
    assert office.news(office.carrier) == ["BYE"]


def test_nothing_crosses_into_another_call_of_the_same_name(tmp_path):
    office, call = joined(tmp_path)
    assert call.change(lambda record: not setattr(record, "counter", 99))
    office.send(office.carrier, office.carrier.in_dialog("INFO"))
    assert office.news(office.third) == []


def test_a_ping_repeats_nothing_that_was_said_before_a_transfer(tmp_path):
    office, _ = joined(tmp_path, with_registrar(partial(transfers, policy=watched)))
    office.world.wait(300)
    Telling(office.world.joints).sweep()
    office.turn()
    assert office.news(office.carrier) == office.news(office.third) == ["OPTIONS"]


def test_what_crosses_takes_the_route_of_the_other_call(tmp_path):
    office = Moving(tmp_path)
    third, edge = office.third, b"<sip:192.0.2.3;lr>"
    answer = third.reply(200, "INVITE", SDP, body=THIRD)
    office.send(third, answer.replace(b"Record-Route: ", b"Record-Route: %b, " % edge, 1))
    office.turn()
    office.answer(office.carrier, CARRIER)
    office.send(office.carrier, office.carrier.in_dialog("INFO"))
    assert third.last("INFO").named(b"Route") == [edge]


def test_an_ack_of_who_has_left_does_not_cross(tmp_path):
    office, _ = joined(tmp_path)
    office.send(office.second, office.second.in_dialog("ACK"))
    assert office.news(office.third) == []


def test_the_worker_that_has_asked_takes_the_answer_that_another_one_brings(tmp_path):
    office = Moving(tmp_path)
    joints, brought = office.world.joints, []
    office.answer(office.third, THIRD)
    office.world.worker.hand_over = lambda listener, source, data: not brought.append(data)
    assert joints.bring(carried(office), office.carrier.reply(200, "INVITE", SDP, body=CARRIER))
    office.world.worker.hand_over = None
    joints.told(brought[0][1:])
    office.turn()
    assert office.news(office.carrier) == ["INVITE", "ACK"]


@pytest.mark.parametrize("step", [CALLING, JOINED, FAILED, b""])
def test_the_calls_of_a_transfer_are_wanted_until_it_is_over(tmp_path, step):
    """Or until the call has ended in which it was asked for."""
    office, Office.last = Moving(tmp_path), None
    joints, key = office.world.joints, carried(office)
    assert joints.transfer(key).note(step=step or CALLING, new=b"new", waits=b"music")
    assert step or joints.open(key).end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    wanted = [joints.is_wanted(each, key) for each in (key, b"new", b"music", b"other")]
    assert wanted == [step == CALLING] * 3 + [False]


class Returning(Moving):
    """What the server sends to its own address comes in again."""

    def hand_out(self, sent) -> None:
        super().hand_out(sent)
        for one in sent:
            if one.to == self.world.listeners[0]:
                self.hand_out(self.world.deliver(one.data, one.to))

    def repeat(self, phone, data: bytes) -> list[str]:
        """What a phone is asked because of an answer."""
        return [each.method for each in self.send(phone, data)]


def test_who_takes_a_call_that_has_died_with_its_worker_is_let_go(tmp_path):
    """After five seconds, in which the next worker might go on with it."""
    office = Returning(tmp_path)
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


def test_of_late_answers_in_a_joined_call_a_2xx_to_a_reinvite_gets_its_ack(tmp_path):
    """From the next worker, and nobody is let go for it."""
    office = Returning(tmp_path)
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
    assert office.world.dialog_table.gauges() == (0, 2)


def test_a_refer_that_is_repeated_after_a_death_revives_no_subscription(tmp_path):
    office = Moving(tmp_path)
    second, refer = office.second, office.second.sent_before("REFER")
    second.status = 0
    office.answer(office.third, status=486)
    last = second.last("NOTIFY").data
    office.world.start_worker()
    answer, *told = office.send(second, refer)
    assert (answer.status, [each.data for each in told]) == (202, [last])


def test_a_refer_that_is_repeated_after_a_death_is_no_second_transfer(tmp_path):
    office = Moving(tmp_path)
    assert office.world.worker.counters.get(TRANSFERS) == 1
    office.world.start_worker()
    counted = office.world.worker.counters.get(TRANSFERS)
    answer, *_ = office.send(office.second, office.second.sent_before("REFER"))
    assert (answer.status, office.world.worker.counters.get(TRANSFERS)) == (202, counted)


def test_the_next_worker_repeats_the_bye_to_who_has_transferred(tmp_path):
    office = Moving(tmp_path)
    office.answer(office.third, THIRD)
    office.answer(office.carrier, CARRIER)
    office.world.start_worker()
    office.world.joints.own.look(carried(office))
    office.turn()
    assert len({each.data for each in office.second.received if each.method == "BYE"}) == 1


@pytest.mark.parametrize("ends", [0, 1])
def test_nobody_is_joined_with_a_call_that_has_ended_as_the_worker_died(tmp_path, ends):
    """Who is in the other one is not left alone."""
    office = Moving(tmp_path)
    office.answer(office.third, THIRD)
    joints, key = office.world.joints, carried(office)
    assert joints.transfer(key).note(step=JOINING)
    ended = joints.open((key, plan_in(joints.open(key).payload).new)[ends])
    assert ended.end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    office.world.start_worker()
    office.world.joints.transfer(key).connect_both()
    office.turn()
    assert b" 487 " in office.second.last("NOTIFY").body
    assert ends or office.news(office.third)[-1] == "BYE"


@pytest.mark.parametrize("status", [200, 486])
def test_who_transfers_him_on_and_hangs_up_gets_no_bye(tmp_path, status):
    """If nobody comes, the call ends in which he waits."""
    office, call = joined(tmp_path)
    third = office.third
    office.send(third, third.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    office.send(third, third.in_dialog("BYE"))
    office.turn(1)
    office.answer(office.phones["101"], described(7000, host="192.0.2.1"), status)
    if status == 200:
        office.answer(office.carrier, CARRIER)
    assert "BYE" not in office.news(third)
    assert ("BYE" in office.news(office.carrier)) == (status != 200)
    (leg,) = office.world.joints.open(call.key).record().callees
    assert leg.ended_ms > leg.answered_ms


def test_who_wants_the_result_alone_hears_from_the_next_worker_that_it_goes_on(tmp_path):
    """The first NOTIFY may have died with the last one (RFC 6665 §4.2.1.2)."""
    office = Moving(tmp_path, policy=with_registrar(tells_the_result))
    first = office.second.last("NOTIFY")
    office.world.start_worker()
    _, told = office.send(office.second, office.second.sent_before("REFER"))
    assert told.data == first.data


def test_who_has_missed_his_ack_has_not_answered_the_next_transfer_in_vain(tmp_path):
    office, _ = joined(tmp_path)
    third, carrier = office.third, office.carrier
    office.send(carrier, carrier.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    office.turn()
    office.answer(office.phones["101"], described(7000))
    office.send(third, third.sent_before("200")), office.turn()
    assert office.news(third) == ["INVITE", "ACK"]


@pytest.mark.parametrize("kind", [Moving, Consulted])
def test_a_bye_that_nobody_answers_is_nothing_to_the_next_transfer(tmp_path, kind):
    """102 is dismissed and silent; then the carrier transfers, and has not hung up."""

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


def test_the_next_worker_lets_a_second_phone_go_only_if_it_takes_the_call(tmp_path):
    office, Office.last = Returning(tmp_path), None
    third = office.third
    office.send(third, third.reply(180, "INVITE", tag="late"))
    late = third.reply(200, "INVITE", SDP, tag="late", body=THIRD)
    office.answer(third, THIRD)
    office.answer(office.carrier, CARRIER)
    office.world.start_worker()
    for old, new in ((b" 200 ", b" 180 "), (b" 200 ", b" 300 "), (b" INVITE", b" INFO")):
        assert office.repeat(third, late.replace(old, new, 1)) == []
    assert office.repeat(third, late) == ["ACK", "BYE"]


def test_he_is_being_moved_from_the_first_reinvite_until_both_are_joined(tmp_path):
    office, call = joined(tmp_path)
    joints, third, Office.last = office.world.joints, office.third, None
    other = joints.partner(call).key
    office.send(third, third.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    for step in (CALLING, MOVING, AGREEING, JOINING, JOINED, FAILED):
        assert joints.transfer(call.key).note(step=step)
        assert joints.is_being_moved(other) == (step in (MOVING, AGREEING, JOINING))
