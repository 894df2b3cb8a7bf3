"""Runs the simulation of a two-node cluster with many random seeds, in parallel.

    python -m loadtests.reliability.simulated_nodes [--first 0] [--seeds 5000] [--jobs 2]

Each seed runs two complete nodes with the set-up of docs/provider.md through crashes, failovers,
partitions and clock steps, on a simulated clock and network. Seeds are numbered from --first. What
the phones and carriers saw must agree with the nodes' CDRs, dialogs and counters. To see the
messages of a seed that fails:

    python -m tests.simulation.nodes SEED --trace

Exit status: 1 if a seed fails.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_RANDOM_SEEDS_PER_PROCESS: Final = 100


def _simulate_random_seeds(seeds: range) -> dict[str, int]:
    """Run the simulation for these seeds in a subprocess, print the failed checks, and return the summed counts."""
    command = [sys.executable, "-m", "tests.simulation.nodes", f"{seeds[0]}-{seeds[-1]}"]
    result = subprocess.run(command, cwd=PROJECT_ROOT, capture_output=True, text=True, check=False)
    if result.stderr:
        raise SystemExit(f"{' '.join(command)} has crashed:\n{result.stderr}")
    *violations, totals = result.stdout.splitlines()
    sys.stdout.writelines(f"{line}\n" for line in violations)
    sys.stdout.flush()
    return dict(json.loads(totals))


def _run_all_seeds(args: argparse.Namespace, _directory: Path) -> tuple[LoadTestJsonReport, bool]:
    seeds = range(args.first, args.first + args.seeds)
    parts = [
        seeds[start : start + _RANDOM_SEEDS_PER_PROCESS] for start in range(0, len(seeds), _RANDOM_SEEDS_PER_PROCESS)
    ]
    totals: Counter[str] = Counter()
    with ThreadPoolExecutor(args.jobs) as threads:
        for counts in threads.map(_simulate_random_seeds, parts):
            totals.update(counts)
    return dict(totals), not totals["failed_seeds"]


def main() -> int:
    parser = build_option_parser(__doc__, first=0, seeds=5_000, jobs=os.cpu_count() or 1)
    return run_load_test_and_print_report(_run_all_seeds, parser.parse_args())


if __name__ == "__main__":
    sys.exit(main())
