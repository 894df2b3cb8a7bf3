"""An anycast node acts for a peer that has failed, but not for one that it has only lost by its own pause."""

import pytest

from proxy.shm.shared_cluster_state import SharedClusterState
from tests.support.cluster.manual_cluster import ManualCluster
from workers.clusterer.anycast_duties import AnycastDuties
from workers.runtime.lease_wait import must_wait_for_lease

LOCAL, PEER = 2, 1


class Node:
    def __init__(self):
        self.pair, self.state = ManualCluster(2), SharedClusterState.create(None, LOCAL, ())
        self.cluster, self.duties = self.pair.clusters[LOCAL], AnycastDuties(self.state)
        self.resumed_at, self.adopted = 0.0, []
        self.run(6_000)

    def run(self, milliseconds):
        """Return for how many milliseconds the node has acted for its peer, and a paused worker has had to wait."""
        acting_ms = waiting_ms = 0
        for _ in range(milliseconds // 10):
            self.duties.update(self.cluster, self.pair.now)
            if (nodes := self.duties.list_peers_to_adopt(self.cluster, self.pair.now)) is not None:
                self.adopted = nodes
            acting_ms += 10 * (self.adopted == [PEER])
            waiting_ms += 10 * must_wait_for_lease(self.state, self.resumed_at, self.pair.now / 1_000)
            self.pair.run(10)
        return acting_ms, waiting_ms

    def pause(self, milliseconds):
        del self.pair.clusters[LOCAL]
        self.pair.run(milliseconds)
        self.pair.clusters[LOCAL] = self.cluster
        self.resumed_at = self.pair.now / 1_000


@pytest.mark.parametrize("pause_ms", [1_200, 1_400, 2_000, 30_000])
def test_resumed_node_waits_for_the_changes_of_its_running_peer(pause_ms):
    node = Node()
    deliver, queued = node.pair.deliver, []
    node.pair.deliver = lambda *frame: queued.append(frame)
    node.pause(pause_ms)
    node.pair.put(PEER, b"changed")
    assert node.run(100) == (0, 100)  # the queued frames take a moment to arrive
    node.pair.deliver = deliver
    for frame in queued:
        deliver(*frame)
    for _ in range(70):  # the link needs up to one retry of HELLO
        acting_ms, waiting_ms = node.run(10)
        assert not acting_ms
        assert waiting_ms or node.pair.has_record(LOCAL, b"changed")
    assert node.run(3_000) == (0, 0)


@pytest.mark.parametrize(("pause_ms", "waiting_ms"), [(0, 0), (2_000, 1_500)])
def test_failed_peer_is_adopted_within_the_failure_timeout(pause_ms, waiting_ms):
    node = Node()
    del node.pair.clusters[PEER]
    node.pause(pause_ms)
    assert node.run(1_600)[1] == waiting_ms
    assert node.run(1_000) == (1_000, 0)


def test_short_pauses_hold_nothing_back():
    node = Node()
    for _ in range(5):
        node.pause(1_000)
        assert node.run(400) == (0, 0)


def test_pause_changes_nothing_for_a_node_that_was_alone():
    node = Node()
    del node.pair.clusters[PEER]
    node.run(2_000)
    node.pause(2_000)
    assert node.run(1_000) == (1_000, 0)
