"""Stream framing yields the same messages as datagrams would, however the bytes are split."""

from __future__ import annotations

import time
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.errors import BadMessage
from proxy.limits.bounds import MAX_DATAGRAM_BYTES
from proxy.sip.message import parse
from proxy.sip.scanner import datagram_call_id_hash
from proxy.streams.framing import KEEPALIVE_PING, SipStreamFramer
from proxy.streams.header_scan import ensure_content_length, scan_headers, scan_transaction_key
from tests.support.torture.all_cases import CASES

HEAD = (
    b"OPTIONS sip:bob@example.com SIP/2.0\r\nVia: SIP/2.0/TCP 192.0.2.9:40001;branch=z9hG4bKa\r\n"
    b"From: <sip:a@example.com>;tag=1\r\nTo: <sip:bob@example.com>\r\nCall-ID: 7\r\n"
    b"CSeq: 1 OPTIONS\r\n"
)
MESSAGE = HEAD + b"Content-Length: 5\r\n\r\nhello"


def framed(*pieces: bytes) -> list[bytes]:
    framer = SipStreamFramer()
    messages = [message for piece in pieces for message in framer.feed(piece)]
    assert framer.error is None
    return messages


def as_streamed(data: bytes) -> bytes | None:
    """Return the message as sent on a stream, or None if its length is unreliable."""
    try:
        message = parse(data)
    except BadMessage:
        return None
    if message.content_length < 0:
        return None
    start = len(data) - len(data.lstrip(b"\r\n"))
    return data[start : data.index(b"\r\n\r\n", start) + 4 + message.content_length]


STREAMED = [(case.name, whole) for case in CASES if (whole := as_streamed(case.data)) is not None]


def test_corpus_has_enough_streamable_messages():
    assert len(STREAMED) > 20


@pytest.mark.parametrize("data", [data for _, data in STREAMED], ids=[name for name, _ in STREAMED])
def test_torture_messages_in_pieces(data):
    expected = [data, KEEPALIVE_PING, data]
    stream = data + KEEPALIVE_PING + data
    assert framed(stream) == expected
    assert framed(*(stream[i : i + 1] for i in range(len(stream)))) == expected
    for at in range(0, len(data) + 8, 7):
        assert framed(stream[:at], stream[at : at + 50], stream[at + 50 :]) == expected
    assert framed(data + data + data) == [data] * 3


@given(st.lists(st.integers(1, len(3 * MESSAGE)), max_size=6))
def test_framing_is_independent_of_split_points(cuts):
    stun = b"\0\1\1\4" + bytes(16 + 260)
    stream = stun + MESSAGE + KEEPALIVE_PING + MESSAGE + b"\r\n" + MESSAGE + b"\r\n" + stun + MESSAGE
    edges = [0, *sorted(cuts), len(stream)]
    pieces = [stream[a:b] for a, b in pairwise(edges)]
    assert framed(*pieces) == [stun, MESSAGE, KEEPALIVE_PING, MESSAGE, MESSAGE, stun, MESSAGE]


@pytest.mark.parametrize("whole", [b"\1\1\0\0" + bytes(16), MESSAGE], ids=["STUN", "SIP"])
def test_message_is_delivered_as_soon_as_it_is_complete(whole):
    for at in range(1, len(whole)):
        assert framed(whole[:at], whole[at:]) == [whole]
        assert framed(whole + whole[:at], whole[at:]) == [whole, whole]


def test_crlf_around_a_message_is_not_a_ping():
    framer = SipStreamFramer()
    assert framer.feed(b"\r\n") == []
    assert framer.extract_complete_message(MESSAGE, 0) is MESSAGE
    assert framer.feed(b"\r\n") == []
    assert framer.extract_complete_message(b"\r\n" + MESSAGE, 0) is None, "a double CRLF is a ping"
    assert framer.feed(b"\r\n" + KEEPALIVE_PING) == [KEEPALIVE_PING, KEEPALIVE_PING]


