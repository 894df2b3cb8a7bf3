"""Tests for the table of local addresses built from netlink messages, valid or malformed."""

from __future__ import annotations

import ipaddress
import random
import socket
import struct
import subprocess
from collections.abc import Iterator

import pytest

from tests.support.workers.netlink import RUNNING, address, attribute, link, message, table_after_dump
from workers.system import kernel_addresses as module
from workers.system.kernel_addresses import LocalAddressTable, NetlinkAddressWatcher

VIP = ipaddress.ip_address("192.0.2.10")
VIP6 = ipaddress.ip_address("2001:db8::10")
LO_VIP = ipaddress.ip_address("127.0.64.77")


@pytest.mark.parametrize("ip", [VIP, VIP6])
def test_address_is_added_and_removed(ip):
    table = table_after_dump(link(2))
    assert not table.has_address(ip)
    table.feed_netlink_datagram(address(ip))
    assert table.has_address(ip)
    table.feed_netlink_datagram(address(ip, kind=module.RTM_DELADDR))
    assert not table.has_address(ip)


def test_an_address_counts_while_its_interface_is_up_and_has_a_carrier():
    table = table_after_dump(link(2), address(VIP))
    assert table.has_address(VIP)
    table.feed_netlink_datagram(link(2, flags=0x1))
    assert not table.has_address(VIP)
    table.feed_netlink_datagram(link(2))
    assert table.has_address(VIP)
    table.feed_netlink_datagram(link(2, kind=module.RTM_DELLINK))
    assert not table.has_address(VIP)
    table.feed_netlink_datagram(link(2))
    assert not table.has_address(VIP)
    table.feed_netlink_datagram(link(2, kind=module.RTM_DELLINK) + address(VIP))
    assert not table.has_address(VIP), "a new interface with the same index starts in an unknown state"


def test_an_interface_that_leaves_a_bridge_keeps_its_addresses():
    table = table_after_dump(link(2), address(VIP))
    port = struct.pack("=BBHiII", socket.AF_BRIDGE, 0, 1, 2, RUNNING, 0)
    table.feed_netlink_datagram(message(module.RTM_DELLINK, port) + link(2))
    assert table.has_address(VIP)


def test_address_remains_while_any_interface_has_it():
    table = table_after_dump(link(2), link(3), address(VIP), address(VIP, 3))
    table.feed_netlink_datagram(address(VIP, 3, module.RTM_DELADDR))
    assert table.has_address(VIP)


def test_an_address_that_was_given_with_two_networks_stays_until_both_are_gone():
    table = table_after_dump(link(2), address(VIP, prefix=32), address(VIP))
    observed = [(table.has_address(VIP), table.interface_index_of_address(VIP), str(table.network_of_address(VIP)))]
    for prefix in (24, 32):
        table.feed_netlink_datagram(address(VIP, kind=module.RTM_DELADDR, prefix=prefix))
        observed.append(
            (table.has_address(VIP), table.interface_index_of_address(VIP), str(table.network_of_address(VIP)))
        )
    assert observed == [(True, 2, "192.0.2.0/24"), (True, 2, "192.0.2.10/32"), (False, 0, "None")]


def test_the_local_address_of_a_point_to_point_link_is_ours():
    table = table_after_dump(link(2))
    peer = ipaddress.ip_address("192.0.2.99")
    label = attribute(3, b"ppp0\0")  # attribute and message lengths need not be multiples of four
    unaligned = message(module.RTM_NEWLINK, b"odd")
    table.feed_netlink_datagram(unaligned + address(peer, attributes=label + attribute(module.IFA_LOCAL, VIP.packed)))
    assert table.has_address(VIP)
    assert not table.has_address(peer)


def test_ipv6_address_counts_after_duplicate_address_detection():
    table = table_after_dump(link(2))
    table.feed_netlink_datagram(address(VIP6, flags=0x40))
    assert not table.has_address(VIP6)
    long_flags = attribute(module.IFA_FLAGS, struct.pack("=I", 0x08))
    table.feed_netlink_datagram(address(VIP6, attributes=long_flags))
    assert not table.has_address(VIP6)
    table.feed_netlink_datagram(address(VIP6, attributes=attribute(module.IFA_FLAGS, struct.pack("=I", 0x80))))
    assert table.has_address(VIP6)


def test_interrupted_dump_is_requested_again():
    table = table_after_dump(link(2), address(VIP))
    table.start_netlink_dump()
    table.feed_netlink_datagram(link(2))
    assert not table.has_address(VIP), "a new dump replaces all earlier state"
    disturbed = message(module.RTM_NEWLINK, b"", 2, module.NLM_F_DUMP_INTR)
    assert not table.feed_netlink_datagram(disturbed + message(module.NLMSG_DONE, bytes(4), 2))
    assert table.has_netlink_dump_failed
    table.start_netlink_dump()
    assert not table.has_netlink_dump_failed
    assert not table.feed_netlink_datagram(message(module.NLMSG_ERROR, bytes(4), 3))
    assert table.has_netlink_dump_failed
    assert not table.is_initial_netlink_dump_complete
    table.start_netlink_dump()
    assert table.feed_netlink_datagram(message(module.NLMSG_DONE, bytes(4), 4) + message(module.RTM_NEWLINK, b"", 4))
    table.feed_netlink_datagram(address(VIP))
    assert not table.has_address(VIP), "interfaces from before the dump are forgotten too"


