"""Detects that an anycast node is cut off from the phones. It has no lease to lose, because all nodes are active."""

from __future__ import annotations

from ipaddress import ip_address

from workers.clusterer.lease.router_watch import RouterWatch
from workers.clusterer.topology import ClusterTopology


class AnycastRouterWatch:
    """The router of an anycast node. While it is silent, the silence of a phone or a gateway proves nothing."""

    def __init__(self, topology: ClusterTopology) -> None:
        self._router_watch = RouterWatch(topology, ip_address(topology.process_context.config.listen.udp[0].host))
        self._message_count = 0

    def is_cut_off(self, now: int, message_count: int) -> bool:
        """Probe the router, and return the result. `message_count` is the total of received SIP messages."""
        watch, fitness = self._router_watch, self._router_watch.fitness
        watch.collect_responses()
        has_traffic, self._message_count = message_count != self._message_count, message_count
        fitness.fall_back(now, has_router_changed=has_traffic or fitness.reaches_sip_peer)
        watch.send_probes(now, may_ask_sip_peers=True)
        return fitness.is_unfit(now) and not fitness.reaches_sip_peer