def test_message_inside_a_body_is_not_framed_separately():
    """This occurs in a NOTIFY about a transfer, or in a spoofing attempt."""
    framer, head = SipStreamFramer(), HEAD + b"Content-Length: %d\r\n\r\n" % len(MESSAGE)
    assert framer.feed(head) == []
    assert framer.extract_complete_message(MESSAGE, 0) is None
    assert framer.feed(MESSAGE) == [head + MESSAGE]


@pytest.mark.parametrize(
    ("lines", "status"),
    [
        (b"", 400),
        (b"Content-Length: -1\r\n", 400),
        (b"Content-Length: five\r\n", 400),
        (b"Content-Length:\r\n", 400),
        (b"Content-Length:\r\n12: x\r\n", 400),
        (b"Content-Length: 5 5\r\n", 400),
        (b"Content-Length: 5\r\nl: 6\r\n", 400),
        (b"Content-Length: 5\r\nl: 4\r\n", 400),
        (b"Content-Length: 5\r\nContent-Length:\r\n 50\r\n", 400),
        (b"Content-Length: 4294967296\r\n", 513),
        (b"Content-Length: 65536\r\n", 513),
    ],
)
def test_nothing_is_read_after_a_length_that_cannot_be_trusted(lines, status):
    framer = SipStreamFramer()
    assert framer.feed(MESSAGE + HEAD + lines + b"\r\nhello" + MESSAGE) == [MESSAGE]
    assert framer.error is not None
    assert (framer.error.status, "missing" in framer.error.reason) == (status, not lines)
    assert (framer.feed(MESSAGE), framer.extract_complete_message(MESSAGE, 0)) == ([], None)


@pytest.mark.parametrize(
    "line",
    [
        b"l:5",
        b"Content-Length:5",
        b"CONTENT-LENGTH  :  5  ",
        b"Content-Length:\r\n 5",
        b"Content-Length:\r\n\t5",
        b"l: " + b"0" * 30 + b"5",
        b"l: 5\r\nl: 5",
        b"X: 1\n\r\nl: 5",
        b"X: 1\r\n\rY: 2\r\nl: 5",
    ],
)
def test_content_length_variants_are_accepted(line):
    data = HEAD + line + b"\r\n\r\nhi\r\n "
    assert framed(data + data) == [data, data]


def test_message_size_limit_equals_the_datagram_limit():
    largest, larger = (
        HEAD + b"l: %d\r\n\r\n%b" % (size, bytes(size))
        for size in (MAX_DATAGRAM_BYTES - len(HEAD) - 12, MAX_DATAGRAM_BYTES - len(HEAD) - 11)
    )
    assert SipStreamFramer().extract_complete_message(largest, 0) is largest
    assert framed(largest + MESSAGE[:30], MESSAGE[30:]) == [largest, MESSAGE]
    framer = SipStreamFramer()
    assert (framer.extract_complete_message(larger, 0), framer.feed(larger), framer.error.status) == (None, [], 513)


def test_header_terminator_may_span_pieces():
    empty = HEAD + b"l: 0\r\n\r\n"
    for at in range(-4, 0):
        assert framed(empty[:at], empty[at:]) == [empty]
        assert framed(empty[:9], empty[9:at], empty[at:]) == [empty]


def test_non_sip_data_ends_the_stream():
    for start in (b"\x16\x03\x01\x02\x00\x01", b"\x02\x01\x00\x00", b"\n\n", b"\r", b"\x1f"):
        framer = SipStreamFramer()
        assert framer.feed(start + MESSAGE) == []
        assert framer.error.status == 400


def test_time_and_memory_are_linear():
    framer = SipStreamFramer()
    started_at = time.thread_time()
    for _ in range(MAX_DATAGRAM_BYTES):
        framer.feed(b"a")
    assert framer.buffered_bytes == MAX_DATAGRAM_BYTES
    framer.feed(b"aa")
    assert framer.error is not None
    assert framer.error.status == 513
    assert time.thread_time() - started_at < 5  # each byte copied again would take minutes


