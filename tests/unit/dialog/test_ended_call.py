"""Tests for the history event of an ended call."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from proxy.dialog.billing.account import extract_user_at_host
from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.billing.ended_call import build_call_history_entry, encode_call_event
from proxy.dialog.encoding.decoded import DialogRecord
from proxy.dialog.encoding.layout import FLAG_CALLER_ANONYMOUS
from proxy.dialog.states import EndReason
from proxy.shm.event_file import MIN_FILE_BYTES
from proxy.shm.history import (
    MAX_BYTES_PER_TEXT_FIELD,
    CallAndRegistrationHistory,
    EventCategory,
    EventKind,
    HistoryEvent,
)
from proxy.shm.history_codec import add_answered_call_to_history
from tests.support.calls.dialog_views import view_of

URIS = st.builds(
    b"".join,
    st.tuples(
        st.sampled_from([b"sip:", b"sips:", b"tel:", b"", b":"]),
        st.sampled_from([b"", b"+", b"4930111", b"Alice", b"x" * 119, b"x" * 130]),
        st.sampled_from([b"", b"@", b"@example.com", b"@[2001:db8::1]:5060", b"@" + b"h" * 130]),
        st.sampled_from([b"", b";", b";user=phone", b";x=a:b@c"]),
    ),
)
SOURCES = st.sampled_from([b"203.0.113.8:5060", b"[2001:db8::8]:5060", b"192.0.2.1:1"])
CALL_IDS = st.sampled_from([b"c1@x", b"+C1", b"c" * 119, b"c" * 200, b"@"])


@given(URIS, URIS, SOURCES, CALL_IDS, st.integers(0, 1 << 33))
@example(b"sip:a@x", b"sip:b@x", b"192.0.2.1:1", b"c", -1)  # ended by a node whose clock is behind
def test_answered_call_is_stored_once_and_found_by_each_key(caller, callee, source, call_id, talked_ms):
    record = DialogRecord(call_id + b"\0tag", created_ms=1_700_000_000_000, owner_node=7)
    record.answered_ms = record.created_ms + 5_000
    record.ended_ms = record.answered_ms + talked_ms
    record.from_uri, record.to_uri, record.source, record.state = caller, callee, source, 5
    record.gateways_tried = b"south"
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    body = encode_call_event(view_of(record), 7)
    parties = (extract_user_at_host(caller), extract_user_at_host(callee), source, call_id[:MAX_BYTES_PER_TEXT_FIELD])
    duration_ms = min(max(talked_ms, 0), 0xFFFF_FFFF)
    event = HistoryEvent(EventKind.CALL, record.created_ms, *parties, gateways=b"south", code=200)
    event = event._replace(duration_ms=duration_ms, node=7)
    assert HistoryEvent.decode(body) == event
    assert [add_answered_call_to_history(history.log, body), history.add(event)] == [True, False]
    later = event._replace(at_ms=event.at_ms + 1)  # another call with the same key
    assert history.add(later)
    assert list(history.newest_events_in_category(EventCategory.GATEWAY_CALLS)) == [later, event]
    for name in event.search_keys:
        assert history.search(name, 9) == [later, event]


def test_event_names_rejecting_party_unless_call_was_answered():
    record = DialogRecord(b"c\0t", created_ms=1_000, ended_ms=9_000, end_code=480)
    record.from_uri, record.to_uri, record.source = b"sip:a@x", b"sip:b@x", b"192.0.2.1:5060"
    record.rejected_by, record.rejection_phrase, record.caller_account = b"policy", b"No", b"c@x"
    record.gateways_tried, record.outgoing_called_number, record.transferred_by = (b"one two", b"+49", b"t@x")
    texts = b"a@x", b"b@x", b"192.0.2.1:5060", b"c", b"policy", b"No", b"one two", b"+49"
    event = HistoryEvent(EventKind.CALL, 1_000, *texts, 480, account=b"c@x", transferred_by=b"t@x")
    event = event._replace(caller_account=b"c@x", billed_to=b"c@x")  # an unverified transferor is no account
    assert build_call_history_entry(record) == event._replace(cause=b"policy_rejection")
    record.answered_ms = 4_000
    event = event._replace(rejected_by=b"", phrase=b"", code=200, duration_ms=5_000)
    assert build_call_history_entry(record) == event
    record.flags = FLAG_CALLER_ANONYMOUS
    assert build_call_history_entry(record) == event._replace(user=b"c@x", account=b"", is_withheld=True)


@pytest.mark.parametrize(
    ("uri", "address"),
    [
        (b"sip:alice@example.com;user=phone", b"alice@example.com"),
        (b"sip:alice@example.com:5060?subject=x", b"alice@example.com"),
        (b"sips:+4930@[2001:db8::1]:5061;x=y", b"+4930@[2001:db8::1]"),
        (b"tel:+4930111;phone-context=x", b"+4930111"),
        (b"sip:example.com", b"example.com"),
        (b"alice@example.com", b"alice@example.com"),
        (b"sip:a@192.0.2.9:9090", b"a@192.0.2.9"),
        (b"sip:" + b"x" * 300, b"x" * MAX_BYTES_PER_TEXT_FIELD),
    ],
)
def test_address_is_extracted_from_uri(uri, address):
    assert extract_user_at_host(uri) == address


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"end_reason": EndReason.UPSTREAM_BYE, "media_stats": b'{"caller":{"packets":10}}'}, b""),
        ({"end_reason": EndReason.SETUP_TIMEOUT}, b"no_ack"),
        ({"end_reason": EndReason.PING_TIMEOUT}, b"party_lost"),
        ({"media_stats": b'{"caller":{"packets":0},"callee":{"packets":0}}'}, b"no_audio"),
        ({"media_stats": b'{"caller":{"packets":0}}', "ended_ms": 2_500}, b""),
    ],
)
def test_answered_call_has_a_cause_only_after_a_fault(fields, cause):
    record = DialogRecord(b"c\0t", **{"created_ms": 1_000, "answered_ms": 2_000, "ended_ms": 9_000, **fields})
    assert build_call_history_entry(record).cause == cause


@pytest.mark.parametrize(
    ("reason", "answered_ms", "inferred"),
    [(EndReason.SETUP_TIMEOUT, 0, ["end"]), (EndReason.SETUP_TIMEOUT, 2_000, None), (EndReason.FAILED, 0, None)],
)
def test_end_is_inferred_if_the_final_response_was_missed(reason, answered_ms, inferred):
    times = {"created_ms": 1_000, "answered_ms": answered_ms, "ended_ms": 90_000}
    assert build_cdr(DialogRecord(b"c\0t", end_reason=reason, end_code=408, **times)).get("inferred") == inferred
