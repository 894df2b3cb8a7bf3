from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.constants import TCP, TLS, UDP, WSS
from proxy.errors import BadMessage
from proxy.sip import header_ids as h
from proxy.sip.address import Address, address_with_transport
from proxy.sip.bytes_builder import BytesBuilder
from proxy.sip.headers import parse_via
from proxy.sip.message import parse
from proxy.sip.patching import (
    build_ack,
    build_cancel,
    build_forwarded_request,
    build_forwarded_response,
    build_response,
    response_address,
    response_address_for_closed_flow,
    top_via_with_received,
)
from tests.support.sip.samples import INVITE, REGISTER, RESPONSE, SDP

SOURCE = Address.parse(b"198.51.100.7", 40000)
OUR_VIA = b"Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bKours\r\n"


def test_response_with_record_route_timestamp_and_body():
    request = parse(INVITE)
    assert parse(build_response(request, 183, b"x", record_route=True)).values(h.RECORD_ROUTE) == [
        b"<sip:p0.example.com;lr>"
    ]
    assert parse(build_response(request, 100, b"Trying")).header(h.TIMESTAMP) == b"54"
    message = parse(build_response(request, 200, b"OK", headers=b"Content-Type: a/b\r\n", body=SDP))
    assert message.body == SDP
    assert message.content_length == len(SDP)


def test_response_uses_the_fixed_via_and_keeps_an_existing_to_tag():
    to = b"To: <sip:bob@example.com>"
    request = parse(INVITE.replace(to, to + b";tag=t"))
    fixed = top_via_with_received(request, SOURCE)
    message = parse(build_response(request, 200, b"OK", b"mine", via_params=fixed))
    assert message.to_tag == b"t"
    assert message.values(h.VIA)[0] == fixed
    assert message.values(h.VIA)[1:] == request.values(h.VIA)[1:]


@pytest.mark.parametrize("to", [b"<sip:b@c>", b"sip:b@c ;x = 1", b'"B" <sip:b@c>;x'])
def test_to_tag_is_appended_last(to):
    request = parse(INVITE.replace(b"<sip:bob@example.com>", to))
    assert parse(build_response(request, 486, b"Busy", b"mine")).header(h.TO) == to + b";tag=mine"


@pytest.mark.parametrize(
    ("params", "source", "fixed"),
    [
        (b"", b"192.0.2.10", b""),
        (b"", b"198.51.100.7", b";rport=40000;received=198.51.100.7"),
        (b";rport", b"192.0.2.10", b";rport=40000;received=192.0.2.10"),
        (b";rport;x=y", b"1.2.3.4", b";rport=40000;received=1.2.3.4;x=y"),
        (b";received=6.6.6.6", b"192.0.2.10", b""),
        (b";received=6.6.6.6;a=b", b"1.2.3.4", b";a=b;rport=40000;received=1.2.3.4"),
        (b";rport=1;received=6.6.6.6", b"1.2.3.4", b";rport=40000;received=1.2.3.4"),
        (b";rport=1", b"192.0.2.10", b";rport=40000;received=192.0.2.10"),
        (b";received=6.6.6.6;rport", b"1.2.3.4", b";rport=40000;received=1.2.3.4"),
        (b";;received=6.6.6.6;alias;a=b", b"192.0.2.10", b";alias;a=b"),
        (b";rport", b"2001:db8::1", b";rport=40000;received=2001:db8::1"),
        (b";rport=", b"1.2.3.4", b";rport=40000;received=1.2.3.4"),
        (b";x; RPORT ;y", b"1.2.3.4", b";x; RPORT=40000;received=1.2.3.4 ;y"),
    ],
)
def test_top_via_gets_received_and_rport(params, source, fixed):
    value = b"SIP/2.0/UDP 192.0.2.10:5060;branch=z9hG4bK-first"
    request = parse(INVITE.replace(value, value + params))
    datagram = Address.parse(source, 40000)
    for sender in (datagram, address_with_transport(datagram, TCP, 7)):
        via = top_via_with_received(request, sender)
        assert via == value + fixed
        assert parse(build_response(request, 200, b"OK", source=sender)).values(h.VIA)[0] == via
    assert parse_via(via).branch == b"z9hG4bK-first"


