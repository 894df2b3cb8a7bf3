"""The faults, most of which are filter rules in the switch, and the pair that suffers them."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork
from loadtests.nodes.servers import ServerFailed, wait_until
from loadtests.reliability.ledger.pair import ROUTER_IP, WITNESS_IP, ActiveStandbyPair, HighAvailabilityNode
from loadtests.reliability.ledger.setup import NODE_IPS
from loadtests.reliability.ledger.traffic import VIRTUAL_IP
from loadtests.reliability.partitions.networks import (
    NETWORKS,
    OFFICE_IPS,
    build_input_filter,
    run_nft,
    start_slow_proxy,
)
from proxy.constants import SIP_PORT

_ELECTION_POLL_INTERVAL_S: Final = 0.1
VRRP_ROUTER_FAILOVER_S: Final = 3.0
_MONITOR_INTERVAL_S: Final = 0.2
_FLAP_S: Final = 2.0
_SWITCHOVER_TIMEOUT_S: Final = 30.0
_SWITCH_TABLE: Final = """table bridge faults {{
    chain sent {{ type filter hook prerouting priority 0; {sent} }}
    chain received {{ type filter hook postrouting priority 0; {received} }}
}}"""
_ROUTER_DOWN_TABLE: Final = """table bridge uplink {
    chain input { type filter hook input priority 0; drop; }
    chain output { type filter hook output priority 0; drop; }
}"""
_NODES: Final = f"{{ {', '.join(NODE_IPS.values())} }}"
_ARP_BETWEEN_NODES: Final = f"arp saddr ip {_NODES} arp daddr ip {_NODES}"
_ALL: Final = ("drop",)
_SOME: Final = ("numgen random mod 100 < 20 drop",)
_VRRP: Final = ("ip protocol vrrp drop",)
_REPLICATION_PORTS: Final = ("tcp sport 5555", "tcp dport 5555")
_HEARTBEAT_PORTS: Final = ("tcp sport 5556", "tcp dport 5556")
_REPLICATION: Final = tuple(f"{each} drop" for each in _REPLICATION_PORTS)
_HEARTBEATS: Final = tuple(f"{each} drop" for each in _HEARTBEAT_PORTS)
_ALL_BUT_REPLICATION: Final = (*(f"{each} accept" for each in (*_REPLICATION_PORTS, _ARP_BETWEEN_NODES)), "drop")
_ALL_BUT_CLUSTER_LINK: Final = (*(f"{each} accept" for each in _HEARTBEAT_PORTS), *_ALL_BUT_REPLICATION)


class PartitionedPair(ActiveStandbyPair):
    """A pair under keepalived, in which each node uses its own relay, as in docs/provider.md.

    `kind` is a key of `NETWORKS`. A `witness_delay_s` of None means that there is no witness.
    """

    def __init__(self, network: NamespaceNetwork, directory: Path, kind: str, witness_delay_s: float | None) -> None:
        super().__init__(network, directory, uses_keepalived=True, relays="local")
        self._is_closed = threading.Event()
        if witness_delay_s is not None:
            self.add_witness()
        self._witness_delay_s = witness_delay_s
        self._has_office_network = kind == "office"
        NETWORKS[kind](network)

    def configure(self) -> None:
        """Write the files of both servers, and start the witness."""
        super().configure()
        for node in NODE_IPS if self._has_office_network else ():
            self.edit_configurations(f"tcp://{NODE_IPS[node]}:", f"tcp://{OFFICE_IPS[node]}:")

    def open_witness_port(self, server_port: int) -> int:
        """Return the port of a proxy that delays the witness's responses, if a delay is wanted."""
        delay_s = self._witness_delay_s
        return start_slow_proxy(WITNESS_IP, server_port, delay_s) if delay_s else server_port

    def close(self) -> None:
        """Kill every process of both nodes, and the witness."""
        self._is_closed.set()
        super().close()

    def make_active(self, node_number: int) -> None:
        """Hand the virtual IP over to a node, unless it has it."""
        if self.active_node.node_number != node_number:
            wait_until(lambda: self.active_node.ctl("cluster_status")["Failover"]["ready"], _SWITCHOVER_TIMEOUT_S, 0.5)
            self.active_node.ctl("cluster_hand_over")
            if not wait_until(lambda: self.standby_node.has_virtual_ip, _SWITCHOVER_TIMEOUT_S, 0.2):
                raise ServerFailed("the virtual IP was not handed over")
            self.wait_until_healthy_with_one_active_node()

    def count_address_moves(self) -> int:
        """Return how often a node has begun to serve the virtual IP. A trial of the address serves nothing."""
        return sum(node.log.count("lease acquired") for node in self.nodes)

    def move_floating_ip(self, delay_s: float) -> None:
        """Route the virtual IP as a cloud does: not by ARP, but `delay_s` after a node has asked. Run until `close`."""
        counts = {node: _count_elections(node) for node in self.nodes}
        self.active_node.announce_virtual_ip()
        while not self._is_closed.wait(_ELECTION_POLL_INTERVAL_S):
            for node in self.nodes:
                if (count := _count_elections(node)) > counts[node] and not self._is_closed.wait(delay_s):
                    counts[node] = count
                    node.announce_virtual_ip()

    def filter_frames(
        self, nodes: Sequence[HighAvailabilityNode], sent: Sequence[str], received: Sequence[str], seconds: float
    ) -> None:
        """Make the switch apply nftables rules to the frames that some nodes send and receive."""
        ports = f"{{ {', '.join(f'node{node.node_number}' for node in nodes)} }}"
        rules = _SWITCH_TABLE.format(
            sent=" ".join(f"iifname {ports} {rule};" for rule in sent),
            received=" ".join(f"oifname {ports} {rule};" for rule in received),
        )
        with self.filtering(PHONES_NAMESPACE, rules):
            time.sleep(seconds)

    @contextmanager
    def filtering(self, namespace: int | str, table: str) -> Iterator[None]:
        """Apply an nftables table for the duration of the context."""
        run_nft(self.network, namespace, table)
        yield
        run_nft(self.network, namespace, f"delete {table.partition('{')[0]}")

    @contextmanager
    def powered_off(self, node: HighAvailabilityNode) -> Iterator[None]:
        """Cut a node's power, and boot it at the end of the context."""
        self._power_off(node, self.standby_node if node is self.active_node else self.active_node)
        yield
        self._boot(node)