def branch_and_kind(data: bytes) -> tuple[bytes, int]:
    """Return branch and kind, asserting that `scan_headers` and `scan_transaction_key` agree."""
    head = scan_headers(data)
    result = data[head.branch_start : head.branch_end], head.ack_or_cancel_marker
    head = scan_transaction_key(data, True)
    assert (data[head.branch_start : head.branch_end], head.ack_or_cancel_marker) == result
    return result


@pytest.mark.parametrize("data", [data for _, data in STREAMED], ids=[name for name, _ in STREAMED])
def test_call_id_hash_matches_that_of_the_datagram(data):
    assert scan_headers(data).call_id_hash == datagram_call_id_hash(data)
    framer = SipStreamFramer()
    whole = bytes(bytearray(data))
    assert framer.extract_complete_message(whole, 0) is whole
    assert scan_headers(whole).call_id_hash == datagram_call_id_hash(data)
    branch = branch_and_kind(data)
    second = framer.extract_complete_message(data + data + data[:-9], len(data))
    assert second == data
    head = scan_headers(second)  # already scanned in the buffer
    assert (second[head.branch_start : head.branch_end], head.ack_or_cancel_marker, head.call_id_hash) == (
        *branch,
        datagram_call_id_hash(data),
    )
    assert framer.extract_complete_message(data + data[:-9], len(data)) is None
    framer.feed(MESSAGE[:-9])  # the scan of another message must not leak into this one
    assert scan_headers(second).call_id_hash == datagram_call_id_hash(data)
    message = parse(data)
    if message.branch:
        assert branch_and_kind(data)[0] == message.branch


@pytest.mark.parametrize(
    "lines",
    [
        b"Via: SIP/2.0/TCP h;branch=z9hG4bKa|Call-ID: c1@x|Call-ID: c2@x|Content-Length: 0",
        b"VIA : SIP/2.0/TCP h ; Branch = z9hG4bKa|Call: x|Call-ID : c1@x|i: c2|content-length : 0",
        b"v: SIP/2.0/TCP h;branch;branch=z9hG4bKa|Identity: x|i: c1@x|call-id: c2|l: 0",
        b"v: SIP/2.0/TCP h;branch=z9hG4bKa|CALL-ID: c1@x|CALL-ID: c2@x|l: 0",
        b"Contact: <x>|Vi: x;branch=c|v\t: SIP/2.0/TCP h;branch=z9hG4bKa, x;branch=b|I :c1@x|L :0",
        b"Via: SIP/2.0/TCP h|\t;branch=z9hG4bKa|Via: SIP/2.0/TCP g;branch=b|i: c1@x|i: c2@x|l: 0",
    ],
)
def test_header_names_may_be_compact_or_have_space_before_the_colon(lines):
    data = b"OPTIONS sip:x SIP/2.0\r\n" + lines.replace(b"|", b"\r\n") + b"\r\n\r\n"
    assert scan_headers(data).call_id_hash == datagram_call_id_hash(MESSAGE[:22] + b"\r\nCall-ID: c1@x\r\n\r\n") != 0
    assert branch_and_kind(data)[0] == b"z9hG4bKa"
    assert ensure_content_length(data) is data
    without = data.replace(lines[lines.rindex(b"|") + 1 :] + b"\r\n", b"") + b"hello world"
    assert ensure_content_length(without).endswith(b"\r\nContent-Length: 11\r\n\r\nhello world")
    assert branch_and_kind(data.replace(b"z9hG4bKa", b"").replace(b"ranch", b""))[0] == b""


@pytest.mark.parametrize("rest", [b"\r\nSIP/2.0 200 OK\r\nContent-Length: 0\r\n\r\n", b"X-Content-Length: 0\r\n\r\n"])
def test_content_length_is_added_despite_a_lookalike_at_the_end(rest):
    """Otherwise the next hop closes a shared connection, or reads the body as a message."""
    sent = ensure_content_length(parse(HEAD + rest).data)
    assert framed(sent) == [sent]
    assert parse(sent).body == (HEAD + rest).partition(b"\r\n\r\n")[2]


