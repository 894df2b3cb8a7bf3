"""Moves the virtual IP just after BYEs whose responses are lost. The new node has these calls as established.

Its re-INVITE gets 481, as if the gateway had lost the call. The CDR must still last until the BYE.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.lost_bye [--seeds 3] [--step 0.1] [--trace]
"""

from __future__ import annotations

import sys
from itertools import product
from typing import Final

from loadtests.reliability.ledger.agent import UserAgent
from tests.simulation.nodes.mid_call import RING_S
from tests.simulation.nodes.unplugged import UnpluggedSimulation, run_command

_MAX_LEAD_S: Final = 3.4  # after 3.5 s without a response, the first node ends a call with a gateway itself


class LostByeSimulation(UnpluggedSimulation):
    """A run with a BYE of each party at each moment before the fault."""

    fault_after_s = 14.0
    step_s = 0.8

    def _plan_calls(self) -> None:
        network, traffic = self.network, self.network.traffic
        traffic._run_mid_call_actions = lambda *_: None
        fault_at, deliver = network.scheduler.now + self.fault_after_s, network._deliver_to_node

        def lose_responses_to_byes(agent: UserAgent, data: bytes) -> None:
            if network.scheduler.now > fault_at or not (data.startswith(b"SIP/") and b" BYE\r\n" in data):
                deliver(agent, data)

        network._deliver_to_node = lose_responses_to_byes
        moments = self._list_offsets(-_MAX_LEAD_S, 0)
        for kind, is_caller, offset_s in product(("local", "mobile", "incoming"), (True, False), moments):
            call = traffic.start_call([kind])
            call.ring_s = RING_S
            network.scheduler.call_at(fault_at + offset_s, self._hang_up_as, call, is_caller)


def main() -> int:
    return run_command(__doc__, [LostByeSimulation], ["move", "kill", "active-unplugged"])


if __name__ == "__main__":
    sys.exit(main())
