"""Run seeds of the billing simulation, and print the violations of the carriers' ledger.

python -m tests.simulation.billing 0-19999
python -m tests.simulation.billing 17 --trace
python -m tests.simulation.billing 0-999 --operator
python -m tests.simulation.billing 0-999 --pauses
python -m tests.simulation.billing 0-99 --whole-nodes
python -m tests.simulation.billing 0-48599 --product
"""

from __future__ import annotations

import argparse
import gc
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import product
from pathlib import Path

from tests.support.known_failures import is_known_failure
from workers.system.pure_python import PurePythonImportFinder

_VARIANTS = ("product", "operator", "pauses", "whole-nodes", "failing-writes", "moves", "replays")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", nargs="+", help="a number or FIRST-LAST")
    parser.add_argument("--product", action="store_true", help="let the seeds enumerate all combinations")
    parser.add_argument("--trace", action="store_true", help="print the faults, messages and CDRs")
    parser.add_argument("--operator", action="store_true", help="add restores, resizes, rotations and new node IDs")
    parser.add_argument("--pauses", action="store_true", help="add pauses of up to 2 s, and orderly restarts")
    parser.add_argument("--whole-nodes", action="store_true", help="use two nodes with two workers each, over UDP")
    parser.add_argument("--failing-writes", action="store_true", help="let dialog writes fail, in plain Python")
    parser.add_argument("--moves", action="store_true", help="let the phones change their addresses")
    parser.add_argument("--replays", action="store_true", help="let the caller repeat a call's identifiers")
    parser.add_argument("--expect-known", action="store_true", help="succeed if only listed known failures occur")
    options = parser.parse_args()
    if options.failing_writes:
        sys.meta_path.insert(0, PurePythonImportFinder())
    return run_seeds(options)


def run_seeds(options: argparse.Namespace) -> int:
    # imported only now, when it is known whether the server runs as plain Python
    from tests.simulation.billing.operations import OperatedSimulation
    from tests.simulation.billing.pauses import PausedSimulation
    from tests.simulation.billing.simulation import DIMENSIONS, Scenario, Simulation
    from tests.simulation.billing.whole_nodes import WholeNodeSimulation
    from tests.support.cluster.simulated_machine import Machine

    failed = known = 0
    name = " ".join(["billing", *(f"--{each}" for each in _VARIANTS if getattr(options, each.replace("-", "_")))])
    seeds = [seed for text in options.seeds for seed in range(int(text.split("-")[0]), int(text.split("-")[-1]) + 1)]
    combinations = [*product(*DIMENSIONS.values())] if options.product else []
    simulation: Callable[..., Simulation] = OperatedSimulation if options.operator else Simulation
    simulation = PausedSimulation if options.pauses else simulation
    gc.freeze()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory, ExitStack() as stack:
        if options.whole_nodes:
            stack.enter_context((machine := Machine()).installed())
            simulation = partial(WholeNodeSimulation, machine)
        for seed in seeds:
            scenario = (
                Scenario(seed, *combinations[seed % len(combinations)]) if combinations else Scenario.from_seed(seed)
            )
            scenario = scenario._replace(has_failing_writes=options.failing_writes, has_replays=options.replays)
            scenario = scenario.with_moves() if options.moves else scenario
            run = simulation(scenario, Path(directory), options.trace)
            if violations := run.run():
                print(f"{tuple(run.scenario)}: {'; '.join(violations)}", flush=True)
                failed += 1
                known += is_known_failure(seed, name, violations)
    print(f"{failed} of {len(seeds)} seeds failed, {known} of them as listed")
    return 1 if failed > (known if options.expect_known else 0) else 0


if __name__ == "__main__":
    sys.exit(main())
