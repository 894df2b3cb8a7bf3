"""Kill a server with 100,000 registered phones using SIGKILL, then restart it.

    python -m loadtests.reliability.warm_restart [--phones 100000] [--limit 2.0]
    python -m loadtests.reliability.warm_restart --how supervisor --times 20 --limit 1.0

By default all processes are killed, and the time from the start to the first response to OPTIONS is
measured. With `--how supervisor` only the supervisor is killed, which ends its children, and it is
restarted after systemd's delay (RestartSec in conf/sipherd.service). The time is then measured from
the kill, while the load generator keeps sending REGISTER refreshes. Afterwards every binding must
be unchanged in `ul_dump`, the location table must be intact, and refreshes must work.

Exit status: 1 if a check fails or the restart exceeds the limit.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any

from loadtests.nodes.servers import Sipherd
from loadtests.phones.load_generator import first_source_port_for_server, run_load_generator
from loadtests.results.command import build_option_parser, run_load_test_and_print_report

_SYSTEMD_RESTART_DELAY_S = 0.1
_REGISTRATION_WAIT_S = 1.5  # time for the generator to register its phones


def _read_contact_by_user(server: Sipherd) -> dict[str, str]:
    """Return each user's contact, from `ul_dump`."""
    return {aor.partition("@")[0]: rows[0]["Contact"] if rows else "" for aor, rows in server.bindings().items()}


def _time_kill_and_restart(server: Sipherd, kill_mode: str) -> float:
    """Kill and restart the server, and return the seconds until it responds again. If `kill_mode`
    is "everything", all processes are killed and the time counts from the new start. Otherwise only
    the supervisor is killed, and the time counts from the kill.
    """
    if kill_mode == "everything":
        server.kill_all_processes()
        return server.start()
    killed_at = time.monotonic()
    os.kill(server.pid, signal.SIGKILL)
    assert server.process is not None
    server.process.wait()
    time.sleep(_SYSTEMD_RESTART_DELAY_S)
    server.start()
    return time.monotonic() - killed_at


def _start_register_refreshes(server: Sipherd, args: argparse.Namespace) -> Future[dict[str, Any]] | None:
    """Start sending REGISTER refreshes in the background and return a future for the result; return
    None if the test kills the whole server.
    """
    if args.how == "everything":
        return None
    seconds = 2.0 * args.times + 1.0
    # Enough users that none refreshes again before its 8 s timeout (RFC 3261 §10.2).
    users = min(5_000, args.phones)
    options = ("-u", users, "-r", users / 10, "-d", seconds)
    return ThreadPoolExecutor(1).submit(
        run_load_generator, server, "refresh", *options, timeout=seconds + 60, strict=False
    )


def run(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    server = Sipherd(directory, capacity=int(args.phones * 1.2))
    try:
        cold_start_s = server.start()
        fill_result = run_load_generator(server, "fill", "-u", args.phones, "-w", 256)
        generator_address = f"127.0.0.1:{first_source_port_for_server(server)}"
        refresh_future = _start_register_refreshes(server, args)
        time.sleep(_REGISTRATION_WAIT_S if refresh_future else 0.0)
        restart_times = [_time_kill_and_restart(server, args.how) for _ in range(args.times)]
        warm_start_s = max(restart_times)
        load_result = refresh_future.result() if refresh_future else {"gave_up": 0, "refused": 0}
        started_at = time.monotonic()
        contact_by_user = _read_contact_by_user(server)
        dump_seconds = time.monotonic() - started_at
        expected = {f"u{i}": f"sip:u{i}@{generator_address};transport=udp" for i in range(args.phones)}
        missing = [user for user, contact in expected.items() if contact_by_user.get(user) != contact]
        count = server.statistics("usrloc:")["usrloc:registered_users"]
        refresh_result = run_load_generator(server, "refresh", "-u", 1_000, "-w", 16, "-d", 0.5)
        table_check = server.check_shared_table_integrity()
        status = server.stop()
    finally:
        server.kill_all_processes()
    report = {
        "phones": args.phones,
        "registered_per_second": fill_result["per_second"],
        "cold_start_s": round(cold_start_s, 3),
        "how": args.how,
        "times": args.times,
        "warm_start_s": round(warm_start_s, 3),
        "warm_start_p50_s": round(median(restart_times), 3),
        "meanwhile": load_result,
        "limit_s": args.limit,
        "found": len(contact_by_user),
        "registered_users": count,
        "missing": len(missing),
        "missing_examples": missing[:5],
        "ul_dump_s": round(dump_seconds, 2),
        "refreshed_after": refresh_result["done"],
        "table_clean": table_check.returncode == 0,
        "table_check": (table_check.stdout + table_check.stderr).strip()[-500:],
        "exit_status": status,
        "tracebacks": server.count_tracebacks(),
    }
    passed = (
        not missing
        and count >= args.phones
        and warm_start_s < args.limit
        and table_check.returncode == 0
        and status == 0
        and not (load_result["gave_up"] or load_result["refused"])
        and not report["tracebacks"]
    )
    return report, passed


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        phones=100_000,
        times=(1, "number of restarts; the slowest counts"),
        limit=(2.0, "maximum seconds until the first response"),
    )
    parser.add_argument("--how", choices=("everything", "supervisor"), default="everything")
    sys.exit(run_load_test_and_print_report(run, parser.parse_args()))
