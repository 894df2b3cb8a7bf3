"""Registration avalanche: 100,000 phones with digest authentication boot within 30 s.

    python -m loadtests.speed.avalanche [--phones 100000] [--seconds 30] [--within 90]
        [--picture FILE]

avalanche.c simulates the phones; its header comment lists the rules that they follow. The server
has two workers, an empty cache and all users in a database. After --within seconds every phone must
be registered, no process may have been replaced, and the location table must be intact.

Exit status: 1 if a check fails.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from loadtests.databases.subscribers import create_sqlite_subscribers
from loadtests.machine import processes
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import PASSWORD, Sipherd, parse_last_json_line
from loadtests.phones.load_generator import compile_load_generator
from loadtests.results.charts import PerSecondStats, Timeline, draw_timeline
from loadtests.results.command import build_option_parser, run_load_test_and_print_report

_CHARTED_EVENT_NAMES = ("challenged", "resent", "told_to_wait", "timed_out")
_SERVER_CONFIG_TEMPLATE = """
[storage]
urls = ["{url}"]
mode = "{mode}"
[auth]
enabled = true
algorithms = ["SHA-256"]
cache = {room}
nonces = {room}
"""


def _create_server_with_users(args: argparse.Namespace, directory: Path) -> Sipherd:
    """Create a server whose database contains all users."""
    url = create_sqlite_subscribers(directory / "users.db", args.phones)
    capacity = int(args.phones * 1.25) + 1_000
    settings = _SERVER_CONFIG_TEMPLATE.format(url=url, mode=args.mode, room=capacity)
    return Sipherd(directory, capacity=capacity, settings=settings, udp_worker_count=args.workers)


def _run_avalanche(server: Sipherd, args: argparse.Namespace, progress_file: Path) -> dict[str, Any]:
    """Run avalanche.c, print its progress, and return its result."""
    options = {
        "-t": f"{server.host}:{server.port}",
        "-u": args.phones,
        "-s": args.seconds,
        "-d": args.within,
        "-a": PASSWORD,
        "-n": args.lines,
        "-f": find_free_port(),
        "-D": server.domain,
        "-l": progress_file,
    }
    command = [str(compile_load_generator("avalanche")), *(str(word) for pair in options.items() for word in pair)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        while process.poll() is None:
            time.sleep(1.0 if args.within > 10 else 0.1)
            if seconds := _read_progress(progress_file):
                registered = sum(second["registered"] for second in seconds)
                last = seconds[-1]
                line = f"{last['at'] + 1:4} s: {registered} registered, p99 {last['p99_ms']:.1f} ms"
                print(line, file=sys.stderr, flush=True)
        assert process.stdout is not None
        result: dict[str, Any] = parse_last_json_line(process.stdout.read())
    return result


def _read_progress(progress_file: Path) -> list[dict[str, Any]]:
    """Return the per-second statistics that avalanche.c has written so far, skipping an incomplete line."""
    lines = progress_file.read_text().splitlines() if progress_file.exists() else []
    return [json.loads(line) for line in lines if line.endswith("}")]


def _to_timeline(per_second_records: list[dict[str, Any]]) -> Timeline:
    """Convert the per-second statistics of the load generator avalanche.c to a `Timeline` for the
    chart. Completed registrations count as successful operations, and rejected ones as failures.
    """
    return Timeline(
        [
            PerSecondStats(
                second["at"],
                second["registered"],
                second["refused"],
                (second["p50_ms"], second["p95_ms"], second["p99_ms"]),
                {name.replace("_", " "): second[name] for name in _CHARTED_EVENT_NAMES},
            )
            for second in per_second_records
        ]
    )


def run(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    server = _create_server_with_users(args, directory)
    path = directory / "course.json"
    with server:
        cpu_before = server.cpu_seconds_by_role()
        result = _run_avalanche(server, args, path)
        cpu_used = {role: cpu - cpu_before[role] for role, cpu in server.cpu_seconds_by_role().items()}
        names = ("usrloc:registered_users", "sipherd:restarts", "sipherd:receive_drops")
        statistics = server.statistics(*names)
        is_alive = processes.is_process_alive(server.pid) and len(server.worker_pids()) == server.udp_worker_count
        table_check = server.check_shared_table_integrity()
    report = {
        **result,
        "within_s": args.within,
        "spread_s": args.seconds,
        "server_cpu_s": {role: round(cpu, 2) for role, cpu in cpu_used.items()},
        **statistics,
        "alive": is_alive,
        "table_clean": table_check.returncode == 0,
        "table_check": (table_check.stdout + table_check.stderr).strip()[-500:],
        "tracebacks": server.count_tracebacks(),
    }
    passed = (
        result["registered"] == args.phones == statistics["usrloc:registered_users"]
        and not statistics["sipherd:restarts"]
        and is_alive
        and table_check.returncode == 0
        and not report["tracebacks"]
    )
    if args.picture:
        title = f"{args.phones} phones with digest within {args.seconds:.0f} s"
        draw_timeline(_to_timeline(_read_progress(path)), args.picture, title)
    return report, passed


def _print_table(report: dict[str, Any]) -> None:
    """Print the main results as a table."""
    rows = {
        "phones registered": f"{report['registered']} of {report['phones']}",
        "time until all were registered, s": f"{report['seconds']:.1f}",
        "from power-on to registered, ms: p50, p95, p99, worst": ", ".join(
            f"{report[name]:.1f}" for name in ("p50_ms", "p95_ms", "p99_ms", "max_ms")
        ),
        "challenged; retransmitted (timer E)": f"{report['challenged']}; {report['resent']}",
        "503; gave up after 32 s": f"{report['told_to_wait']}; {report['timed_out']}",
        "CPU time, s": ", ".join(f"{role} {cpu:.1f}" for role, cpu in report["server_cpu_s"].items() if cpu >= 0.05),
        "lost by the kernel; processes replaced": (f"{report['sipherd:receive_drops']}; {report['sipherd:restarts']}"),
    }
    for name, value in rows.items():
        print(f"{name:54} {value}")


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        phones=100_000,
        seconds=(30.0, "seconds within which all phones start"),
        within=(90.0, "seconds for all to register"),
        workers=2,
        lines=(64, "sockets that the phones share"),
        mode=("single-instance-no-db", "the value of [storage] mode"),
    )
    parser.add_argument("--picture", type=Path, help="PNG file for a chart of rate, latency and events")
    sys.exit(run_load_test_and_print_report(run, parser.parse_args(), _print_table))
