"""Compare the cost per operation of this version with another, on a noisy machine.

    python -m loadtests.speed.versions FOLDER [--rows tracked,trunk] [--pairs 80]

FOLDER is another sipherd tree, compiled in place. Both servers run at once and get short runs in
turn. Noise affects adjacent runs alike, so the median of their ratios resolves a few percent even
when single runs differ by a third. Memory layout changes a server's cost by up to 5 %, so both are
restarted several times. Work that a server defers beyond its run is not counted. `--rows` selects
the benchmark cases, which side_by_side.py describes. `--pairs` is the number of runs per version.
The exit status is 1 if a row is slower by more than the layout can explain.
"""

from __future__ import annotations

import argparse
import random
import sys
from contextlib import ExitStack
from math import sqrt
from pathlib import Path
from statistics import median
from typing import Any, Final

from loadtests.comparison.cases import ALL_CASES, BenchmarkCase
from loadtests.comparison.deployment import BenchmarkHelperServices, SipherdDeployment
from loadtests.comparison.rounds import CpuCostMeter
from loadtests.machine.isolation import enter_private_network
from loadtests.machine.namespaces import NamespacesNotPermitted
from loadtests.results.command import build_option_parser, run_load_test_and_print_report

_LAYOUT_NOISE: Final = 0.05


def _measure_cpu_of_both_versions(
    case: BenchmarkCase, other_root: Path, directory: Path, pairs: int, seconds: float
) -> list[tuple[float, float]]:
    """Start two versions of sipherd and load them alternately with the benchmark case `case`.

    `other_root` is the source directory of the other version. Return the CPU time per operation for
    each pair of runs, as (this version, other version).
    """
    directory.mkdir()
    with ExitStack() as cleanup:
        services = BenchmarkHelperServices(case, directory, cleanup)
        current, other = (SipherdDeployment(case, services, directory / item) for item in ("a", "b"))
        other.source_root = other_root
        meters = []
        for deployment in (current, other):
            deployment.start(cleanup)
            meters.append(CpuCostMeter(deployment))
            meters[-1].run_round(1.0)
        for _ in range(pairs):
            for meter in random.sample(meters, 2):
                meter.run_round(seconds)
    return list(zip(meters[0].cpu_us_per_operation, meters[1].cpu_us_per_operation, strict=True))


def summarize_cpu_comparison(costs: list[tuple[float, float]]) -> dict[str, Any]:
    """Summarize the CPU times of two sipherd versions, given as (this version, other version) for
    each pair of runs. Return each version's median, and the median ratio with its 95 % confidence
    interval, and whether this version is slower, faster or unchanged.
    """
    ratios = sorted(current / other for current, other in costs)
    middle, half_width = len(ratios) / 2, 0.98 * sqrt(len(ratios))
    low, high = max(int(middle - half_width), 0), min(int(middle + half_width), len(ratios) - 1)
    change = "unchanged"
    if ratios[low] > 1 + _LAYOUT_NOISE:
        change = "slower"
    elif ratios[high] < 1 - _LAYOUT_NOISE:
        change = "faster"
    return {
        "change": change,
        "us": round(median(current for current, _ in costs), 1),
        "other_us": round(median(other for _, other in costs), 1),
        "ratio": round(median(ratios), 3),
        "between": [round(ratios[low], 3), round(ratios[high], 3)],
    }


def compare_cpu_time_of_versions(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Compare the CPU time of this sipherd version with another; return the report and whether it
    passed. Both servers are restarted several times, to vary their memory layout.
    """
    if not enter_private_network():
        raise NamespacesNotPermitted("this test needs permission to create a network namespace")
    costs: dict[str, list[tuple[float, float]]] = {name: [] for name in args.rows.split(",")}
    other_root, count = args.directory.resolve(), args.pairs // args.starts
    for start in range(1, args.starts + 1):
        for name, all_pairs in costs.items():
            path = directory / f"{name}-{start}"
            pairs = _measure_cpu_of_both_versions(ALL_CASES[name], other_root, path, count, args.seconds)
            all_pairs.extend(pairs)
            print(f"start {start}, {name}: {summarize_cpu_comparison(pairs)}", file=sys.stderr)
    report = {mode: summarize_cpu_comparison(pairs) for mode, pairs in costs.items()}
    return report, all(row["change"] != "slower" for row in report.values())


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__, pairs=80, starts=(4, "number of starts of both servers"), seconds=(0.25, "duration of each run")
    )
    parser.add_argument("directory", type=Path, help="the other version's tree")
    parser.add_argument("--rows", default="options,refresh,call", help="comma-separated benchmark cases")
    sys.exit(run_load_test_and_print_report(compare_cpu_time_of_versions, parser.parse_args()))
