"""Tests for recognising local URIs and for choosing the outgoing listener."""

from __future__ import annotations

import pytest

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP, TLS
from proxy.core.local_names import ServerIdentity
from proxy.sip.address import address_with_transport
from proxy.sip.uri import parse_uri
from tests.support.calls.world import address

LISTENERS = ["192.0.2.100:5060", "[2001:db8::100]:5060", "198.51.100.1:5080"]


def identity(*listeners: str) -> ServerIdentity:
    return ServerIdentity([address(hostport) for hostport in listeners or LISTENERS], (b"example.com",))


@pytest.mark.parametrize(
    ("uri", "is_local"),
    [
        ("sip:bob@example.com", True),
        ("sip:bob@EXAMPLE.com:5060", True),
        ("sip:bob@example.com:5080", True),  # a port we listen on
        ("sip:bob@example.com:5070", False),
        ("sip:bob@www.example.com", False),
        ("sip:192.0.2.100", True),
        ("sip:192.0.2.100:5061", False),
        ("sip:198.51.100.1", False),  # the default port, where that address has no listener
        ("sip:198.51.100.1:5080", True),
        ("sip:[2001:db8::100]", True),
        ("sip:[2001:DB8::100]:5060", True),
        ("sip:[2001:db8::101]", False),
        ("sip:bob@example.com;maddr=192.0.2.9", True),
        ("tel:+15551234", False),
        ("urn:service:sos", False),
    ],
)
def test_local_uris_are_recognised(uri, is_local):
    assert identity().is_ours(parse_uri(uri.encode())) is is_local


def test_domain_is_local_at_default_port_and_named_at_any_port():
    one = identity("198.51.100.1:5080")
    uris = [parse_uri(b"sip:bob@example.com:%d" % port) for port in (5060, 5070)]
    assert [one.is_ours(uri) for uri in uris] == [True, False]
    assert all(map(one.is_local_user_uri, uris))


def test_own_host_name_is_local():
    one = ServerIdentity([address(listener) for listener in LISTENERS], (b"example.com",), local_host_ports=[b"sip1"])
    is_local_by_port = {port: one.is_ours(parse_uri(b"sip:sip1" + port)) for port in (b"", b":5080", b":5070")}
    assert is_local_by_port == {b"": True, b":5080": True, b":5070": False}


def test_local_uri_cache_is_cleared_when_domains_change():
    one, uri = identity(), parse_uri(b"sip:example.org")
    one.domains.load_rows([[b"example.org", None, None]])
    assert one.get_cached_local_uri(uri.raw) is None
    one.cache_local_uri(uri)
    assert one.get_cached_local_uri(uri.raw) is uri
    one.domains.load_rows([])
    assert one.get_cached_local_uri(uri.raw) is None


def test_local_uri_cache_is_limited():
    one, uris = identity(), [b"sip:example.com;n=%d" % number for number in range(65)]
    uris.append(b"sip:example.com;" + b"x" * 128)
    for uri in uris:
        one.cache_local_uri(parse_uri(uri))
    assert [uri for uri in uris if one.get_cached_local_uri(uri)] == [uris[64]]


@pytest.mark.parametrize(
    ("to", "preferred", "listener"),
    [
        ("203.0.113.1:5060", 0, 0),
        ("203.0.113.1:5060", 2, 2),
        ("203.0.113.1:5060", 1, 0),  # the preferred listener is IPv6, so the first IPv4 one is used
        ("[2001:db8::9]:5060", 1, 1),
        ("[2001:db8::9]:5060", 2, 1),
    ],
)
def test_listener_is_chosen_by_destination(to, preferred, listener):
    assert identity().find_compatible_listener(address(to), preferred) == listener


def test_no_listener_for_address_family_or_transport():
    assert identity("192.0.2.100:5060").find_compatible_listener(address("[2001:db8::9]:5060"), 0) == -1
    assert identity("[2001:db8::100]:5060").find_compatible_listener(address("192.0.2.9:5060"), 0) == -1
    assert identity().find_compatible_listener(address_with_transport(address("192.0.2.9:5060"), TLS), 0) == -1


def test_via_and_route_prefixes_are_prebuilt():
    one = identity()
    assert one.via_prefixes[1] == b"Via: SIP/2.0/UDP [2001:db8::100]:5060;branch="
    assert one.record_route_prefixes[2] == b"<sip:198.51.100.1:5080;lr"


@pytest.mark.parametrize(
    ("leading", "preferred", "listener"), [(0, 0, 0), (0b011, 0, 0), (0b110, 0, 2), (0b010, 0, 1), (0b101, 1, 0)]
)
def test_listener_with_route_to_destination_is_chosen(leading, preferred, listener):
    listeners = [address(hostport) for hostport in ("192.0.2.1:5060", "198.51.100.1:5070", "198.51.100.1:5060")]
    server = ServerIdentity(listeners, (), (), listeners, lambda _: leading)
    assert server.find_listener_with_ip_route(address("203.0.113.9:5060"), preferred) == listener


def test_advertised_address_is_local():
    server = ServerIdentity([address("10.0.0.5:5060")], (), (), [address("203.0.113.5:5070")])
    for uri in ("sip:10.0.0.5", "sip:bob@203.0.113.5:5070"):
        assert server.is_ours(parse_uri(uri.encode()))
    assert not server.is_ours(parse_uri(b"sip:203.0.113.5"))
    assert server.via_prefixes[0].startswith(b"Via: SIP/2.0/UDP 203.0.113.5:5070;")
    assert server.listener_by_socket == {b"203.0.113.5:5070": 0, b"10.0.0.5:5060": 0}


