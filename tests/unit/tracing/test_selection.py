"""A trace for one phone captures all messages of its calls and no others."""

from __future__ import annotations

from dataclasses import replace

import pytest

from proxy.limits.bounds import MAX_TRACED_CALLS
from proxy.sip.address import parse_address
from proxy.tracing.selection import TraceSelector
from proxy.tracing.traces import Trace, decode_traces, encode_traces
from tests.support.sip.wire import wire

PHONE = parse_address(b"192.0.2.1", 5060).sockaddr
CARRIER = parse_address(b"192.0.2.12", 5060).sockaddr


def message(
    line: str = "INVITE sip:4930222@example.com SIP/2.0",
    caller: str = "sip:+4930111@example.com",
    callee: str = "sip:4930222@example.com",
    call: str = "1",
) -> bytes:
    method = "INVITE" if line.startswith("SIP") else line.partition(" ")[0]
    return wire(f"""
{line}
Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK1
From: <{caller}>;tag=a
To: <{callee}>
Call-ID: {call}
CSeq: 1 {method}
Max-Forwards: 70
Content-Length: 0
""")


def selection(**filters: str) -> TraceSelector:
    return TraceSelector([Trace(3, "one", "udp:127.0.0.1:9060", 1, **filters)])


CREDENTIALS = (
    'Proxy-Authorization: Digest username="4930111", realm="example.com", nonce="n", uri="u", '
    'response="00000000000000000000000000000000"'
)


@pytest.mark.parametrize(
    "line",
    [
        "P-Preferred-Identity: <sip:+4930111@example.com>",
        CREDENTIALS,
        f"Proxy-Authorization: Basic abc\r\n{CREDENTIALS}",
        f"Proxy-Authorization: Digest malformed\r\n{CREDENTIALS}",
    ],
)
def test_anonymous_caller_is_traced_by_identity_headers(line):
    anonymous = message(caller="sip:anonymous@anonymous.invalid")
    assert selection(caller="4930111").bitmask_of_matching_traces(anonymous, PHONE) == 0
    identified = anonymous.replace(b"Max-Forwards", line.encode() + b"\r\nMax-Forwards")
    assert selection(caller="4930111").bitmask_of_matching_traces(identified, PHONE) == 8
    assert selection(caller="4930111@other.example").bitmask_of_matching_traces(identified, PHONE) == 0


@pytest.mark.parametrize(
    ("filters", "is_traced"),
    [
        ({}, True),
        ({"caller": "4930111"}, True),
        ({"caller": "+4930111"}, True),
        ({"caller": "+4930111@EXAMPLE.com"}, True),
        ({"caller": "4930111@other.example"}, False),
        ({"caller": "4930"}, False),
        ({"caller": "4930222"}, False),
        ({"callee": "4930222"}, True),
        ({"callee": "4930111"}, False),
        ({"ip": "192.0.2.1"}, True),
        ({"ip": "192.0.2.11"}, False),
        ({"ip": "192.0.2.1", "caller": "4930111", "callee": "4930222"}, True),
        ({"ip": "192.0.2.1", "caller": "4930111", "callee": "4930333"}, False),
    ],
)
def test_message_is_traced_if_all_filters_match(filters, is_traced):
    assert selection(**filters).bitmask_of_matching_traces(message(), PHONE) == (8 if is_traced else 0)


def test_ip_filter_ignores_address_notation():
    phone = parse_address(b"2001:db8::7", 5060).sockaddr
    assert selection(ip="2001:DB8:0::7").bitmask_of_matching_traces(message(), phone) == 8


def test_callee_filter_matches_the_request_uri_too():
    dialled = message("INVITE sip:4930333@example.com SIP/2.0")
    for number in ("4930333", "4930222"):
        assert selection(callee=number).bitmask_of_matching_traces(dialled, PHONE) == 8


