"""Tests for hang-ups, glare and crashes that race with a transfer."""

import pytest

from proxy.sip.message import Message, parse
from tests.support.b2bua.attended_transfer import AttendedTransfer, AutoAnswerTransfer
from tests.support.b2bua.blind_transfer import CARRIER_SDP, RENEGOTIATING_POLICY, TARGET_SDP, build_sdp, media_of
from tests.support.b2bua.dialog_sweep import NotifyingSweep
from tests.support.b2bua.transferor_phone import SDP
from tests.support.calls.flow import Flow


@pytest.mark.parametrize("steps", range(4))
@pytest.mark.parametrize(("party", "live"), [("transferor", "2222"), ("carrier", "0000"), ("target", "1110")])
def test_hangup_at_any_step_leaves_no_orphaned_leg(tmp_path, party, live, steps):
    """The outcome is two bridged legs, no call, or the original call."""
    harness = AutoAnswerTransfer(tmp_path)
    harness.respond_to_pending(steps)
    leaving_party = getattr(harness, party)
    is_busy = leaving_party is harness.target and not steps
    harness.send(leaving_party, leaving_party.reply(486, "INVITE") if is_busy else leaving_party.in_dialog("BYE"))
    for _ in range(2):
        harness.respond_to_pending(9, leaving_party)
        harness.advance(40)
    assert harness.world.dialog_table.count_early_and_active() == (0, int(live[steps]))


def test_transferor_is_reconnected_if_target_hangs_up_after_answering(tmp_path):
    harness = AutoAnswerTransfer(tmp_path)
    harness.respond_to_pending(1)
    harness.send(harness.target, harness.target.in_dialog("BYE"))
    for _ in range(2):
        harness.respond_to_pending(9, harness.target)
        harness.advance(40)
    assert b"m=audio 5000 " in harness.carrier.last("INVITE").body


@pytest.mark.parametrize(("leaving", "remaining"), [("carrier", "target"), ("target", "carrier")])
def test_bridged_calls_end_at_the_same_time_although_the_second_bye_is_late(tmp_path, monkeypatch, leaving, remaining):
    """A worker or a node can fail after it has asked the other call to end."""
    harness = AutoAnswerTransfer(tmp_path)
    harness.respond_to_pending(9)
    harness.deliver(harness.world.wait(7))
    bridged_calls, phone = harness.world.bridged_calls, getattr(harness, leaving)
    keys = [key for key, _ in harness.world.dialog_table.scan(0, 1_000_000)[0]]
    with monkeypatch.context() as patch:
        patch.setattr(bridged_calls, "notify_owning_worker", lambda _: None)
        harness.send(phone, phone.in_dialog("BYE"))
    hung_up_ms = harness.world.worker.wall_ms
    harness.deliver(harness.world.wait(3))
    assert harness.world.dialog_table.count_early_and_active() == (0, 1)
    for key in keys:
        bridged_calls.notify_owning_worker(key)
    harness.deliver(harness.world.collect_sent_messages())
    assert getattr(harness, remaining).last("BYE")
    assert [bridged_calls.load_dialog(key).ended_ms for key in keys] == [hung_up_ms] * 2


class InboundAttendedTransfer(AttendedTransfer):
    """An attended transfer whose consultation call was placed by the transfer target."""

    def consult(self, **options: str) -> Message:
        third, line, contact = self.target, self.line, options.pop("contact")
        self.send(third, third.request("INVITE", line.contact, headers=SDP, body=TARGET_SDP, cseq="50"))
        self.send(line, line.reply(200, "INVITE", SDP, contact=contact, body=build_sdp(5002)))
        self.send(third, third.ack(third.final_response()))
        return third.final_response()


def test_target_that_placed_consultation_call_gets_ack_with_right_cseq(tmp_path):
    harness = InboundAttendedTransfer(tmp_path, policy=RENEGOTIATING_POLICY)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, CARRIER_SDP)
    message, ack = (harness.target.last(method) for method in ("INVITE", "ACK"))
    assert (ack.cseq, media_of(ack.body)) == (message.cseq, media_of(CARRIER_SDP))


