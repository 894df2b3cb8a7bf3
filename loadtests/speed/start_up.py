"""Measure the CPU time that a cluster node and the usual commands take to start.

    python -m loadtests.speed.start_up [--rounds 5] [--before FOLDER]

The node has the basic provider policy, the tutorial's settings, SQLite and a running peer. Its figure is the CPU time
of all its processes until all are up. `--before` alternates with the version that is compiled in FOLDER. The report has
the medians, in seconds.
"""

from __future__ import annotations

import argparse
import os
import resource
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from statistics import median
from typing import Final

from loadtests.machine import processes
from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import PROJECT_ROOT, Sipherd
from loadtests.nodes.setups.settings import build_provider_benchmark_toml, example_provider_policy_source
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from workers.storage.setup import create_tables

_CAPACITY: Final = 100_000
_COMMANDS: Final = ("health", "ctl uptime", "reload", "check", "user list")


def _create_nodes(directory: Path) -> list[Sipherd]:
    urls = [f"sqlite:///{directory}/{number}.db" for number in (1, 2)]
    provider = build_provider_benchmark_toml("127.0.0.2:9", _CAPACITY, "")
    sections = [f'[routing]\nscript = "routing.py"\n[storage]\nurls = ["{url}"]\n{provider}' for url in urls]
    nodes: list[Sipherd] = [*make_cluster_pair(directory, _CAPACITY, sections, ("location", "dialogs", "profiles"))]
    for node, url in zip(nodes, urls, strict=True):
        create_tables(url)
        (node.directory / "routing.py").write_text(example_provider_policy_source("", False))
    return nodes


def _measure(node: Sipherd) -> dict[str, float]:
    seconds: dict[str, float] = defaultdict(float)
    with node:
        for pid in processes.process_tree_pids(node.pid):
            seconds[processes.process_title(pid).removeprefix("sipherd: ")] += processes.process_cpu_seconds(pid)
        seconds["node"] = sum(seconds.values())
        for command in _COMMANDS:
            before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
            arguments = [sys.executable, "-m", "sipherd", *command.split(), "-c", str(node.config_path)]
            subprocess.run(arguments, cwd=node.source_root, stdout=subprocess.DEVNULL, check=command != "health")
            seconds[f"sipherd {command}"] = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    return seconds


def run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Start the node repeatedly, and return the report."""
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # the packages come with bytecode
    sources = {"now": PROJECT_ROOT} | ({"before": args.before} if args.before else {})
    samples: dict[str, dict[str, list[float]]] = {version: defaultdict(list) for version in sources}
    peer, node = _create_nodes(directory)
    with peer:
        for _ in range(args.rounds):
            for version, node.source_root in sources.items():
                for name, seconds in _measure(node).items():
                    samples[version][name].append(seconds)
    return {key: {name: round(median(x), 3) for name, x in figures.items()} for key, figures in samples.items()}, True


if __name__ == "__main__":
    parser = build_option_parser(__doc__, rounds=5)
    parser.add_argument("--before", type=Path, help="compiled source tree of another version")
    sys.exit(run_load_test_and_print_report(run, parser.parse_args()))
