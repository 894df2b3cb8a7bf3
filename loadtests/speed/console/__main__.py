"""Measure the time of each page of the console, over HTTP and logged in, on a large provider's server.

    python -m loadtests.speed.console [--users 100000] [--calls 20000] [--events 1000000] [--cdrs 300000]

The server runs the service with SQLite. All users are registered, and a fifth of them are in one tenant. The history
and the CDRs are those of a day. Each page is requested by an account of the provider and, if that may see it, by one of
the large tenant. The times include redirects. The exit status is 1 if a page has no case, or if its median exceeds
the limit. Downloads have no limit, and neither has adding up all of a month's CDRs, which a user must ask for.
"""

from __future__ import annotations

import argparse
import html
import itertools
import json
import re
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from loadtests.machine import processes
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import PASSWORD, ServerFailed, Sipherd, wait_for
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from loadtests.speed.console import population
from loadtests.speed.console.cases import PROVIDER, TENANT, Case, list_cases
from loadtests.speed.console.client import ConsoleClient
from workers.control import console
from workers.control.console.visit import PAGES
from workers.control.path_templates import match_path
from workers.settings.file import load_config

_SETTINGS: Final = """
[dialog]
capacity = {dialog_capacity}
[storage]
urls = ["sqlite:///{database}"]
[service]
country = "US"
numbers = {blocks}
[gateways.carriers]
probe = 0
[gateways.carriers.members]
{members}
[control]
http = "127.0.0.1:{port}"
accounts = [
  {{ name = "provider", password = "{password}", token = "token-provider", access = "full" }},
  {{ name = "tenant", password = "{password}", token = "token-tenant", access = "support", tenant = "{tenant}" }},
]
"""
_PREFIXES_PER_USER: Final = 0.3
_BUSY_CORE_SHARE: Final = 0.1  # a server that uses more is still loading its users
_SETTLE_TIMEOUT_S: Final = 600


def _create_server(args: argparse.Namespace, directory: Path, port: int) -> Sipherd:
    members = "\n".join(f'{name} = {{ uri = "sip:127.0.0.1:{find_free_port()}" }}' for name in population.CARRIERS)
    values = {"database": directory / "users.db", "tenant": population.LARGE_TENANT, "password": PASSWORD}
    blocks = json.dumps([population.make_user(index).number[:-4] for index in range(0, args.users, 10_000)])
    settings = _SETTINGS.format(blocks=blocks, dialog_capacity=2 * args.calls, members=members, port=port, **values)
    return Sipherd(directory, udp_worker_count=1, capacity=2 * args.users, settings=settings)


def _populate(server: Sipherd, args: argparse.Namespace) -> None:
    config, now_ms = load_config(server.config_path), time.time_ns() // 1_000_000
    users = [*map(population.make_user, range(args.users))]
    deck = server.directory / "deck.csv"
    deck.write_text(
        "prefix,price\n" + "".join(f"{1_200_000 + n},0.01\n" for n in range(int(_PREFIXES_PER_USER * args.users)))
    )
    for command in (("create",), ("import-rates", population.CARRIERS[0], str(deck))):
        if (result := server.run_command("db", *command, "-c", str(server.config_path))).returncode:
            raise ServerFailed(result.stdout + result.stderr)
    population.fill_database(server.directory / "users.db", users, now_ms)
    population.fill_tables(config, users, args.calls, now_ms)
    population.fill_history(config, users, args.events, now_ms)
    month_ms = 1_000 * int(time.mktime((*time.localtime()[:2], 1, 0, 0, 0, 0, 0, -1)))
    population.fill_cdr_copies(config, users, args.cdrs, max(month_ms, now_ms - population.DAY_MS), now_ms)


def _is_idle(server: Sipherd) -> bool:
    before = processes.tree_cpu_seconds(server.pid)
    time.sleep(1)
    return processes.tree_cpu_seconds(server.pid) - before < _BUSY_CORE_SHARE


