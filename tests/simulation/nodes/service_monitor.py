"""Observes whether some node serves while phones can reach one, and whether two nodes act at once."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tests.simulation.nodes.network import Network
from tests.support.cluster.simulated_node import SimulatedNode

MAX_OUTAGE_AFTER_ONE_FAULT_S: Final = 2.5
MAX_OUTAGE_AFTER_ANY_FAULTS_S: Final = 15.0
_INTERVAL_S: Final = 0.05


class ServiceMonitor:
    """Samples the pair until `is_running` is cleared."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self.is_running = True
        self.is_served = False
        self.overlaps: list[float] = []  # when both nodes acted
        self.idle_times: dict[SimulatedNode, list[float]] = {node: [] for node in network.nodes}  # when each did not
        self._outages: list[list[float]] = []  # the first and the last time of each
        self._is_in_outage = False
        self._sample()

    @property
    def longest_outage_s(self) -> float:
        """The longest time in which phones could reach a node, but none served them."""
        return max((end - start for start, end in self._outages), default=0.0)

    def find_outages(self, limit_s: float) -> Iterator[str]:
        """Describe the outages that were longer than a limit."""
        for start, end in self._outages:
            if end - start > limit_s:
                yield f"no node serves from {start:.2f} to {end:.2f} s"

    def _sample(self) -> None:
        network, now = self._network, self._network.scheduler.now
        if not self.is_running:
            return
        network.scheduler.call_later(_INTERVAL_S, self._sample)
        acting = [node for node in network.nodes if node.is_acting and node.has_address]
        if len(acting) > 1:
            self.overlaps.append(now)
        for node in network.nodes:
            if node not in acting:
                self.idle_times[node].append(now)
        self.is_served = network.routes[0] in acting and network.is_reachable(network.routes[0])
        was_in_outage = self._is_in_outage
        self._is_in_outage = not self.is_served and any(map(network.is_reachable, network.nodes))
        if was_in_outage:
            self._outages[-1][1] = now
        elif self._is_in_outage:
            self._outages.append([now, now])
