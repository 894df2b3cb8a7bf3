"""The faults, most of which are filter rules in the switch, and the pair that suffers them."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from loadtests.databases.redis_server import RedisServer
from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork
from loadtests.nodes.servers import ServerFailed, wait_until
from loadtests.reliability.ledger.pair import ActiveStandbyPair, HighAvailabilityNode
from loadtests.reliability.ledger.setup import NODE_IPS

_WITNESS_IP: Final = "192.0.2.30"
_ELECTION_POLL_INTERVAL_S: Final = 0.1
_FLAP_S: Final = 2.0
_SWITCHOVER_TIMEOUT_S: Final = 30.0
_SWITCH_TABLE: Final = """table bridge faults {{
    chain sent {{ type filter hook prerouting priority 0; {sent} }}
    chain received {{ type filter hook postrouting priority 0; {received} }}
}}"""
_NODES: Final = f"{{ {', '.join(NODE_IPS.values())} }}"
_ARP_BETWEEN_NODES: Final = f"arp saddr ip {_NODES} arp daddr ip {_NODES}"
_ALL: Final = ("drop",)
_SOME: Final = ("numgen random mod 100 < 20 drop",)
_VRRP: Final = ("ip protocol vrrp drop",)
_REPLICATION: Final = ("tcp sport 5555 drop", "tcp dport 5555 drop")
_ALL_BUT_REPLICATION: Final = ("tcp sport 5555 accept", "tcp dport 5555 accept", f"{_ARP_BETWEEN_NODES} accept", "drop")


class PartitionedPair(ActiveStandbyPair):
    """A pair under keepalived, in which each node uses its own relay, as in docs/provider.md."""

    def __init__(self, network: NamespaceNetwork, directory: Path, has_witness: bool) -> None:
        super().__init__(network, directory, uses_keepalived=True, relays="local")
        self.network, self._is_closed = network, threading.Event()
        network.run_ip_command(PHONES_NAMESPACE, "addr", "add", _WITNESS_IP, "dev", "br0")
        options = ("--bind", "127.0.0.1", _WITNESS_IP, "--appendonly", "no")
        self.witness = RedisServer(directory / "witness", *options) if has_witness else None

    def configure(self) -> None:
        """Write the files of both servers, and start the witness."""
        super().configure()
        if self.witness is not None:
            self.witness.start()
            setting = f'witness = "{self.witness.database_url().replace("127.0.0.1", _WITNESS_IP)}"'
            for path in (node.config_path for node in self.nodes):
                path.write_text(path.read_text().replace("[cluster]\n", f"[cluster]\n{setting}\n"))

    def close(self) -> None:
        """Kill every process of both nodes, and the witness."""
        self._is_closed.set()
        super().close()
        if self.witness is not None:
            self.witness.stop()

    def make_active(self, node_number: int) -> None:
        """Hand the virtual IP over to a node, unless it has it."""
        if self.active_node.node_number != node_number:
            wait_until(lambda: self.active_node.ctl("cluster_status")["Failover"]["ready"], _SWITCHOVER_TIMEOUT_S, 0.5)
            self.active_node.ctl("cluster_hand_over")
            if not wait_until(lambda: self.standby_node.has_virtual_ip, _SWITCHOVER_TIMEOUT_S, 0.2):
                raise ServerFailed("the virtual IP was not handed over")
            self.wait_until_healthy_with_one_active_node()

    def count_address_moves(self) -> int:
        """Return how often keepalived has assigned the virtual IP to a node."""
        return sum(map(_count_elections, self.nodes))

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
        command = self.network.command_in_namespace(PHONES_NAMESPACE, ["nft", "-f", "-"])
        subprocess.run(command, input=rules, text=True, check=True)
        time.sleep(seconds)
        subprocess.run(command, input="delete table bridge faults", text=True, check=True)


def _count_elections(node: HighAvailabilityNode) -> int:
    return (node.directory / "keepalived.log").read_text().count("Entering MASTER")


Fault = Callable[[PartitionedPair, HighAvailabilityNode, float], None]


def _filter_node(sent: Sequence[str], received: Sequence[str]) -> Fault:
    return lambda pair, node, seconds: pair.filter_frames([node], sent, received, seconds)


def _filter_both(*rules: str) -> Fault:
    return lambda pair, _node, seconds: pair.filter_frames(pair.nodes, rules, rules, seconds)


def _flap(pair: PartitionedPair, node: HighAvailabilityNode, seconds: float) -> None:
    for _ in range(1 + int(seconds / _FLAP_S / 2)):
        pair.filter_frames([node], _ALL, _ALL, _FLAP_S)
        time.sleep(_FLAP_S)


def _freeze(pair: PartitionedPair, node: HighAvailabilityNode, seconds: float) -> None:
    """Stop all processes of a machine. Its kernel keeps the addresses."""
    pids = subprocess.check_output(["ip", "netns", "pids", pair.network.namespace_name(node.node_number)]).split()
    for signal_number, delay_s in ((signal.SIGSTOP, seconds), (signal.SIGCONT, 0)):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal_number)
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
    "cluster-link-only": _filter_node(_ALL_BUT_REPLICATION, _ALL_BUT_REPLICATION),
    "flapping": _flap,
    "frozen": _freeze,
}
FIREWALL_FAULTS: Final[dict[str, Fault]] = {
    "no-vrrp": _filter_both(*_VRRP),
    "no-replication": _filter_both(*_REPLICATION),
    "neither": _filter_both(*_VRRP, *_REPLICATION),
}
WITNESS_FAULTS: Final[dict[str, Fault]] = {
    "unreachable": _filter_both(f"ip daddr {_WITNESS_IP} drop"),
    "restarted": _restart_witness,
}
SWITCH_FAULTS: Final[dict[str, Fault]] = {"rebooted": _reboot_switch}
SPLIT_FAULTS: Final[dict[str, Fault]] = {"total": _split}
