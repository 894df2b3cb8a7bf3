"""Learns the peers' SIP addresses from their node reports, and checks `[cluster] homes` against them.

A node's *home* is the SIP address through which its registered phones are reached. Each node announces its own, unless
`homes` lists them all. It also announces the homes that it has for its peers, so a new node can tell that they know it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from ipaddress import ip_address
from typing import Any

from proxy.cluster.cluster import Cluster
from workers.clusterer.link_faults import LinkDiagnosis
from workers.clusterer.node_report import NodeReport
from workers.clusterer.topology import ClusterTopology
from workers.settings.config_warnings import without_ignored
from workers.settings.replicated_data import CLUSTER_CONTENTS_LOCATION
from workers.settings.sections import Config


def list_sip_addresses(config: Config) -> list[str]:
    """Return the advertised addresses of the UDP listeners. The first is the best one for a peer to use."""
    virtual_ips = {str(address) for address in config.cluster.virtual_ips.values()}
    cluster_host = config.cluster.bind.host if config.cluster.bind else ""
    listeners = sorted(
        config.listen.udp,
        key=lambda each: (each.host not in virtual_ips, each.host != cluster_host, _is_loopback(str(each))),
    )
    return [str(each.advertised or each) for each in listeners]


def read_configured_homes(config: Config) -> dict[int, str]:
    """Return the address that `[cluster] homes` gives each node."""
    homes = (item for cluster in config.cluster.clusters for item in cluster.homes.items())
    return {node: address for address, nodes in homes for node in nodes}


def _is_loopback(address: str) -> bool:
    try:
        return ip_address(address.rpartition(":")[0].strip("[]")).is_loopback
    except ValueError:
        return False


def share_address(one: NodeReport, other: NodeReport) -> bool:
    """Return True if two nodes serve the same SIP address, so that neither routes through the other."""
    common = {*one.sip_addresses} & {*other.sip_addresses}
    return one.sip_addresses[0] in common or not all(map(_is_loopback, common))


def find_wrong_homes(homes: Mapping[int, str], reports: Mapping[int, NodeReport]) -> Iterator[tuple[int, str]]:
    """Yield each node whose entry in `homes` contradicts its report, with a text for the operator."""
    for node, report in sorted(reports.items()):
        addresses = ", ".join(report.sip_addresses)
        if node in homes and homes[node] not in report.home_candidates:
            text = f"[cluster] homes has {homes[node]} for node {node}, which listens on {addresses}"
            yield node, f"{text}: correct homes, or remove it to let the nodes announce their addresses"
        elif node not in homes and not all(share_address(report, other) for other in reports.values()):
            yield node, f"[cluster] homes lacks node {node}, which listens on {addresses}"


class HomeDirectory:
    """This node's knowledge of the homes of the nodes with which it shares registrations."""

    def __init__(self, topology: ClusterTopology, links: LinkDiagnosis) -> None:
        self._topology = topology
        self._links = links
        self._reports: dict[int, NodeReport] = {}  # the last one of each peer, even if it has failed since
        self._has_reached_peer = False
        self._has_joined = False  # its peers have known it; a later fault of theirs must not make it unready

    def announce(self, report: NodeReport) -> NodeReport:
        """Return this node's report with its SIP addresses and the homes that it has for its peers."""
        config = self._topology.process_context.config
        homes = read_configured_homes(config) or {node: each.sip_addresses[0] for node, each in self._reports.items()}
        addresses = {"sip_addresses": list_sip_addresses(config), "bound_addresses": [*map(str, config.listen.udp)]}
        return report.model_copy(update={**addresses, "peer_homes": homes})

    def update(self, own: NodeReport, peer_reports: Mapping[int, NodeReport], now: int) -> dict[str, Any]:
        """Record the current reports of the reachable peers. Return the `homes` part of the clusterer's status."""
        config = self._topology.process_context.config
        clusters = [
            cluster
            for member in config.cluster.clusters
            if (cluster := self._topology.clusters.get(member.id))
            and CLUSTER_CONTENTS_LOCATION in config.replicated_data_kinds(member)
        ]
        members = {node for cluster in clusters for node in cluster.link_by_peer}
        current = {node: each for node, each in peer_reports.items() if node in members and each.sip_addresses}
        self._store_reports(members, current)
        homes = read_configured_homes(config)
        wrong = [*find_wrong_homes(homes, current | {config.node.id: own})] if homes else []
        obstacles = [text for node, text in wrong if node == config.node.id]
        if not self._has_joined:
            pending = [*self._find_peers_that_lack_us(own, peer_reports, now), *self._find_unsynchronised(clusters)]
            self._has_joined = not pending and self._has_reached_peer
            obstacles += pending
        return {
            "own": own.sip_addresses[0],
            "peers": {} if homes or config.cluster.anycast else self._list_other_homes(own, current),
            "warnings": [text for _, text in wrong],
            "not_ready": without_ignored(config, obstacles),
        }

    def _store_reports(self, members: set[int], current: Mapping[int, NodeReport]) -> None:
        for node, report in current.items():
            if node not in self._reports or self._reports[node].sip_addresses != report.sip_addresses:
                self._topology.process_context.log.info(
                    "peer's SIP address", node=node, address=report.sip_addresses[0]
                )
        self._reports = {node: each for node, each in self._reports.items() if node in members} | {**current}

    def _list_other_homes(self, own: NodeReport, current: Mapping[int, NodeReport]) -> dict[str, str]:
        """Return the homes other than ours that a reachable node serves. A failed node's partner has its phones."""
        served = {each.sip_addresses[0] for each in current.values() if not share_address(own, each)}
        return {
            str(node): each.sip_addresses[0] for node, each in self._reports.items() if each.sip_addresses[0] in served
        }

    def _find_peers_that_lack_us(self, own: NodeReport, reports: Mapping[int, NodeReport], now: int) -> Iterator[str]:
        """Yield a text for each running peer that does not know this node or its SIP address."""
        for cluster in self._topology.clusters.values():
            for node, link in cluster.link_by_peer.items():
                if link.next_hop_node_id:
                    self._has_reached_peer = True
                    if node not in reports:
                        yield f"node {node} has not reported yet"
                elif cluster.membership.peers[node].last_heartbeat is None and self._links.is_running(node, now):
                    yield f"node {node} is running, but does not know this node: check its [cluster] peers and keys"
        own_id = self._topology.process_context.config.node.id
        for node in sorted(self._reports.keys() & reports.keys()):
            report = self._reports[node]
            if not share_address(own, report) and report.peer_homes.get(own_id) not in own.home_candidates:
                yield f"node {node} does not have this node's SIP address {own.sip_addresses[0]}"

    def _find_unsynchronised(self, clusters: list[Cluster]) -> Iterator[str]:
        for cluster in clusters:
            has_peer = any(link.next_hop_node_id for link in cluster.link_by_peer.values())
            if has_peer and not cluster.anti_entropy.is_synced():
                yield "this node has not received its peers' data yet"
