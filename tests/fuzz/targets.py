"""Fuzz targets. Each accepts any bytes and fails only with an assertion or a crash.

Used by Hypothesis (`test_properties.py`) and by Atheris (`python -m tests.fuzz.run TARGET`).
"""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType
from typing import Any

from proxy.errors import BadMessage
from proxy.sip import (
    credentials,
    digest_algorithms,
    headers,
    message,
    parse_error_response,
    patching,
    scanner,
    stun,
    uri,
)
from proxy.sip import header_ids as h
from proxy.sip.address import Address
from tests.support.sip.wire import parse_fully

SOURCE = Address.parse(b"198.51.100.66", 40000)
SOURCE_V6 = Address.parse(b"2001:db8::66", 40000)
OUR_VIA = b"Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bKours\r\n"


def result_or_error(call: Callable[..., Any], *arguments: object) -> object:
    """Return a call's result, or the reason and status of its `BadMessage`."""
    try:
        return call(*arguments)
    except BadMessage as error:
        return (error.reason, error.status)


def scan(data: bytes) -> None:
    """Check that the scanner never fails and finds the same Call-ID as the parser."""
    assert scanner.classify_datagram(data) in (0, 1, 2)
    packed = scanner.find_call_id_offsets(data)
    stun.stun_binding_response(data, SOURCE)
    try:
        parsed = message.parse(data)
    except BadMessage:
        return
    assert data[packed >> 16 : packed & 0xFFFF] == parsed.call_id
    assert scanner.datagram_call_id_hash(data) == scanner.hash_call_id(parsed.call_id)


def parse(data: bytes) -> None:
    """Check that a message parses fully or is rejected with a valid error response."""
    try:
        parse_fully(data)
    except BadMessage as error:
        refused = error
    else:
        return
    assert refused.status in (400, 414, 483, 505, 513)
    parse_error_response.build_parse_error_response(data, refused, SOURCE)


def parse_uri(data: bytes) -> None:
    """Check that a parsed URI equals its reparsed self and has a stable AoR key."""
    try:
        parsed = uri.parse_uri(data)
    except BadMessage:
        return
    again = uri.parse_uri(parsed.raw)
    assert uri.uri_equal(parsed, again)
    key = result_or_error(uri.aor_key, parsed)
    if parsed.is_sip and isinstance(key, bytes):
        assert uri.aor_key(uri.parse_uri(b"sip:" + key)) == key or parsed.scheme == b"sips"


def _uri_fields(parsed: message.Message) -> tuple[object, ...]:
    return (parsed.method, parsed.status, parsed.call_id, parsed.from_tag, parsed.cseq, parsed.cseq_method)


def _other_headers(parsed: message.Message) -> list[tuple[bytes, bytes]]:
    """Return the raw bytes of every header except Via and Max-Forwards."""
    headers = []
    for index in range(parsed.header_count):
        number, name, value, end, _ = parsed.header_line_offsets(index)
        if number not in (h.VIA, h.MAX_FORWARDS):
            headers.append((parsed.data[name:value], parsed.data[value:end]))
    return headers


def parse_credentials(data: bytes) -> None:
    """Check that credentials are rejected or survive a format/parse round trip."""
    try:
        parsed = credentials.parse_credentials(data)
    except BadMessage as error:
        refused: BadMessage | None = error
    else:
        refused = None
    if refused is not None:
        assert refused.status == 400
        return
    if parsed is None:
        assert not data[:7].lower().startswith(b"digest ")
        return
    assert 0 < len(parsed.username) <= 256
    assert not set(parsed.username) & {0, 10, 13, 34, 92, 127}
    parsed.username.decode()
    assert len(parsed.response) in (0, 32, 64) or not parsed.algorithm
    assert (parsed.qop == 0) == (parsed.nc == 0) == (not parsed.nc_as_received)
    formatted = b'Digest username="%b", realm="%b", nonce="%b", uri="%b", response="%b"' % (
        *(parsed.username, parsed.realm, parsed.nonce, parsed.uri, parsed.response),
    )
    if parsed.algorithm:
        formatted += b", algorithm=" + digest_algorithms.ALGORITHM_NAME_BY_ID[parsed.algorithm]
    if parsed.qop:
        formatted += b', qop=%b, nc=%b, cnonce="%b"' % (parsed.qop_as_received, parsed.nc_as_received, parsed.cnonce)
    if parsed.algorithm:
        again = credentials.parse_credentials(formatted)
        assert _fields(again, CREDENTIALS) == _fields(parsed, CREDENTIALS)


def rebuild(data: bytes) -> None:
    """Check that forwarding and responding preserve everything that they should not change."""
    try:
        parsed = message.parse(data)
    except BadMessage:
        return
    for source in (SOURCE, SOURCE_V6):
        fixed = patching.top_via_with_received(parsed, source)
        via = headers.parse_via(fixed)
        assert via.received in (b"", source.host)
        assert via.branch == parsed.branch
    if parsed.is_request:
        _rebuild_request(parsed, fixed)
    else:
        forwarded = result_or_error(patching.build_forwarded_response, parsed)
        if isinstance(forwarded, bytes):
            assert _other_headers(message.parse(forwarded)) == _other_headers(parsed)