def test_rport_is_filled_in_place():
    request = parse(INVITE.replace(b"5060;branch", b"5060;rport;branch", 1))
    assert b":5060;rport=40000;received=198.51.100.7;branch=" in top_via_with_received(request, SOURCE)


def test_top_via_of_an_ipv6_phone():
    value = b"SIP/2.0/UDP 192.0.2.10:5060"
    request = parse(INVITE.replace(value, b"SIP/2.0/UDP [2001:DB8:0::1]:5060"))
    assert b"received" not in top_via_with_received(request, Address.parse(b"2001:db8::1", 5060))
    assert b";received=2001:db8::2" in top_via_with_received(request, Address.parse(b"2001:db8::2", 5060))


@pytest.mark.parametrize(
    ("via", "where"),
    [
        (b"SIP/2.0/UDP 192.0.2.1", b"192.0.2.1:5060"),
        (b"SIP/2.0/UDP 192.0.2.1:5070", b"192.0.2.1:5070"),
        (b"SIP/2.0/UDP 192.0.2.1:5070;rport", b"192.0.2.1:5070"),
        (b"SIP/2.0/UDP h:5070;received=192.0.2.1", b"192.0.2.1:5070"),
        (b"SIP/2.0/UDP h;received=192.0.2.1;rport=4", b"192.0.2.1:4"),
        (b"SIP/2.0/UDP [2001:db8::1]:9", b"[2001:db8::1]:9"),
        (b"SIP/2.0/UDP h;received=[2001:db8::1]", b"[2001:db8::1]:5060"),
        (b"SIP/2.0/UDP 192.0.2.1;maddr=6.6.6.6", b"192.0.2.1:5060"),
        (b"SIP/2.0/UDP phone.example.com", None),
        (b"SIP/2.0/UDP 255.255.255.255", None),
        (b"SIP/2.0/UDP 224.0.1.75", None),
        (b"SIP/2.0/UDP [ff02::1]", None),
        (b"SIP/2.0/UDP 0.0.0.0", None),
    ],
)
def test_response_address(via, where):
    address = response_address(parse_via(via))
    assert (address.hostport if address else None) == where


def test_forwarded_request_changes_only_what_it_must():
    request = parse(b"\r\n" + REGISTER)
    top = top_via_with_received(request, SOURCE)
    sent = build_forwarded_request(request, b"sip:next", OUR_VIA, top, 69)
    expected = (
        REGISTER.replace(b"REGISTER sip:example.com SIP/2.0\r\n", b"REGISTER sip:next SIP/2.0\r\n" + OUR_VIA)
        .replace(b";rport\r\n", b";rport=40000;received=198.51.100.7\r\n")
        .replace(b"Max-Forwards: 70", b"Max-Forwards: 69")
    )
    assert sent == expected


@pytest.mark.parametrize(
    ("line", "max_forwards", "left"),
    [(b"Max-Forwards: 70\r\n", -1, 70), (b"Max-Forwards: 70\r\n", 0, 0), (b"", 70, 70)],
)
def test_forwarded_request_sets_max_forwards(line, max_forwards, left):
    request = parse(REGISTER.replace(b"Max-Forwards: 70\r\n", line))
    sent = build_forwarded_request(
        request, b"sip:x", OUR_VIA, b"SIP/2.0/UDP h", max_forwards, added_headers=b"A: b\r\n"
    )
    assert parse(sent).max_forwards == left
    assert sent.startswith(b"REGISTER sip:x SIP/2.0\r\n" + OUR_VIA + b"Via: SIP/2.0/UDP h\r\nA: b\r\n")


