"""The probes on real sockets, from a node in a network namespace to its router."""

import shutil
import socket
import subprocess
import time
from contextlib import ExitStack, closing
from ipaddress import ip_address
from pathlib import Path

import pytest

from loadtests.machine.namespaces import PHONES_IP, PHONES_NAMESPACE, NamespaceNetwork, NamespacesNotPermitted
from loadtests.nodes.servers import wait_until
from workers.clusterer.lease.network_watch import RemoteProbe
from workers.clusterer.lease.sockets import ArpProbe, DnsProbe, OptionsProbe, TcpProbe
from workers.clusterer.lease.targets import find_route_to_phones, is_routed_through
from workers.system import kernel_routes
from workers.system.clocks import monotonic_ms
from workers.system.kernel_routes import is_local_by_route
from workers.udp.departed_address import has_address_departed

ROUTER, VIRTUAL_IP = ip_address(PHONES_IP), ip_address("10.77.0.10")


@pytest.fixture
def network():
    with ExitStack() as stack:
        try:
            network = stack.enter_context(NamespaceNetwork(1))
        except NamespacesNotPermitted as error:
            pytest.skip(str(error))
        network.run_ip_command(1, "route", "add", "default", "via", PHONES_IP)
        with network.enter_namespace(1):
            yield network


def responds(probe, timeout_s):
    def probe_once():
        probe.send(monotonic_ms())
        time.sleep(0.02)
        return probe.collect()

    return wait_until(probe_once, timeout_s)


@pytest.mark.skipif(not shutil.which("nft"), reason="nftables is not installed")
def test_probes_follow_the_link_and_only_arp_passes_the_routers_firewall(network):
    route = find_route_to_phones(VIRTUAL_IP)
    assert (route.router, route.interface_index) == (ROUTER, socket.if_nametoindex("eth0"))
    with (
        closing(ArpProbe(route.interface_index, ROUTER)) as arp,
        closing(TcpProbe(route.interface_index, ROUTER, 9, route.source_address)) as tcp,
        closing(OptionsProbe(ROUTER, 5060, VIRTUAL_IP)) as options,
        closing(DnsProbe(ROUTER, 53, route.source_address)) as dns,
    ):
        probes = arp, tcp, options, dns
        assert all(responds(probe, 10) for probe in probes)
        network.run_ip_command(PHONES_NAMESPACE, "link", "set", "node1", "nomaster")
        for probe in probes:
            probe.collect()
        assert not any(responds(probe, 0.2) for probe in probes)
        network.run_ip_command(PHONES_NAMESPACE, "link", "set", "node1", "master", "br0")
        assert all(responds(probe, 10) for probe in probes)
        rules = "table ip router { chain input { type filter hook input priority 0; policy drop; }; }"
        subprocess.run(network.command_in_namespace(PHONES_NAMESPACE, ["nft", rules]), check=True)
        tcp.collect()
        assert (responds(arp, 10), responds(tcp, 0.2)) == (True, False)


@pytest.mark.skipif(not shutil.which("nft"), reason="nftables is not installed")
def test_rejection_by_icmp_is_a_response(network):
    rules = "table ip router { chain input { type filter hook input priority 0; reject; }; }"
    subprocess.run(network.command_in_namespace(PHONES_NAMESPACE, ["nft", rules]), check=True)
    route = find_route_to_phones(VIRTUAL_IP)
    with closing(TcpProbe(route.interface_index, ROUTER, 9, route.source_address)) as tcp:
        assert responds(tcp, 10)


def list_entry_states(probe, route, seconds):
    """Probe as the lease does, and return the states that the router's ARP entry has had."""
    states, deadline = set(), time.monotonic() + seconds
    while time.monotonic() < deadline:
        probe.send(monotonic_ms())
        time.sleep(0.05)
        assert not probe.collect()
        states.add(kernel_routes.read_neighbour_state(route.interface_index, ROUTER))
    return states


