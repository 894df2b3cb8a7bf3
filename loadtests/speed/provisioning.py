"""Measure the latency and cost of replicating subscribers between two nodes' databases.

    python -m loadtests.speed.provisioning [--users 100000] [--changes 10]

Each node has its own SQLite file. All users are inserted at once, and then some passwords are
changed one at a time. The exit status is 1 if the databases differ at the end.
"""

from __future__ import annotations

import argparse
import sqlite3
import statistics
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Final

from loadtests.machine import processes
from loadtests.nodes.pair import ClusterNode, make_cluster_pair
from loadtests.nodes.servers import DOMAIN, wait_until
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from workers.storage.setup import create_tables

NODE_CONFIG_TEMPLATE: Final = 'provisioned = true\n[storage]\nurls = ["sqlite:///{}"]\n'
WAIT_TIMEOUT_S: Final = 900.0
_IDLE_CPU_MEASUREMENT_S: Final = 10.0
_SELECT_USERS_SQL: Final = "SELECT username, ha1 FROM subscriber ORDER BY username"


def run_sqlite_statement(file: Path, statement: str, *rows: tuple[str, ...]) -> list[tuple[str, ...]]:
    """Run an SQL statement on an SQLite file and return the resulting rows. If parameter rows are
    given, run it once for each.
    """
    with closing(sqlite3.connect(file, timeout=60)) as database, database:
        if rows:
            database.executemany(statement, rows)
            return []
        return database.execute(statement).fetchall()


def _storage_pid_of(node: ClusterNode) -> int:
    """Return the PID of a node's storage process."""
    return processes.child_pids_by_role(node.pid)["storage"][0]


def _measure_subscriber_replication(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Write subscribers to the first node's database, and measure how long the changes take to
    reach the second node.
    """
    path, second_path = (directory / f"{n}.db" for n in (1, 2))
    for file in (path, second_path):
        create_tables(f"sqlite:///{file}")
    first, second = make_cluster_pair(
        directory, 1_000, [NODE_CONFIG_TEMPLATE.format(file) for file in (path, second_path)]
    )
    with first, second:
        pids = _storage_pid_of(first), _storage_pid_of(second)
        memory_before = processes.private_memory_bytes(pids[1])
        users = [(f"user{number}", DOMAIN, f"{number:064}") for number in range(args.users)]
        started_at = time.monotonic()
        run_sqlite_statement(path, "INSERT INTO subscriber (username, domain, ha1) VALUES (?, ?, ?)", *users)

        def has_all() -> bool:
            return run_sqlite_statement(second_path, "SELECT count(*) FROM subscriber") == [(args.users,)]

        wait_until(has_all, WAIT_TIMEOUT_S, 0.2)
        copy_s = time.monotonic() - started_at
        cost = [processes.tree_cpu_seconds(pid) for pid in pids]
        latencies = []
        for number in range(args.changes):
            started_at = time.monotonic()
            run_sqlite_statement(path, f"UPDATE subscriber SET ha1 = 'new' WHERE username = 'user{number}'")
            query = f"SELECT ha1 FROM subscriber WHERE username = 'user{number}'"
            wait_until(lambda query=query: run_sqlite_statement(second_path, query) == [("new",)], WAIT_TIMEOUT_S)
            latencies.append(time.monotonic() - started_at)
        time.sleep(_IDLE_CPU_MEASUREMENT_S)
        cpu_before = processes.tree_cpu_seconds(pids[0])
        time.sleep(_IDLE_CPU_MEASUREMENT_S)
        report = {
            "users": args.users,
            "copied_s": round(copy_s, 1),
            "cpu_s": [round(item, 1) for item in cost],
            "change_p50_s": round(statistics.median(latencies), 2),
            "change_most_s": round(max(latencies), 2),
            "idle_cpu": round((processes.tree_cpu_seconds(pids[0]) - cpu_before) / _IDLE_CPU_MEASUREMENT_S, 4),
            "memory_mb": round((processes.private_memory_bytes(pids[1]) - memory_before) / 1e6, 1),
        }
        return report, run_sqlite_statement(path, _SELECT_USERS_SQL) == run_sqlite_statement(
            second_path, _SELECT_USERS_SQL
        )


if __name__ == "__main__":
    parser = build_option_parser(__doc__, users=100_000, changes=10)
    sys.exit(run_load_test_and_print_report(_measure_subscriber_replication, parser.parse_args()))