def _rebuild_request(parsed: message.Message, fixed: bytes) -> None:
    if parsed.header_count > 120:
        return
    sent = message.parse(patching.build_forwarded_request(parsed, parsed.request_uri, OUR_VIA, fixed, 69))
    assert _uri_fields(sent) == _uri_fields(parsed)
    assert _other_headers(sent) == _other_headers(parsed)
    assert (sent.body, sent.max_forwards) == (parsed.body, 69)
    response = message.parse(patching.build_response(parsed, 200, b"OK", b"mine", via_params=fixed, record_route=True))
    assert _uri_fields(response)[2:] == _uri_fields(parsed)[2:]
    assert response.to_tag == (parsed.to_tag or b"mine")
    received = message.parse(patching.build_response(sent, 486, b"Busy", b"theirs"))
    assert message.parse(patching.build_forwarded_response(received)).branch == parsed.branch
    for built in (patching.build_ack(sent, received), patching.build_cancel(sent)):
        assert message.parse(built).branch == sent.branch


FIELDS = [
    "is_request",
    "method",
    "status",
    "request_uri",
    "call_id",
    "from_tag",
    "to_tag",
    "cseq",
    "cseq_method",
    "branch",
    "max_forwards",
    "content_length",
    "start",
    "first_line_end",
    "headers_end",
    "body_start",
    "body_end",
    "header_count",
    "data",
    "body",
    "reason",
    "via_span",
]
VIA = ["transport", "host", "host_is_v6", "port", "branch", "received", "rport", "maddr", "ttl", "params", "raw"]
ADDRESS = ["raw", "uri", "params", "tag", "bracketed", "display"]
CONTACT = [*ADDRESS, "is_wildcard", "q", "expires", "instance", "reg_id"]
CREDENTIALS = [
    "username",
    "realm",
    "nonce",
    "uri",
    "response",
    "algorithm",
    "qop",
    "qop_as_received",
    "nc",
    "nc_as_received",
    "cnonce",
]
URI = [
    "raw",
    "scheme",
    "is_sip",
    "user",
    "password",
    "host",
    "host_is_v6",
    "port",
    "params",
    "headers",
    "transport",
    "maddr",
    "lr",
    "hostport",
]


def _fields(value: object, names: list[str]) -> object:
    return [result_or_error(getattr, value, name) for name in names]


def parse_results(modules: dict[str, ModuleType], data: bytes) -> list[object]:
    """Return all results that one build of the SIP core produces for some bytes."""
    sip, scan_, uri_ = modules["message"], modules["scanner"], modules["uri"]
    headers_, patching_ = modules["headers"], modules["patching"]
    source = modules["address"].Address.parse(b"198.51.100.66", 40000)
    results: list[object] = [
        scan_.classify_datagram(data),
        scan_.find_call_id_offsets(data),
        scan_.datagram_call_id_hash(data),
    ]
    for call, names in ((headers_.parse_via, VIA), (headers_.parse_name_addr, ADDRESS), (uri_.parse_uri, URI)):
        result = result_or_error(call, data)
        results.append(result if isinstance(result, tuple) else _fields(result, names))
    for call in (headers_.split_commas, headers_.parse_expires):
        results.append(result_or_error(call, data if call is headers_.parse_expires else data[:200]))
    contacts = result_or_error(headers_.parse_contacts, [data])
    if isinstance(contacts, list):
        contacts = [_fields(contact, CONTACT) for contact in contacts]
    results.append(contacts)
    credentials_result = result_or_error(modules["credentials"].parse_credentials, data)
    whole = credentials_result is None or isinstance(credentials_result, tuple)
    results.append(credentials_result if whole else _fields(credentials_result, CREDENTIALS))
    parsed = result_or_error(sip.parse, data)
    if isinstance(parsed, tuple):
        return [*results, parsed]
    results.append(_fields(parsed, FIELDS))
    results.append([parsed.header_line_offsets(index) for index in range(parsed.header_count)])  # type: ignore[attr-defined]
    results.append([result_or_error(parsed.values, number) for number in range(64)])  # type: ignore[attr-defined]
    results.append(result_or_error(patching_.top_via_with_received, parsed, source))
    results.append(result_or_error(patching_.build_forwarded_response, parsed))
    results.append(
        result_or_error(patching_.build_forwarded_request, parsed, b"sip:x", OUR_VIA, b"SIP/2.0/UDP h", 5, 1)
    )
    results.append(result_or_error(patching_.build_response, parsed, 100, b"Trying", b"t", b"A: b\r\n"))
    return results


COMPILED = {
    "message": message,
    "credentials": credentials,
    "scanner": scanner,
    "uri": uri,
    "headers": headers,
    "patching": patching,
}
TARGETS = {"scan": scan, "parse": parse, "uri": parse_uri, "rebuild": rebuild, "credentials": parse_credentials}