@pytest.mark.parametrize("is_control", [False, True])
def test_router_that_ignores_arp_stays_usable_and_is_found_at_a_new_mac_address(network, monkeypatch, is_control):
    if is_control:
        monkeypatch.setattr(kernel_routes, "set_broadcast_reprobing", lambda *_: None)
    settings = Path("/proc/sys/net/ipv4/neigh/eth0")
    (settings / "retrans_time_ms").write_text("100")  # ten times as fast as the default
    (settings / "locktime").write_text("10")
    route = find_route_to_phones(VIRTUAL_IP)
    with closing(ArpProbe(route.interface_index, ROUTER)) as arp:
        assert responds(arp, 10)
        network.run_ip_command(PHONES_NAMESPACE, "link", "set", "br0", "arp", "off")
        states = list_entry_states(arp, route, 2)
        assert all(state & kernel_routes.NUD_RESOLVED for state in states) != is_control
        network.run_ip_command(PHONES_NAMESPACE, "link", "set", "br0", "address", "02:00:00:00:00:99", "arp", "on")
        assert responds(arp, 2)
    assert (settings / "mcast_resolicit").read_text() == "0\n"


def test_response_from_an_address_that_has_moved_to_this_machine_does_not_count(network):
    route, floating_ip = find_route_to_phones(VIRTUAL_IP), ip_address("10.77.0.11")
    network.run_ip_command(PHONES_NAMESPACE, "addr", "add", f"{floating_ip}/24", "dev", "br0")
    options = OptionsProbe(floating_ip, 5060, route.source_address)
    with closing(RemoteProbe(options, route, floating_ip)) as probe:
        assert responds(probe, 10)
        network.run_ip_command(1, "addr", "add", f"{floating_ip}/24", "dev", "eth0")
        assert responds(options, 10)
        assert not responds(probe, 0.2)


def test_send_error_of_a_departed_address_is_told_from_a_missing_route(network):
    def fail_to_send(sock):
        with pytest.raises(OSError, match=r"unreachable|nvalid") as failure:
            sock.sendto(b"x", ("198.51.100.1", 9))
        return has_address_departed(str(VIRTUAL_IP).encode(), failure.value.errno)

    network.run_ip_command(1, "addr", "add", f"{VIRTUAL_IP}/32", "dev", "eth0")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind((str(VIRTUAL_IP), 0))
        network.run_ip_command(1, "route", "del", "default")
        assert not fail_to_send(sock)
        network.run_ip_command(1, "route", "add", "default", "via", PHONES_IP)
        network.run_ip_command(1, "addr", "del", f"{VIRTUAL_IP}/32", "dev", "eth0")
        assert fail_to_send(sock)


def test_router_is_that_of_the_virtual_ips_network(network):
    """The default route leads to a management network, and a rule routes the packets from the SIP network."""
    for command in (
        "addr add 10.88.0.5/24 dev eth0",
        "route replace default via 10.88.0.1",
        f"route add default via {PHONES_IP} table 5",
        "rule add from 10.77.0.0/24 table 5",
    ):
        network.run_ip_command(1, *command.split())
    assert find_route_to_phones(VIRTUAL_IP).router == ROUTER
    assert find_route_to_phones(ip_address("10.88.0.9")).router == ip_address("10.88.0.1")


def test_static_route_names_the_router_if_the_default_route_is_on_another_interface(network):
    for command in (
        "link add office type veth peer name office-end",
        "link set office up",
        "link set office-end up",
        "addr add 10.88.0.5/24 dev office",
        "route replace default via 10.88.0.1",
        f"route add 203.0.113.0/25 via {PHONES_IP}",
    ):
        network.run_ip_command(1, *command.split())
    route = find_route_to_phones(VIRTUAL_IP)
    assert (route.router, route.interface_index) == (ROUTER, socket.if_nametoindex("eth0"))
    hosts = ("203.0.113.1", "10.77.0.30", "198.51.100.1", "10.88.0.1", "127.0.0.53", str(route.source_address))
    assert [is_routed_through(route, ip_address(host)) for host in hosts] == [True, True, False, False, False, False]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("link set lo up", False),
        ("addr add {} dev eth0", False),
        ("addr add {} dev lo", False),
        ("route add local {} dev eth0", True),
    ],
)
def test_only_an_address_with_a_local_route_is_served_without_a_lease(network, command, expected):
    network.run_ip_command(1, *command.format(VIRTUAL_IP).split())
    assert is_local_by_route(VIRTUAL_IP) == expected
