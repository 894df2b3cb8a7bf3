"""Database outages under load: crash, hang, denied access, full disk and failover.

    python -m loadtests.reliability.outage [--dead 120] [--hung 30] [--other 15] [--users 500]
        [--idle 2] [--json FILE]

The server uses write-back storage, digest authentication and real-time dialog writes. During each
outage, known users must register and call as before (p99 latency may triple or rise by 20 ms,
whichever is more) and never be rejected, and an unknown user must get 503. After each outage the
queued writes must reach the database, and at the end the database must match the server.

--dead and --hung give the seconds of the crash and the hang, and --other those of each other
outage. The full disk is a small tmpfs, which requires root. With --idle, a proxy in front of the
database closes connections that are idle for that many seconds. With --dead 2 --hung 2 the run
takes half a minute.
"""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from loadtests.databases.mariadb import MariaDb
from loadtests.databases.sql_server import USER
from loadtests.databases.subscribers import SubscriberDatabase, run_subscriber_database
from loadtests.machine.small_disk import can_mount_filesystems, fill_disk, release_filled_disk_space
from loadtests.nodes.servers import DOMAIN, PASSWORD, Sipherd, wait_until
from loadtests.phones.load_generator import run_load_generator
from loadtests.reliability.guessing import PasswordGuesser
from loadtests.results.command import build_option_parser

_REGISTERS_PER_S, _CALLS_PER_S = 200, 30
_MIN_LATENCY_MEASUREMENT_S = 1.0
# allowed ratio of the p99 during an outage to the p99 before it
_MAX_P99_LATENCY_INCREASE_FACTOR = 3.0
_LATENCY_TOLERANCE_MS = 20.0  # allowance for other load on the machine
_BACKLOG_DRAIN_TIMEOUT_S = 60.0
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request: sipherd.Request) -> None:
    if request.in_dialog:
        request.relay()
    elif request.method == "REGISTER":
        if await request.authorize() is not None:
            request.save()
    elif request.method == "OPTIONS":
        request.reply(200)
    else:
        request.record_route()
        request.relay(request.lookup())
