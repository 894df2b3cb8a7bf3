"""Measure `sipherd db import` and `sipherd db export`.

    python -m loadtests.speed.user_import [--users 100000] [--databases sqlite]

Each database gets new users, then new passwords for all of them, and then its own export. Times
include the start of the command. The exit status is 1 if importing the export changes anything.
"""

from __future__ import annotations

import argparse
import resource
import subprocess
import sys
import time
from pathlib import Path

from loadtests.databases.empty_databases import empty_database_factory
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report


def _time_db_command(config: Path, *arguments: str) -> tuple[LoadTestJsonReport, str]:
    """Run a `sipherd db` command, and return a dict of its elapsed and CPU time, and its output.

    `config` is sipherd's configuration file. The database server's CPU time is not included.
    """
    before, started_at = resource.getrusage(resource.RUSAGE_CHILDREN), time.monotonic()
    command = [sys.executable, "-m", "sipherd", "db", *arguments, "-c", str(config)]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    elapsed, after = time.monotonic() - started_at, resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return {"elapsed_s": round(elapsed, 1), "cpu_s": round(cpu, 1)}, output


def run_user_import_benchmark(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Time the commands on each kind of database."""
    report: LoadTestJsonReport = {"users": args.users}
    config, file, is_unchanged = directory / "sipherd.toml", directory / "users.csv", True
    for kind in args.databases.split(","):
        times = report[kind] = {}
        with empty_database_factory(kind, directory) as create_database:
            url = create_database("users")
            config.write_text(f'[node]\ndomains = ["example.com"]\n[storage]\nurls = ["{url}"]\n')
            for step in ("add", "change"):
                rows = (f"user{n},example.com,{step}-{n}\n" for n in range(args.users))
                file.write_text("username,domain,password\n" + "".join(rows))
                times[step], _ = _time_db_command(config, "import", str(file))
            times["export"], exported = _time_db_command(config, "export")
            file.write_text(exported)
            times["unchanged"], summary = _time_db_command(config, "import", str(file))
            is_unchanged &= f"0 added, 0 changed, {args.users} unchanged" in summary
    return report, is_unchanged


if __name__ == "__main__":
    parser = build_option_parser(__doc__, users=100_000, databases="sqlite,mariadb,postgresql")
    sys.exit(run_load_test_and_print_report(run_user_import_benchmark, parser.parse_args()))
