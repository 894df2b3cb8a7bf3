"""Tests for the fields of a call detail record (CDR)."""

from __future__ import annotations

import orjson
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from proxy.dialog.billing.call_detail import build_cdr, format_cdr
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.states import EndReason
from tests.support.calls.dialog_views import view_of

STARTED_MS = 1_700_000_000_000


def call(**more: object) -> DialogRecord:
    """Return the record of a call that forked to two phones and ended after 61.5 s."""
    record = DialogRecord(
        b"call\0from", node=17, dialog_id_epoch=26, dialog_id_serial_number=0x99, created_ms=STARTED_MS
    )
    record.ended_ms, record.end_reason = STARTED_MS + 61_500, EndReason.DOWNSTREAM_BYE
    record.from_uri, record.to_uri, record.source = b"sip:a@x", b"sip:b@x", b"192.0.2.1:5060"
    record.gateways_tried, record.outgoing_called_number, record.rejected_by = (b"one two", b"+49", b"policy")
    record.rejection_phrase, record.end_code, record.profiles = (b"No", 480, [(b"all", b"v"), (b"n", b"")])
    record.caller_account, record.forwarded_by, record.transferred_by = b"c@x", b"f@x", b"t@x"
    record.variables = {b"price": b"3", b"secret": b"4"}
    record.caller = LegRecord(b"from")
    record.callees = [LegRecord(b"late", destination=b"192.0.2.2:5060"), LegRecord(b"to", destination=b"d:1")]
    for name, value in more.items():
        setattr(record, name, value)
    return record


COMMON_FIELDS = {
    "did": "11.1a.99",
    "node": 17,
    "call_id": "call",
    "caller_tag": "from",
    "callee_tag": "to",
    "caller": "sip:a@x",
    "callee": "sip:b@x",
    "account": "c@x",
    "forwarded_by": "f@x",
    "billed_to": "f@x",
    "transferred_by": "t@x",
    "joined": "",
    "source": "192.0.2.1:5060",
    "destination": "d:1",
    "start": 1_700_000_000.0,
    "end": 1_700_000_061.5,
    "gateways": "one two",
    "number": "+49",
    "profiles": [["all", "v"], ["n", ""]],
    "variables": {"price": "3"},
}


def test_cdr_of_call_answered_by_two_forks():
    """The fork that answered first is recorded as the callee."""
    record = call(answered_ms=STARTED_MS + 1_500)
    late, first = record.callees
    late.answered_at_ms, late.ended_at_ms, first.answered_at_ms = (
        STARTED_MS + 2_000,
        STARTED_MS + 2_500,
        STARTED_MS + 1_500,
    )
    fork = {"callee_tag": "late", "destination": "192.0.2.2:5060"}
    assert build_cdr(record, [b"price", b"none"]) == COMMON_FIELDS | {
        "answer": 1_700_000_001.5,
        "setup_time": 1.5,
        "duration": 60.0,
        "code": 200,
        "reason": record.end_reason_text,
        "hung_up": "caller",
        "refused_by": "",
        "phrase": "",
        "forks": [fork | {"answer": 1_700_000_002.0, "end": 1_700_000_002.5}],
    }
    # as other nodes may write
    late.ended_at_ms, record.media_stats, record.caller_account = 0, b"{", b""
    detail = build_cdr(record, [])
    assert (detail["forks"][0]["end"], detail["account"]) == (None, ""), (
        "an unauthenticated From is not used as the account"
    )
    record.callees.append(LegRecord(b"third", answered_at_ms=STARTED_MS + 3_000))
    assert [fork["callee_tag"] for fork in build_cdr(record)["forks"]] == ["late", "third"]


@pytest.mark.parametrize(
    ("reason", "rejected_by", "hung_up"),
    [
        (EndReason.FAILED, b"policy", "proxy"),
        (EndReason.FAILED, b"", "callee"),
        (EndReason.FAILED, b"gateway one", "callee"),
        (EndReason.CANCELLED, b"", "caller"),
        (EndReason.UPSTREAM_BYE, b"", "callee"),
        (EndReason.MI_TERMINATION, b"", "proxy"),
    ],
)
def test_cdr_of_unanswered_call(reason, rejected_by, hung_up):
    """The fork that responded last is recorded as the callee."""
    record = call(end_reason=reason, rejected_by=rejected_by)
    assert build_cdr(record, [b"price"]) == COMMON_FIELDS | {
        "answer": None,
        "setup_time": 61.5,
        "duration": 0.0,
        "code": 480,
        "reason": record.end_reason_text,
        "hung_up": hung_up,
        "refused_by": rejected_by.decode(),
        "phrase": "No",
        "cause": "policy_rejection" if rejected_by == b"policy" else "no_answer",
    }


def test_cdr_durations_are_not_negative_under_clock_skew():
    detail = build_cdr(call(answered_ms=STARTED_MS - 1, ended_ms=STARTED_MS - 2))
    assert (detail["setup_time"], detail["duration"]) == (0, 0)


@given(st.binary(max_size=12), st.integers(0, 10**9))
@example(b'"\\\n\x7f\xff', 10)
def test_line_is_what_a_json_library_writes(text, talked_ms):
    record = call(answered_ms=STARTED_MS + 1, ended_ms=STARTED_MS + 1 + talked_ms, outgoing_called_number=text)
    record.variables, record.media_stats = {text: text}, b'{"mos":\n4.25}'
    line = format_cdr(view_of(record), (text, text))
    cdr, decoded = orjson.loads(line), text.decode("utf-8", "backslashreplace")
    assert line == orjson.dumps(cdr) + b"\n"
    assert (cdr["number"], cdr["variables"], cdr["media"]) == (decoded, {decoded: decoded}, {"mos": 4.25})
    assert cdr["duration"] == talked_ms / 1_000


@pytest.mark.parametrize(
    ("source", "payer"), [(b"192.0.2.1:5060", "192.0.2.1"), (b"[2001:db8::1]:5061;x=a:b", "2001:db8::1"), (b"", "")]
)
def test_call_without_an_account_is_billed_to_its_source(source, payer):
    assert build_cdr(call(source=source, caller_account=b"", forwarded_by=b""))["billed_to"] == payer