"""
SETTINGS = """[routing]
script = "policy.py"
[dialog]
enabled = true
db_mode = "realtime"
delete_delay = 0
[storage]
urls = {urls}
mode = "single-instance-sql-write-back"
interval_seconds = 0.5
wait_seconds = 1.0
[auth]
enabled = true
algorithms = ["SHA-256"]
"""
_DATABASE_DISK_SIZE_MIB = 220
# Rows that fill the tables' existing pages and are not valid bindings or dialogs.
_SQL_TO_FILL_DATABASE_DISK = (
    "INSERT INTO location (contact, expires) VALUES ('x', 1);",
    "INSERT INTO dialog (dlg_id, callid, from_uri, from_tag, to_uri, to_tag, caller_cseq, "
    "callee_cseq, caller_ping_cseq, callee_ping_cseq, caller_sock, callee_sock, state, start_time, "
    "timeout) VALUES (UUID_SHORT(), '', '', '', '', '', '', '', 0, 0, '', '', 9, 0, 0);",
)


class DatabaseOutageTest:
    """One run of the database outage test: a server, its databases and the results."""

    def __init__(
        self, directory: Path, database: MariaDb, urls: list[str], user_count: int, database_name: str = "sipherd"
    ) -> None:
        self.database, self.user_count, self.database_name = database, user_count, database_name
        self.server = Sipherd(directory, settings=SETTINGS.format(urls=json.dumps(urls)))
        (directory / "policy.py").write_text(POLICY)
        self.results: dict[str, Any] = {}
        self.failures: list[str] = []
        self.unknown_user_count = 0

    def measure_traffic_latency(self, name: str, seconds: float) -> dict[str, Any]:
        """Send authenticated REGISTERs and then calls, for half of `seconds` each, and return their
        latencies. The results are also recorded under `name`.
        """
        phase_s = max(_MIN_LATENCY_MEASUREMENT_S, seconds / 2)
        result: dict[str, Any] = {"seconds": seconds}
        for mode, rate, load_options in (
            ("refresh", _REGISTERS_PER_S, ("-a", PASSWORD)),
            ("call", _CALLS_PER_S, ("-a", PASSWORD)),
        ):
            options = ("-u", self.user_count, "-d", phase_s, "-r", rate, *load_options)
            report = run_load_generator(self.server, mode, *options, strict=False, timeout=phase_s + 120)
            if report["gave_up"] or report["refused"] or report["statuses"]:
                self.failures.append(f"{name}: {mode}: {report}")
            result[mode] = {key: report[key] for key in ("done", "p50_ms", "p99_ms", "max_ms")}
        self.results[name] = result
        return result

    def run_outage(
        self,
        name: str,
        seconds: float,
        start_outage: Callable[[], object],
        end_outage: Callable[[], object],
        with_unknown_user: bool = True,
    ) -> None:
        """Cause one database outage, and check that the server's latency stays acceptable during
        it. Afterwards, wait until the server has written its queued changes.

        Args:
            name: The label of this outage in the results.
            seconds: The duration of the outage.
            start_outage: Starts the outage.
            end_outage: Ends the outage.
            with_unknown_user: Also check that a user who is not cached gets 503.
        """
        baseline = self.measure_traffic_latency(f"before {name}", min(seconds, 10.0))
        start_outage()
        deadline = time.monotonic() + seconds
        during = self.measure_traffic_latency(name, seconds)
        if with_unknown_user:
            self.check_unknown_user(name)
        time.sleep(max(0.0, deadline - time.monotonic()))
        during["pending"] = self.server.ctl("db_status")["pending"]
        end_outage()
        started_at = time.monotonic()
        if not self.wait_for_queued_writes():
            self.failures.append(f"{name}: not drained: {self.server.ctl('db_status')}")
        during["drained_after_s"] = round(time.monotonic() - started_at, 1)
        for mode in ("refresh", "call"):
            baseline_ms, p99_ms = baseline[mode]["p99_ms"], during[mode]["p99_ms"]
            if p99_ms > max(_MAX_P99_LATENCY_INCREASE_FACTOR * baseline_ms, baseline_ms + _LATENCY_TOLERANCE_MS):
                self.failures.append(f"{name}: {mode}: p99 {baseline_ms} ms before, {p99_ms} ms during")

    def _primary_database_status(self) -> dict[str, Any]:
        """Return what the `db_status` command reports about the first configured database."""
        row: dict[str, Any] = self.server.ctl("db_status")["databases"][0]
        return row

    def wait_for_queued_writes(self) -> bool:
        """Wait until the server has written its queued changes to the database; return False on timeout."""
        return wait_until(self.is_primary_database_up_to_date, _BACKLOG_DRAIN_TIMEOUT_S, 0.2)

    def is_primary_database_up_to_date(self) -> bool:
        """Return True if the server is using its first configured database and has no changes left to write to it."""
        row = self._primary_database_status()
        return bool(row["in_use"] and row["current"])

    def check_unknown_user(self, name: str) -> None:
        """Check that a user who is not cached gets 503 while the database is down. `name`
        identifies the outage in the failure message.
        """
        self.unknown_user_count += 1
        user = f"stranger{self.unknown_user_count}"
        with PasswordGuesser((self.server.host, self.server.port), user) as guesser:
            status = guesser.guess(PASSWORD, 0)
        if status != 503 and self._primary_database_status()["state"] == "down":
            self.failures.append(f"{name}: an unknown user got {status}")

    def check_database_matches_server(self) -> None:
        """Check that the server's bindings and dialogs match the database."""
        self.server.ctl("ul_flush")
        rows = self.database.execute_sql(
            "SELECT CONCAT(username, '@', domain), contact, cseq FROM location", self.database_name
        )
        stored = {tuple(line.split("\t")) for line in rows.splitlines()}
        listed = {
            (aor, contact["Contact"], str(contact["Cseq"]))
            for aor, contacts in self.server.bindings().items()
            for contact in contacts
        }
        self.results["registered"] = len(listed)
        if stored != listed:
            self.failures.append(f"rows differ: {sorted(stored ^ listed)[:4]}")
        wait_until(lambda: not self.server.ctl("dlg_list")["Dialogs"], 10)
        count = "SELECT COUNT(*) FROM dialog"
        if not wait_until(lambda: self.database.execute_sql(count, self.database_name) == "0\n", 5):
            self.failures.append(f"calls left: {self.database.execute_sql(count, self.database_name)}")


