"""The simulated network between the two nodes, the phones and the carriers."""

from __future__ import annotations

import random
from collections import defaultdict
from typing import Final

from loadtests.reliability.ledger.agent import Address, UserAgent, describe_message
from loadtests.reliability.ledger.traffic import VIRTUAL_IP, Call, SimulatedTraffic
from tests.support.cluster.simulated_machine import Machine
from tests.support.cluster.simulated_node import CLUSTER_LATENCY_S, SimulatedNode, to_sockaddr

LATENCY_S: Final = 0.004


class Network:
    """Delivers datagrams and cluster frames, and notes which node handled which call when."""

    def __init__(self, machine: Machine, seed: int, is_tracing: bool) -> None:
        self.machine, self.scheduler = machine, machine.scheduler
        self.random = random.Random(seed)
        self.traffic = SimulatedTraffic(self.scheduler, self._send_from_agent, seed)
        self.nodes: list[SimulatedNode] = []
        self.routes: list[SimulatedNode] = []  # the router picks one of these for each datagram
        self.is_link_up = True
        self.visits: dict[Call, list[tuple[float, int]]] = defaultdict(list)  # time and node
        self.lines: list[tuple[Call | None, str, bytes]] | None = [] if is_tracing else None

    @property
    def can_replicate(self) -> bool:
        """True if cluster frames get through."""
        return self.is_link_up and all(node.is_connected for node in self.nodes)

    def trace(self, text: str, call: Call | None = None, data: bytes = b"") -> None:
        """Add a line to the trace, if tracing is enabled."""
        if self.lines is not None:
            self.lines.append((call, f"{self.scheduler.now:8.3f} {text}", data))

    def _record_datagram(self, node: SimulatedNode, agent: UserAgent, verb: str, data: bytes, arrives: bool) -> None:
        call = self.traffic.find_call_of_message(agent, data)
        if call is not None and arrives:
            self.visits[call].append((self.scheduler.now, node.number))
        if self.lines is not None:
            text = describe_message(agent, verb, data) + ("" if arrives else ", lost")
            self.trace(f"node {node.number} | {text}", call, data)

    def _send_from_agent(self, agent: UserAgent, data: bytes) -> None:
        self.scheduler.call_later(LATENCY_S, self._deliver_to_node, agent, data)

    def _deliver_to_node(self, agent: UserAgent, data: bytes) -> None:
        node = self.random.choice(self.routes)
        arrives = node.is_connected and node.has_address and node.tables is not None
        self._record_datagram(node, agent, "sends", data, arrives)
        if arrives:
            node.receive_datagram(to_sockaddr(agent.address), data)

    def send_from_node(self, node: SimulatedNode, data: bytes, address: Address) -> None:
        """Deliver a node's datagram, if the node is connected and has the virtual IP."""
        if address == (VIRTUAL_IP, 5060):
            if node.has_address:
                self.scheduler.call_later(0.0, node.receive_datagram, to_sockaddr(address), data)
            return
        agent = self.traffic.agents.get(address)
        if agent is None:
            node.errors.append(f"sent to the unknown address {address}: {data[:60]!r}")
            return
        arrives = node.is_connected and node.has_address
        self._record_datagram(node, agent, "gets", data, arrives)
        if arrives:
            self.scheduler.call_later(LATENCY_S, agent.receive, data)

    def send_frame(self, sender: SimulatedNode, peer: int, frame: bytes) -> None:
        """Deliver a cluster frame to the other node, if the link works."""
        if self.can_replicate:
            self.scheduler.call_later(CLUSTER_LATENCY_S, self.nodes[peer - 1].receive_frame, frame)
