import copy
import struct
from ipaddress import IPv4Address, IPv6Address
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.constants import TCP, TLS, WS
from proxy.sip.address import (
    Address,
    address_with_transport,
    parse_hostport_with_uri_params,
    parse_ipv4_hostport,
    uncached_address_from_sockaddr,
)
from proxy.sip.socket_names import convert_from_opensips_socket_name, to_opensips_socket


def test_ipv4_address_is_parsed():
    address = Address.parse(b"192.0.2.1", 5060)
    assert (address.host, address.port, address.hostport) == (b"192.0.2.1", 5060, b"192.0.2.1:5060")
    assert address.sockaddr == struct.pack("=H", 2) + b"\x13\xc4\xc0\x00\x02\x01" + bytes(8)
    assert not address.is_v6
    assert address.via_rport_received_params == b"=5060;received=192.0.2.1"


@pytest.mark.parametrize("text", [b"2001:db8::1", b"[2001:db8::1]", b"2001:DB8:0::1", b"2001:db8:::0.0.0.1"])
def test_ipv6_address_is_parsed(text):
    address = Address.parse(text, 5060)
    assert (address.host, address.hostport) == (b"2001:db8::1", b"[2001:db8::1]:5060")
    assert len(address.sockaddr) == 28
    assert address.is_v6
    assert address == Address.parse(b"2001:db8::1", 5060)


@given(st.lists(st.sampled_from([0, 0, 0, 1, 0x10, 0xA0B, 0xFFFF]), min_size=8, max_size=8))
def test_ipv6_text_is_that_of_the_standard_library(groups):
    expected = IPv6Address(struct.pack("!8H", *groups))
    assert Address.parse(expected.exploded.encode(), 1).host == expected.compressed.encode()


@given(st.lists(st.sampled_from(["0", "7", "07", "255", "256", "", " 1", "+1"]), max_size=5))
def test_ipv4_text_is_accepted_as_by_the_standard_library(octets):
    text = ".".join(octets)
    try:
        expected = IPv4Address(text)
    except ValueError:
        with pytest.raises(ValueError, match="not an IP address"):
            Address.parse(text.encode(), 1)
    else:
        assert Address.parse(text.encode(), 1).sockaddr[4:8] == expected.packed


def test_equality_is_that_of_the_sockaddr():
    one = Address.parse(b"192.0.2.1", 1)
    assert one == Address.from_sockaddr(one.sockaddr)
    assert one != Address.parse(b"192.0.2.1", 2)
    assert one != "192.0.2.1"
    assert len({one, Address.from_sockaddr(one.sockaddr), Address.parse(b"192.0.2.2", 1)}) == 2
    assert copy.copy(one) == one
    assert "192.0.2.1:1" in repr(one)


def test_addresses_that_collide_in_the_cache_stay_distinct():
    hosts = [b"192.0.%d.%d" % (i % 7, i) for i in range(256)] + [b"2001:db8::%x" % i for i in range(1, 99)]
    every = [(host, port) for host in hosts for port in (5060, 5061)]
    raws = [Address.parse(host, port).sockaddr for host, port in every]
    for _ in range(2):
        for (host, port), raw in zip(every, raws, strict=True):
            for _ in range(2):
                address = Address.from_sockaddr(raw)
                assert (address.host, address.port) == (host, port)


def test_address_cache_is_limited_under_a_flood_of_new_sources():
    raw = Address.from_sockaddr(Address.parse(b"192.0.2.1", 5060).sockaddr).sockaddr
    cached = Address.from_sockaddr(raw)
    flood = [Address.parse(b"11.12.13.14", port).sockaddr for port in range(65_536)]
    assert Address.from_sockaddr(raw) is cached, "a source that sends once evicts no other"
    for source in flood:
        assert Address.from_sockaddr(source).sockaddr == Address.from_sockaddr(source).sockaddr == source
    assert Address.from_sockaddr(raw) is not cached
    assert Address.parse(b"192.0.2.1", 5060) is not cached


def test_kernel_sockaddr_is_normalized():
    noisy = struct.pack("=H", 2) + b"\x00\x07\x7f\x00\x00\x01" + b"leftover"
    assert Address.from_sockaddr(noisy) == Address.parse(b"127.0.0.1", 7)
    flow = struct.pack("=H", 10) + b"\x00\x07\x00\x00\x00\x09" + bytes(15) + b"\x01" + bytes(4)
    assert Address.from_sockaddr(flow) == Address.parse(b"::1", 7)
    in_a_zone = flow[:24] + struct.pack("=I", 3)
    assert Address.from_sockaddr(in_a_zone).sockaddr[24:] == in_a_zone[24:]
    assert uncached_address_from_sockaddr(in_a_zone) == Address.parse(b"::1", 7)
    for transport in (0, 99):
        with pytest.raises(ValueError, match="no transport"):
            Address.from_sockaddr(noisy + struct.pack("<BQ", transport, 1))