def test_transferor_is_notified_of_target_timeout(tmp_path):
    harness = AttendedTransfer(tmp_path)
    harness.deliver(harness.world.wait(32))
    assert b" 408 " in harness.transferor.last("NOTIFY").body


def test_target_asked_for_offer_gets_ack_from_replacement_worker(tmp_path):
    """The first worker crashes before it learns that the transferee has rejected the offer."""
    harness = AttendedTransfer(tmp_path)
    harness.answer(harness.target, TARGET_SDP)
    harness.world.worker.hand_over_to_call_id_owner = lambda *notice: True
    harness.answer(harness.carrier, status=488)
    harness.world.start_worker()
    harness.advance(3)
    NotifyingSweep(harness.world.bridged_calls).process_due_dialogs()
    harness.advance()
    message, ack = (harness.target.last(method) for method in ("INVITE", "ACK"))
    assert (ack.cseq, b"a=inactive" in ack.body) == (message.cseq, True)


@pytest.mark.parametrize("is_on_other_worker", [False, True])
def test_bridged_response_after_crash_goes_via_worker_of_requester(tmp_path, is_on_other_worker):
    harness = AttendedTransfer(tmp_path)
    harness.respond_to_pending(9)
    third, carrier, handed_over = harness.target, harness.carrier, []
    harness.send(third, third.in_dialog("INFO", cseq="7"))
    harness.world.start_worker()
    harness.world.worker.hand_over_to_call_id_owner = lambda *notice: (
        handed_over.append(parse(notice[2])) or is_on_other_worker
    )
    harness.send(carrier, carrier.reply(200, "INFO"))
    messages = [message for message in third.received if message.cseq_method == "INFO"]
    names = [(message.call_id, message.cseq) for message in handed_over + messages]
    assert names == [(b"consultation", 7)] * (1 if is_on_other_worker else 2)


@pytest.mark.parametrize(("requester", "other"), [("alice", "carol"), ("carol", "alice")])
def test_bridged_request_uses_listener_known_to_its_receiver(tmp_path, requester, other):
    """The response is routed back after a crash, even if its CSeq equals that of an initial INVITE."""
    flow, with_sdp = Flow(tmp_path), f'headers="{SDP}" body=media'
    listeners = {"alice": "192.0.2.100:5060", "bob": "192.0.2.100:5070", "carol": "192.0.2.100:5080"}
    flow.run([f"world policy=transfers_for_bob dialogs=99 listeners={','.join(listeners.values())}"])
    for number, name in enumerate(listeners, 1):
        flow.run([f"registered {name} 192.0.2.{number}:5060 to={listeners[name]}"])
    flow.run(["invite alice bob cseq=4", "reply bob 200", "ack alice"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "wait 0"])
    flow.run([f"reply carol 200 {with_sdp}", "wait 0", f"reply alice 200 {with_sdp}", "wait 0"])
    phone = flow.phones[requester]
    for _ in range(3):
        assert flow.run([f"dialog {requester} INFO"])[-1].endswith(listeners[other])
        message = parse(phone.history[-1])
        flow.run(["crash", f"reply {other} 200 INFO"])
        response = phone.received[-1]
        assert (response.status, response.cseq, response.to_tag) == (200, message.cseq, message.to_tag)


def test_offerless_reinvite_is_retried_after_491(tmp_path):
    """RFC 3261 §14.1."""
    harness = AttendedTransfer(tmp_path)
    first = harness.target.last("INVITE")
    harness.answer(harness.target, status=491)
    harness.advance(3)
    assert harness.target.last("INVITE").cseq == first.cseq + 1
    harness.answer(harness.target, TARGET_SDP)
    assert media_of(harness.carrier.last("INVITE").body) == media_of(TARGET_SDP)


def test_transferee_that_responds_500_with_retry_after_is_transferred(tmp_path):
    harness = AutoAnswerTransfer(tmp_path)
    harness.answer(harness.target, TARGET_SDP)
    harness.send(harness.carrier, harness.carrier.reply(500, "INVITE", headers="Retry-After: 3"))
    harness.advance(4), harness.answer(harness.carrier, CARRIER_SDP)
    assert harness.transferor.last("NOTIFY").body.startswith(b"SIP/2.0 200 ")