def _count_elections(node: HighAvailabilityNode) -> int:
    return (node.directory / "keepalived.log").read_text().count("Entering MASTER")


Fault = Callable[[PartitionedPair, HighAvailabilityNode, float], None]


def _filter_node(sent: Sequence[str], received: Sequence[str]) -> Fault:
    return lambda pair, node, seconds: pair.filter_frames([node], sent, received, seconds)


def _filter_both(*rules: str) -> Fault:
    return lambda pair, _node, seconds: pair.filter_frames(pair.nodes, rules, rules, seconds)


def _unplug_with_local_monitor(pair: PartitionedPair, node: HighAvailabilityNode, seconds: float) -> None:
    """Unplug a machine on which a program keeps sending keepalives to the virtual IP."""
    with pair.network.enter_namespace(node.node_number):
        monitor = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with monitor, ThreadPoolExecutor(1) as thread:
        fault = thread.submit(pair.filter_frames, [node], _ALL, _ALL, seconds)
        while wait([fault], _MONITOR_INTERVAL_S).not_done:
            with suppress(OSError):
                monitor.sendto(b"\r\n\r\n", (VIRTUAL_IP, SIP_PORT))
        fault.result()


def _flap(pair: PartitionedPair, node: HighAvailabilityNode, seconds: float) -> None:
    for _ in range(1 + int(seconds / _FLAP_S / 2)):
        pair.filter_frames([node], _ALL, _ALL, _FLAP_S)
        time.sleep(_FLAP_S)


def _signal_machine(pair: PartitionedPair, node: HighAvailabilityNode, signal_number: int) -> None:
    for pid in subprocess.check_output(["ip", "netns", "pids", pair.network.namespace_name(node.node_number)]).split():
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal_number)


def _freeze(pair: PartitionedPair, node: HighAvailabilityNode, seconds: float) -> None:
    """Stop all processes of a machine. Its kernel keeps the addresses."""
    _signal_machine(pair, node, signal.SIGSTOP)
    time.sleep(seconds)
    _signal_machine(pair, node, signal.SIGCONT)


def _pause(pair: PartitionedPair, node: HighAvailabilityNode, seconds: float) -> None:
    """Pause a virtual machine, which then receives nothing either."""
    _signal_machine(pair, node, signal.SIGSTOP)  # first, or it could notice that it is cut off
    node.configure_linux_bridge_port("nomaster")
    time.sleep(seconds)
    node.configure_linux_bridge_port("master", "br0")
    _signal_machine(pair, node, signal.SIGCONT)


