"""The CDR and the history agree on a call's failed attempts, and on who ended it and why."""

import orjson
import pytest

from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.billing.ended_call import build_call_history_entry
from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.shm.history import CallAndRegistrationHistory
from proxy.sip.reason import find_q850_cause
from tests.support.features.gateway_calls import POLICY, call, callee_sends, challenge, requests, responses, trunk_kit
from workers.control.event_text import format_event_sentence

CONGESTION = {"Reason": "Q.850;cause=34"}


def outcome(kit):
    """Return the call's CDR, and the sentence for its stored history event."""
    record = decode_dialog_record(*kit.world.worker.dialog_tracker.store.table.scan(0, 100_000)[0][0])
    cdr, history = build_cdr(record), CallAndRegistrationHistory.create(None, 0)
    history.add(build_call_history_entry(record))
    (event,) = history.calls_to_gateway(b"north", 5)
    assert orjson.loads(event.failed_attempts or b"null") == cdr.get("failed_attempts")
    assert (event.reason.decode(), event.hangup_reason.decode()) == (cdr["reason"], cdr.get("hangup_reason", ""))
    return cdr, format_event_sentence(event, b"")


def connect(kit, invite):
    (answer,) = responses(kit.answer(invite, 200))
    kit.follow_up(answer, "ACK")
    return answer


def test_call_that_fails_over_and_is_dropped_by_the_carrier(tmp_path):
    kit = trunk_kit(tmp_path)
    (second,) = requests(kit.answer(call(kit), 503, "Full", headers=CONGESTION))
    connect(kit, second)
    (bye,) = callee_sends(kit, second, "BYE", 1, "Reason: Q.850;cause=38\n")
    kit.answer(bye, 200)
    cdr, sentence = outcome(kit)
    assert (cdr["hung_up"], cdr["q850_cause"], cdr["failed_attempts"][0]["cause"]) == ("callee", 38, "remote_error")
    assert sentence.endswith(
        "via south; the callee hung up (Reason: Q.850;cause=38, network out of order); "
        'tried north: 503 "Full" (Reason: Q.850;cause=34)'
    )


def test_neither_a_challenge_nor_the_reason_of_a_crossing_bye_is_reported(tmp_path):
    kit = trunk_kit(tmp_path)
    (invite,) = requests(kit.answer(call(kit), 407, headers=challenge()))
    byes = kit.follow_up(connect(kit, invite), "BYE") + callee_sends(kit, invite, "BYE", 1, "Reason: Q.850;cause=38\n")
    for bye in byes:
        kit.answer(bye, 200)
    assert outcome(kit)[1].endswith("via north; the caller hung up")


@pytest.mark.parametrize("afterwards", ["", "        request.reply(480)\n"])
def test_failed_call_lists_every_attempt(tmp_path, afterwards):
    kit = trunk_kit(tmp_path, POLICY + afterwards)
    call(kit)
    second = next(sent for _ in range(40) for sent in requests(kit.advance(1)) if sent.to.host == b"192.0.2.51")
    kit.answer(second, 503, "Full", headers=CONGESTION)
    attempts = [(each["gateway"], each.get("code"), each["cause"]) for each in outcome(kit)[0]["failed_attempts"]]
    assert attempts == [("north", None, "no_response"), ("south", 503, "remote_error")]


def test_single_rejection_keeps_its_q850_cause(tmp_path):
    kit = trunk_kit(tmp_path)
    kit.answer(call(kit), 404, headers={"Reason": "Q.850;cause=1"})
    cdr, _ = outcome(kit)
    assert (cdr["details"], cdr["q850_cause"], "failed_attempts" in cdr) == ("Reason: Q.850;cause=1", 1, False)


def test_reason_of_a_cancel_is_kept(tmp_path):
    kit = trunk_kit(tmp_path)
    text = (
        "{0} sip:+4930@example.com SIP/2.0\nVia: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK1\nCall-ID: c\nCSeq: 1 {0}\n"
        "From: <sip:alice@example.com>;tag=1\nTo: <sip:+4930@example.com>\n{1}\nContent-Length: 0\n"
    )
    (invite,) = requests(kit.receive(text.format("INVITE", "Contact: <sip:192.0.2.1>")))
    kit.answer(invite, 180)
    kit.receive(text.format("CANCEL", "Reason: Q.850;cause=19"))
    kit.answer(invite, 487)
    assert outcome(kit)[1].endswith("the caller cancelled; Reason: Q.850;cause=19, no answer")


@pytest.mark.parametrize(
    ("reasons", "cause"),
    [
        (b"SIP;cause=503, q.850 ; cause = 41", 41),
        (b'Q.850;text="a, b;cause=9";cause=16', 16),
        (b"Q.850, SIP;cause=200", 0),
    ],
)
def test_q850_cause_is_found_among_other_reasons(reasons, cause):
    assert find_q850_cause(reasons) == cause
