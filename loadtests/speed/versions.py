"""Compare the cost per operation of this version with another, on a noisy machine.

    python -m loadtests.speed.versions FOLDER [--setup dialogs] [--pairs 80]

FOLDER is another sipherd tree, compiled in place. Both servers run at once and get short runs in
turn. Noise affects adjacent runs alike, so the median of their ratios resolves a few percent even
when single runs differ by a third. Memory layout changes a server's cost by up to 5 %, so both are
restarted several times. The exit status is 1 if this version costs more.
"""

from __future__ import annotations

import argparse
import random
import sys
from math import sqrt
from pathlib import Path
from statistics import median
from typing import Any

from loadtests.results.command import build_option_parser, run_and_report
from loadtests.speed.side_by_side import SETUPS, BenchmarkSetup

SETUP_NAMES = [name for name, setup in SETUPS.items() if not setup.auth_user_count]


def measure_cost_pairs(
    setup: BenchmarkSetup, other: Path, folder: Path, pairs: int, seconds: float
) -> dict[str, Any]:
    """Return the cost pairs (this version, other version) of adjacent runs, by mode."""
    costs: dict[str, Any] = {}
    with setup.create_server("sipherd", folder / "ours", None) as ours:
        theirs = setup.create_server("sipherd", folder / "other", None)
        theirs.root = other
        with theirs:
            for mode, (_, _, extra) in setup.modes.items():
                if mode.endswith("memory"):
                    continue
                costs[mode] = []
                for server in (ours, theirs):
                    setup.run(server, mode, (*extra, "-d", 1.0), True)
                for _ in range(pairs):
                    found = {}
                    for server in random.sample((ours, theirs), 2):
                        run = setup.run(server, mode, (*extra, "-d", seconds), True)
                        found[server] = run["server_cpu_us"]
                    costs[mode].append((found[ours], found[theirs]))
    return costs


def summarize_cost_pairs(costs: list[tuple[float, float]]) -> dict[str, Any]:
    """Return the median costs, their median ratio and its 95 % confidence interval."""
    ratios = sorted(ours / other for ours, other in costs)
    middle, reach = len(ratios) / 2, 0.98 * sqrt(len(ratios))
    low, high = max(int(middle - reach), 0), min(int(middle + reach), len(ratios) - 1)
    return {
        "us": round(median(ours for ours, _ in costs), 1),
        "other_us": round(median(other for _, other in costs), 1),
        "ratio": round(median(ratios), 3),
        "between": [round(ratios[low], 3), round(ratios[high], 3)],
    }


def run(args: argparse.Namespace, folder: Path) -> tuple[dict[str, Any], bool]:
    """Compare the versions over several restarts; return the report and whether it passed."""
    setup = SETUPS[args.setup]
    costs: dict[str, list[tuple[float, float]]] = {}
    for start in range(args.starts):
        place = folder / str(start)
        place.mkdir()
        found = measure_cost_pairs(
            setup, args.folder.resolve(), place, args.pairs // args.starts, args.seconds
        )
        for mode, pairs in found.items():
            costs.setdefault(mode, []).extend(pairs)
            print(
                f"start {start + 1}, {mode}: {summarize_cost_pairs(pairs)}",
                file=sys.stderr,
                flush=True,
            )
    report = {mode: summarize_cost_pairs(pairs) for mode, pairs in costs.items()}
    return report, all(row["between"][0] <= 1 for row in report.values())


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__, pairs=80, starts=(4, "of both servers"), seconds=(0.25, "of each run")
    )
    parser.add_argument("folder", type=Path, help="the other version's tree")
    parser.add_argument("--setup", choices=SETUP_NAMES, default="lean")
    sys.exit(run_and_report(run, parser.parse_args()))