def _close_host_firewall(pair: PartitionedPair, node: HighAvailabilityNode, seconds: float) -> None:
    with pair.filtering(node.node_number, build_input_filter("host", "iifname != lo drop")):
        time.sleep(seconds)


def _lose_hypervisor(pair: PartitionedPair, node: HighAvailabilityNode, seconds: float) -> None:
    """Cut the power of a node, and of the witness if there is one."""
    witness_filter = build_input_filter("witness", f"ip daddr {WITNESS_IP} drop")
    with pair.filtering(PHONES_NAMESPACE, witness_filter), pair.powered_off(node):
        time.sleep(seconds)


def _lose_rack(is_active: bool) -> Fault:
    """Cut the power of a node and of the VRRP master. Its backup forwards, but accepts no packets (RFC 5798 §6.1)."""

    def inject(pair: PartitionedPair, _node: HighAvailabilityNode, seconds: float) -> None:
        run_nft(pair.network, PHONES_NAMESPACE, _ROUTER_DOWN_TABLE)
        router_is_back_at = time.monotonic() + VRRP_ROUTER_FAILOVER_S
        with (
            pair.filtering(PHONES_NAMESPACE, build_input_filter("backup", f"ip daddr {ROUTER_IP} drop")),
            pair.powered_off(pair.active_node if is_active else pair.standby_node),
        ):
            time.sleep(max(router_is_back_at - time.monotonic(), 0))
            run_nft(pair.network, PHONES_NAMESPACE, "delete table bridge uplink")
            time.sleep(seconds)

    return inject


def _reboot_office_switch(pair: PartitionedPair, _node: HighAvailabilityNode, seconds: float) -> None:
    for state, delay_s in (("down", seconds), ("up", 0)):
        pair.network.run_ip_command(PHONES_NAMESPACE, "link", "set", "office", state)
        time.sleep(delay_s)


def _restart_witness(pair: PartitionedPair, _node: HighAvailabilityNode, seconds: float) -> None:
    assert pair.witness is not None
    pair.witness.stop()
    time.sleep(seconds)
    pair.witness.start()


def _reboot_switch(pair: PartitionedPair, _node: HighAvailabilityNode, seconds: float) -> None:
    """Take the carrier from both nodes. The standby's port returns first."""
    for node in pair.nodes:
        node.configure_linux_bridge_port("down")
    time.sleep(seconds)
    for node in (pair.standby_node, pair.active_node):
        node.configure_linux_bridge_port("up")


def _split(pair: PartitionedPair, _node: HighAvailabilityNode, seconds: float) -> None:
    """Block all frames between the nodes, while both reach everything else."""
    for state, delay_s in (("on", seconds), ("off", 0)):
        for node in pair.nodes:
            node.configure_linux_bridge_port("type", "bridge_slave", "isolated", state)
        time.sleep(delay_s)


NODE_FAULTS: Final[dict[str, Fault]] = {
    "unplugged": _filter_node(_ALL, _ALL),
    "send-only": _filter_node((), _ALL),
    "receive-only": _filter_node(_ALL, ()),
    "lossy": _filter_node(_SOME, _SOME),
    "cluster-link-only": _filter_node(_ALL_BUT_CLUSTER_LINK, _ALL_BUT_CLUSTER_LINK),
    "replication-only": _filter_node(_ALL_BUT_REPLICATION, _ALL_BUT_REPLICATION),
    "local-monitor": _unplug_with_local_monitor,
    "flapping": _flap,
    "frozen": _freeze,
    "paused": _pause,
    "host-firewall": _close_host_firewall,
    "hypervisor": _lose_hypervisor,
}
FIREWALL_FAULTS: Final[dict[str, Fault]] = {
    "no-vrrp": _filter_both(*_VRRP),
    "no-replication": _filter_both(*_REPLICATION),
    "no-heartbeats": _filter_both(*_HEARTBEATS),
    "neither": _filter_both(*_VRRP, *_REPLICATION),
    "sip-only": _filter_both(*_VRRP, *_REPLICATION, *_HEARTBEATS),
    "office-switch": _reboot_office_switch,
}
WITNESS_FAULTS: Final[dict[str, Fault]] = {
    "unreachable": _filter_both(f"ip daddr {WITNESS_IP} drop"),
    "restarted": _restart_witness,
}
SWITCH_FAULTS: Final[dict[str, Fault]] = {"rebooted": _reboot_switch}
RACK_FAULTS: Final[dict[str, Fault]] = {"with-active": _lose_rack(True), "with-standby": _lose_rack(False)}
SPLIT_FAULTS: Final[dict[str, Fault]] = {"total": _split}
