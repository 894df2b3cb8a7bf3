"""Splits the pair between an INVITE and its retransmission, so that both nodes route it. Each call needs one right CDR.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.double_invite [--seeds 3] [--step 0.1] [--trace]
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from itertools import product
from typing import Final

from loadtests.reliability.ledger.traffic import CALL_SCENARIOS
from loadtests.reliability.ledger.violations import Violation
from tests.simulation.nodes.faults import SYNC_S, Steps
from tests.simulation.nodes.unplugged import UnpluggedSimulation, run_command

_TAKEOVER_S: Final = 1.3
_RELAY_DELAY_S: Final = 0.7  # as if the peer's relay were tried first. It exceeds T1, so the caller retransmits.
_KINDS: Final = [name for name, kind in CALL_SCENARIOS.items() if kind.weight and name != "dead"]
# Who serves after the split, and how long replication takes to follow
_ENDINGS: Final = {"stay": (1, 0.0), "return": (0, 0.0), "return-early": (0, 2.0)}


class DoubleInviteSimulation(UnpluggedSimulation):
    """A run with each kind of call at each moment before the standby takes the traffic from a running node."""

    def _plan_calls(self) -> None:
        for kind, offset_s in product(_KINDS, self._list_offsets(0.3, _TAKEOVER_S - 0.2)):
            start_call = self.network.traffic.start_call
            self.network.scheduler.call_later(self.fault_after_s + offset_s, start_call, [kind])

    def _start_fault(self, name: str) -> Steps:
        network, (survivor, sync_delay_s) = self.network, _ENDINGS[name]
        nodes = old, new = self.faults.active, self.faults.standby
        started_at, network.can_nodes_reach_each_other = network.scheduler.now, False
        old.relay_delay_s, new.relay_delay_s = _RELAY_DELAY_S, _RELAY_DELAY_S * (self.scenario.seed % 2)
        yield _TAKEOVER_S
        network.set_address(new, True)
        network.announce_address(new)
        yield 0.5
        old.relay_delay_s = new.relay_delay_s = 0.0
        yield network.random.uniform(1, 8)
        network.announce_address(nodes[survivor])
        network.set_address(nodes[1 - survivor], False)
        yield sync_delay_s
        network.trace("* the network is repaired")
        network.can_nodes_reach_each_other = True
        yield SYNC_S
        self.faults.split_brains.append((started_at, network.scheduler.now))

    def _audit_pair(self) -> Iterator[Violation]:
        """Judge no SDP, because two nodes that both anchor a call cannot agree on its media session."""
        return map(Violation, self.faults.problems)


def main() -> int:
    return run_command(__doc__, [DoubleInviteSimulation], [*_ENDINGS])


if __name__ == "__main__":
    sys.exit(main())
