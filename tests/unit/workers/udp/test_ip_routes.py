"""Tests for choosing listeners for a destination from the kernel's routing table."""

from __future__ import annotations

import ipaddress
import struct

import pytest

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.sip.address import Address, address_with_transport
from tests.support.workers.netlink import address, attribute, link, message, table_after_dump
from workers.system.kernel_addresses import LocalAddressTable
from workers.system.kernel_routes import KernelRoute, parse_netlink_route, query_kernel_route
from workers.udp.ip_routes import (
    MAX_CACHED_KERNEL_ROUTES,
    ListenerSelector,
    create_listener_selector,
    read_local_addresses,
)

LISTENERS = [Address.parse(host, 5060) for host in (b"10.0.0.5", b"203.0.113.5", b"10.0.0.6", b"2001:db8::5")]
INTERFACES = {"10.0.0.5": 2, "10.0.0.6": 2, "203.0.113.5": 3, "2001:db8::5": 3}
ROUTES_BY_HOST = {b"10.0.0.9": KernelRoute(2), b"198.51.100.1": KernelRoute(3), b"127.0.0.9": KernelRoute(1)}


def address_table(interfaces: dict[str, int], prefix: int = 24) -> LocalAddressTable:
    """Return the address table of a host with these addresses and interfaces."""
    messages = [address(ipaddress.ip_address(ip), at, prefix=prefix) for ip, at in interfaces.items()]
    return table_after_dump(*map(link, set(interfaces.values())), *messages)


class FakeRouting:
    """`ListenerSelector` on a fake routing table that records each lookup."""

    def __init__(self) -> None:
        self.lookups: list[bytes] = []
        self.now = 0.0
        listeners = dict(enumerate(LISTENERS))
        self.selector = ListenerSelector(listeners, self.route_to, lambda: address_table(INTERFACES), lambda: self.now)

    def route_to(self, host: bytes) -> KernelRoute:
        self.lookups.append(host)
        return ROUTES_BY_HOST.get(host, KernelRoute())

    def bits(self, host: bytes) -> int:
        return self.selector(Address.parse(host, 5060))


def test_listeners_on_route_interface_are_selected():
    routing = FakeRouting()
    assert routing.bits(b"10.0.0.9") == 0b0101
    assert routing.bits(b"198.51.100.1") == 0b1010
    assert routing.bits(b"127.0.0.9") == 0  # no listener on that interface
    assert routing.bits(b"192.0.2.1") == 0  # no route


@pytest.mark.parametrize(
    ("source", "prefix", "bits"),
    [
        ("10.0.0.5", 24, 0b0101),
        ("10.0.0.7", 24, 0b0101),  # the listener is a virtual IP, or one of several addresses
        ("203.0.113.5", 24, 0b0010),
        ("198.51.100.5", 24, 0b0111),  # a network without a listener
        ("10.0.0.5", 32, 0b0111),  # a /32 address may belong to any network
    ],
)
def test_one_interface_may_be_in_two_networks(source, prefix, bits):
    ips = ("10.0.0.5", "10.0.0.6", "10.0.0.7", "203.0.113.5", "198.51.100.5")
    own = address_table(dict.fromkeys(ips, 2), prefix)
    route = KernelRoute(2, ipaddress.ip_address(source))
    selector = ListenerSelector(dict(enumerate(LISTENERS[:3])), lambda _: route, lambda: own)
    assert selector(Address.parse(b"192.0.2.1", 5060)) == bits


@pytest.mark.parametrize("prefixes", [(32, 24), (24, 32), (8, 24), (24, 8)])
def test_host_address_or_address_in_wider_network_counts_as_near(prefixes):
    """The kernel would send from 10.1.0.7, which has no listener."""
    ips = map(ipaddress.ip_address, ("10.0.0.5", "10.1.0.7", "203.0.113.5", "10.1.0.8"))
    messages = [address(ip, prefix=n) for ip, n in zip(ips, (*prefixes, 24, 24), strict=True)]
    own, route = (table_after_dump(link(2), *messages), KernelRoute(2, ipaddress.ip_address("10.1.0.7")))
    listeners = dict(enumerate([*LISTENERS[:2], Address.parse(b"10.1.0.8", 5060)]))
    selector = ListenerSelector(listeners, lambda _: route, lambda: own)
    assert selector(LISTENERS[2]) == (0b111 if prefixes[1] == 32 else 0b101)


