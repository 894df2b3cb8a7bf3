"""Fails the active node after a re-INVITE in B2BUA mode has got 100 Trying, but has not reached the other party.

Its sender no longer retransmits it, so the new node must send it again. After the fault `move`, the old node is still
running, and must leave the pending offer in the dialog record, so that the media move waits for its answer.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.lost_reinvite [--seeds 3] [--step 0.1] [--trace]
"""

from __future__ import annotations

import sys
from functools import partial
from itertools import product

from loadtests.reliability.ledger.agent import UserAgent
from loadtests.reliability.ledger.traffic import Call
from tests.simulation.nodes.mid_call import RING_S
from tests.simulation.nodes.unplugged import UnpluggedSimulation, run_command


class LostReinviteSimulation(UnpluggedSimulation):
    """A run with a re-INVITE of each party at each moment before the fault."""

    step_s = 0.5

    def _build_policy(self) -> str:
        return super()._build_policy().replace("request.hide_topology()", "request.b2bua()")

    def _plan_calls(self) -> None:
        network, traffic = self.network, self.network.traffic
        traffic._run_mid_call_actions = lambda *_: None
        fault_at, deliver = network.scheduler.now + self.fault_after_s, network._deliver_to_agent

        def lose_reinvites(agent: UserAgent, data: bytes) -> None:
            if not (fault_at - 2 < network.scheduler.now < fault_at + 0.3 and data.startswith(b"INVITE ")):
                deliver(agent, data)

        network._deliver_to_agent = lose_reinvites
        for is_caller, offset_s in product((True, False), self._list_offsets(-1.3, 0.3)):
            call = traffic.start_call(["local"], topology_hiding_fraction=1)
            call.ring_s, call.talk_s = RING_S, 20.0
            network.scheduler.call_at(fault_at + offset_s, self._hold_as, call, is_caller)

    def _hold_as(self, call: Call, is_caller: bool) -> None:
        hang_up = partial(self.network.scheduler.call_later, 10.0, self._hang_up_as, call, True)
        self.network.traffic._hold(call, call.caller if is_caller else call.answered_legs[0], hang_up)


def main() -> int:
    return run_command(__doc__, [LostReinviteSimulation], ["move", "kill", "active-unplugged"])


if __name__ == "__main__":
    sys.exit(main())
