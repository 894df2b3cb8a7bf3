"""Unplugs the active node and its relay at each moment of a party's re-INVITE or transfer, and measures the silence.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.mid_call [--seeds 3] [--step 0.004] [--trace]
"""

from __future__ import annotations

import argparse
import json
import sys
from functools import partial
from itertools import product
from typing import Final

from loadtests.reliability.ledger.agent import Leg
from loadtests.reliability.ledger.traffic import Call
from tests.simulation.nodes.unplugged import FAULT_AFTER_S, UnpluggedSimulation, run_unplugged

ACTIONS: Final = ("caller holds", "callee holds", "transfer")
RING_S: Final = 0.2
_EXCHANGE_S: Final = 0.06  # the messages that follow a request or an answer take less
_FAILOVER_S: Final = 2.0


class MidCallSimulation(UnpluggedSimulation):
    """A run with one call for each action and each offset of that action from the fault."""

    step_s = 0.01

    def _plan_calls(self) -> None:
        traffic, scheduler = self.network.traffic, self.network.scheduler
        traffic._run_mid_call_actions = lambda *_: None
        fault_at = scheduler.now + FAULT_AFTER_S + 0.3
        exchange = [-self.step_s * index for index in range(int(_EXCHANGE_S / self.step_s))]
        failover = [10 * self.step_s * (index + 0.5) for index in range(int(_FAILOVER_S / self.step_s / 10))]
        for action, offset_s in product(ACTIONS, [*exchange, *failover]):
            self._start_call(action, fault_at + offset_s)
        for offset_s in (*exchange, -0.1):  # the target rings or answers
            self._start_call("transfer", fault_at + offset_s - RING_S - 0.02)

    def _start_call(self, action: str, at: float) -> None:
        traffic = self.network.traffic
        call = traffic.start_call(["transferred" if action == "transfer" else "local"])
        for each in filter(None, (call, call.transfer_target_call)):
            each.ring_s, each.talk_s = RING_S, 20.0
        self.network.scheduler.call_at(at, self._act, action, call)

    def _act(self, action: str, call: Call) -> None:
        traffic = self.network.traffic
        legs: list[Leg] = [call.caller, *call.answered_legs]
        if action == "transfer":
            traffic._transfer(call, *legs)
        else:
            hang_up = partial(self.network.scheduler.call_later, 10.0, traffic._hang_up, call, legs[0])
            traffic._hold(call, legs[ACTIONS.index(action)], hang_up)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--step", type=float, default=MidCallSimulation.step_s, help="seconds between two moments")
    parser.add_argument("--trace", action="store_true", help="print the failed calls' messages")
    options, calls, problems = parser.parse_args(), 0, 0
    MidCallSimulation.step_s = options.step
    for simulation, violations in run_unplugged(MidCallSimulation, options.seeds, options.trace):
        calls, problems = calls + len(simulation.calls), problems + len(violations)
    print(json.dumps({"calls": calls, "problems": problems}))
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
