from __future__ import annotations

import random
import string
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

from proxy.errors import BadMessage
from proxy.sip import header_ids as h
from proxy.sip.address import Address
from proxy.sip.message import parse
from proxy.sip.scanner import (
    DATAGRAM_KIND_STUN,
    can_any_worker_handle_request,
    classify_datagram,
    datagram_call_id_hash,
    find_call_id_offsets,
    hash_call_id,
)
from proxy.sip.stun import stun_binding_response
from tests.support.pure_twin import load_pure
from tests.support.sip.samples import INVITE, REGISTER, RESPONSE
from tests.support.sip.wire import wire

VALUE = b"7f3d9a2b1c4e5f60@192.0.2.10"


def scanned_call_id(data: bytes) -> bytes | None:
    packed = find_call_id_offsets(data)
    return None if packed < 0 else data[packed >> 16 : packed & 0xFFFF]


@pytest.mark.parametrize("name", [b"Call-ID:", b"CALL-ID:", b"call-id:", b"i:", b"I:", b"i \t:", b"Call-ID\t: \t "])
@pytest.mark.parametrize("before", [b"", b"\r\n ", b" \r\n\t"])
def test_call_id_scan_matches_the_parser(name, before):
    data = REGISTER.replace(b"Call-ID: ", name + before)
    assert scanned_call_id(data) == VALUE == parse(data).call_id


def test_call_id_scan_ignores_lookalikes():
    folded = b"Subject: x\r\n Call-ID: no"
    for line in (b"X-Call-ID: no", b"Call-IDs: no", b"Call-To: no", b"ii: no", folded):
        data = REGISTER.replace(b"Via:", line + b"\r\nVia:")
        assert scanned_call_id(data) == VALUE
    body = INVITE.replace(b"Call-ID:", b"X-Id:").replace(b"v=0", b"Call-ID: no")
    assert scanned_call_id(body) is None
    assert scanned_call_id(b"a\ni: odd;and,whole more") == b"odd;and,whole"


@pytest.mark.parametrize("data", [b"", b"\r\n", b"\n", b"i:", b"a\ni:", b"a\ni: ", b"\r\n\r\ni: x", b"a\n\ni: x"])
def test_call_id_scan_without_a_call_id(data):
    assert scanned_call_id(data) is None
    assert datagram_call_id_hash(data) == 0


def test_call_id_is_found_deep_in_a_large_datagram():
    # the second is larger than any datagram
    for size, call_id in ((65_000, b"far"), (66_000, None)):
        data = b"OPTIONS sip:a SIP/2.0\r\nX: " + b"y" * size + b"\r\nCall-ID: far\r\n\r\n"
        assert scanned_call_id(data) == call_id
        assert datagram_call_id_hash(data) == (hash_call_id(call_id) if call_id else 0)


def test_call_id_hash_values():
    assert datagram_call_id_hash(REGISTER) == datagram_call_id_hash(RESPONSE) == hash_call_id(VALUE)
    assert hash_call_id(b"") == 0x811C9DC5
    assert hash_call_id(b"foobar") == 0xBF9CF968
    assert datagram_call_id_hash(b"\r\n\r\n" + REGISTER) == hash_call_id(VALUE)


def test_call_id_hash_spreads_over_the_shards():
    shards = {hash_call_id(b"%d@host" % number) & 1023 for number in range(8000)}
    assert len(shards) > 1000


@pytest.mark.parametrize("host", [b"192.0.2.1", b"2001:db8::1"])
def test_stun_binding(host):
    source = Address.parse(host, 40000)
    request = b"\x00\x01\x01\x04\x21\x12\xa4\x42" + bytes(range(12))
    request += b"\x80\x22\x01\x00" + b"x" * 256  # SOFTWARE
    assert classify_datagram(request) == DATAGRAM_KIND_STUN
    response = stun_binding_response(request, source)
    assert response[:2] == b"\x01\x01"
    assert response[4:20] == request[4:20]
    assert int.from_bytes(response[2:4]) == len(response) - 20
    assert response[25] == (2 if source.is_v6 else 1)
    key = request[4:20]
    raw = bytes(a ^ b for a, b in zip(response[28:], key, strict=False))
    assert raw == (source.sockaddr[8:24] if source.is_v6 else source.sockaddr[4:8])
    assert int.from_bytes(response[26:28]) ^ 0x2112 == 40000


