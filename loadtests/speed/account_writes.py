"""Measure how many writes of single users a pair takes per second, and what each costs.

    python -m loadtests.speed.account_writes [--users 100000] [--clients 4] [--seconds 20]

Each node has its own SQLite file. Each client sends one PUT after the other: in turn a new user, and a new password and
a new name for a random old one. A response means that both nodes use the change. The CPU time is that of all processes
of both nodes. The exit status is 1 if a write fails or stays pending, or if the databases differ at the end.
"""

from __future__ import annotations

import argparse
import random
import statistics
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from loadtests.machine import processes
from loadtests.machine.ports import find_free_port
from loadtests.nodes.api_client import ApiClient, build_control_section_toml
from loadtests.nodes.pair import ClusterNode, make_cluster_pair
from loadtests.nodes.servers import DOMAIN, wait_until
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from loadtests.speed.provisioning import NODE_CONFIG_TEMPLATE, WAIT_TIMEOUT_S, run_sqlite_statement
from workers.control.api.responses import PENDING_HEADER
from workers.storage.setup import create_tables

_SELECT_USERS: Final = "SELECT username, ha1, display_name FROM subscriber ORDER BY username"
_IDLE_CPU_SHARE: Final = 0.05


def _write_until(api: ApiClient, users: int, deadline: float, client: int) -> list[float | None]:
    """Return the duration of each write, or None if it is not confirmed by both nodes."""
    generator, durations = random.Random(client), list[float | None]()
    for number in count():
        if (started_at := time.monotonic()) >= deadline:
            break
        name = f"old{generator.randrange(users)}" if number % 3 else f"new{client}-{number}"
        body = {"display_name" if number % 3 == 2 else "password": f"text {client} {number}"}
        reply = api.request("PUT", f"users/{name}@{DOMAIN}", body)
        is_confirmed = reply.status in (200, 201) and PENDING_HEADER not in reply.headers
        durations.append(time.monotonic() - started_at if is_confirmed else None)
    return durations


def _read_cpu_seconds(nodes: tuple[ClusterNode, ...]) -> Counter[str]:
    """Return the CPU time by node and role, with that of each process's forks."""
    return Counter(
        {
            f"{role} {number}": sum(processes.tree_cpu_seconds(pid, with_exited=True) for pid in pids)
            for number, node in enumerate(nodes, 1)
            for role, pids in processes.child_pids_by_role(node.pid).items()
        }
    )


def _is_idle(nodes: tuple[ClusterNode, ...]) -> bool:
    before = _read_cpu_seconds(nodes)
    time.sleep(2)
    return (_read_cpu_seconds(nodes) - before).total() < 2 * _IDLE_CPU_SHARE


def _measure(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    files, api = [directory / f"{number}.db" for number in (1, 2)], ApiClient(find_free_port())
    existing = [(f"old{number}", DOMAIN, f"{number:032}") for number in range(args.users)]
    for file in files:
        create_tables(f"sqlite:///{file}")
        run_sqlite_statement(file, "INSERT INTO subscriber (username, domain, ha1) VALUES (?, ?, ?)", *existing)
    settings = [NODE_CONFIG_TEMPLATE.format(file) + "[auth]\nenabled = true\ncache = 110000\n" for file in files]
    first, second = nodes = make_cluster_pair(
        directory, 1_000, [settings[0] + build_control_section_toml(api.port), settings[1]]
    )
    with first, second, ThreadPoolExecutor(args.clients) as clients:
        wait_until(lambda: api.is_up() and _is_idle(nodes), WAIT_TIMEOUT_S)  # after the first scans
        before, started_at = _read_cpu_seconds(nodes), time.monotonic()
        write = partial(_write_until, api, args.users, started_at + args.seconds)
        results = [each for durations in clients.map(write, range(args.clients)) for each in durations]
        elapsed_s, cpu = time.monotonic() - started_at, _read_cpu_seconds(nodes) - before
        are_equal = run_sqlite_statement(files[0], _SELECT_USERS) == run_sqlite_statement(files[1], _SELECT_USERS)
    durations = [each for each in results if each is not None]
    report = {
        "writes_per_s": round(len(durations) / elapsed_s, 1),
        "unconfirmed": len(results) - len(durations),
        "p50_ms": round(1_000 * statistics.median(durations or [0]), 1),
        "max_ms": round(1_000 * max(durations, default=0)),
        "cpu_ms_per_write": round(1_000 * cpu.total() / len(results), 1),
        "cpu_ms_by_process": {role: round(1_000 * seconds / len(results), 1) for role, seconds in cpu.most_common(6)},
    }
    return report, are_equal and len(results) == len(durations)


if __name__ == "__main__":
    parser = build_option_parser(__doc__, users=100_000, clients=4, seconds=20)
    sys.exit(run_load_test_and_print_report(_measure, parser.parse_args()))
