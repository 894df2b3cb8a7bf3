"""One slow node out of ten does not delay the others, and catches up in the end."""

from __future__ import annotations

import pytest

from tests.simulation.faults import Fault
from tests.simulation.shape import SHORT_SECOND_MS, Shape
from tests.simulation.simulation import Simulation
from tests.support.cluster.simulated_store import LOCATION

SHAPE = Shape(nodes=10, second_ms=SHORT_SECOND_MS, fault_phase_ms=4_000, min_faults=1, max_faults=1)
SLOW_NODE = 10
SLOW_FROM = 400  # by then all are synced
SLOWNESS = 5.0  # the slow node processes frames every 0.75 s of a full-length run
REPLICATION_MS = 20  # simulated time for a few hops between the other nodes
PHONE = b"new@example.com"


class TenNodes(Simulation):
    """A ten-node simulation in which a phone registers while one node is still slow."""

    def __init__(self, seed: int) -> None:
        slow = Fault("slow", SLOW_FROM, SHAPE.ms(SHAPE.fault_phase_ms), SLOW_NODE, 1, SLOWNESS)
        super().__init__(seed, fixed_scenario=(SHAPE, [slow]))
        self.nodes_with_binding: set[int] = set()

    def heal(self) -> None:
        first = self.nodes[1]
        first.register(PHONE, b"sip:new", 1, 3_600, self.now)
        self.wake(first, self.now)
        self.run_until(self.now + REPLICATION_MS)
        self.nodes_with_binding = {
            number for number, node in self.nodes.items() if node.store.read_record(LOCATION, PHONE)
        }
        super().heal()


@pytest.mark.parametrize("seed", range(3))
def test_slow_node_does_not_delay_replication_to_others(seed):
    simulation = TenNodes(seed)
    outcome = simulation.run()
    assert not outcome.failure
    assert outcome.injected["slow"] == 1
    assert simulation.nodes_with_binding >= {*range(1, 10)}
    assert simulation.nodes[SLOW_NODE].store.read_record(LOCATION, PHONE)
