"""Exhaustive grammar tests: each parser gets every short string built from a few tokens."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from ipaddress import AddressValueError, IPv6Address
from itertools import product

import pytest

from proxy.errors import BadMessage
from proxy.sip.headers import parse_name_addr, parse_via, split_commas
from proxy.sip.message import parse
from proxy.sip.uri import parse_uri, unescape_user

Parts = tuple[bytes, ...]
VIA_TO_CSEQ = b"\r\nVia: SIP/2.0/UDP h\r\nFrom: <sip:a@b>\r\nTo: <sip:c@d>\r\nCall-ID: 1\r\nCSeq: 1 "


def concatenations(pieces: Sequence[bytes], max_pieces: int) -> Iterator[bytes]:
    """Yield every concatenation of at most `max_pieces` of the pieces."""
    for count in range(max_pieces + 1):
        yield from map(b"".join, product(pieces, repeat=count))


def userinfo(text: bytes) -> Parts:
    uri = parse_uri(b"sip:" + text + b"@h")
    return uri.user, uri.password


def behind_user(text: bytes) -> Parts:
    uri = parse_uri(b"sip:u@h" + text)
    return uri.host[1:], b"%d" % uri.port if uri.port else b"", uri.params, uri.headers


def via(text: bytes) -> Parts:
    parsed = parse_via(b"SIP/2.0/UDP h" + text)
    rport = {-1: b"", 0: b"rport"}.get(parsed.rport, b"rport=%d" % parsed.rport)
    return b"%d" % parsed.port if parsed.port else b"", parsed.branch, rport, parsed.received


def party(text: bytes) -> Parts:
    name_addr = parse_name_addr(text)
    return name_addr.display, name_addr.tag


def cseq(text: bytes) -> Parts:
    message = parse(b"SIP/2.0 200 OK" + VIA_TO_CSEQ.removesuffix(b"1 ") + text + b"\r\n\r\n")
    return b"%d" % message.cseq, message.cseq_method.encode()


def request_line(text: bytes) -> Parts:
    method = text[: len(text) - len(text.lstrip(b"A"))]
    message = parse(text + VIA_TO_CSEQ + method + b"\r\n\r\n")
    return message.method.encode(), message.request_uri


def request_uri(text: bytes) -> Parts:
    message = parse(b"ACK sip:h" + text + b" SIP/2.0" + VIA_TO_CSEQ + b"ACK\r\n\r\n")
    return (message.request_uri[5:],)


def status_line(text: bytes) -> Parts:
    message = parse(b"SIP/2.0" + text + VIA_TO_CSEQ + b"ACK\r\n\r\n")
    return b"%d" % message.status, message.reason


PARAM = r"(?:[5x:]+(?:=[5x:=]*)?)?"
# Per parser: the tokens, their maximum number, and a regex whose groups are the expected result.
RULES: dict[Callable[[bytes], Parts], tuple[list[bytes], int, str]] = {
    userinfo: ([b"a", b":", b"@", b";", b"?", b"="], 4, r"([^:@]+)(?::([^:@]*))?|"),
    behind_user: (
        *([b"5", b"x", b":", b";", b"=", b"?"], 4),
        rf"([5x]*)(?::(5*))?(?:;({PARAM}(?:;{PARAM})*))?(?:\?(.*))?",
    ),
    via: (
        [b":5", b";branch=b", b";rport", b";rport=7", b";received=r", b";x", b";", b",", b" "],
        4,
        r"(?!.*branch.*branch|.*rport.*rport|.*received.*received) *(?::(5))?"
        r"(?: *;(?:branch=(b(?::5)*)|(rport(?:=7)?)|received=(r(?::5)*)|x)?)* *",
    ),
    party: (
        *([b'"A"', b"A", b" ", b"<sip:u>", b";tag=t", b";x"], 4),
        r' *("A" *|[^"<]*)<sip:u>(?: *;xA*)*(?: *;tag=(tA*)(?: *;(?:xA*|tag=\2(?!A)))*)? *',
    ),
    cseq: ([b"0", b"7", b" ", b"A"], 5, " *0*(0|7[07]*) +([07A]+) *"),
    request_line: (*([b"A", b" ", b",", b"sip:h", b" SIP/2.0"], 5), r"(A+) (A*sip:h(?:A|,|sip:h)*) SIP/2\.0 *"),
    request_uri: ([b"a", b"@", b"?"], 5, r"((?:.*@)?[^?]*)(?:\?.*)?"),  # without its headers
    status_line: ([b" ", b"2", b"0", b"A"], 5, " (2[02][02])(?: ([ 02A]*))?"),
}


@pytest.mark.parametrize("read", RULES, ids=lambda read: read.__name__)
def test_every_short_string_is_parsed_like_the_regex(read):
    pieces, max_pieces, rule = RULES[read]
    for text in concatenations(pieces, max_pieces):
        matched = re.fullmatch(rule.encode(), text)
        expected = matched and tuple(part.strip(b' "') for part in matched.groups(b""))
        try:
            parsed = read(text)
        except BadMessage:
            parsed = None
        assert parsed == expected, text


REJECTED: dict[Callable[[bytes], object], list[bytes]] = {
    parse_uri: [
        *(b"", b"sip", b"sip:", b":h", b"sip:a@", b"sip:a b@h", b"sip:a@b;x=@c"),
        *(b"sip:h:65536", b"sip:[::1", b"sip:[::1]x", b"sip:2001:db8::1", b"sip:<h>"),
        *(b"sip:h\x00", b"sip:h;transport=udp;transport=tcp", b"sip:h;maddr=a;maddr="),
        *(b"sip:" + b"a" * 3000, b"tel:1@@h"),
    ],
    cseq: [b"00000000001 ACK", b"1: ACK", b"1 " + b"A" * 65],
    request_line: [b"A sip:h SIP/2.0\rXY: 1"],
    status_line: [b" 200 OK\rXY: 1", b"\t200 OK"],
    parse_via: [
        *(b"", b"SIP/2.0/UDP", b"SIP/2.0/UDP ", b"SIP/2.0 h", b"SIP/2.0/ h"),
        *(b"SIP/2.1/UDP h", b"HTTP/2.0/UDP h", b"SIP/2.0/UDP h:65536", b"SIP/2.0/UDP h;=a"),
        *(b"SIP/2.0/UDP h;rport=x", b"SIP/2.0/UDP h;rport=65536", b"SIP/2.0/UDP h;received"),
        *(b"SIP/2.0/UDP h;maddr=", b"SIP/2.0/UDP h;ttl=256", b"SIP/2.0/UDP [::1"),
        b"SIP/2.0/UDP 2001:db8::1",
        *(b"SAP/2.0/UDP h", b"SIP/2.0/UDP.host", b"SIP/2.0/UDP h:50:", b"SIP/2.0/UDP h;ttl"),
        *(b"SIP/2.0/UDP h;maddr=a;maddr=b", b"SIP/2.0/UDP h;ttl=1;ttl=2"),
        *(b"SIP:2.0/UDP h", b"SIP/2-0/UDP h", b"SIP/2.0:UDP h", b"SIP/2.0/UDP[::1]"),
        *(b"SIP/2.0/@DP host", b"SIP/2.0/U@P host", b"SIP/2.0/UD@ host", b"SIP/2.0/UDP :5060"),
        *(b"SIP/2.0/UDP h:00000005060", b"SIP/2.0/UDP h, SIP/2.0/UDP i", b"SIP/2.0/UDP h;received="),
    ],
    parse_name_addr: [
        *(b"", b" ", b"<>", b"<sip:>", b"<sip:a@b", b"<sip:a@b>;=x", b"<sip:a@b>;tag="),
        *(b'<sip:a@b>;tag="x"', b"<sip:a@b>;expires=1;expires=1", b"<sip:a@b>, <sip:c@d>"),
        *(b'"open <sip:a@b>', b'"no uri"', b'"a" sip:a@b', b"sip:a@b?x=y", b"< sip:a@b>"),
        *(b"nocolon", b'<sip:a@b>;x="', b'<sip:a@b>;x="\\"'),
        *(b"a@b, c <sip:d>", b'a, "b" <sip:d>', b"a, b <sip:c>, <sip:d>", b"<sip:a@b "),
        *(b"<sip:a@b>;tag=1;q=1;q=1", b'"a\\" <sip:a@b>', b"<sip:>;tag=1"),
    ],
}


@pytest.mark.parametrize("read", REJECTED, ids=lambda read: read.__name__)
def test_other_malformed_input_is_rejected(read):
    for text in REJECTED[read]:
        with pytest.raises(BadMessage):
            read(text)


def test_every_short_header_value_is_split_correctly():
    """A comma separates values, except inside quotes or <>."""
    value = rb'(?:"[^"]*"|<[^>]*(?:>|$)|[^,"<])+'
    for text in concatenations([b"a", b",", b'"', b"<", b">", b" "], 5):
        if re.fullmatch(b"(?:%b|,)*" % value, text):
            parts = (part.strip() for part in re.findall(value, text))
            assert split_commas(text) == [part for part in parts if part]
        else:
            with pytest.raises(BadMessage):
                split_commas(text)


def test_escapes_in_every_short_user_part():
    for text in concatenations([b"%", b"4", b"g"], 5):
        if re.fullmatch(b"(?:[4g]|%44)*", text):
            assert unescape_user(parse_uri(b"sip:%b@h" % text).user) == text.replace(b"%44", b"D")
        else:
            with pytest.raises(BadMessage):
                parse_uri(b"sip:%b@h" % text)


def is_ipv6(text: str) -> bool:
    try:
        return bool(IPv6Address(text))
    except AddressValueError:
        return False


def test_ipv6_validation_matches_the_ipaddress_module():
    """RFC 5118 §4.10 allows a third colon before an embedded IPv4 address."""
    for count in range(1, 9):
        for parts in product(("", "1"), repeat=count):
            for last in ("1", "", "abcde", "1.2.3.4", "1.2.3", "1.2.3.256", "01.2.3.4"):
                text = ":".join([*parts, last])
                is_one = is_ipv6(text.replace(":::1.", "::1."))
                try:
                    assert parse_uri(b"sip:[%b]" % text.encode()).host_is_v6 == is_one, text
                except BadMessage:
                    assert not is_one, text


def test_embedded_ipv4_octets_are_validated():
    assert parse_uri(b"sip:[::255.0.10.255]").host_is_v6
    for text in (b"1..2.3", b"1.2.3.", b"1.2.3.1000", b"1.2.3.4.5"):
        with pytest.raises(BadMessage):
            parse_uri(b"sip:[::%b]" % text)
