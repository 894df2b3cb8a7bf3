"""Measure the CPU time per call of both nodes' clusterers at a high call rate.

    python -m loadtests.speed.clusterer [--rate 1500] [--old FOLDER]

The set-up is the row `cluster` of side_by_side.py: two nodes that replicate short trunk calls and their profiles. The
calls arrive at the first node. With --old, a pair of that compiled source tree gets the same calls in alternating
rounds. A call's CPU time includes its share of the clusterer's fixed costs.

Exit status: 1 if calls have failed.
"""

from __future__ import annotations

import argparse
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any, Final

from loadtests.comparison.cases import ALL_CASES, NATIONAL_PREFIX
from loadtests.comparison.deployment import BenchmarkHelperServices, SipherdDeployment
from loadtests.comparison.rounds import raise_if_load_run_failed
from loadtests.machine.isolation import enter_private_network
from loadtests.machine.namespaces import NamespacesNotPermitted
from loadtests.machine.processes import child_pids_by_role, process_cpu_seconds
from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_ROLES: Final = ("sender", "receiver")


def _run_round(pair: SipherdDeployment, seconds: float) -> list[float]:
    """Send calls to a pair, and return the CPU time of each node's clusterer in µs per call."""
    pids = [child_pids_by_role(node.pid)["clusterer"][0] for node in pair.nodes]
    before = [process_cpu_seconds(pid) for pid in pids]
    run = pair.run_load(seconds)
    raise_if_load_run_failed(pair, run)
    return [1e6 * (process_cpu_seconds(pid) - start) / run["done"] for pid, start in zip(pids, before, strict=True)]


def _summarize(costs_us: list[float]) -> dict[str, Any]:
    return {
        "us_per_call": round(median(costs_us), 1),
        "range": [round(min(costs_us), 1), round(max(costs_us), 1)],
        "fills_a_core_at_cps": round(1e6 / median(costs_us)),
    }


def measure(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the rounds, and return the report."""
    if not enter_private_network():
        raise NamespacesNotPermitted("this test needs permission to create a network namespace")
    case = replace(ALL_CASES["cluster"], generator_options=("-r", args.rate, "-H", 0.1, "-n", NATIONAL_PREFIX))
    roots = {"current": PROJECT_ROOT} | ({"old": Path(args.old).resolve()} if args.old else {})
    rounds: dict[str, list[list[float]]] = {version: [] for version in roots}
    with ExitStack() as cleanup:
        services = BenchmarkHelperServices(case, directory, cleanup)
        pairs = {version: SipherdDeployment(case, services, directory / version) for version in roots}
        for version, pair in pairs.items():
            pair.source_root = roots[version]
            pair.start(cleanup)
            _run_round(pair, args.seconds)  # the warm-up
        for number in range(args.rounds):
            for version in sorted(pairs, reverse=number % 2 == 1):
                rounds[version].append(_run_round(pairs[version], args.seconds))
    report = {}
    for index, role in enumerate(_ROLES):
        costs = {version: [each[index] for each in results] for version, results in rounds.items()}
        row: dict[str, Any] = {version: _summarize(each) for version, each in costs.items()}
        if args.old:
            row["gain"] = round(median(old / new for new, old in zip(costs["current"], costs["old"], strict=True)), 2)
        report[role] = row
    return report, True


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        rate=(1_500, "calls per second"),
        rounds=9,
        seconds=(3.0, "duration of a round"),
        old=("", "the compiled source tree of another version"),
    )
    sys.exit(run_load_test_and_print_report(measure, parser.parse_args()))