def test_ipv4_mapped_addresses_remain_ipv6():
    address = Address.parse(b"::ffff:192.0.2.1", 1)
    assert address.is_v6
    assert address != Address.parse(b"192.0.2.1", 1)
    assert Address.parse(b"0000:0000:0000:0000:0000:ffff:192.168.100.200", 1).is_v6


@pytest.mark.parametrize(
    "text",
    [b"", b"h", b"1.2.3", b"1.2.3.4.5", b"1.2.3.256", b"01.2.3.4", b"fe80::1%eth0", b"::1::",
     b"[1.2.3.45", b"11.2.3.4]", b"1.2.3.4 ", b"\xff", b"1" * 100],
)  # fmt: skip
def test_invalid_address_text_is_rejected(text):
    with pytest.raises(ValueError, match="not an IP address"):
        Address.parse(text, 5060)


def test_invalid_ports_and_sockaddrs_are_rejected():
    assert [Address.parse(b"192.0.2.1", port).port for port in (0, 65535)] == [0, 65535]
    for port in (-1, 65536):
        with pytest.raises(ValueError, match="not a port"):
            Address.parse(b"192.0.2.1", port)
    for raw in (b"", b"\x02", bytes(16), bytes(28), struct.pack("=H", 2) + bytes(4), struct.pack("=H", 10) + bytes(20)):
        with pytest.raises(ValueError, match="sockaddr"):
            Address.from_sockaddr(raw)


def test_unicast_addresses_are_recognised():
    for text in (b"192.0.2.1", b"223.255.255.255", b"240.0.0.1", b"::1", b"2001:db8::1"):
        assert Address.parse(text, 1).is_unicast
    for text in (b"0.0.0.0", b"0.1.2.3", b"224.0.1.75", b"239.255.255.255", b"255.255.255.255", b"::", b"ff02::1"):
        assert not Address.parse(text, 1).is_unicast


@pytest.mark.parametrize(("transport", "flow"), [(TCP, 0), (TLS, 0), (WS, 0x1F)])
@pytest.mark.parametrize("host", [b"192.0.2.1", b"2001:db8::1"])
def test_uri_target_round_trips_transport_and_flow(host, transport, flow):
    address = address_with_transport(Address.parse(host, 5061), transport, flow)
    parsed = parse_hostport_with_uri_params(address.hostport_with_uri_params)
    assert parsed == address
    assert (parsed.host, parsed.port, parsed.transport, parsed.flow) == (host, 5061, transport, flow)


@pytest.mark.parametrize(
    "reach",
    [
        b"",
        b"192.0.2.1:5060",
        b"192.0.2.1:5060;transport=x",
        b"h:5060;transport=tcp",
        b"192.0.2.1;transport=tcp",
        b"192.0.2.1:5060;transport=tcp;flow=x",
        b"192.0.2.1:5060;transport=tcp;flow=-1",
        b"192.0.2.1:5060;transport=tcp;flow=10000000000000000",
        b"192.0.2.1:4294967296;transport=tcp",
    ],
)
def test_invalid_uri_target_gives_none(reach):
    assert parse_hostport_with_uri_params(reach) is None


@pytest.mark.parametrize(
    ("reach", "name"),
    [
        (b"192.0.2.1:5060", b"udp:192.0.2.1:5060"),
        (b"[2001:db8::1]:5061;transport=tls", b"tls:[2001:db8::1]:5061"),
        (b"", b"tls:"),
    ],
)
def test_listener_names_convert_to_and_from_opensips_socket_names(reach, name):
    assert convert_from_opensips_socket_name(name) == reach
    assert to_opensips_socket(reach) == name or not reach
    assert to_opensips_socket(b"192.0.2.1:5061;transport=tls;flow=1f") == b"tls:192.0.2.1:5061"


def test_uncached_ipv4_parser_agrees_with_the_general_one():
    for host, port in product((b"1.0.0.0", b"192.0.2.10", b"223.255.255.255"), (1, 5060, 65535)):
        fast, general = (
            parse_ipv4_hostport(b"%b:%d" % (host, port)),
            uncached_address_from_sockaddr(Address.parse(host, port).sockaddr),
        )
        for name in ("host", "port", "sockaddr", "hostport", "hostport_with_uri_params", "via_rport_received_params"):
            assert getattr(fast, name) == getattr(general, name)
        assert (fast.is_v6, fast.is_unicast, fast.transport, fast.flow) == (False, True, general.transport, 0)
    hosts = (
        b"",
        b"1.2.3",
        b"1.2.3.4.5",
        b"1.2..4",
        b"1.2.3.256",
        b"1.02.3.4",
        b"0.1.2.3",
        b"224.0.0.1",
        b"[::1]",
        b"\xb1",
    )
    ports = (b"", b":", b":0", b":05", b":65536", b":4294967297", b":5:6", b":5;transport=tcp")
    for text in (*(host + b":5060" for host in hosts), *(b"1.2.3.4" + port for port in ports)):
        assert parse_ipv4_hostport(text) is None, text