def test_later_messages_of_a_traced_call_are_traced():
    """The callee's BYE has From and To swapped and uses other addresses."""
    traced = selection(caller="4930111", ip="192.0.2.1")
    bye = message("BYE sip:a@192.0.2.1 SIP/2.0", "sip:4930222@example.com", "sip:4930111@x.example")
    assert traced.bitmask_of_matching_traces(bye, CARRIER) == 0
    assert traced.bitmask_of_matching_traces(message(), PHONE) == 8
    assert traced.bitmask_of_matching_traces(message(), CARRIER) == 8
    assert traced.bitmask_of_matching_traces(bye, CARRIER) == 8
    assert traced.bitmask_of_matching_traces(message(call="2", caller="sip:4930999@example.com"), PHONE) == 0


def test_keepalives_sharing_a_call_id_are_matched_individually():
    traced = selection(ip="192.0.2.1")
    ping = message("OPTIONS sip:a@192.0.2.1 SIP/2.0", call="nat-1")
    assert traced.bitmask_of_matching_traces(ping, PHONE) == 8
    assert traced.bitmask_of_matching_traces(ping, CARRIER) == 0


def test_unparsable_message_matches_no_filter():
    assert selection(ip="192.0.2.1").bitmask_of_matching_traces(b"INVITE what is this", PHONE) == 0
    assert selection().bitmask_of_matching_traces(b"INVITE what is this", PHONE) == 8
    unparsable = message(caller="sip:4930111@[::1", call="odd")
    assert selection(caller="4930111").bitmask_of_matching_traces(unparsable, PHONE) == 0


def test_traced_calls_are_limited_and_survive_a_trace_change():
    traced = selection(ip="192.0.2.1")
    traced.bitmask_of_matching_traces(message(call="oldest"), PHONE)
    traced.trace_mask_by_call_id_hash.update(dict.fromkeys(range(MAX_TRACED_CALLS - 2), 8))
    for call in ("last", "one-more"):
        traced.bitmask_of_matching_traces(message(call=call), PHONE)
    assert len(traced.trace_mask_by_call_id_hash) == MAX_TRACED_CALLS
    masks = [traced.bitmask_of_matching_traces(message(call=call), CARRIER) for call in ("oldest", "last", "one-more")]
    assert masks == [0, 8, 8]
    trace_selector, ended = (selection(ip="192.0.2.1"), TraceSelector([Trace(4, "two", "", 1, ip="192.0.2.1")]))
    for after in (trace_selector, ended):
        after.inherit_traced_calls(traced)
    assert trace_selector.trace_mask_by_call_id_hash == traced.trace_mask_by_call_id_hash
    assert ended.trace_mask_by_call_id_hash == {}


def test_trace_list_of_a_later_version_can_be_read():
    traces = [Trace(0, "hep", "udp:127.0.0.1:9060"), Trace(1, "x", "tcp:127.0.0.1:1", 9, ip="::1")]
    assert decode_traces(encode_traces(traces)) == traces
    assert decode_traces(b'[{"number":1,"name":"x","collector":"c","colour":"red"}]') == [Trace(1, "x", "c")]
    assert decode_traces(b"") == []


def test_one_call_can_match_several_traces():
    every, one, ended = Trace(0, "a", ""), Trace(1, "b", "", ip="192.0.2.1"), Trace(2, "c", "")
    traced = TraceSelector([every, one, replace(ended, ip="192.0.2.1")])
    assert traced.bitmask_of_matching_traces(message(), PHONE) == 1 | 2 | 4
    after = TraceSelector([every, one])
    after.inherit_traced_calls(traced)
    assert after.bitmask_of_matching_traces(message(), CARRIER) == 1 | 2
    later = TraceSelector([one, Trace(3, "d", "", ip="192.0.2.12"), Trace(4, "e", "", callee="4930222")])
    assert [later.bitmask_of_matching_traces(message(), side) for side in (PHONE, CARRIER)] == [2 | 16, 2 | 8 | 16]
    last = TraceSelector([every, one, Trace(3, "d", "", ip="192.0.2.12"), Trace(5, "f", "", ip="::1")])
    last.inherit_traced_calls(later)
    assert last.bitmask_of_matching_traces(message(), parse_address(b"192.0.2.99", 5060).sockaddr) == 1 | 2 | 8
    assert last.bitmask_of_matching_traces(b"INVITE what is this", PHONE) == 1
