"""The set-up of the simulations that unplug the active node and its relay while calls are at chosen moments."""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Final

from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.traffic import Call
from loadtests.reliability.ledger.violations import Violation
from tests.simulation.nodes.__main__ import TMPFS_DIR, print_trace
from tests.simulation.nodes.simulation import Scenario, Simulation
from tests.support.cluster.simulated_machine import Machine

FAULT_AFTER_S: Final = 6.0


class UnpluggedSimulation(Simulation):
    """A run whose subclass schedules the calls, `fault_after_s` before the fault."""

    fault_after_s = FAULT_AFTER_S
    step_s = 0.25  # between two moments

    def _hang_up_as(self, call: Call, is_caller: bool) -> None:
        self.network.traffic._hang_up(call, call.caller if is_caller else call.answered_legs[0])

    def _list_offsets(self, first_s: float, last_s: float) -> list[float]:
        return [first_s + index * self.step_s for index in range(int((last_s - first_s) / self.step_s))]

    def _plan_calls(self) -> None:
        raise NotImplementedError

    def _run_fault(self, name: str) -> None:
        self._plan_calls()
        self._wait(self.fault_after_s)
        self.network.trace(f"* fault: {name}")
        for seconds in self._start_fault(name):
            self._wait(seconds)


def run_unplugged(
    kind: type[UnpluggedSimulation], seed_count: int, is_tracing: bool, faults: Sequence[str] = ("active-unplugged",)
) -> Iterator[tuple[Simulation, list[Violation]]]:
    """Run each seed with each link fault, print the ledger's violations, and yield them with the simulation."""
    machine = Machine()
    with tempfile.TemporaryDirectory(dir=TMPFS_DIR if TMPFS_DIR.is_dir() else None) as home, machine.installed(2_048):
        for fault, seed in product(faults, range(seed_count)):
            scenario = Scenario(seed, (fault,), False, 2, router_probes=("TCP",), has_audio=True)
            simulation = kind(scenario, machine, Path(home), is_tracing)
            violations = simulation.run().violations
            for violation in violations:
                print(f"{scenario}: {violation}: {violation.call and audit.list_silences(violation.call)}")
                if is_tracing and violation.call:
                    print_trace(simulation, [violation], False)
            yield simulation, violations


def run_command(description: str | None, kinds: Sequence[type[UnpluggedSimulation]], faults: Sequence[str]) -> int:
    """Run the simulations as the command line says, print the totals, and return the exit status."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--step", type=float, default=kinds[0].step_s, help="seconds between two moments")
    parser.add_argument("--faults", nargs="+", choices=faults, default=faults)
    parser.add_argument("--trace", action="store_true", help="print the failed calls' messages")
    options, calls, problems = parser.parse_args(), 0, 0
    for kind in kinds:
        kind.step_s = options.step
        for simulation, violations in run_unplugged(kind, options.seeds, options.trace, options.faults):
            calls, problems = calls + len(simulation.calls), problems + len(violations)
    print(json.dumps({"calls": calls, "problems": problems}))
    return int(bool(problems))
