"""The simulated network between the two nodes, the phones and the carriers."""

from __future__ import annotations

import random
import re
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from loadtests.reliability.ledger.agent import Address, Agent
from loadtests.reliability.ledger.traffic import Call, Traffic
from proxy.sip.address import parse_address
from tests.simulation.nodes.machine import Machine

if TYPE_CHECKING:
    from tests.simulation.nodes.node import SimulatedNode

LATENCY_S: Final = 0.004
CLUSTER_LATENCY_S: Final = 0.000_3
_NUMBER: Final = re.compile(rb"sip:(\+49(?:30555|40777|17777)\d{5})@")


class Network:
    """Delivers datagrams and cluster frames, and notes which node handled which call when."""

    def __init__(self, machine: Machine, seed: int, is_tracing: bool) -> None:
        self.machine, self.scheduler = machine, machine.scheduler
        self.random = random.Random(seed)
        self.traffic = Traffic(self.scheduler, self._send_from_agent, seed)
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
        """Add a line to the trace, if one was asked for."""
        if self.lines is not None:
            self.lines.append((call, f"{self.scheduler.now:8.3f} {text}", data))

    def _find_call(self, agent: Agent, data: bytes) -> Call | None:
        """Return the call to which a message belongs; for a transfer, the original call."""
        if agent in self.traffic.call_of_phone:
            return self.traffic.call_of_phone[agent]
        for number in _NUMBER.findall(data):
            if call := self.traffic.calls.get(number.decode()):
                return call.original or call
        return None

    def _note(self, node: SimulatedNode, agent: Agent, data: bytes, arrow: str) -> None:
        call = self._find_call(agent, data)
        if call is not None and "x" not in arrow:
            self.visits[call].append((self.scheduler.now, node.number))
        if self.lines is not None:
            cseq = re.findall(rb"(?i)\nCSeq: *([^\r]*)", data)[0].decode()
            first = data.partition(b"\r")[0].decode()[:50]
            name = agent.user if agent.role == "phone" else agent.role
            self.trace(f"node {node.number} {arrow} {name:14} {first} ({cseq})", call, data)

    def _send_from_agent(self, agent: Agent, data: bytes) -> None:
        self.scheduler.call_later(LATENCY_S, self._deliver_to_node, agent, data)

    def _deliver_to_node(self, agent: Agent, data: bytes) -> None:
        node = self.random.choice(self.routes)
        arrives = node.is_connected and node.has_address and node.tables is not None
        self._note(node, agent, data, "<-" if arrives else "x-")
        if arrives:
            host, port = agent.address
            node.receive_datagram(parse_address(host.encode(), port).sockaddr, data)

    def send_from_node(self, node: SimulatedNode, data: bytes, address: Address) -> None:
        """Deliver a node's datagram, if the node is connected and has the virtual IP."""
        agent = self.traffic.agents.get(address)
        if agent is None:
            node.errors.append(f"sent to the unknown address {address}: {data[:60]!r}")
            return
        arrives = node.is_connected and node.has_address
        self._note(node, agent, data, "->" if arrives else "-x")
        if arrives:
            self.scheduler.call_later(LATENCY_S, agent.receive, data)

    def send_frame(self, sender: SimulatedNode, frame: bytes) -> None:
        """Deliver a cluster frame to the other node, if the link works."""
        if self.can_replicate:
            peer = self.nodes[2 - sender.number]
            self.scheduler.call_later(CLUSTER_LATENCY_S, peer.receive_frame, frame)