@contextmanager
def run_server_then_verify_database(outage_test: DatabaseOutageTest) -> Iterator[None]:
    """Run the server for the duration of the context. Afterwards, check that the database matches
    the server's tables and that no worker was restarted.
    """
    with outage_test.server:
        wait_until(outage_test.is_primary_database_up_to_date)
        pids = outage_test.server.worker_pids()
        yield
        outage_test.check_database_matches_server()
        if outage_test.server.worker_pids() != pids:
            outage_test.failures.append("a worker was restarted")


def _fill_database_disk(database: MariaDb) -> None:
    """Make database writes fail for lack of space. Fill the disk, then insert dummy rows to use up
    the space that the tables have already allocated.
    """
    fill_disk(database.directory)
    for row in _SQL_TO_FILL_DATABASE_DISK:
        with suppress(subprocess.CalledProcessError):  # the client fails once the table is full
            while True:
                database.execute_sql(row * 50, "sipherd")


def _free_database_disk(database: MariaDb) -> None:
    """Undo `_fill_database_disk`: free the disk space, and delete the dummy rows that filled the tables."""
    release_filled_disk_space(database.directory)
    database.execute_sql("DELETE FROM dialog WHERE state = 9", "sipherd")
    database.execute_sql("DELETE FROM location WHERE contact = 'x'", "sipherd")


def _run_outages(run: DatabaseOutageTest, args: argparse.Namespace) -> None:
    """Run each kind of database outage in turn."""
    database = run.database

    def deny_access() -> None:
        alter_user = f"ALTER USER '{USER}'@'127.0.0.1' IDENTIFIED BY 'another'; KILL USER {USER}"
        database.execute_sql(alter_user)

    run.run_outage("dead", args.dead, lambda: database.signal(signal.SIGKILL), database.start)
    stop, resume = signal.SIGSTOP, signal.SIGCONT
    run.run_outage("hung", args.hung, lambda: database.signal(stop), lambda: database.signal(resume))
    run.run_outage("refused", args.other, deny_access, database.create_user)
    if can_mount_filesystems():
        run.run_outage("full", args.other, lambda: _fill_database_disk(database), lambda: _free_database_disk(database))


def _measure_all_outages(args: argparse.Namespace) -> tuple[dict[str, Any], list[str]]:
    """Run all outages and the failover; return the results and the failures."""
    from workers.storage.setup import create_tables

    with (
        run_subscriber_database(args.users, disk_mib=_DATABASE_DISK_SIZE_MIB, idle_timeout_s=args.idle) as users,
        tempfile.TemporaryDirectory() as directory,
    ):
        run = DatabaseOutageTest(Path(directory), users.mariadb_server, [users.url], args.users)
        with run_server_then_verify_database(run):
            _run_outages(run, args)
        spare_url = f"sqlite:///{directory}/spare.db"
        create_tables(spare_url)
        failover_run = DatabaseOutageTest(Path(directory), users.mariadb_server, [users.url, spare_url], args.users)
        with run_server_then_verify_database(failover_run):
            _check_database_failover(failover_run, users, args.other)
        return run.results | failover_run.results, run.failures + failover_run.failures


def _check_database_failover(run: DatabaseOutageTest, users: SubscriberDatabase, seconds: float) -> None:
    """Kill the first database, check that the second takes over, and restart the first."""
    database = users.mariadb_server

    def end() -> None:
        if not wait_until(lambda: run.server.ctl("db_status")["databases"][1]["in_use"], 5):
            run.failures.append("failover: the second database was not used")
        database.start()

    begin = partial(database.signal, signal.SIGKILL)
    run.run_outage("failover", seconds, begin, end, with_unknown_user=False)


def main() -> int:
    """Run the test, print the report and return the exit status."""
    parser = build_option_parser(__doc__, dead=120.0, hung=30.0, other=15.0, users=500, idle=0.0)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    results, failures = _measure_all_outages(args)
    text = json.dumps({"domain": DOMAIN, **results, "failures": failures}, indent=2)
    print(text)
    if args.json is not None:
        args.json.write_text(text)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
