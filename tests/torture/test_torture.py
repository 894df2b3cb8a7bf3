"""The torture tests of RFC 4475 and RFC 5118, using equivalent original messages."""

from __future__ import annotations

import pytest

from proxy.errors import BadMessage
from proxy.sip.header_ids import VIA
from proxy.sip.headers import parse_via
from proxy.sip.message import parse
from proxy.sip.patching import build_forwarded_request, response_address
from tests.support.sip.wire import parse_fully
from tests.support.torture import rfc4475
from tests.support.torture.all_cases import CASES, RFC_4475
from tests.support.torture.case import Case

ACCEPTED = [case for case in CASES if case.parse_status == 0]
NORMALISED = ("wsinv", "trws", "escruri")  # normalised before forwarding, to remove ambiguity
REJECTED = [case for case in CASES if case.parse_status]


def case_id(case: Case) -> str:
    return case.name


def test_all_49_rfc_4475_cases_are_covered():
    assert len(RFC_4475) == 49
    assert len({case.name for case in CASES}) == len(CASES)


@pytest.mark.parametrize("case", ACCEPTED, ids=case_id)
def test_valid_message_is_parsed(case):
    message = parse_fully(case.data)
    assert case.check is None or case.check(message)


@pytest.mark.parametrize("case", REJECTED, ids=case_id)
def test_invalid_message_is_rejected_with_status(case):
    with pytest.raises(BadMessage) as caught:
        parse_fully(case.data)
    assert caught.value.status == case.parse_status


@pytest.mark.parametrize(
    "case", [c for c in ACCEPTED if c.data[:4] != b"SIP/" and c.name not in NORMALISED], ids=case_id
)
def test_forwarded_byte_for_byte(case):
    message = parse(case.data)
    via = b"Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bKours\r\n"
    top = case.data[message.via_span[0] : message.via_span[1]]
    sent = build_forwarded_request(message, message.request_uri, via, top, -1)
    line = case.data[message.start : message.first_line_end]
    assert sent == line + via + case.data[message.first_line_end : message.body_end]


def test_whitespace_before_colon_is_removed():
    message = parse_fully(rfc4475.WSINV)
    assert b"Content-Length: " in message.data
    assert b"\nVia: SIP  /   2.0\r\n /UDP" in message.data
    assert parse(message.data).data == message.data


@pytest.mark.parametrize("name", ["trws", "escruri"])
def test_request_line_is_normalised_when_forwarded(name):
    message = parse_fully(next(case.data for case in CASES if case.name == name))
    via = b"Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bKours\r\n"
    top = message.data[message.via_span[0] : message.via_span[1]]
    sent = build_forwarded_request(message, message.request_uri, via, top, -1)
    assert sent.startswith(message.method.encode() + b" sip:ben@example.com SIP/2.0\r\n" + via)


def test_response_is_not_sent_to_broadcast_address():
    case = next(case for case in CASES if case.name == "bcast")
    beneath = parse_via(parse(case.data).values(VIA)[1])
    assert response_address(beneath) is None
