"""Peers whose responses take longer than the request retransmission interval."""

from __future__ import annotations

from collections import deque

import pytest

from proxy.cluster.peer_status import UP_TO_DATE_TEXT, describe_peer_status
from proxy.cluster.settings import ClusterTimers
from tests.support.cluster.manual_cluster import ManualCluster

STEP_MS = 50


class SlowCluster(ManualCluster):
    """Seed nodes with a fixed delay on every frame, as on an overloaded machine."""

    def __init__(self, nodes: int, delay_ms: int) -> None:
        super().__init__(nodes, timers=ClusterTimers(seed_node_snapshot_wait_ms=0))
        for number in self.numbers:
            self.boot(number, seed=True)
        self.delay_ms = delay_ms
        self.in_flight: deque[tuple[int, int, int, bytes]] = deque()

    def deliver(self, source: int, target: int, data: bytes) -> None:
        self.in_flight.append((self.now + self.delay_ms, source, target, data))

    def step(self) -> None:
        self.run(STEP_MS, STEP_MS)
        while self.in_flight and self.in_flight[0][0] <= self.now:
            super().deliver(*self.in_flight.popleft()[1:])

    def peer_statuses(self) -> set[str]:
        clusters = self.clusters.values()
        return {
            describe_peer_status(cluster, link, self.now)
            for cluster in clusters
            for link in cluster.link_by_peer.values()
        }


@pytest.mark.parametrize("delay_ms", [300, 700])
@pytest.mark.parametrize("count", [2, 4])
@pytest.mark.parametrize("writes_ms", [0, 5_000])
def test_nodes_sync_although_each_welcome_arrives_after_the_next_hello(count, delay_ms, writes_ms):
    nodes = SlowCluster(count, delay_ms)
    while nodes.now < writes_ms:
        nodes.put(1 + nodes.now // STEP_MS % count, b"call%d" % nodes.now)
        nodes.step()
    while nodes.peer_statuses() != {UP_TO_DATE_TEXT} and nodes.now < ClusterTimers().resync_interval_ms:
        nodes.step()
    assert nodes.peer_statuses() == {UP_TO_DATE_TEXT}
    for _ in range(2 * delay_ms // STEP_MS):
        nodes.step()
    for number in nodes.numbers:
        assert nodes.clusters[number].anti_entropy.is_synced()
        assert len(nodes.stores[number].records) == writes_ms // STEP_MS