@pytest.mark.parametrize(
    ("count", "left"), [(0, [b"p1", b"p2", b"p3"]), (1, [b"p2", b"p3"]), (2, [b"p3"]), (3, []), (9, [])]
)
def test_forwarded_request_drops_routes(count, left):
    request = parse(INVITE)
    sent = parse(build_forwarded_request(request, b"sip:x", OUR_VIA, b"SIP/2.0/UDP h", 69, count))
    assert sent.values(h.ROUTE) == [b"<sip:" + name + b".example.com;lr>" for name in left]
    assert sent.body == SDP


def test_forwarded_request_edits():
    request = parse(INVITE)
    contact, subject = request.first_header_index(h.CONTACT), request.first_header_index(h.SUBJECT)
    edits: tuple[tuple[int, bytes | None], ...] = ((subject, None), (contact, b"<sip:b2b>"))
    sent = parse(build_forwarded_request(request, b"sip:x", OUR_VIA, b"SIP/2.0/UDP h", 69, 0, b"", edits))
    assert sent.header(h.CONTACT) == b"<sip:b2b>"
    assert not sent.has(h.SUBJECT)
    assert sent.named(b"X-Unknown") == [b"Kept, as it is"]


def test_a_line_before_the_first_via_may_be_edited():
    request = parse(INVITE.replace(b"Via:", b"X-A: old\r\nVia:", 1))
    edits = ((0, b"new"),)
    sent = parse(build_forwarded_request(request, b"sip:x", OUR_VIA, b"SIP/2.0/UDP h", 69, 0, b"", edits))
    assert (sent.named(b"X-A"), sent.values(h.VIA)[1]) == ([b"new"], b"SIP/2.0/UDP h")


def test_removed_header_takes_its_trailing_whitespace_along():
    message = parse(RESPONSE.replace(b"Via:", b"X-A: old \t \r\nVia:", 1))
    assert build_forwarded_response(message, ((0, None),)) == build_forwarded_response(parse(RESPONSE))


def test_conflicting_or_out_of_range_edits_raise():
    request = parse(INVITE)
    with pytest.raises(ValueError, match="two edits"):
        build_forwarded_request(request, b"sip:x", OUR_VIA, b"v", 69, 0, b"", ((0, None),))
    for index in (-1, request.header_count):
        with pytest.raises(IndexError):
            build_forwarded_request(request, b"sip:x", OUR_VIA, b"v", 69, 0, b"", ((index, None),))


def test_bytes_after_the_body_are_not_passed_on():
    request = parse(INVITE + b"INVITE sip:evil SIP/2.0\r\n")
    assert build_forwarded_request(request, b"sip:x", OUR_VIA, b"SIP/2.0/UDP h", 69).endswith(SDP)


@pytest.mark.parametrize("too_many", [b"", b";", b" ; ;"])
@pytest.mark.parametrize("between", [b"\r\nVia: ", b",", b" , "])
def test_forwarded_response_loses_its_first_via(too_many, between):
    received = b"\r\n" + RESPONSE.replace(b"ours\r\nVia: ", b"ours" + too_many + between)
    assert build_forwarded_response(parse(received)) == RESPONSE.replace(OUR_VIA, b"")


def test_forwarded_response_edits():
    message = parse(RESPONSE)
    contact = message.first_header_index(h.CONTACT)
    forwarded = parse(build_forwarded_response(message, ((contact, b"<sip:x>"),), b"X-A: b\r\n"))
    assert forwarded.header(h.CONTACT) == b"<sip:x>"
    assert forwarded.named(b"x-a") == [b"b"]
    assert parse(build_forwarded_response(message, ((contact, b""),))).header(h.CONTACT) == b""


def test_response_with_only_our_via_cannot_be_forwarded():
    with pytest.raises(BadMessage):
        build_forwarded_response(parse(build_response(parse(REGISTER), 200, b"OK")))


