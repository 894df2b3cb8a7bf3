"""Parsing the client address from PROXY protocol v1 and v2 headers."""

import pytest

from proxy.streams.proxy_protocol import V2_SIGNATURE, ProxyHeaderError, parse_proxy_header

V4 = V2_SIGNATURE + b"\x21\x11\0\x0c" + bytes([192, 0, 2, 7, 10, 0, 0, 1]) + b"\x9c\x41\x13\xc4"
V6 = V2_SIGNATURE + b"\x21\x21\0\x27" + bytes.fromhex("20010db8" + "00" * 11 + "07") + bytes(16)
V6 += b"\x9c\x41\x13\xc5\x04\0\0"  # followed by a TLV
LONG = b"2001:0db8:0000:0000:0000:0000:0000:0007"


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        (b"PROXY TCP4 192.0.2.7 10.0.0.1 40001 5060\r\n", b"192.0.2.7:40001"),
        (b"PROXY TCP6 2001:db8::7 2001:db8::1 40001 5061\r\n", b"[2001:db8::7]:40001"),
        (b"PROXY TCP6" + 2 * (b" " + LONG) + b" 40001 50610\r\n", b"[2001:db8::7]:40001"),
        (b"PROXY UNKNOWN\r\n", None),
        (b"PROXY UNKNOWN ffff::1 ffff::2 1 2\r\n", None),
        (b"PROXY UNKNOWN " + b"x" * 91 + b"\r\n", None),  # the longest
        (V4, b"192.0.2.7:40001"),
        (V4.replace(b"\0\x0c", b"\0\x0f") + b"\x04\0\0", b"192.0.2.7:40001"),
        (V6, b"[2001:db8::7]:40001"),
        (V6[:-3].replace(b"\0\x27", b"\0\x24"), b"[2001:db8::7]:40001"),
        (V2_SIGNATURE + b"\x20\0\0\0", None),
        (V4.replace(b"\x21", b"\x20"), None),  # a LOCAL health check; the addresses are ignored
        (V2_SIGNATURE + b"\x21\x31\x0f\xf0" + bytes(4_080), None),  # a Unix socket, with TLVs
        (V4.replace(b"\x21\x11", b"\x21\x12"), None),  # datagram transport
        (V2_SIGNATURE + b"\x21\x11\0\x0b" + bytes(11), None),  # too short for its address family
        (V2_SIGNATURE + b"\x21\x21\0\x23" + bytes(35), None),
    ],
)
def test_header_is_parsed_once_complete(header, expected):
    for end in range(min(len(header), 256)):
        assert parse_proxy_header(header[:end]) is None
    parsed = parse_proxy_header(header + b"OPTIONS sip:")
    assert parsed is not None
    assert parsed == parse_proxy_header(header), "the client behind the proxy may send nothing at first"
    size, source = parsed
    assert size == len(header)
    assert (source.hostport if source else None) == expected


@pytest.mark.parametrize(
    "data",
    [
        b"OPTIONS sip:a SIP/2.0\r\n",
        b"\x16\x03\x01",
        b"PROXY TCP4 192.0.2.7\r\n",
        b"PROXY TCP4 192.0.2.7 10.0.0.1 40001 5060 x\r\n",
        b"PROXY TCP4 example.com 10.0.0.1 40001 5060\r\n",
        b"PROXY TCP4 192.0.2.7 10.0.0.1 99999 5060\r\n",
        b"PROXY UDP4 192.0.2.7 10.0.0.1 40001 5060\r\n",
        b"PROXY TCP4 192.0.2.7 10.0.0.1 +4 5060\r\n",
        b"PROXY " + b"x" * 101,
        b"PROXY UNKNOWN " + b"x" * 92 + b"\r\n",
        V2_SIGNATURE + b"\x11\x11\0\x0c" + bytes(12),
        V2_SIGNATURE + b"\x31\x11\0\x0c" + bytes(12),
        V2_SIGNATURE + b"\x22\x11\0\x0c" + bytes(12),
        V2_SIGNATURE + b"\x21\x11\xff\xff",
    ],
)
def test_invalid_header_is_rejected(data):
    with pytest.raises(ProxyHeaderError):
        parse_proxy_header(data)
