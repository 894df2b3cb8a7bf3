"""A handover among three nodes, which the simulation of whole nodes does not have."""

import pytest

from proxy.cluster.lease.connectivity import Connectivity, Reach
from proxy.cluster.lease.lease import Lease
from proxy.cluster.lease.messages import LeaseMessage
from proxy.cluster.lease.observations import Observations
from proxy.cluster.lease.voters import PeerVoter

NODES = (1, 2, 3)


class Trio:
    """Three leases in contact, of which node 1 holds its own."""

    def __init__(self):
        self.now = 1_000
        self.leases = {}
        for node in NODES:
            peers = [PeerVoter(other) for other in NODES if other != node]
            self.leases[node] = Lease(Observations("vip", node, peers, Connectivity(Reach.NONE, 0), False), self.now)
        self.leases[1].seen.has_address = True
        self.wait(2_000)

    def wait(self, duration_ms):
        for _ in range(duration_ms // 50):
            self.now += 50
            for lease in self.leases.values():
                for peer in lease.seen.peers:
                    message = LeaseMessage(self.now, self.now, {"vip": self.leases[peer.node].make_claim(self.now, 0)})
                    peer.on_message(LeaseMessage.decode(message.encode()), self.now)
                lease.update(self.now)

    def list_eligible(self):
        return [node for node in NODES if self.leases[node].may_have_address]


@pytest.mark.parametrize(("successor", "candidates"), [(2, [2]), (3, [3]), (0, [2, 3])])
def test_only_the_chosen_successor_may_take_the_address(successor, candidates):
    trio = Trio()
    assert trio.list_eligible() == [1]
    trio.leases[1].hand_over(successor)
    trio.wait(500)
    assert trio.list_eligible() == candidates
    trio.leases[1].seen.has_address = False
    trio.leases[candidates[0]].seen.has_address = True
    trio.wait(200)
    assert trio.leases[candidates[0]].is_held
    assert trio.list_eligible() == candidates[:1]


def test_third_node_may_serve_if_the_successor_does_not_take_the_address():
    trio = Trio()
    trio.leases[1].hand_over(3)
    trio.wait(500)
    trio.leases[1].seen.has_address = False
    trio.wait(100)
    assert trio.list_eligible() == [2, 3]
