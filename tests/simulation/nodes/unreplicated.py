"""Unplugs the active node just after it has sent messages of which the standby has no record.

The new node must continue each party's CSeq numbers and SDP session, although it cannot know what the party has seen.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.unreplicated [--seeds 3] [--step 0.004] [--trace]
"""

from __future__ import annotations

import sys
from itertools import product
from typing import Final

from loadtests.reliability.ledger.cdr_audit import PING_INTERVAL_S
from tests.simulation.nodes.mid_call import ACTIONS, RING_S, MidCallSimulation
from tests.simulation.nodes.unplugged import UnpluggedSimulation, run_command

_LAG_S: Final = 0.3  # from the start of a link fault until the link fails
_EXCHANGE_S: Final = 0.04  # the messages that follow a request or an answer take less
_LINK_DOWN_S: Final = 0.1  # for this long before the fault, nothing is replicated


def _stop_replication(simulation: UnpluggedSimulation, seconds: float) -> float:
    """Lose all cluster frames for some seconds before the node is unplugged, and return the time of that fault."""
    network = simulation.network
    fault_at = network.scheduler.now + simulation.fault_after_s + _LAG_S
    for at, is_up in ((fault_at - seconds, False), (fault_at + _LAG_S, True)):
        network.scheduler.call_at(at, setattr, network, "is_link_up", is_up)
    return fault_at


class LostChangeSimulation(MidCallSimulation):
    """A run with an answer, a re-INVITE and each step of a transfer at each moment just before the fault."""

    step_s = 0.008

    def _plan_calls(self) -> None:
        self.network.traffic._run_mid_call_actions = lambda *_: None
        fault_at = _stop_replication(self, _LINK_DOWN_S)
        moments = [fault_at + offset_s for offset_s in self._list_offsets(-_EXCHANGE_S, 0)]
        for action, at in product(ACTIONS, moments):
            self._start_call(action, at)
        for at in moments:
            self._start_call("transfer", at - RING_S - 0.01)  # the target answers
            self._answer_at("local", at)
            self._answer_at("mobile", at)

    def _answer_at(self, kind: str, at: float) -> None:
        traffic, scheduler = self.network.traffic, self.network.scheduler
        call = traffic.start_call([kind])
        call.ring_s = at + 1 - scheduler.now
        scheduler.call_at(at, lambda: call.callees[-1].agent.send_final_response(call.callees[-1], 200))
        scheduler.call_at(at + 10, lambda: traffic._hang_up(call, call.caller))


class LostPingSimulation(UnpluggedSimulation):
    """A run with calls whose first pings leave just before the fault."""

    fault_after_s = PING_INTERVAL_S + 2

    def _plan_calls(self) -> None:
        traffic = self.network.traffic
        traffic._run_mid_call_actions = lambda *_: None
        fault_at = _stop_replication(self, 3.0)
        for kind, hiding_share in product(("local", "mobile"), (0, 1)):
            call = traffic.start_call([kind], hiding_share)
            call.ring_s = RING_S
            self.network.scheduler.call_at(fault_at + 8, lambda call=call: traffic._hang_up(call, call.caller))


def main() -> int:
    return run_command(__doc__, [LostChangeSimulation, LostPingSimulation], ["active-unplugged"])


if __name__ == "__main__":
    sys.exit(main())