class _Timer:
    """Times requests, and reads the CPU time of the control process and its forks."""

    def __init__(self, server: Sipherd, port: int, rounds: int) -> None:
        (self._control_pid,) = processes.child_pids_by_role(server.pid)["control"]
        self._clients = {name: ConsoleClient(port, name) for name in (PROVIDER, TENANT)}
        self._rounds, self._serials = rounds, itertools.count(int(time.time()))

    def measure(self, case: Case) -> Iterator[dict[str, Any]]:
        """Yield the figures of a case, and those of its next page."""
        figures, content = self._repeat(case)
        yield figures
        if case.has_next_page and (cursors := re.findall(r'href="[^"]*[?;](after=[^"&]+)', content)):
            url = f"{case.url}{'&' if '?' in case.url else '?'}{html.unescape(cursors[-1])}"
            yield self._repeat(case._replace(name=f"{case.name}, next page", url=url, expected="<a "))[0]

    def _repeat(self, case: Case) -> tuple[dict[str, Any], str]:
        client, elapsed_ms, cpu_ms = self._clients[case.account], [], []
        for serial in itertools.islice(self._serials, self._rounds if case.has_limit else 1):
            fields, body = case.make_fields and case.make_fields(serial), None
            if fields is not None:
                body = client.encode_form(fields) if case.method == "POST" else json.dumps(fields).encode()
            before, started_at = self._read_cpu_s(), time.perf_counter()
            content = client.request(case.method, case.url, body).decode(errors="replace")
            elapsed_ms.append(1_000 * (time.perf_counter() - started_at))
            cpu_ms.append(1_000 * sum(x - before.get(pid, 0) for pid, x in self._read_cpu_s().items() if x))
            if case.expected not in content:
                raise ServerFailed(f"{case.url} lacks {case.expected!r} for the {case.account}")
        return {
            "page": case.name,
            "account": case.account,
            "median_ms": round(statistics.median(elapsed_ms)),
            "max_ms": round(max(elapsed_ms)),
            "cpu_ms": round(statistics.median(cpu_ms)),
            "has_limit": case.has_limit,
        }, content

    def _read_cpu_s(self) -> dict[int, float]:
        return {pid: processes.process_cpu_seconds(pid) for pid in processes.process_tree_pids(self._control_pid)}


def _find_untimed_pages(cases: list[Case]) -> list[str]:
    console.preload()
    paths = [urlsplit(case.url).path for case in cases if case.method == "GET"]
    return [template for template in PAGES if all(match_path(template, path) is None for path in paths)]


def _format_row(row: dict[str, Any]) -> str:
    return "{page:<44} {account:<9} {median_ms:>9} {max_ms:>7} {cpu_ms:>7}".format(**row)


def run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Fill and start the server, time the cases, and return the report and whether it passed."""
    directory, port, cases, rows = Path(args.keep or directory).absolute(), find_free_port(), [*list_cases()], []
    directory.mkdir(exist_ok=True)
    server = _create_server(args, directory, port)
    if not (directory / "users.db").exists():
        _populate(server, args)
    with server:
        wait_for(lambda: _is_idle(server), _SETTLE_TIMEOUT_S)
        overview = json.loads(ConsoleClient(port, PROVIDER).request("GET", "/api/v1/overview"))
        timer = _Timer(server, port, args.rounds)
        print(_format_row({name: name for name in ("page", "account", "median_ms", "max_ms", "cpu_ms")}))
        for case in (each for each in cases if re.search(args.only, each.name)):
            for row in timer.measure(case):
                rows.append(row)
                print(_format_row(row), flush=True)
    limited = [row for row in rows if row["has_limit"]]
    report = {
        "registered": overview["registered_count"],
        "calls": overview["call_count"],
        "cases": len(rows),
        "slowest_median_ms": max((row["median_ms"] for row in limited), default=0),
        "too_slow": [f"{row['page']} ({row['account']})" for row in limited if row["median_ms"] > args.limit_ms],
        "untimed_pages": _find_untimed_pages(cases),
    }
    return report, report["calls"] == args.calls and not (report["too_slow"] or report["untimed_pages"])


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        users=100_000,
        calls=20_000,
        events=(1_000_000, "answered calls in the history"),
        cdrs=300_000,
        rounds=(3, "requests for each page"),
        limit_ms=200,
        only=("", "a regular expression for the names of the pages"),
        keep=("", "a directory in which the data stays for the next run, within two hours"),
    )
    sys.exit(run_load_test_and_print_report(run, parser.parse_args()))
