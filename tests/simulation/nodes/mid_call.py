"""Unplugs the active node and its relay at each moment of a party's re-INVITE or transfer, and measures the silence.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.mid_call [--seeds 3] [--step 0.004] [--trace]
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.agent import Leg
from loadtests.reliability.ledger.traffic import Call
from tests.simulation.nodes.__main__ import TMPFS_DIR, print_trace
from tests.simulation.nodes.simulation import Scenario, Simulation
from tests.support.cluster.simulated_machine import Machine

ACTIONS: Final = ("caller holds", "callee holds", "transfer")
_RING_S: Final = 0.2
_FAULT_AFTER_S: Final = 6.0
_EXCHANGE_S: Final = 0.06  # the messages that follow a request or an answer take less
_FAILOVER_S: Final = 2.0


class MidCallSimulation(Simulation):
    """A run with one call for each action and each offset of that action from the fault."""

    step_s = 0.01

    def _run_fault(self, name: str) -> None:
        traffic, scheduler = self.network.traffic, self.network.scheduler
        traffic._run_mid_call_actions = lambda *_: None
        fault_at = scheduler.now + _FAULT_AFTER_S + 0.3
        exchange = [-self.step_s * index for index in range(int(_EXCHANGE_S / self.step_s))]
        failover = [10 * self.step_s * (index + 0.5) for index in range(int(_FAILOVER_S / self.step_s / 10))]
        for action, offset_s in product(ACTIONS, [*exchange, *failover]):
            self._start_call(action, fault_at + offset_s)
        for offset_s in (*exchange, -0.1):  # the target rings or answers
            self._start_call("transfer", fault_at + offset_s - _RING_S - 0.02)
        self._wait(_FAULT_AFTER_S)
        self.network.trace(f"* fault: {name}")
        for seconds in self._start_fault(name):
            self._wait(seconds)

    def _start_call(self, action: str, at: float) -> None:
        traffic = self.network.traffic
        call = traffic.start_call(["transferred" if action == "transfer" else "local"])
        for each in filter(None, (call, call.transfer_target_call)):
            each.ring_s, each.talk_s = _RING_S, 20.0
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
    options, machine, calls, problems = parser.parse_args(), Machine(), 0, 0
    with tempfile.TemporaryDirectory(dir=TMPFS_DIR if TMPFS_DIR.is_dir() else None) as home, machine.installed(2_048):
        for seed in range(options.seeds):
            scenario = Scenario(seed, ("active-unplugged",), False, 2, router_probes=("TCP",), has_audio=True)
            simulation = MidCallSimulation(scenario, machine, Path(home), options.trace)
            simulation.step_s = options.step
            violations = simulation.run().violations
            for violation in violations:
                print(f"{scenario}: {violation}: {violation.call and audit.list_silences(violation.call)}")
                if options.trace and violation.call:
                    print_trace(simulation, [violation], False)
            calls, problems = calls + len(simulation.calls), problems + len(violations)
    print(json.dumps({"calls": calls, "problems": problems}))
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