def test_multihomed_listener_choice_for_every_transport():
    listeners = [address("10.0.0.5:5060"), address("203.0.113.5:5060")]
    streams = tuple(address_with_transport(listener, transport) for transport in (TCP, TLS) for listener in listeners)
    outside = 0b10 | 0b1010 << FIRST_STREAM_LISTENER_ID
    server = ServerIdentity(listeners, (), streams, (), lambda _: outside)
    to = address("198.51.100.1:5060")
    assert server.find_listener_with_ip_route(to, 0) == 1
    assert server.find_listener_with_ip_route(address_with_transport(to, TCP), 0) == FIRST_STREAM_LISTENER_ID + 1
    assert (
        server.find_listener_with_ip_route(address_with_transport(to, TLS), FIRST_STREAM_LISTENER_ID + 2)
        == FIRST_STREAM_LISTENER_ID + 3
    )
    assert server.select_listener(to, 0, 1) == 0  # an explicitly chosen listener
    both = tuple(address_with_transport(address(listener), TCP) for listener in LISTENERS[1::-1])
    mixed = ServerIdentity([address(listener) for listener in LISTENERS[:2]], (), both)
    assert mixed.find_compatible_listener(address_with_transport(to, TCP), 0) == FIRST_STREAM_LISTENER_ID + 1


def test_stream_listeners_use_advertised_address():
    listener, advertised = address("10.0.0.5:5060"), address("203.0.113.5:5060")
    by_tcp = address_with_transport(listener, TCP), address_with_transport(advertised, TCP)
    server = ServerIdentity([listener], (), by_tcp[:1], [advertised, by_tcp[1]])
    assert server.via_prefixes[FIRST_STREAM_LISTENER_ID] == b"Via: SIP/2.0/TCP 203.0.113.5:5060;branch="
    assert server.contact_address(FIRST_STREAM_LISTENER_ID, b"") == b"203.0.113.5:5060;transport=tcp"
    assert [server.listener_by_socket[stream.hostport_with_uri_params] for stream in by_tcp] == [
        FIRST_STREAM_LISTENER_ID
    ] * 2


def test_first_domain_is_default_domain():
    assert ServerIdentity([address(LISTENERS[0])], (b"b.example", b"a.example")).default_host == b"b.example"


def test_preferred_listener_wins_if_it_has_a_route():
    listeners = [address("192.0.2.1:5060"), address("192.0.2.2:5060")]
    server = ServerIdentity(listeners, (), (), listeners, lambda _: 0b11)
    assert server.find_listener_with_ip_route(address("203.0.113.9:5060"), 1) == 1
    assert server.find_listener_with_ip_route(address("[2001:db8::9]:5060"), 1) == -1


def test_our_name_aliases_are_local():
    listener = address("10.0.0.5:5060")
    streams = (address_with_transport(listener, TCP), address_with_transport(address("10.0.0.5:5061"), TLS))
    server = ServerIdentity(
        [listener], (b"example.com",), (*streams, address_with_transport(address("10.0.0.6:1"), TLS))
    )
    server.add_host_names([b"SBC.example.net:5071", b"plain.example.net"])
    for uri, side in (
        (b"sip:sbc.example.net:5071;transport=tls;lr", FIRST_STREAM_LISTENER_ID + 1),
        (b"sip:sbc.example.net:5071;transport=tcp;lr", FIRST_STREAM_LISTENER_ID),
        (b"sip:sbc.example.net:5071;lr", -1),  # UDP: any listener with a route
        (b"sip:plain.example.net:5060;lr", -1),
    ):
        assert server.is_ours(parse_uri(uri))
        assert server.listener_for_route_uri(parse_uri(uri), 7) == side
    assert server.domains.aor_key_for_uri(parse_uri(b"sip:bob@sbc.example.net")) == b"bob@example.com"
    assert server.is_listening_address(b"sbc.example.net", 5071)
    assert sorted(server.transports) == [b"tcp", b"tls", b"udp"]
    of_three = ServerIdentity([listener], (), streams, node=3)
    vias = of_three.via_prefixes[0], of_three.via_prefixes[FIRST_STREAM_LISTENER_ID]
    # needed by a node that does not have the connection
    assert [b";node=3;" in via for via in vias] == [True, False]
    assert server.listener_for_route_uri(parse_uri(b"sip:10.0.0.5;lr"), 7) == 0
    assert server.find_compatible_listener(streams[1], 0) == FIRST_STREAM_LISTENER_ID + 1
    assert server.contact_address(FIRST_STREAM_LISTENER_ID + 1, b"sbc:1") == b"sbc:1;transport=tls"
    assert server.via_prefix(FIRST_STREAM_LISTENER_ID + 1, b"sbc:1") == b"Via: SIP/2.0/TLS sbc:1;branch="
    # UDP responses are sent to the address
    assert server.via_prefix(0, b"sbc:1") == server.via_prefixes[0]


def test_listener_of_other_address_family_is_not_chosen():
    listeners = [address(hostport) for hostport in ("[2001:db8::1]:5060", "192.0.2.1:5070", "192.0.2.2:5060")]
    for leading, expected in ((0b101, 2), (0b001, 1)):
        server = ServerIdentity(listeners, (), (), listeners, lambda _, routes=leading: routes)
        assert server.find_listener_with_ip_route(address("203.0.113.9:5060"), 1) == expected
