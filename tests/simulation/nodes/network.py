"""The simulated network between the two nodes, their router and witness, the phones and the carriers."""

from __future__ import annotations

import random
from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from itertools import count
from math import inf
from typing import Final

from loadtests.reliability.ledger.agent import Address, UserAgent, describe_message
from loadtests.reliability.ledger.audio import AudioStreams
from loadtests.reliability.ledger.setup import NODE_IPS
from loadtests.reliability.ledger.traffic import GATEWAY_IP_BY_ROLE, PHONES_IP, VIRTUAL_IP, Call, SimulatedTraffic
from proxy.sip.message import parse
from tests.simulation.nodes.relay import RtpSocket, SimulatedRelay
from tests.support.b2bua.dialog_checker import DialogChecker
from tests.support.cluster.simulated_machine import Machine
from tests.support.cluster.simulated_node import CLUSTER_LATENCY_S, SimulatedNode, to_sockaddr
from tests.support.media.offer_answer import OfferAnswerChecker

LATENCY_S: Final = 0.004
KEEPALIVE_PHONE: Final = (PHONES_IP, 40_001)  # it ignores the responses
_KEEPALIVE: Final = bytes.fromhex("000100002112a442") + bytes(12)  # a STUN Binding request
_KEEPALIVE_INTERVAL_S: Final = 0.5
_PARTY_HOSTS: Final = (PHONES_IP, *GATEWAY_IP_BY_ROLE.values())
_PROBE_PORT: Final = 40_000
_TCP_RETRANSMISSION_S: Final = 0.2


@dataclass
class Link:
    """The shares of a node's packets that get through."""

    outgoing: float = 1.0
    incoming: float = 1.0
    is_host_firewall: bool = False  # the node's own firewall drops the packets, so ARP passes


