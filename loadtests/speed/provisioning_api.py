"""Measure how fast the provisioning API reads one route, and how fast its writes reach a second node.

    python -m loadtests.speed.provisioning_api [--routes 100000] [--existing 1000] [--users 10000]

Each node has its own SQLite file, with the routes and the existing users. The new users are sent in batches, and a
password is changed after the last batch. The exit status is 1 if a change does not arrive.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from pathlib import Path

from loadtests.machine.ports import find_free_port
from loadtests.nodes.api_client import ApiClient, build_control_section_toml
from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import DOMAIN, wait_until
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from loadtests.speed.provisioning import NODE_CONFIG_TEMPLATE, WAIT_TIMEOUT_S, run_sqlite_statement
from workers.provisioning.models import MAX_RECORDS_PER_BATCH_REQUEST
from workers.storage.setup import create_tables


def _median_read_ms(api: ApiClient, paths: list[str]) -> float:
    durations = []
    for path in paths:
        started_at = time.monotonic()
        api.request_and_assert_status(200, "GET", path)
        durations.append(time.monotonic() - started_at)
    return round(1_000 * statistics.median(durations), 1)


def _wait_for_count(file: Path, rows: str, count: int) -> None:
    query = f"SELECT count(*) FROM {rows}"
    assert wait_until(lambda: run_sqlite_statement(file, query) == [(count,)], WAIT_TIMEOUT_S, 0.1), rows


def _change_password(api: ApiClient, peer_file: Path, ha1: str) -> float:
    """Change a password, and return the seconds until the peer has it."""
    started_at = time.monotonic()
    api.request_and_assert_status(200, "PUT", f"users/old0@{DOMAIN}", {"ha1": ha1})
    _wait_for_count(peer_file, f"subscriber WHERE username = 'old0' AND ha1 = '{ha1}'", 1)
    return round(time.monotonic() - started_at, 2)


def _measure(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    files, api = [directory / f"{number}.db" for number in (1, 2)], ApiClient(find_free_port())
    prefixes = [(str(1_200_000 + 7 * number),) for number in range(args.routes)]
    existing = [(f"old{number}", DOMAIN, f"{number:032}") for number in range(args.existing)]
    for file in files:
        create_tables(f"sqlite:///{file}")
        run_sqlite_statement(file, "INSERT INTO dr_rules (groupid, prefix, gwlist) VALUES ('0', ?, 'a')", *prefixes)
        run_sqlite_statement(file, "INSERT INTO subscriber (username, domain, ha1) VALUES (?, ?, ?)", *existing)
    settings = [NODE_CONFIG_TEMPLATE.format(file) for file in files]
    first, second = make_cluster_pair(
        directory, 1_000, [settings[0] + build_control_section_toml(api.port), settings[1]]
    )
    with first, second:
        wait_until(api.is_up, WAIT_TIMEOUT_S)
        _change_password(api, files[1], "a" * 32)  # waits for the first scans
        sample = prefixes[:: max(len(prefixes) // 50, 1)]
        report = {
            "route_p50_ms": _median_read_ms(api, [f"routes/0/{prefix}" for (prefix,) in sample]),
            "user_p50_ms": _median_read_ms(api, [f"users/old0@{DOMAIN}"] * 50),
        }
        users = [{"id": f"new{number}@{DOMAIN}", "password": f"secret {number}"} for number in range(args.users)]
        started_at = time.monotonic()
        for start in range(0, len(users), MAX_RECORDS_PER_BATCH_REQUEST):
            api.request_and_assert_status(200, "PATCH", "users", {"put": users[start:][:MAX_RECORDS_PER_BATCH_REQUEST]})
        report["written_s"] = round(time.monotonic() - started_at, 1)
        report["password_s"] = _change_password(api, files[1], "b" * 32)
        _wait_for_count(files[1], "subscriber", args.existing + args.users)
        report["copied_s"] = round(time.monotonic() - started_at, 1)
    return report, True


if __name__ == "__main__":
    parser = build_option_parser(__doc__, routes=100_000, existing=1_000, users=10_000)
    sys.exit(run_load_test_and_print_report(_measure, parser.parse_args()))