def test_ack_and_cancel():
    sent = parse(INVITE)
    refused = parse(build_response(sent, 486, b"Busy", b"theirs"))
    ack, cancel = parse(build_ack(sent, refused)), parse(build_cancel(sent, 69))
    for message, method in ((ack, "ACK"), (cancel, "CANCEL")):
        assert (message.method, message.cseq_method, message.cseq) == (method, method, 1)
        assert message.request_uri == sent.request_uri
        assert message.values(h.VIA) == sent.values(h.VIA)[:1]
        assert message.values(h.ROUTE) == sent.values(h.ROUTE)
        assert (message.call_id, message.from_tag) == (sent.call_id, sent.from_tag)
        assert message.content_length == 0
    assert (ack.to_tag, cancel.to_tag) == (b"theirs", b"")
    assert (ack.max_forwards, cancel.max_forwards) == (70, 69)
    assert parse(build_ack(sent, refused, 5)).max_forwards == 5


# -- The Draft buffer concatenates its pieces -----------------------------------------------------


PIECES = st.lists(st.one_of(st.binary(max_size=6000), st.integers(0, 2**63)), max_size=12)


def written(draft: BytesBuilder, pieces: list[bytes | int]) -> bytes:
    draft.reset()
    for piece in pieces:
        if isinstance(piece, bytes):
            draft.add(piece)
        else:
            draft.add_number(piece)
    return draft.to_bytes()


@given(PIECES, PIECES)
def test_draft_concatenates_pieces_in_order(first, more_pieces):
    draft = BytesBuilder()
    for pieces in (first, more_pieces):  # the second run reuses the buffer
        expected = b"".join(piece if isinstance(piece, bytes) else b"%d" % piece for piece in pieces)
        assert written(draft, pieces) == expected


def test_numbers_at_every_length():
    draft = BytesBuilder()
    for power in range(19):
        for number in (10**power - 1, 10**power, 10**power + 1):
            assert written(draft, [number]) == b"%d" % number


def test_number_is_appended_to_a_full_buffer():
    for size in range(4070, 4100):
        assert written(BytesBuilder(), [bytes(size), 1234567890]) == bytes(size) + b"1234567890"


@given(st.binary(max_size=40), st.integers(0, 40), st.integers(0, 40))
def test_draft_appends_a_slice(data, start, end):
    start, end = min(start, len(data)), min(end, len(data))
    draft = BytesBuilder()
    draft.reset()
    draft.add_slice(data, start, end)
    assert draft.to_bytes() == data[start:end]


def test_taken_bytes_are_not_affected_by_buffer_reuse():
    draft = BytesBuilder()
    first = written(draft, [b"first"])
    assert written(draft, [b"other"]) == b"other"
    assert first == b"first"


@pytest.mark.parametrize(
    ("transport", "sent_by", "expected", "name"),
    [
        (TCP, b"phone.example.com", b"192.0.2.7:5060", b""),
        (TLS, b"phone.example.com", b"192.0.2.7:5061", b"phone.example.com"),
        (TLS, b"phone.example.com:5071", b"192.0.2.7:5071", b"phone.example.com"),
        (WSS, b"x7.invalid", None, b""),
        (TCP, b"phone.example.com;ttl=none", None, b""),
        (UDP, b"phone.example.com", None, b""),
    ],
)
def test_response_falls_back_to_the_via_after_the_connection_closed(transport, sent_by, expected, name):
    closed = address_with_transport(Address.parse(b"192.0.2.7", 40_000), transport, 9)
    data = INVITE.replace(b"UDP 192.0.2.10:5060", b"TCP " + sent_by, 1)
    fallback = response_address_for_closed_flow(build_response(parse(data), 200, b"OK", b"t"), closed)
    if expected is None:
        assert fallback is None
    else:
        assert fallback is not None
        assert (fallback.hostport, fallback.transport, fallback.flow) == (expected, transport, 0)
        assert fallback.tls_server_name == name