def test_listener_with_absent_address_does_not_match_missing_route():
    selector = ListenerSelector(dict(enumerate(LISTENERS)), lambda _: KernelRoute(), table_after_dump)
    assert selector(LISTENERS[0]) == 0


def test_route_is_cached_for_ten_seconds():
    routing = FakeRouting()
    for now in (0.0, 9.9, 10.0, 19.9):
        routing.now = now
        routing.bits(b"10.0.0.9")
    assert len(routing.lookups) == 2
    for number in range(MAX_CACHED_KERNEL_ROUTES + 1):
        routing.bits(b"10.%d.%d.%d" % (number >> 16, number >> 8 & 255, number & 255))
    assert len(routing.selector._listener_bitmask_by_destination) <= MAX_CACHED_KERNEL_ROUTES


def test_new_local_address_is_used_within_seconds():
    now, machines = [0.0], iter([address_table({"10.0.0.5": 2}), address_table(INTERFACES)])
    listeners = dict(enumerate(LISTENERS))
    selector = ListenerSelector(listeners, lambda _: KernelRoute(2), machines.__next__, lambda: now[0])
    assert [selector(LISTENERS[1]) for now[0] in (0.0, 10.0)] == [0b001, 0b101]


def test_one_listener_needs_no_routes():
    assert create_listener_selector(LISTENERS[:1]) is None
    assert create_listener_selector([LISTENERS[0], LISTENERS[3]]) is None
    assert create_listener_selector(LISTENERS[:1], [address_with_transport(LISTENERS[0], TCP)]) is None
    assert create_listener_selector([LISTENERS[3], Address.parse(b"2001:db8:1::5", 5060)]) is not None


def test_listeners_of_streams_have_their_own_numbers():
    selector = create_listener_selector([Address.parse(b"127.0.0.1", 5060)], [Address.parse(b"192.0.2.1", 5060)])
    assert selector is not None
    assert selector(Address.parse(b"127.0.0.9", 5060)) == 1
    selector = create_listener_selector([Address.parse(b"192.0.2.1", 5060)], [Address.parse(b"127.0.0.1", 5060)])
    assert selector is not None
    assert selector(Address.parse(b"127.0.0.9", 5060)) == 1 << FIRST_STREAM_LISTENER_ID


def test_netlink_route_responses_are_parsed():
    route = struct.pack("=BBBBBBBBI", 2, 32, 0, 0, 254, 0, 0, 1, 0)
    out = struct.pack("=HHI", 8, 4, 70_000) + struct.pack("=HH4B", 8, 7, 10, 0, 0, 5)
    head = struct.pack("=IHHII", 16 + len(route) + len(out), 24, 0, 0, 0)
    assert parse_netlink_route(head + route + out) == KernelRoute(70_000, ipaddress.ip_address("10.0.0.5"))
    assert parse_netlink_route(head + route) == KernelRoute()
    assert parse_netlink_route(message(2, route + out)) == KernelRoute(), (
        "a netlink error contains a copy of the request"
    )
    v6 = ipaddress.ip_address("2001:db8::5")
    assert parse_netlink_route(message(24, route + attribute(7, v6.packed))) == KernelRoute(0, v6)
    assert parse_netlink_route(b"") == KernelRoute()


def test_the_kernel_knows_its_loopback():
    loopback = read_local_addresses().interface_index_of_address(ipaddress.ip_address("127.0.0.1"))
    assert query_kernel_route(ipaddress.ip_address("127.0.0.9")).interface_index == loopback != 0
    interface = read_local_addresses().interface_index_of_address(ipaddress.ip_address("::1"))
    assert query_kernel_route(ipaddress.ip_address("::1")).interface_index == interface
    assert read_local_addresses().interface_index_of_address(ipaddress.ip_address("192.0.2.1")) == 0
