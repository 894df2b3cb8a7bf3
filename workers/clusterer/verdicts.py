"""Publishes a verdict for each sharing tag, and one for the calls without a tag (proxy/cluster/verdict.py)."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Final

from proxy.cluster.lease.timing import NEVER
from proxy.cluster.verdict import Situation, VerdictTracker
from proxy.limits.counters import REQUESTS_RECEIVED, RESPONSES_RECEIVED
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC
from proxy.shm.verdicts import PublishedVerdict, write_verdict
from workers.clusterer.lease.keeper import LeaseKeeper
from workers.clusterer.lease.network_watch import NetworkWatch
from workers.clusterer.topology import ClusterTopology
from workers.clusterer.traffic import TrafficSensor

_NO_TAG: Final = ""
_UPDATE_INTERVAL_MS: Final = 200


class VerdictPublisher:
    """Gathers the inputs of the verdicts. Those of a tag with a virtual IP come from its lease."""

    def __init__(self, topology: ClusterTopology, lease_keeper: LeaseKeeper | None, now: int) -> None:
        self._topology = topology
        self._context = topology.process_context
        self._leases = {} if lease_keeper is None else lease_keeper.leases
        config = self._context.config
        self._trackers = {tag: VerdictTracker(now) for tag in (_NO_TAG, *config.cluster.sharing_tag_names)}
        self._traffic = TrafficSensor(self._context, REQUESTS_RECEIVED, RESPONSES_RECEIVED)
        self._anycast_network: NetworkWatch | None = None
        if config.cluster.anycast and config.listen.udp:
            self._anycast_network = NetworkWatch(topology, [ip_address(config.listen.udp[0].host)], now)
        self._tag_change_count = -1
        self._next_update_at = NEVER

    def tick(self, now: int, wall_ms: int) -> None:
        """Update the verdicts after a change of a sharing tag, and otherwise several times a second."""
        state = self._context.tables.cluster_state
        assert state is not None
        if now < self._next_update_at and state.sharing_tag_change_count() == self._tag_change_count:
            return
        self._next_update_at = now + _UPDATE_INTERVAL_MS
        self._tag_change_count = state.sharing_tag_change_count()
        has_traffic = self._traffic.has_new_messages()
        links = [link for cluster in self._topology.clusters.values() for link in cluster.link_by_peer.values()]
        awaits_traffic = any(each.awaits_traffic(now) for each in self._leases.values())
        node_situation = Situation(
            is_active=True,
            is_connected=self._is_anycast_node_connected(now, has_traffic) and not awaits_traffic,
            reaches_peer=any(link.next_hop_node_id for link in links),
            is_waiting_for_peer=state.peer_sync_state() != PEERS_IN_SYNC,
            shares_address=self._context.config.cluster.anycast,
        )
        self._trackers |= {name: each.verdict for name, each in self._leases.items()}
        lease_evidence_at = max((each.verdict.evidence_at for each in self._leases.values()), default=NEVER)
        self._trackers[_NO_TAG].on_evidence(lease_evidence_at)
        for tag, tracker in self._trackers.items():
            if has_traffic:
                tracker.on_evidence(now)
            is_active = tag == _NO_TAG or state.is_sharing_tag_active_here(tag.encode())
            situation = node_situation._replace(is_active=is_active)
            if lease := self._leases.get(tag):
                situation = situation._replace(
                    is_connected=not (lease.seen.connectivity.is_lost or lease.awaits_traffic(now))
                )
            verdict = tracker.update(now, situation)
            write_verdict(state, tag, PublishedVerdict(verdict, wall_ms - (now - tracker.serving_since)))

    def _is_anycast_node_connected(self, now: int, has_traffic: bool) -> bool:
        """Probe the network of an anycast node, which has no lease to lose. Return True in any other layout."""
        network = self._anycast_network
        if network is None:
            return True
        network.collect_responses(now)
        if has_traffic:
            network.connectivity.on_traffic(now)
        network.send_probes(now, is_in_doubt=True, local_addresses=())  # no peer reports on its own router
        return not network.connectivity.is_lost
