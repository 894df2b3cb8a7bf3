"""Ordinary networks that differ from the tutorial's."""

from __future__ import annotations

import socket
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork
from loadtests.reliability.ledger.pair import ROUTER_IP
from loadtests.reliability.ledger.setup import NODE_IPS

OFFICE_IPS: Final = {1: "10.9.0.10", 2: "10.9.0.11"}
_OFFICE_ROUTER_IP: Final = "10.9.0.1"
_NETWORKS_BEHIND_ROUTER: Final = ("198.51.100.0/24", "203.0.113.0/25")  # the phones and the carriers


def run_nft(network: NamespaceNetwork, namespace: int | str, rules: str) -> None:
    """Load nftables rules in a namespace."""
    subprocess.run(network.command_in_namespace(namespace, ["nft", "-f", "-"]), input=rules, text=True, check=True)


def build_input_filter(table: str, rule: str) -> str:
    """Return an nftables table with one rule for the packets that are addressed to a machine."""
    return f"table inet {table} {{\n chain input {{ type filter hook input priority 0; {rule}; }}\n}}"


def _filter_router(verdict: str) -> Callable[[NamespaceNetwork], None]:
    rules = build_input_filter("router", f"ip daddr {ROUTER_IP} {verdict}")
    return lambda network: run_nft(network, PHONES_NAMESPACE, rules)


def _add_office_network(network: NamespaceNetwork) -> None:
    """Put the default route and the cluster link on a second interface. Static routes lead to the phones."""
    network.run_ip_command(PHONES_NAMESPACE, "link", "add", "office", "up", "type", "bridge")
    network.run_ip_command(PHONES_NAMESPACE, "addr", "add", f"{_OFFICE_ROUTER_IP}/24", "dev", "office")
    for node in NODE_IPS:
        peer = ("peer", "name", "eth1", "netns", network.namespace_name(node))
        network.run_ip_command(PHONES_NAMESPACE, "link", "add", f"office{node}", "type", "veth", *peer)
        network.run_ip_command(PHONES_NAMESPACE, "link", "set", f"office{node}", "master", "office", "up")
        network.run_ip_command(node, "addr", "add", f"{OFFICE_IPS[node]}/24", "dev", "eth1")
        network.run_ip_command(node, "link", "set", "eth1", "up")
        network.run_ip_command(node, "route", "replace", "default", "via", _OFFICE_ROUTER_IP)
        for destination in _NETWORKS_BEHIND_ROUTER:
            network.run_ip_command(node, "route", "add", destination, "via", ROUTER_IP)


NETWORKS: Final[dict[str, Callable[[NamespaceNetwork], None]]] = {
    "plain": lambda _network: None,
    "rejecting-router": _filter_router("reject"),  # the kernel sends one ICMP error a second to each host
    "arp-only-router": _filter_router("drop"),
    "office": _add_office_network,
}


def start_slow_proxy(host: str, port: int, delay_s: float) -> int:
    """Forward connections to a port, with `delay_s` added to each round trip. Return the proxy's own port."""
    listener = socket.create_server((host, 0))

    def copy(source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65_535):
                time.sleep(delay_s / 2)
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
        source.close()

    def accept() -> None:
        while True:
            near, _ = listener.accept()
            try:
                far = socket.create_connection((host, port))
            except OSError:  # the server is stopped
                near.close()
                continue
            for ends in ((near, far), (far, near)):
                threading.Thread(target=copy, args=ends, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return int(listener.getsockname()[1])
