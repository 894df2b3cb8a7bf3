"""Splits the pair while calls ring. The standby takes their answers and moves their media, and then gives way again.

The first node has each call as ringing, and passes a repeated 2xx through its own relay. No CDR may
report missing audio for that unused session. In a second run, both nodes send requests in established calls, and
each party must still get its BYE.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.split_answer [--seeds 3] [--trace]
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from itertools import product
from typing import Final

from loadtests.reliability.ledger.traffic import Call
from loadtests.reliability.ledger.violations import Violation
from tests.simulation.nodes.faults import SYNC_S, Steps
from tests.simulation.nodes.unplugged import UnpluggedSimulation, run_command

_TAKEOVER_S: Final = 1.3
_ANSWER_S: Final = 3.0
_SPLIT_S: Final = 8.0
_HANG_UP_DELAYS_S: Final = (0.05, 0.3, 1.0, 4.0)  # after the split
_SYNC_DELAY_S: Final = {"fast-sync": 0.1, "slow-sync": 2.0}  # from the return of the traffic until replication


class SplitAnswerSimulation(UnpluggedSimulation):
    """A run with calls that end at each moment around the end of the split."""

    def _plan_calls(self) -> None:
        traffic, scheduler = self.network.traffic, self.network.scheduler
        traffic._run_mid_call_actions = lambda *_: None
        split_at = scheduler.now + self.fault_after_s
        for kind, delay_s in product(("local", "incoming"), _HANG_UP_DELAYS_S):
            call = traffic.start_call([kind])
            call.ring_s = self.fault_after_s + _ANSWER_S
            scheduler.call_at(split_at + _SPLIT_S + delay_s, self._hang_up, call)

    def _hang_up(self, call: Call) -> None:
        self.network.traffic._hang_up(call, call.caller)

    def _start_fault(self, name: str) -> Steps:
        network, old, new = self.network, self.faults.active, self.faults.standby
        started_at, network.can_nodes_reach_each_other = network.scheduler.now, False
        yield _TAKEOVER_S
        network.set_address(new, True)
        network.announce_address(new)
        yield _SPLIT_S - _TAKEOVER_S
        network.announce_address(old)
        network.set_address(new, False)
        for leg in (leg for call in self.calls.values() for leg in call.answered_legs):
            leg.agent._transmit(leg.invite.retransmission_bytes)  # as it does if the node repeats its INVITE
        yield _SYNC_DELAY_S[name]
        network.trace("* the network is repaired")
        network.can_nodes_reach_each_other = True
        yield SYNC_S
        self.faults.split_brains.append((started_at, network.scheduler.now))

    def _audit_pair(self) -> Iterator[Violation]:
        """Judge no SDP, because two nodes that both anchor a call cannot agree on its media session."""
        return map(Violation, self.faults.problems)


class SplitPingSimulation(SplitAnswerSimulation):
    """A run in which the standby moves the media, the first node pings, and a party hangs up through the standby.

    The first node has had the virtual IP for a shorter time than the calls, so both nodes skip CSeq numbers.
    """

    fault_after_s = 4.5  # the calls' first pings fall into the split

    def _plan_calls(self) -> None:
        traffic, scheduler = self.network.traffic, self.network.scheduler
        traffic._run_mid_call_actions = lambda *_: None
        hang_up_at = scheduler.now + self.fault_after_s + _SPLIT_S - 1
        for kind, is_caller, hiding_share in product(("local", "incoming", "mobile"), (True, False), (0, 1)):
            call = traffic.start_call([kind], hiding_share)
            call.ring_s = 0.2
            scheduler.call_at(hang_up_at, self._hang_up_as, call, is_caller)
        for delay_s in (1, 2):
            scheduler.call_later(delay_s, self.faults._fail_over)


def main() -> int:
    return run_command(__doc__, [SplitAnswerSimulation, SplitPingSimulation], [*_SYNC_DELAY_S])


if __name__ == "__main__":
    sys.exit(main())