def test_stun_has_two_zero_bits_and_a_length_in_words():
    rest = b"\x21\x12\xa4\x42" + bytes(12)
    assert classify_datagram(b"\x01\x01\x00\x04" + rest + bytes(4)) == DATAGRAM_KIND_STUN
    assert classify_datagram(b"\x00\x01\x00\x02" + rest + bytes(2)) != DATAGRAM_KIND_STUN
    assert classify_datagram(b"\x40\x01\x00\x00" + rest) != DATAGRAM_KIND_STUN


@pytest.mark.parametrize(
    "data",
    [b"", bytes(19), b"\x00\x01" + bytes(18), b"\x01\x01\x00\x00\x21\x12\xa4\x42" + bytes(12),
     b"\x00\x01\x00\x04\x21\x12\xa4\x42" + bytes(12)],
)  # fmt: skip
def test_other_stun_messages_get_no_response(data):
    assert stun_binding_response(data, Address.parse(b"192.0.2.1", 1)) == b""


@pytest.mark.parametrize(
    ("start", "is_stateless"),
    [
        (b"REGISTER sip:a SIP/2.0\r\n", True),
        (b"OPTIONS sip:a SIP/2.0\r\nTo: <sip:b@a>\r\n", True),
        (b"OPTIONS sip:b@a SIP/2.0\r\n", False),
        (b"OPTIONS sip:a", True),
        (b"OPTIONS sip:a b@c", True),
        (b"INVITE sip:a SIP/2.0\r\n", False),
        (b"REGISTERS sip:a SIP/2.0\r\n", False),
        (b"RINGING sip:a SIP/2.0\r\n", False),
        (b"OPTION sip:a SIP/2.0\r\n", False),
        (b"\r\nREGISTER sip:a SIP/2.0\r\n", False),
        (b"REGISTER", False),
        (b"", False),
    ],
)
def test_stateless_requests_are_recognized(start, is_stateless):
    assert can_any_worker_handle_request(start) is is_stateless


# Allowed bytes at every position; long loops process sixteen bytes at a time.


PRINTABLE = bytes(range(0x21, 0x7F))
ALNUM = (string.ascii_letters + string.digits).encode()
# Per header: a line with a placeholder for the byte under test, and the bytes allowed there.
BYTE_POSITIONS = {
    "From": (b"From: <sip:%b@example.com>;tag=1", bytes(set(PRINTABLE) - set(b'<>"'))),
    "Call-ID": (b"Call-ID: %b", bytes(set(PRINTABLE) - set(b",;"))),
    "Via": (b"Via: SIP/2.0/UDP %b", ALNUM + b"-._"),
    "To": (b"To: <sip:b@example.com>;x=%b", bytes(set(PRINTABLE) - set(b'",;<>\\'))),
    "Subject": (b"Subject: x%bx", b" \t" + PRINTABLE + bytes(range(0x80, 0xC0)) + b"\xf5\xff"),
}
LINES = {
    "Via": b"Via: SIP/2.0/UDP h",
    "From": b"From: <sip:a@b>;tag=1",
    "To": b"To: <sip:c@d>",
    "Call-ID": b"Call-ID: a",
    "CSeq": b"CSeq: 1 OPTIONS",
    "Subject": b"Subject: x",
}
# Bytes to skip: separators with their own meaning, and bytes whose validity depends on the next.
SPECIAL_BYTES = {"Via": b":,; \t[", "To": b";,", "Subject": b"\xc0\xc1\xe0\xf0"}


def accepts(name: str, text: bytes, rest: bytes) -> bool:
    lines = [line for other, line in LINES.items() if other != name]
    lines.append(BYTE_POSITIONS[name][0] % text)
    try:
        parse(b"OPTIONS sip:a@b SIP/2.0\r\n" + b"\r\n".join(lines) + rest)
    except BadMessage:
        return False
    return True


@pytest.mark.parametrize("name", BYTE_POSITIONS)
def test_only_allowed_bytes_are_accepted(name):
    may = BYTE_POSITIONS[name][1]
    for byte in range(256):
        if byte in SPECIAL_BYTES.get(name, b"") or (name == "Subject" and byte >= 0xC0):
            continue
        for at in (1, 19):
            text = b"a" * at + bytes((byte,)) + b"a" * (20 - at)
            assert accepts(name, text, b"\r\n\r\n") == (byte in may), (byte, at)


@pytest.mark.parametrize("name", BYTE_POSITIONS)
def test_invalid_byte_is_found_at_every_distance_from_the_end(name):
    for size in range(1, 36):
        for at in range(size):
            text = b"a" * at + b"\x7f" + b"a" * (size - at - 1)
            assert not accepts(name, text, b"\r\n\r\n"), (size, at)
        for rest in (b"\r\n\r\n", b"\r\n\r\nbody", b"\r\nl: 0\r\n\r\n"):
            assert accepts(name, b"a" * size, rest), size


