"""Measure the CPU usage of an idle server.

    python -m loadtests.speed.idle [--seconds 60] [--alone]

Runs a two-node cluster with dialog tracking, or a single node with --alone, and reports the first
node's usage per process.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from loadtests.machine import processes
from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import Server, Sipherd
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_GOAL: Final = 0.5  # percent of one CPU
_STARTUP_WAIT_S: Final = 10.0  # time for the nodes to connect and finish their startup work
DIALOG_SETTINGS: Final = "[dialog]\nenabled = true\n"


def _cpu_seconds_by_process(server: Server) -> Counter[str]:
    """Return the CPU time of each process by its title."""
    pids = processes.process_tree_pids(server.pid)
    return Counter({processes.process_title(pid): processes.process_cpu_seconds(pid) for pid in pids})


def run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Start the nodes, let them idle, and return the CPU usage and True."""
    nodes: tuple[Server, ...]
    if args.alone:
        nodes = (Sipherd(directory, settings=DIALOG_SETTINGS),)
    else:
        nodes = make_cluster_pair(directory, 10_000, (DIALOG_SETTINGS, DIALOG_SETTINGS), ("location", "dialogs"))
    with ExitStack() as stack:
        for node in nodes:
            stack.enter_context(node)
        time.sleep(_STARTUP_WAIT_S)
        cpu_before, started_at = _cpu_seconds_by_process(nodes[0]), time.monotonic()
        time.sleep(args.seconds)
        cpu_after, elapsed_s = _cpu_seconds_by_process(nodes[0]), time.monotonic() - started_at
    percentages = {name: 100 * (cpu_after[name] - cpu_before[name]) / elapsed_s for name in cpu_after}
    total = sum(percentages.values())
    by_process = {
        name.removeprefix("sipherd: "): round(percent, 3)
        for name, percent in sorted(percentages.items(), key=lambda item: -item[1])
    }
    return {"per_cent": round(total, 2), "goal": _GOAL, "by_process": by_process}, True


def main() -> int:
    parser = build_option_parser(__doc__, seconds=60.0)
    parser.add_argument("--alone", action="store_true", help="run one node without a cluster")
    return run_load_test_and_print_report(run, parser.parse_args())


if __name__ == "__main__":
    sys.exit(main())
