"""Find the call rate at which a pair's clusterer, timekeeper and storage process would each fill a core.

    python -m loadtests.speed.ordinary_day.single_processes --rates 50,200

A pair runs the ordinary day once for each of two call rates. The result extends the straight line through a process's
two CPU times, so it assumes that a further call costs the same at any rate. Choose a multiple of 30 for
--seconds, because after a short ramp the calls are all pinged at about the same time.

Exit status: 1 if the pair has not done all its work.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from loadtests.speed.ordinary_day.measurement import summarize, take_sample
from loadtests.speed.ordinary_day.pairs import PairProvider
from loadtests.speed.ordinary_day.population import Traffic
from loadtests.speed.ordinary_day.steady_state import isolate_network, reach_steady_state

_ROLES: Final = ("clusterer", "timekeeper", "storage")
_GOAL_CPS: Final = 3_000


def _measure_rate(args: argparse.Namespace, rate: float, directory: Path) -> tuple[dict[str, float], list[str]]:
    """Return the per cent of a core that each of the processes needs on each node, and the run's problems."""
    traffic = Traffic(args.phones, rate, args.ramp)
    providers = {"": PairProvider(traffic, directory / "pair", 1, 1)}
    if args.sipherd:
        providers["other version: "] = PairProvider(traffic, directory / "other", 2, 1, Path(args.sipherd).resolve())
    with ExitStack() as cleanup:
        reach_steady_state([*providers.values()], False, cleanup)
        first = {label: take_sample(provider) for label, provider in providers.items()}
        time.sleep(args.seconds)
        last = {label: take_sample(provider) for label, provider in providers.items()}
        results = {label: summarize(provider, [first[label], last[label]]) for label, provider in providers.items()}
    percentages = {label + name: value for label, each in results.items() for name, value in _sum_by_role(each).items()}
    return percentages, [label + problem for label, result in results.items() for problem in result["problems"]]


def _sum_by_role(result: dict[str, Any]) -> dict[str, float]:
    nodes = {
        "active": {process["title"]: process["cpu_percent"] for process in result["processes"]},
        "standby": result["standby_cpu_percent_by_process"],
    }
    return {
        f"{node} {role}": round(sum(percent for title, percent in by_title.items() if role in title), 2)
        for node, by_title in nodes.items()
        for role in _ROLES
    }


def measure(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run both rates; return the report, and True if all work was done."""
    isolate_network()
    low_rate, high_rate = sorted(map(float, args.rates.split(",")))
    (low, low_problems), (high, high_problems) = (
        _measure_rate(args, rate, directory / str(rate)) for rate in (low_rate, high_rate)
    )
    rows = {}
    for name in low:
        percent_per_cps = (high[name] - low[name]) / (high_rate - low_rate)
        limit = round(high_rate + (100 - high[name]) / percent_per_cps) if percent_per_cps > 0 else None
        rows[name] = {"cpu_percent": [low[name], high[name]], "fills_a_core_at_cps": limit}
    problems = low_problems + high_problems
    return {
        "rates": [low_rate, high_rate],
        "goal_cps": _GOAL_CPS,
        "processes": rows,
        "problems": problems,
    }, not problems


if __name__ == "__main__":
    parser = build_option_parser(__doc__, rates="50,200", phones=100_000, ramp=90.0, seconds=60.0)
    parser.add_argument("--sipherd", default="", help="also run a pair of the sipherd in this compiled source tree")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))  # so that the servers are stopped
    sys.exit(run_load_test_and_print_report(measure, parser.parse_args()))