@pytest.mark.parametrize("number", [n for n in h.HEADER_NAMES if b"-" in h.HEADER_NAMES[n]])
def test_no_other_byte_matches_a_hyphen_in_a_header_name(number):
    for other in b"!%*_+`'~.0A":
        name = h.HEADER_NAMES[number].replace(b"-", bytes((other,)))
        text = "OPTIONS sip:a@b SIP/2.0\n" + "\n".join(line.decode() for line in LINES.values())
        m = parse(wire(text + f"\n{name.decode()}: x\n"))
        assert m.header_line_offsets(m.header_count - 1)[0] == h.UNKNOWN
    with pytest.raises(BadMessage):
        parse(wire(text + "\n" + h.HEADER_NAMES[number].decode().replace("-", "\r") + ": x\n"))


# The compiled Via and address scanners give the same results as their Python sources.


MESSAGE = """
OPTIONS sip:a@b SIP/2.0
Via: {via}
From: {sender}
To: {to}
Call-ID: a
CSeq: 1 OPTIONS
"""
HOSTS = ("192.0.2.1", "h.example.net", "[2001:db8::1]", "a_b", "", "h h")
PORTS = ("", ":5060", ":0", ":65535", ":65536", ":", ": 5060", " :5060", ":123456", ":5x")
PARAMS = (
    *(";branch=z9hG4bK1", ";branch=", ";Branch=z9", ';branch="q"', ";branch", "; branch=x"),
    *(";rport", ";rport=5061", ";RPORT", ";rport=", ";rportx", ";rport ", ";r"),
    *(";received=192.0.2.9", ";received=", ";receiver=1", ";received", ";received =1"),
    *(";maddr=192.0.2.8", ";ttl=1", ";x", ";x=y", ";", ";branch=a b", ";alias"),
)
NAMES = ("", '"A B" ', '"A"', '"A\\"" ', "Alice ", '"A"  ', '"A', '"" ', "A, B ")
URIS = ("<sip:a@b>", "<sip:>", "<sip:b", "<SIP:a@b>", "<sips:a@b>", "<tel:1>", "sip:a@b", "<sip:a;x=y>")
TAGS = (*(";tag=1", "", ";tag=", ';tag="1"', ";TAG=1", ";tag=1;x=y", ";x;tag=2", "; tag=1"), *(";tag=1 ", ",<sip:c>"))


@pytest.fixture(scope="module")
def pure() -> dict[str, ModuleType]:
    return load_pure("proxy.sip", ["values", "message"])


def texts() -> list[bytes]:
    """Return random messages, most of them in the form that phones send."""
    rng = random.Random(1)

    def one(choices: tuple[str, ...]) -> str:
        return rng.choice(choices[:1] * len(choices) + choices)

    messages = []
    for _ in range(3_000):
        vias = [
            one(("SIP/2.0/UDP ", "SIP/2.0/TCP ", "SIP / 2.0/UDP ", "SIP/2.0/TLS  ", "SIP/2.0/X "))
            + one(HOSTS)
            + one(PORTS)
            + "".join(rng.sample(PARAMS[:1] * 2 + PARAMS[6:8] + PARAMS, rng.randrange(4)))
            for _ in range(rng.choice((1, 1, 1, 2)))
        ]
        parties = [one(NAMES) + one(URIS) + one(TAGS) for _ in range(2)]
        via = one((", ", ",", " , ")).join(vias)
        messages.append(wire(MESSAGE.format(via=via, sender=parties[0], to=parties[1])))
    return messages


def parsed(parse: Callable[[bytes], Any], data: bytes) -> Any:
    """Return the parsed message, or the status and reason of its rejection."""
    try:
        return parse(data)
    except BadMessage as error:
        return error.status, error.reason


def test_compiled_parser_matches_its_source(pure):
    for data in texts():
        result, expected = parsed(parse, data), parsed(pure["message"].parse, data)
        if isinstance(expected, tuple):
            assert result == expected, data
            continue
        for name in ("branch", "from_tag", "to_tag", "from_uri", "to_uri", "via_span"):
            assert getattr(result, name) == getattr(expected, name), data
        assert result.sent_by() == expected.sent_by()
        assert result.sent_by_port() == expected.sent_by_port()
        assert result.wants_rport() == expected.wants_rport()
        assert result.via.received == expected.via.received
        assert result.from_addr.raw == expected.from_addr.raw
