from __future__ import annotations

import pytest

from proxy.constants import TCP
from proxy.errors import BadMessage
from proxy.sip.address import Address, address_with_transport
from proxy.sip.message import parse
from proxy.sip.parse_error_response import build_parse_error_response, destination_of_parse_error_response
from tests.support.sip.samples import INVITE, REGISTER, RESPONSE

SOURCE = Address.parse(b"198.51.100.7", 40000)


def error_response_for(data: bytes) -> bytes | None:
    with pytest.raises(BadMessage) as caught:
        parse(data)
    return build_parse_error_response(data, caught.value, SOURCE)


def test_400_names_the_error_and_goes_to_the_source():
    response = error_response_for(b"\r\n" + REGISTER.replace(b"CSeq: 42 REGISTER", b"CSeq: 42 BYE"))
    assert response is not None
    message = parse(response)
    assert (message.status, message.call_id) == (400, b"7f3d9a2b1c4e5f60@192.0.2.10")
    assert message.reason.startswith(b"CSeq")
    assert (message.via.received, message.via.rport) == (b"198.51.100.7", 40000)
    assert message.sent_by() == parse(REGISTER).sent_by()
    assert message.branch == parse(REGISTER).branch


@pytest.mark.parametrize("name", [b"received", b"Received"])
def test_spoofed_received_is_replaced(name):
    data = REGISTER.replace(b"CSeq: 42", b"CSeq: x")
    data = data.replace(b";rport", b";%b=6.6.6.6;ttl=1" % name)
    response = error_response_for(data)
    assert response is not None
    assert b"6.6.6.6" not in response
    assert b";ttl=1;rport=40000;received=198.51.100.7\r\n" in response


def test_505_and_missing_headers():
    response = error_response_for(REGISTER.replace(b"SIP/2.0\r\n", b"SIP/7.0 \r\n", 1))
    assert response is not None
    assert response.startswith(b"SIP/2.0 505 Version Not Supported\r\nVia: ")
    response = error_response_for(REGISTER.replace(b"Call-ID", b"X-Id"))
    assert response is not None
    assert b"\r\nCall-ID" not in response
    for size, is_repeated in ((2_000, True), (3_000, False)):
        response = error_response_for(REGISTER.replace(b"CSeq: 42", b"CSeq: " + b"x" * size))
        assert response is not None
        assert (b"\r\nCSeq" in response) == is_repeated


@pytest.mark.parametrize(
    ("old", "new", "status"),
    [
        (b"Via: SIP/2.0/UDP 192.0.2.10:5060", b"Via: SIP/7.0/UDP 192.0.2.10:5060", b"400"),
        (b"Max-Forwards", b"Via: SIP/2.0/UDP 192.0.2.15;;,;,,\r\nMax-Forwards", b"400"),
    ],
)
def test_request_with_a_malformed_via_still_gets_a_response(old, new, status):
    assert old in REGISTER
    response = error_response_for(REGISTER.replace(old, new))
    assert response is not None
    assert response.startswith(b"SIP/2.0 " + status)
    assert new.partition(b",")[0].partition(b"\r")[0].rstrip(b";") in response


def test_no_response_to_bad_acks_responses_or_unusable_vias():
    assert error_response_for(INVITE.replace(b"INVITE", b"ACK").replace(b"CSeq: 1", b"CSeq: x")) is None
    assert error_response_for(RESPONSE.replace(b"CSeq: 1", b"CSeq: x")) is None
    assert error_response_for(REGISTER.replace(b"Via:", b"X:")) is None
    assert error_response_for(REGISTER.replace(b"SIP/2.0/UDP", b"SIP/2.0/\x16UD")) is None
    assert error_response_for(b"garbage") is None
    assert build_parse_error_response(REGISTER, BadMessage("x")) is not None


def test_all_vias_are_copied_in_order_and_unfolded():
    data = INVITE.replace(b"CSeq: 1", b"CSeq: x").replace(b"UDP 192.0.2.9", b"UDP\r\n 192.0.2.9")
    response = error_response_for(data)
    assert response is not None
    lines = response.split(b"\r\n")
    assert [line for line in lines if line.startswith(b"Via")][1] == (
        b"Via: SIP/2.0/UDP 192.0.2.9;branch=z9hG4bK-second , SIP/2.0/TCP h.example.net;branch=z9hG4bK-third"
    )


@pytest.mark.parametrize("via", [b"SIP/3.0/UDP 192.0.2.1", b"SIP/2.0/UDP 192.0.2.1;;=; ,b"])
def test_rejection_with_a_malformed_via_goes_to_the_source(via):
    response = build_parse_error_response(b"OPTIONS sip:a SIP/2.0\r\nVia: %b\r\n\r\n" % via, BadMessage("x"), SOURCE)
    assert response is not None
    assert destination_of_parse_error_response(response, SOURCE) is SOURCE
    assert b"\r\nVia: %b\r\n" % via in response


def test_rejection_goes_to_the_topmost_via():
    vias = b"Via: SIP/2.0/UDP 198.51.100.7:5070, SIP/2.0/UDP 6.6.6.6\r\nVia: SIP/2.0/UDP 6.6.6.7"
    response = build_parse_error_response(b"OPTIONS sip:a SIP/2.0\r\n%b\r\n\r\n" % vias, BadMessage("x"), SOURCE)
    assert destination_of_parse_error_response(response or b"", SOURCE).hostport == b"198.51.100.7:5070"
    assert destination_of_parse_error_response(b"SIP/2.0 400 x\r\nVia: SIP/2.0/UDP a.name\r\n\r\n", SOURCE) is SOURCE


@pytest.mark.parametrize("via", [b"SIP/2.0/TCP 192.0.2.1", b"SIP/2.0/tls 192.0.2.1;;=;"])
def test_rejection_uses_the_connection_of_the_request(via):
    source = address_with_transport(SOURCE, TCP, 7)
    response = build_parse_error_response(b"OPTIONS sip:a SIP/2.0\r\nVia: %b\r\n\r\n" % via, BadMessage("x"), source)
    assert response is not None
    assert destination_of_parse_error_response(response, source) is source


FROM_THERE = b";rport=40000;received=198.51.100.7"


@pytest.mark.parametrize(
    ("lines", "repeated"),
    [
        ([b"Via: SIP/2.0/UDP a, SIP/2.0/UDP b"], [b"Via: SIP/2.0/UDP a" + FROM_THERE + b", SIP/2.0/UDP b"]),
        ([b"Via: SIP/2.0/UDP 198.51.100.7"], [b"Via: SIP/2.0/UDP 198.51.100.7;received=198.51.100.7"]),
        (
            [b"Via: SIP/2.0/UDP a", b"From: 1", b"From: 2", b"To: \x01"],
            [b"Via: SIP/2.0/UDP a" + FROM_THERE, b"From: 1"],
        ),
        (
            [b"odd", b"v: SIP/2.0/UDP 198.51.100.7 ; rport ;; a ", b"t: 1 ", b"", b"f: 1", b"", b"x"],
            [b"Via: SIP/2.0/UDP 198.51.100.7;a" + FROM_THERE, b"To: 1"],
        ),
        ([b"Via: what is this"], None),
    ],
)
def test_headers_copied_from_an_unparsable_request(lines, repeated):
    data = b"\r\n".join([b"OPTIONS sip:a SIP/2.0", *lines, b"", b""])
    response = build_parse_error_response(data, BadMessage("x"), SOURCE)
    assert (response and response.split(b"\r\n")[1:-3]) == repeated