class Network:
    """Delivers datagrams, RTP and cluster frames, and notes which node handled which call when."""

    def __init__(self, machine: Machine, seed: int, is_tracing: bool, has_audio: bool = False) -> None:
        self.machine, self.scheduler = machine, machine.scheduler
        self.random = random.Random(seed)
        self.traffic = SimulatedTraffic(self.scheduler, self._send_from_agent, seed)
        self.nodes: list[SimulatedNode] = []
        self.routes: list[SimulatedNode] = []  # the router picks one of these for each datagram
        self.public_links = {number: Link() for number in NODE_IPS}
        self.cluster_links = {number: Link() for number in NODE_IPS}
        self.is_link_up = self.is_vrrp_allowed = self.can_nodes_reach_each_other = self.is_witness_reachable = True
        self.router_probes: tuple[str, ...] = ()  # those to which the router responds
        self.router_interval_s = 0.0  # it responds to one TCP probe of each address in this time
        self.is_router_up = self.do_gateways_respond = True
        self.has_office_network = False  # it has the default route and the cluster link
        self.witness_delay_s = 0.0
        self.cloud_delay_s = 0.0  # of a cloud's API; until it has moved the virtual IP, the new node cannot use it
        self.arp_times: dict[int, list[float]] = defaultdict(list)  # when each node has sent an ARP packet
        self._router_responded_at: dict[tuple[int, str], float] = {}
        self.relays = {host: SimulatedRelay(host, self._send_rtp, machine.time) for host in NODE_IPS.values()}
        self.address_changes: list[float] = []
        self.overlaps: list[float] = []  # when a node sent a message while its peer was active
        self.checkers: dict[UserAgent, tuple[DialogChecker, OfferAnswerChecker]] = {}
        self.unanchored: list[tuple[Call | None, str]] = []  # the messages that show one party the address of another
        self._ended_sessions: set[tuple[UserAgent, bytes]] = set()
        self.visits: dict[Call, list[tuple[float, int]]] = defaultdict(list)  # time and node, or 0 if it was lost
        # from a copy of a party's re-INVITE that no node could serve, until the party has retransmitted it
        self.reinvite_waits: dict[Call | None, list[tuple[float, float]]] = defaultdict(list)
        self._unserved_reinvites: dict[bytes, float] = {}
        self.lines: list[tuple[Call | None, str, bytes]] | None = [] if is_tracing else None
        self._rtp_sockets: dict[Address, RtpSocket] = {}
        self._rtp_ports = count(20_000, 2)
        self._frames_delayed_until = dict.fromkeys(NODE_IPS, 0.0)  # by sender
        self._audio = AudioStreams(self.scheduler, open_socket=self._open_rtp_socket) if has_audio else None
        for agent in self.traffic.agents.values():
            self._on_new_agent(agent)
        self.traffic.on_new_agent = self._on_new_agent

    def add_node(self, node: SimulatedNode) -> None:
        """Connect a node."""
        self.nodes.append(node)
        node.probe, node.send_address_probe = partial(self._probe, node), partial(self._send_address_probe, node)
        node.has_office_network = lambda: self.has_office_network
        node.execute_relay_command = self.relays[NODE_IPS[node.number]].execute

    def trace(self, text: str, call: Call | None = None, data: bytes = b"") -> None:
        """Add a line to the trace, if tracing is enabled."""
        if self.lines is not None:
            self.lines.append((call, f"{self.scheduler.now:8.3f} {text}", data))

    # -- Links -------------------------------------------------------------------------------------

    def set_links(self, node: SimulatedNode, outgoing: float, incoming: float, is_public_only: bool = False) -> None:
        """Set the shares of a node's packets that get through."""
        self.public_links[node.number] = Link(outgoing, incoming)
        self.cluster_links[node.number] = Link() if is_public_only else Link(outgoing, incoming)

    def close_host_firewall(self, node: SimulatedNode) -> None:
        """Let a node's firewall drop all incoming IP packets, until `set_links`."""
        self.public_links[node.number] = self.cluster_links[node.number] = Link(1, 0, is_host_firewall=True)

    def is_reachable(self, node: SimulatedNode) -> bool:
        """Return True if a node runs, and exchanges most packets with the phones."""
        link = self.public_links[node.number]
        is_running = node.tables is not None and self.scheduler.now >= node.paused_until
        return is_running and self.is_router_up and min(link.outgoing, link.incoming) > 0.5

    def passes_between(self, sender: SimulatedNode, receiver: SimulatedNode) -> bool:
        """Return True if a packet gets from one node to the other on the phones' side."""
        share = self.public_links[sender.number].outgoing * self.public_links[receiver.number].incoming
        return self.can_nodes_reach_each_other and self._passes(share)

    def set_address(self, node: SimulatedNode, has_address: bool) -> None:
        """Add or remove the virtual IP."""
        if has_address != node.has_address:
            self.trace(f"* node {node.number} {'gets' if has_address else 'loses'} the virtual IP")
            self.address_changes.append(self.scheduler.now)
        node.set_destination_address(has_address)

    def announce_address(self, node: SimulatedNode) -> None:
        """Send a gratuitous ARP to the router."""
        link = self.public_links[node.number]
        self.arp_times[node.number].append(self.scheduler.now)
        if self.routes != [node] and (link.is_host_firewall or self._passes(link.outgoing)):
            if self.cloud_delay_s:
                self.scheduler.call_later(self.cloud_delay_s, self._route_to, node)
            else:
                self._route_to(node)

    def _route_to(self, node: SimulatedNode) -> None:
        self.trace(f"* traffic goes to node {node.number}")
        self.routes = [node]

    def _can_use_address(self, node: SimulatedNode) -> bool:
        return node.has_address and (node in self.routes or not self.cloud_delay_s)

    def _passes(self, share: float) -> bool:
        return share >= 1 or (share > 0 and self.random.random() < share)

    def _peer_of(self, node: SimulatedNode) -> SimulatedNode:
        return self.nodes[2 - node.number]

    def _probe(self, node: SimulatedNode, target: str) -> float | None:
        """Return the round-trip time of a clusterer's request, or None if it gets no response."""
        link = (self.cluster_links if target == "office" else self.public_links)[node.number]
        if target == "ARP":
            self.arp_times[node.number].append(self.scheduler.now)
        bypasses_firewall = target == "ARP" and link.is_host_firewall
        if not (self._responds(node, target) and (bypasses_firewall or self._passes(link.outgoing * link.incoming))):
            return None
        if target.startswith("TCP"):
            if self.scheduler.now < self._router_responded_at.get((node.number, target), -inf) + self.router_interval_s:
                return None
            self._router_responded_at[node.number, target] = self.scheduler.now
        return self.witness_delay_s if target == "witness" else 0.0

    def _responds(self, node: SimulatedNode, target: str) -> bool:
        if target == "office":
            return self.is_link_up
        if not self.is_router_up or (not node.reaches_router and target != "witness"):
            return False
        if target == "TCP from the virtual IP":
            return "TCP" in self.router_probes and self.routes == [node]
        others = {"witness": self.is_witness_reachable, "SIP": self.do_gateways_respond}
        return others.get(target, target in self.router_probes)

    def _send_address_probe(self, node: SimulatedNode, data: bytes) -> None:
        peer = self._peer_of(node)
        if self._can_use_address(peer) and self.passes_between(node, peer):
            peer.receive_datagram(to_sockaddr((NODE_IPS[node.number], _PROBE_PORT)), data)

    def send_frame(self, sender: SimulatedNode, peer: int, frame: bytes) -> None:
        """Deliver a cluster frame to the other node, if the link works. A lossy link delays it, as TCP would."""
        share = self.cluster_links[sender.number].outgoing * self.cluster_links[peer].incoming
        if not (share and self.is_link_up and self.can_nodes_reach_each_other):
            return
        now, delay_s = self.scheduler.now, 0.0
        while now >= self._frames_delayed_until[sender.number] and not self._passes(share):
            delay_s = 2 * delay_s + _TCP_RETRANSMISSION_S
        sent_at = self._frames_delayed_until[sender.number] = max(
            now + delay_s, self._frames_delayed_until[sender.number]
        )
        self.scheduler.call_at(sent_at + CLUSTER_LATENCY_S, self.nodes[peer - 1].receive_frame, frame)

    # -- SIP ---------------------------------------------------------------------------------------

    def send_keepalives(self) -> None:
        """Let a phone send keepalives to the virtual IP from now on."""
        node = self.routes[0]
        if node.has_address and self.is_router_up and self._passes(self.public_links[node.number].incoming):
            node.receive_datagram(to_sockaddr(KEEPALIVE_PHONE), _KEEPALIVE)
        self.scheduler.call_later(_KEEPALIVE_INTERVAL_S, self.send_keepalives)

    def _on_new_agent(self, agent: UserAgent) -> None:
        agent.audio_streams = self._audio
        if self._audio is not None:
            dialog_checker = DialogChecker()
            dialog_checker.may_renumber_byes = True
            self.checkers[agent] = dialog_checker, OfferAnswerChecker()

    def _check(self, agent: UserAgent, data: bytes, is_sent: bool) -> None:
        if agent not in self.checkers:
            return
        (dialog_checker, sdp_checker), message = self.checkers[agent], parse(data)
        dialog_checker.observe(message, is_sent)
        if not is_sent and any(b"c=IN IP4 %b\r" % host.encode() in data for host in _PARTY_HOSTS):
            text = f"at {self.scheduler.now:.3f} s, {describe_message(agent, 'gets', data)}"
            self.unanchored.append((self.traffic.find_call_of_message(agent, data), text))
        if message.method == "BYE":  # it ends the session (RFC 3261 §15), so a late retransmission's SDP means nothing
            self._ended_sessions.add((agent, message.call_id))
        if (agent, message.call_id) not in self._ended_sessions:
            sdp_checker.observe(message, is_sent)

    def _record_datagram(self, node: SimulatedNode, agent: UserAgent, verb: str, data: bytes, arrives: bool) -> None:
        call = self.traffic.find_call_of_message(agent, data)
        if call is not None:
            self.visits[call].append((self.scheduler.now, node.number * arrives))
        if self.lines is not None:
            text = describe_message(agent, verb, data) + ("" if arrives else ", lost")
            self.trace(f"node {node.number} | {text}", call, data)

    def _send_from_agent(self, agent: UserAgent, data: bytes) -> None:
        self._check(agent, data, is_sent=True)
        self.scheduler.call_later(LATENCY_S, self._deliver_to_node, agent, data)

    def _deliver_to_node(self, agent: UserAgent, data: bytes) -> None:
        node = self.random.choice(self.routes)
        arrives = node.has_address and node.tables is not None and self._passes(self.public_links[node.number].incoming)
        self._record_datagram(node, agent, "sends", data, arrives)
        if data.startswith(b"INVITE ") and parse(data).to_tag:
            self._record_reinvite(agent, data, arrives and node.is_acting and self.is_reachable(node))
        if arrives:
            node.receive_datagram(to_sockaddr(agent.address), data)

    def _record_reinvite(self, agent: UserAgent, data: bytes, is_served: bool) -> None:
        now = self.scheduler.now
        if unserved_at := self._unserved_reinvites.pop(data, 0.0):
            self.reinvite_waits[self.traffic.find_call_of_message(agent, data)].append((unserved_at, now))
        if not is_served:
            self._unserved_reinvites[data] = now

    def _deliver_to_agent(self, agent: UserAgent, data: bytes) -> None:
        self._check(agent, data, is_sent=False)
        agent.receive(data)

    def send_from_node(self, node: SimulatedNode, data: bytes, address: Address) -> None:
        """Deliver a node's datagram, if the node has the virtual IP and its link works."""
        peer = self._peer_of(node)
        if node.has_address and peer.is_acting:
            self.overlaps.append(self.scheduler.now)
        if address == (VIRTUAL_IP, 5060):
            if node.has_address:
                self.scheduler.call_later(0.0, node.receive_datagram, to_sockaddr(address), data)
        elif address == (NODE_IPS[peer.number], _PROBE_PORT):
            if node.has_address and self.passes_between(node, peer):
                peer.probe_responses.append((data, (VIRTUAL_IP, 5060)))
        elif address == KEEPALIVE_PHONE:
            pass
        elif (agent := self.traffic.agents.get(address)) is None:
            node.errors.append(f"sent to the unknown address {address}: {data[:60]!r}")
        else:
            arrives = self._can_use_address(node) and self._passes(self.public_links[node.number].outgoing)
            self._record_datagram(node, agent, "gets", data, arrives)
            if arrives:
                self.scheduler.call_later(LATENCY_S, self._deliver_to_agent, agent, data)

    # -- RTP ---------------------------------------------------------------------------------------

    def _open_rtp_socket(self, host: str) -> RtpSocket:
        address = host, next(self._rtp_ports)
        rtp_socket = self._rtp_sockets[address] = RtpSocket(address, self._send_rtp)
        return rtp_socket

    def _send_rtp(self, source: Address, destination: Address, packet: bytes) -> None:
        for node in self.nodes if source[0] != destination[0] else ():
            host, link = NODE_IPS[node.number], self.public_links[node.number]
            share = link.outgoing if host == source[0] else link.incoming
            if host in (source[0], destination[0]) and not (node.is_relay_running and self._passes(share)):
                return
        if relay := self.relays.get(destination[0]):
            relay.receive_rtp(destination[1], source, packet)
        elif rtp_socket := self._rtp_sockets.get(destination):
            rtp_socket.queue.append((packet, source))
