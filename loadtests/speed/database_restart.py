"""Measure write-back, and the restart of a node that stores its registrations in a database.

    python -m loadtests.speed.database_restart [--phones 100000] [--database sqlite|mariadb] [--times 3]

1. An empty node is killed and restarted, and the time until its first response is measured.
2. The phones register, and all their rows are written at once.
3. The node is killed and restarted with its intact table. The goal is 1.5 times the empty node's time.
4. The node is killed and restarted without its table. While it loads the rows, requests are sent to phones all over
   the table, and each must reach its phone.

Exit status: 1 if the goal is missed, a request does not reach its phone, or a registration is lost.
"""

from __future__ import annotations

import argparse
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median
from typing import Any, Final

from loadtests.databases.mariadb import MariaDb
from loadtests.nodes.servers import DOMAIN, PROJECT_ROOT, ServerFailed, Sipherd, wait_for
from loadtests.phones.load_generator import first_source_port_for_server, run_load_generator
from loadtests.results.command import build_option_parser, run_load_test_and_print_report
from workers.storage.setup import create_tables
from workers.tables.location import LOCATION_FILE

_MAX_START_RATIO: Final = 1.5
_TIMEOUT_S: Final = 600
_PROBE_INTERVAL_S: Final = 0.1
_PROBE_STRIDE: Final = 7_919  # a prime


def _create_database(kind: str, directory: Path, cleanup: ExitStack) -> str:
    if kind == "sqlite":
        create_tables(url := f"sqlite:///{directory}/sipherd.db")
        return url
    database = MariaDb(directory, "--innodb-buffer-pool-size=1G", "--innodb-log-file-size=256M")
    cleanup.callback(database.stop)
    database.start()
    return database.prepare_empty_database("load")


def _time_restarts(server: Sipherd, times: int) -> float:
    """Kill and start the server several times; return the median seconds until its first response."""
    seconds = []
    for _ in range(times):
        server.kill_all_processes()
        seconds.append(server.start(_TIMEOUT_S))
    return round(median(seconds), 2)


def _measure_rate(server: Sipherd, rows: int, work: Callable[[], None], earlier_cpu_s: float = 0.0) -> dict[str, float]:
    started_at = time.monotonic()
    work()
    seconds = time.monotonic() - started_at
    cpu_us = 1e6 * (server.cpu_seconds_by_role()["storage"] - earlier_cpu_s) / rows
    return {"seconds": round(seconds, 2), "rows_per_second": round(rows / seconds), "cpu_us_per_row": round(cpu_us, 1)}


def _write_back(server: Sipherd) -> None:
    with suppress(ServerFailed):  # the command waits only for some seconds
        server.ctl("ul_flush")
    wait_for(lambda: server.ctl("db_status")["flushes"], _TIMEOUT_S)


def _send_to_phone(server: Sipherd, phones: socket.socket, number: int) -> str:
    """Send an INVITE to a phone. Return "reached", the status code of the rejection, or "timeout"."""
    address, call_id = f"sip:u{number}@{DOMAIN}", f"Call-ID: probe-{number}\r\n"
    request = (
        f"INVITE {address} SIP/2.0\r\nVia: SIP/2.0/UDP 127.0.0.1;branch=z9hG4bK{number};rport\r\n"
        f"From: <sip:probe@{DOMAIN}>;tag=1\r\nTo: <{address}>\r\n{call_id}CSeq: 1 INVITE\r\n"
        "Max-Forwards: 70\r\nContent-Length: 0\r\n\r\n"
    )
    phones.sendto(request.encode(), (server.host, server.port))
    try:
        while call_id not in (text := phones.recv(4_096).decode()) or text.startswith("SIP/2.0 100"):
            pass
    except TimeoutError:
        return "timeout"
    return "reached" if text.startswith("INVITE") else text.split()[1]


def _measure_load(server: Sipherd, phone_count: int) -> dict[str, Any]:
    """Restart the server without its table. The rate counts from the start of its first process."""
    outcomes: Counter[str] = Counter()
    report: dict[str, Any] = {"requests": outcomes, "slowest_request_s": 0.0}

    def load() -> None:
        report["first_response_s"] = round(server.start(_TIMEOUT_S), 2)
        while not server.ctl("db_status")["loaded"]:
            sent_at = time.monotonic()
            outcomes[_send_to_phone(server, phones, outcomes.total() * _PROBE_STRIDE % phone_count)] += 1
            report["slowest_request_s"] = max(report["slowest_request_s"], round(time.monotonic() - sent_at, 3))
            time.sleep(_PROBE_INTERVAL_S)

    server.kill_all_processes()
    (server.runtime_dir / LOCATION_FILE).unlink()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as phones:
        phones.bind(("127.0.0.1", first_source_port_for_server(server)))
        phones.settimeout(5)
        return _measure_rate(server, phone_count, load) | report


def run(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the benchmark; return the report and whether it passed."""
    with ExitStack() as cleanup:
        url = _create_database(args.database, directory, cleanup)
        storage = f'[storage]\nurls = ["{url}"]\nmode = "single-instance-sql-write-back"\ninterval_seconds = 3600\n'
        server = Sipherd(directory, capacity=args.phones * 6 // 5, settings=storage)
        server.source_root = args.source
        cleanup.callback(server.kill_all_processes)
        server.start()
        empty_s = _time_restarts(server, args.times)
        run_load_generator(server, "fill", "-u", args.phones, "-w", 256, timeout=_TIMEOUT_S)
        write = _measure_rate(server, args.phones, lambda: _write_back(server), server.cpu_seconds_by_role()["storage"])
        intact_s = _time_restarts(server, args.times)
        load = _measure_load(server, args.phones)
        lost = args.phones - server.statistics("usrloc:")["usrloc:registered_users"]
    ratio = round(intact_s / empty_s, 2)
    report = {"empty_start_s": empty_s, "intact_start_s": intact_s, "start_ratio": ratio, "write": write, "load": load}
    is_correct = not lost and set(load["requests"]) <= {"reached"} and not server.count_tracebacks()
    return report | {"lost": lost}, is_correct and ratio <= _MAX_START_RATIO


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__, phones=100_000, times=(3, "restarts of each kind"), source=(PROJECT_ROOT, "the source tree to run")
    )
    parser.add_argument("--database", choices=("sqlite", "mariadb"), default="sqlite")
    sys.exit(run_load_test_and_print_report(run, parser.parse_args()))
