"""A multihomed server between two real networks that are not otherwise connected."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork, NamespacesNotPermitted, run_ip_command
from loadtests.phones.phone import Phone, make_two_calls
from loadtests.phones.wire import ReceivedSipMessage
from tests.support.servers.process_harness import SOURCES, wait_for

SETTINGS = """
[node]
protected_mode = false
domains = ["example.com"]
runtime_dir = "var"
[listen]
udp = ["10.78.1.1:5060", "10.78.2.1:5060"]
[workers]
udp = 1
drain_seconds = 0
[gateways.outside]
probe = 1
members.north = { uri = "sip:10.78.2.2" }
"""


class TwoNetworks(NamespaceNetwork):
    """The server's network namespace, plus one behind each of its interfaces."""

    def _create_namespaces(self) -> None:
        for namespace in (PHONES_NAMESPACE, *self.nodes):
            run_ip_command("netns", "add", self.namespace_name(namespace))
            self.run_ip_command(namespace, "link", "set", "lo", "up")
        for node in self.nodes:
            peer = ["peer", "name", "eth0", "netns", self.namespace_name(node)]
            self.run_ip_command(PHONES_NAMESPACE, "link", "add", f"eth{node}", "type", "veth", *peer)
            for namespace, device, end in ((PHONES_NAMESPACE, f"eth{node}", 1), (node, "eth0", 2)):
                self.run_ip_command(namespace, "addr", "add", f"10.78.{node}.{end}/24", "dev", device)
                self.run_ip_command(namespace, "link", "set", device, "up")


def phone(network: TwoNetworks, node: int, user: str, port: int = 0) -> Phone:
    """Create a phone in one network that receives only from the server's address there."""
    server = (f"10.78.{node}.1", 5060)
    with network.enter_namespace(node):
        phone = Phone(user, server, f"10.78.{node}.2", port)
    phone.sock.connect(server)
    return phone


@pytest.fixture
def network(tmp_path: Path) -> Iterator[TwoNetworks]:
    """Two networks with a running server between them."""
    (tmp_path / "s.toml").write_text(SETTINGS)
    command = [sys.executable, "-m", "sipherd", "run", "-c", str(tmp_path / "s.toml")]
    try:
        with TwoNetworks() as two_networks, (tmp_path / "log").open("wb") as log:
            server = subprocess.Popen(
                two_networks.command_in_namespace(PHONES_NAMESPACE, command), cwd=SOURCES, stderr=log
            )
            try:
                wait_for(lambda: " running " in (tmp_path / "log").read_text())
                yield two_networks
            finally:
                server.terminate()
                server.wait(20)
    except NamespacesNotPermitted as error:
        pytest.skip(str(error))


def test_gateway_is_pinged_from_address_in_its_network(network):
    with phone(network, 2, "north", 5060) as north:
        packet = north.expect(method="OPTIONS")
    assert packet.get("Via").startswith("SIP/2.0/UDP 10.78.2.1:5060;")
    assert packet.get("Contact") == "<sip:10.78.2.1:5060>"


def test_call_between_networks_uses_matching_via(network):
    with phone(network, 1, "alice") as alice, phone(network, 2, "bob") as bob:
        bob.register()
        make_two_calls(alice, bob)
    for node, each in enumerate((alice, bob), 1):
        packets = [packet for packet in map(ReceivedSipMessage, each.seen_datagrams) if not packet.status]
        assert {packet.get("Via").partition(";")[0] for packet in packets} == {f"SIP/2.0/UDP 10.78.{node}.1:5060"}
