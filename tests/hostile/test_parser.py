"""The parser gives each malicious input the expected result and nothing crashes."""

from __future__ import annotations

import pytest

from proxy.errors import BadMessage
from proxy.sip import header_ids as h
from proxy.sip.address import Address
from proxy.sip.message import Message, parse
from proxy.sip.parse_error_response import build_parse_error_response
from proxy.sip.patching import build_forwarded_request, build_response, top_via_with_received
from proxy.sip.scanner import classify_datagram, datagram_call_id_hash, find_call_id_offsets
from proxy.sip.stun import stun_binding_response
from proxy.sip.uri import aor_key, parse_uri
from tests.support.sip.hostile_messages import HEADERS, INPUTS, REQUEST_LINE, Hostile
from tests.support.sip.wire import parse_fully, wire

SOURCE = Address.parse(b"198.51.100.66", 40000)


def case_id(case: Hostile) -> str:
    return case.name


def test_names_are_unique():
    assert len({case.name for case in INPUTS}) == len(INPUTS)


@pytest.mark.parametrize("case", INPUTS, ids=case_id)
def test_input_is_accepted_or_rejected_as_expected(case):
    if case.parse_status == 0:
        parse_fully(case.data)
        return
    with pytest.raises(BadMessage) as caught:
        parse_fully(case.data)
    assert caught.value.status == case.parse_status


@pytest.mark.parametrize("case", INPUTS, ids=case_id)
def test_scanner_and_error_response_survive_input(case):
    assert classify_datagram(case.data) in (0, 1, 2)
    assert find_call_id_offsets(case.data) >= -1
    assert datagram_call_id_hash(case.data) >= 0
    assert stun_binding_response(case.data, SOURCE) == b""
    response = build_parse_error_response(case.data, BadMessage("No"), SOURCE)
    if response is not None:
        assert parse_response(response).startswith(b"SIP/2.0 400 No\r\n")
        assert len(response) < len(case.data) + 200


def parse_response(response: bytes) -> bytes:
    head, blank, body = response.partition(b"\r\n\r\n")
    assert blank
    assert body == b""
    assert b"\n" not in head.replace(b"\r\n", b"")
    return response


ACCEPTED = [case for case in INPUTS if case.parse_status == 0 and case.name != "headers_128"]


@pytest.mark.parametrize("case", ACCEPTED, ids=case_id)
def test_accepted_input_can_be_forwarded_and_responded_to(case):
    message = parse(case.data)
    fixed = top_via_with_received(message, SOURCE)
    sent = parse(
        build_forwarded_request(
            message, message.request_uri, b"Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK1\r\n", fixed, 69
        )
    )
    assert sent.values(h.VIA)[1] == fixed
    assert same_call(sent, message)
    assert sent.body == message.body
    assert same_call(parse(build_response(message, 200, b"OK", b"mine", via_params=fixed)), message)


def same_call(one: Message, other: Message) -> bool:
    return (one.call_id, one.from_tag, one.cseq, one.cseq_method) == (
        other.call_id,
        other.from_tag,
        other.cseq,
        other.cseq_method,
    )


SMUGGLED = ["X-Bypass-me", "Route", "P-Asserted-Identity", "Call-ID", "To", "Content-Length"]


@pytest.mark.parametrize("name", SMUGGLED)
def test_byte_before_colon_cannot_smuggle_a_header(name):
    """CVE-2020-28361: one parser sees an unknown header, and the next one obeys it."""
    other_headers = "".join(line for line in HEADERS.splitlines(keepends=True) if not line.startswith(name + ":"))
    value = {"Call-ID": "evil", "To": "<sip:ben@example.com>", "Content-Length": "0"}.get(
        name, "<sip:evil.example.com;lr>"
    )
    for byte in range(256):
        data = wire(REQUEST_LINE + other_headers)[:-2] + name.encode() + bytes((byte,))
        data += b": " + value.encode() + b"\r\n\r\n"
        try:
            message = parse(data)
        except BadMessage:
            continue
        # Either it is parsed and forwarded as that same header ...
        if message.named(name.encode()):
            assert byte in b"\t :"
            colons = b":: " if byte == ord(":") else b": "
            assert name.encode() + colons + value.encode() + b"\r\n" in message.data
        # ... or as a different header whose name is a valid token.
        else:
            longer = name.encode() + bytes((byte,))
            assert message.named(longer) == [value.encode()]


def test_users_with_escaped_nul_have_distinct_aors():
    users = [b"null-%00-null", b"%00", b"%00%00", b"null-", b"null--null"]
    keys = {aor_key(parse_uri(b"sip:" + user + b"@example.com")) for user in users}
    assert len(keys) == len(users)


def test_keepalives_stun_and_sip_are_distinguished():
    binding = b"\x00\x01\x00\x00\x21\x12\xa4\x42" + bytes(12)
    for data in (b"", b"\x00", b"\r", b"x", b"\r\n", b"\r\n\r\n", bytes(4)):
        assert classify_datagram(data) == 0
    assert classify_datagram(binding) == 1
    assert classify_datagram(binding[:-1]) == 2
    assert classify_datagram(wire(REQUEST_LINE + HEADERS)) == 2
