"""Run seeds of the whole-node simulation, and print the violations of the ledger.

python -m tests.simulation.nodes 0-199
python -m tests.simulation.nodes 17 --trace
python -m tests.simulation.nodes 0-49 --faults kill,move --layout vip --kinds outgoing
python -m tests.simulation.nodes 0-49 --faults links    # all faults of links and voters, with keepalived and RTP
python -m tests.simulation.nodes 0-49 --faults relays --habits all    # callers that dislike a move
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import sys
import tempfile
from collections import Counter
from dataclasses import replace
from pathlib import Path

from loadtests.reliability.ledger.habits import Habit, parse_habits
from loadtests.reliability.ledger.traffic import ALL_SCENARIOS, BUSINESS_SCENARIOS, CALL_SCENARIOS, FORWARDING_SCENARIOS
from loadtests.reliability.ledger.violations import Violation
from tests.simulation.nodes.corruptions import find_unnoticed_corruptions
from tests.simulation.nodes.faults import FAULTS
from tests.simulation.nodes.link_faults import LINK_FAULTS
from tests.simulation.nodes.relay_faults import RELAY_FAULTS
from tests.simulation.nodes.simulation import Scenario, Simulation
from tests.support.cluster.simulated_machine import Machine
from tests.support.known_failures import is_known_failure

TMPFS_DIR = Path("/dev/shm")  # creating and deleting the shared files on a disk takes longer
KINDS_BY_GROUP = {
    "all": ALL_SCENARIOS,
    "forwards": FORWARDING_SCENARIOS,
    "business": BUSINESS_SCENARIOS,
    "residential": CALL_SCENARIOS | FORWARDING_SCENARIOS,
}


def parse_names(text: str) -> tuple[str, ...]:
    """Return the names in a comma-separated list, or those of a group of faults or of kinds of calls."""
    groups = {"links": LINK_FAULTS, "relays": RELAY_FAULTS} | KINDS_BY_GROUP
    return tuple(groups.get(text) or filter(None, text.split(",")))


def parse_seeds(text: str) -> range:
    """Return the seeds of a number or of FIRST-LAST."""
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", type=parse_seeds, nargs="+", help="a number or FIRST-LAST")
    parser.add_argument("--faults", help=", ".join([*FAULTS, *LINK_FAULTS, *RELAY_FAULTS]))
    parser.add_argument(
        "--kinds", type=parse_names, default=tuple(CALL_SCENARIOS), help=", ".join([*ALL_SCENARIOS, *KINDS_BY_GROUP])
    )
    parser.add_argument("--habits", type=parse_habits, default=(), help="with links or relays: " + ", ".join(Habit))
    parser.add_argument("--layout", choices=("vip", "anycast"))
    parser.add_argument("--hidden", type=float, default=0.25, help="share with topology hiding")
    parser.add_argument("--b2bua", action="store_true", help="those calls use B2BUA mode")
    parser.add_argument("--short", action="store_true", help="one brief fault, only short calls")
    parser.add_argument("--no-moves", action="store_true", help="the control: calls stay on a relay that has failed")
    parser.add_argument("--trace", action="store_true", help="print the failed calls' messages")
    parser.add_argument("--full", action="store_true", help="with --trace: whole messages")
    parser.add_argument("--verbose", action="store_true", help="also list the excused violations")
    parser.add_argument("--corrupt", action="store_true", help="check that the ledger notices each corrupted CDR")
    parser.add_argument("--expect-known", action="store_true", help="succeed if only listed known failures occur")
    return parser.parse_args()


def print_trace(simulation: Simulation, violations: list[Violation], is_full: bool) -> None:
    """Print the faults, the log and the messages of the calls that have violations, or of all."""
    calls = {
        violation.call.call_before_transfer or violation.call for violation in violations if violation.call is not None
    }
    for call, line, data in simulation.network.lines or ():
        is_general = call is None and not data
        if is_general or (call is not None and (not calls or (call.call_before_transfer or call) in calls)):
            print(line + ("\n" + data.decode() if is_full and data else ""))


def format_simulation_name(options: argparse.Namespace) -> str:
    """Return the simulation with its options, as the list of known failures names it."""
    name = "nodes --corrupt" if options.corrupt else "nodes"
    if options.faults is not None:
        name += f" --faults={options.faults}"
    if options.kinds != tuple(CALL_SCENARIOS):
        name += f" --kinds={','.join(options.kinds)}"
    if options.layout:
        name += f" --layout={options.layout}"
    return name


def main() -> int:
    options, machine = parse_arguments(), Machine()
    faults = tuple(FAULTS) if options.faults is None else parse_names(options.faults)
    name = format_simulation_name(options)
    totals: Counter[str] = Counter()
    gc.freeze()
    with tempfile.TemporaryDirectory(dir=TMPFS_DIR if TMPFS_DIR.is_dir() else None) as directory, machine.installed():
        for seed in (seed for seeds in options.seeds for seed in seeds):
            scenario = Scenario.from_seed(seed, faults)
            scenario = replace(scenario, kinds=options.kinds, hidden_share=options.hidden, habits=options.habits)
            scenario = replace(scenario, moves_calls=not options.no_moves, is_b2bua=options.b2bua)
            if options.layout:
                scenario = replace(scenario, is_anycast=options.layout == "anycast")
            if options.short:
                scenario = scenario.shortened()
            simulation = Simulation(scenario, machine, Path(directory), options.trace)
            violations, excused, superseded = result = simulation.run()
            if options.corrupt:
                violations += find_unnoticed_corruptions(simulation)
            if options.trace:
                print_trace(simulation, violations, options.full)
            for violation in violations:
                print(f"{scenario}: {violation}", flush=True)
            if options.verbose:
                print(*(f"{scenario}: excused: {violation}\n" for violation in excused), sep="", end="")
            totals.update(
                seeds=1,
                failed_seeds=int(bool(violations)),
                known_failures=int(is_known_failure(seed, name, [*map(str, violations)])),
                calls=len(simulation.calls),
                excused_calls=result.excused_call_count,
                superseded_cdrs=superseded,
            )
    print(json.dumps(totals))
    expected = totals["known_failures"] if options.expect_known else 0
    return 1 if totals["failed_seeds"] > expected else 0


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":  # the order of sets must be the same in every run
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    sys.exit(main())