def test_no_scan_state_leaks_between_messages():
    framer, bare = SipStreamFramer(), b"OPTIONS sip:x SIP/2.0\r\nl: 0\r\n\r\n"
    first = framer.extract_complete_message(MESSAGE, 0)
    scan_transaction_key(bare, True)
    assert scan_headers(first).call_id_hash == datagram_call_id_hash(MESSAGE)
    head = scan_headers(second := framer.extract_complete_message(MESSAGE + bare, len(MESSAGE)))
    assert (second, head.call_id_hash, head.branch_start, head.branch_end) == (bare, 0, 0, 0)


def test_other_last_header_is_not_mistaken_for_content_length():
    sent = ensure_content_length(HEAD + b"Content-Type: a/b\r\n\r\n")
    assert sent.endswith(b"a/b\r\nContent-Length: 0\r\n\r\n")


def test_request_is_paired_with_its_responses():
    request = MESSAGE
    answer = b"SIP/2.0 200 OK\r\nv: SIP/2.0/TCP 192.0.2.9:40001;received=192.0.2.9; branch = z9hG4bKa"
    answer += b"\r\nCSeq: 1 OPTIONS\r\n\r\n"
    assert branch_and_kind(request) == branch_and_kind(answer) == (b"z9hG4bKa", 1)


@pytest.mark.parametrize("name", [b"CSeq: 1 ", b"cseq :1\t", b"CSEQ:\r\n 1\r\n "])
@pytest.mark.parametrize("method", [b"INVITE", b"INFO", b"BYE"])
def test_only_the_cseq_header_marks_a_response_to_an_invite(name, method):
    data = b"SIP/2.0 200 OK\r\nAllow: INVITE\r\n%s%s\r\nl: 17\r\n\r\n\nCSeq: 1 INVITE\r\n" % (name, method)
    assert scan_headers(data).has_invite_cseq == (method == b"INVITE")
    assert scan_transaction_key(data, True).has_invite_cseq == (method == b"INVITE")
    assert not scan_headers(MESSAGE).has_invite_cseq


def test_invite_cancel_and_ack_are_paired_separately():
    invite = MESSAGE.replace(b"OPTIONS", b"INVITE")
    cancel = MESSAGE.replace(b"OPTIONS", b"CANCEL")
    ack = MESSAGE.replace(b"OPTIONS", b"ACK")
    assert len({branch_and_kind(invite), branch_and_kind(cancel), branch_and_kind(ack)}) == 3
    for other in (b"APPEND", b"CHECK"):
        assert branch_and_kind(MESSAGE.replace(b"OPTIONS", other)) == branch_and_kind(invite)
    answer = b"SIP/2.0 200 OK" + cancel[cancel.index(b"\r\n") :]
    for name in (b"CSeq: ", b"cseq :", b"CSEQ:\r\n "):
        assert branch_and_kind(cancel) == branch_and_kind(answer.replace(b"CSeq: ", name))
    for before, message in ((invite, answer), (answer, ack)):
        kind = scan_headers(
            SipStreamFramer().extract_complete_message(before + message, len(before))
        ).ack_or_cancel_marker
        assert kind == branch_and_kind(message)[1], "regardless of the preceding bytes"
    first = answer.replace(b"CSeq: 1 CANCEL\r\n", b"").replace(b"Via", b"CSeq: 1 CANCEL\r\nVia")
    assert branch_and_kind(first) == branch_and_kind(cancel), "header order does not matter"
    # the second Via's branch is not used
    for without in (b"", b", SIP/2.0/TCP 192.0.2.8;branch=z9hG4bKb"):
        data = HEAD + b"\r\n" + MESSAGE  # nor is that of a message in the body
        assert branch_and_kind(data.replace(b";branch=z9hG4bKa", without, 1))[0] == b""
