"""Runs the cases of one size against its servers, and checks their results."""

from __future__ import annotations

import html
import json
import re
import shlex
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from functools import cache, partial
from pathlib import Path
from typing import Final, NamedTuple

from loadtests.machine import processes
from loadtests.nodes.servers import ServerFailed, Sipherd, wait_for, wait_until
from loadtests.speed.interfaces.cases import BASELINE_DATABASE, EMPTY_PYTHON, Baseline, Case, Command, Request
from loadtests.speed.interfaces.catalog import find_entry_point, name_case
from loadtests.speed.interfaces.client import ConsoleClient
from loadtests.speed.interfaces.data_set import DATABASE, Deployment
from loadtests.speed.interfaces.input_files import INPUT_FILES, write_input_file
from loadtests.speed.interfaces.meter import ServerMeter, Usage, run_program
from sipherd.cli.command_line import COMMANDS
from sipherd.cli.subcommands import CONFIG_ARGUMENT
from workers.control.web.exchange import API_PATH

_TIMEOUT_S: Final = 900.0
_STATIC_FILE: Final = "/static/icon.svg"
_COMMANDS_WITH_CONFIG: Final = {f"sipherd {each.name}" for each in COMMANDS if CONFIG_ARGUMENT in each.arguments}
_COUNT_ROWS: Final = "SELECT " + " + ".join(
    f"(SELECT count(*) FROM {x})" for x in ("subscriber", "dbaliases", "dr_rules")
)


class Sample(NamedTuple):
    """One execution of a case."""

    name: str
    usage: Usage
    baseline_name: str
    baseline_cpu_s: float


class Runner:
    """Executes cases on the first server of a deployment. A wrong result raises ServerFailed."""

    def __init__(self, deployment: Deployment, quiet_s: float) -> None:
        self._servers, self._size = deployment.servers, deployment.size
        self._server = self._servers[0]
        self._directory = self._server.directory
        self._meter = ServerMeter(self._servers, quiet_s)
        self._log_in = cache(partial(ConsoleClient, deployment.port))
        self._write_file = cache(self._write_input_file)
        self._measure_baseline = cache(self._run_baseline)

    def start(self) -> Iterator[Sample]:
        """Start the servers one after the other, and yield the cost of each start."""
        usage = self._meter.measure(partial(self._start_server, self._server), is_write=True)
        yield Sample("first start", usage, EMPTY_PYTHON.name, self._measure_baseline(EMPTY_PYTHON))
        for peer in self._servers[1:]:
            usage = self._meter.measure(partial(self._join, peer), is_write=True)
            copy = Baseline("sqlite3 .dump and read", f"sqlite3 {BASELINE_DATABASE} .dump | sqlite3 copy.db")
            yield Sample("an empty peer joins", usage, copy.name, self._measure_baseline(copy))
        self._meter.calibrate()

    def run(self, case: Case, round_number: int) -> Iterator[Sample]:
        """Execute a case, and yield its sample and that of its next page."""
        texts = f"{case.line if isinstance(case, Command) else case.file} {case.baseline and case.baseline.command}"
        for name in INPUT_FILES.keys() & set(re.findall(r"[\w.-]+", texts)):
            self._write_file(name, round_number)
        if isinstance(case, Command):
            usage = self._meter.measure(partial(self._run_command, case), case.is_write)
            yield Sample(name_case(case), usage, case.baseline.name, self._measure_baseline(case.baseline))
            return
        sample, content = self._request(case)
        yield sample
        if case.has_next_page and (cursors := re.findall(r'href="[^"]*[?;](after=[^"&]+)', content)):
            url = f"{case.url}{'&' if '?' in case.url else '?'}{html.unescape(cursors[-1])}"
            yield self._request(case._replace(url=url, expected="<a "))[0]._replace(name=f"{sample.name}, next page")

    def _write_input_file(self, name: str, round_number: int) -> None:
        write_input_file(self._directory / name, self._size, round_number)

    def _start_server(self, server: Sipherd) -> Usage:
        wall_s = server.start(_TIMEOUT_S)
        return Usage(0, wall_s, processes.pss_bytes(server.pid))

    def _join(self, peer: Sipherd) -> Usage:
        started_at, row_count = time.monotonic(), _count_rows(self._directory / DATABASE)
        peer.start(_TIMEOUT_S)
        if not wait_until(lambda: _count_rows(peer.directory / DATABASE) == row_count, _TIMEOUT_S, 0.5):
            raise ServerFailed(f"the peer has not got all rows:\n{peer.log[-2_000:]}")
        return Usage(0, time.monotonic() - started_at, processes.pss_bytes(peer.pid))

    def _run_command(self, case: Command) -> Usage:
        if case.line == "run":
            self._server.stop()
            self._log_in.cache_clear()
            return self._start_server(self._server)
        config = ["-c", str(self._server.config_path)] if find_entry_point(case) in _COMMANDS_WITH_CONFIG else []
        arguments, output = [*self._server.program, *shlex.split(case.line), *config], self._directory / case.output
        password = f"secret-{time.monotonic_ns()}\n"
        usage, result = run_program(arguments, self._directory, self._server.source_root, output, password)
        text = output.read_text(errors="replace") + result.stderr
        if result.returncode not in case.statuses or case.expected not in text or "Traceback" in result.stderr:
            raise ServerFailed(f"{case.line}: status {result.returncode}, expected {case.expected!r}: {text[-1_000:]}")
        return usage

    def _request(self, case: Request) -> tuple[Sample, str]:
        wait_for(lambda: self._is_listening(case.account))
        client, responses = self._log_in(case.account), list[bytes]()
        body = (self._directory / case.file).read_bytes() if case.file else None
        if case.fields is not None:
            is_api = case.url.startswith(API_PATH)
            body = json.dumps(case.fields).encode() if is_api else client.encode_form(case.fields, body)
        usage = self._meter.measure_request(
            lambda: responses.append(client.request(case.method, case.url, body)), case.is_write
        )
        if case.expected not in (content := responses[0].decode(errors="replace")):
            raise ServerFailed(f"{case.method} {case.url} lacks {case.expected!r}: {content[-1_000:]}")
        if case.baseline is not None:
            return Sample(name_case(case), usage, case.baseline.name, self._measure_baseline(case.baseline)), content
        static = self._meter.measure_request(partial(client.request, "GET", _STATIC_FILE), is_write=False)
        return Sample(name_case(case), usage, "a static file", static.cpu_s), content

    def _is_listening(self, account: str) -> bool:
        try:
            return bool(self._log_in(account))
        except ConnectionRefusedError:
            return False

    def _run_baseline(self, baseline: Baseline) -> float:
        if BASELINE_DATABASE in baseline.command:
            source, copy = (sqlite3.connect(self._directory / name) for name in (DATABASE, BASELINE_DATABASE))
            with closing(source), closing(copy):
                source.backup(copy)
        arguments = ["sh", "-c", baseline.command]
        usage, result = run_program(arguments, self._directory, self._server.source_root, self._directory / "output")
        if result.returncode:
            raise ServerFailed(f"{baseline.command}: {result.stderr}")
        return usage.cpu_s


def _count_rows(database: Path) -> int:
    with closing(sqlite3.connect(database, timeout=60)) as connection:
        return int(connection.execute(_COUNT_ROWS).fetchone()[0])
