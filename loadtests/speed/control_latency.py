"""Measure `GET /health` latency under heavy control queries, and history query time.

    python -m loadtests.speed.control_latency [--phones 100000] [--seconds 10] [--pages 20]

One client repeatedly dumps all bindings, one scrapes the metrics twice per second, and 20 load a
customer's page every two seconds. The exit status is 1 if `/health` takes over 100 ms or a
phone's history over 50 ms.
"""

from __future__ import annotations

import argparse
import http.client
import json
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Sipherd
from loadtests.phones.load_generator import run_load_generator
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from proxy.shm.history import CallAndRegistrationHistory, EventKind, HistoryEvent
from workers.tables.log_files import LogWriter
from workers.tables.runtime_dir import EVENT_HISTORY_DIRECTORY

_MAX_HEALTH_CHECK_LATENCY_MS: Final = 100.0
_MAX_HISTORY_QUERY_LATENCY_MS: Final = 50.0
_EVENT_HISTORY_FILE_BYTES: Final = 64 << 20
_EVENTS_TO_PREFILL_HISTORY: Final = 450_000  # more than the history can hold
_HISTORY_QUERY_COUNT: Final = 20
_UL_DUMP_REQUEST: Final = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "ul_dump"})


def _timed_request(port: int, method: str, path: str, body: str | None = None) -> tuple[float, int]:
    """Make an HTTP request and return its duration in milliseconds and the body size."""
    started_at = time.perf_counter()
    client = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    client.request(method, path, body)
    size = len(client.getresponse().read())
    return (time.perf_counter() - started_at) * 1_000, size


def _create_prefilled_event_history(path: Path, phones: int) -> None:
    """Create an event history file at `path` and fill it with made-up calls between `phones` users,
    so that history queries have a realistic amount of data to search.
    """
    history = CallAndRegistrationHistory(LogWriter(path, _EVENT_HISTORY_FILE_BYTES, print).log)
    now = time.time_ns() // 1_000_000 - _EVENTS_TO_PREFILL_HISTORY
    for number in range(_EVENTS_TO_PREFILL_HISTORY):
        caller, callee = (b"u%d@example.com" % (item % phones) for item in (number, number * 7))
        names = (caller, callee, b"203.0.113.8:5060", b"c%d@192.0.2.1" % number)
        event = HistoryEvent(EventKind.CALL, now + number, *names, code=200, duration_ms=60_000, node=1)
        history.append(event)
    history.close()


def run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Register the phones, run the queries, and return the report and whether it passed."""
    metrics_port, control_port = find_free_port(), find_free_port()
    settings = f'[metrics]\nlisten = "127.0.0.1:{metrics_port}"\n'
    settings += f'[control]\nhttp = "127.0.0.1:{control_port}"\n'
    settings += f"history_bytes = {_EVENT_HISTORY_FILE_BYTES}\n"
    server = Sipherd(directory, capacity=args.phones, settings=settings)
    _create_prefilled_event_history(server.runtime_dir / EVENT_HISTORY_DIRECTORY, args.phones)
    with server:
        run_load_generator(server, "fill", "-u", args.phones, "-w", 256)
        deadline = time.monotonic() + args.seconds

        def repeat(port: int, pause_s: float, *request: str) -> list[tuple[float, int]]:
            results = []
            while time.monotonic() < deadline:
                results.append(_timed_request(port, *request))
                time.sleep(pause_s)
            return results

        with ThreadPoolExecutor(args.pages + 3) as threads:
            dumps = threads.submit(repeat, control_port, 0.0, "POST", "/mi", _UL_DUMP_REQUEST)
            scrapes = threads.submit(repeat, metrics_port, 0.5, "GET", "/metrics")
            pages = [
                threads.submit(repeat, control_port, 2.0, "GET", f"/customers/u{number}@example.com")
                for number in range(args.pages)
            ]
            health = threads.submit(repeat, metrics_port, 0.01, "GET", "/health")
        health_ms = [item for item, _ in health.result()]
        page_ms = [item for page in pages for item, _ in page.result()]
        history_ms = []
        for number in range(_HISTORY_QUERY_COUNT):
            started_at = time.perf_counter()
            assert server.ctl("history", about=f"u{number}")["events"]
            history_ms.append((time.perf_counter() - started_at) * 1_000)
        report = {
            "phones": args.phones,
            "health_p50_ms": round(statistics.median(health_ms), 1),
            "health_most_ms": round(max(health_ms), 1),
            "dumps": len(dumps.result()),
            "dump_bytes": max(size for _, size in dumps.result()),
            "page_ms": round(statistics.median(page_ms), 1),
            "history_ms": round(max(history_ms), 1),
            "scrape_ms": round(statistics.median(item for item, _ in scrapes.result()), 1),
        }
    return report, max(health_ms) <= _MAX_HEALTH_CHECK_LATENCY_MS and max(history_ms) <= _MAX_HISTORY_QUERY_LATENCY_MS


if __name__ == "__main__":
    parser = build_option_parser(__doc__, phones=100_000, seconds=10, pages=20)
    sys.exit(run_load_test_and_print_report(run, parser.parse_args()))