def test_the_end_of_an_older_dump_is_not_the_end_of_this_one():
    table = LocalAddressTable()
    table.start_netlink_dump()
    table.start_netlink_dump()
    assert not table.feed_netlink_datagram(message(module.NLMSG_DONE, bytes(4), 1))
    assert not table.is_initial_netlink_dump_complete


def test_message_or_attribute_may_have_empty_payload():
    table = table_after_dump(link(2), address(VIP, attributes=attribute(3, b"")))
    assert [*module.parse_netlink_attributes(attribute(3, b"") * 2)] == [(3, b""), (3, b"")]
    table.start_netlink_dump()
    assert table.feed_netlink_datagram(message(module.NLMSG_DONE, b"", 2))


def test_malformed_messages_change_nothing():
    rng = random.Random(1)
    good = link(2) + address(VIP) + address(VIP6)
    for _ in range(5_000):
        table = table_after_dump(link(2), address(VIP))
        bad = bytearray(good)
        for _ in range(rng.randint(1, 6)):
            bad[rng.randrange(len(bad))] = rng.randrange(256)
        table.feed_netlink_datagram(bytes(bad[: rng.randint(0, len(bad))]))
        table.has_address(VIP)
    for length in (0, 1, 15, 17, 2**31, 2**32 - 1):
        table = table_after_dump(link(2), address(VIP))
        table.feed_netlink_datagram(struct.pack("=IHHII", length, module.RTM_DELLINK, 0, 0, 0))
        assert table.has_address(VIP)


def ip(*arguments: str) -> None:
    done = subprocess.run(["ip", *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"needs to change addresses: {done.stderr.strip() or 'ip failed'}")


@pytest.fixture
def watch() -> Iterator[NetlinkAddressWatcher]:
    watcher = NetlinkAddressWatcher()
    yield watcher
    watcher.close()


@pytest.fixture
def on_loopback() -> Iterator[None]:
    ip("address", "add", f"{LO_VIP}/32", "dev", "lo")
    yield
    subprocess.run(["ip", "address", "del", f"{LO_VIP}/32", "dev", "lo"], check=False)


@pytest.mark.slow
def test_watch_follows_real_kernel_addresses(watch, on_loopback):
    watch.read_pending_messages()
    assert watch.table.is_initial_netlink_dump_complete
    assert watch.table.has_address(ipaddress.ip_address("127.0.0.1"))
    assert watch.table.has_address(LO_VIP)
    ip("address", "del", f"{LO_VIP}/32", "dev", "lo")
    watch.read_pending_messages()
    assert not watch.table.has_address(LO_VIP)
    ip("address", "add", f"{LO_VIP}/32", "dev", "lo")
    watch.read_pending_messages()
    assert watch.table.has_address(LO_VIP)


@pytest.mark.slow
def test_socket_overflow_triggers_new_dump(watch, on_loopback, monkeypatch):
    watch.read_pending_messages()
    watch._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
    ip("address", "del", f"{LO_VIP}/32", "dev", "lo")
    for _ in range(40):
        ip("address", "add", "127.0.64.78/32", "dev", "lo")
        ip("address", "del", "127.0.64.78/32", "dev", "lo")
    ip("address", "add", f"{LO_VIP}/32", "dev", "lo")
    dumps = []
    begin = watch.table.start_netlink_dump
    monkeypatch.setattr(watch.table, "start_netlink_dump", lambda: dumps.append(begin()))
    watch.read_pending_messages()
    assert dumps
    assert watch.table.is_initial_netlink_dump_complete
    assert watch.table.has_address(LO_VIP)


def test_failed_dump_is_retried(watch):
    watch.read_until_all_addresses_known()
    watch.table.start_netlink_dump()
    watch.table.feed_netlink_datagram(message(module.NLMSG_ERROR, bytes(4), 2))
    watch.read_until_all_addresses_known()
    assert watch.table.has_address(ipaddress.ip_address("127.0.0.1"))


def test_messages_from_other_processes_are_ignored(watch):
    watch.read_pending_messages()
    port = watch._socket.getsockname()[0]
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, module.NETLINK_ROUTE) as other:
        other.bind((0, 0))
        try:
            other.sendto(link(1, kind=module.RTM_DELLINK), (port, 0))
        except OSError as error:
            pytest.skip(f"the kernel does not let others send here: {error}")
    watch.read_pending_messages()
    assert watch.table.has_address(ipaddress.ip_address("127.0.0.1"))
