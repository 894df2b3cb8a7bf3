"""Kill random processes with SIGKILL at random times, under registrations and calls.

    python -m loadtests.reliability.kill_storm [--kills 300] [--roles all] [--seed N] [--phones 300]

By default only workers are killed. `--roles all` kills every role except the supervisor, all roles
concurrently, on a node that uses write-through storage, tracks dialogs and replicates to a second
node.

Afterwards exactly the registrations that got a 200 must be in the location table, in the database
and on the other node. Every call must have ended and have one CDR, and the tables must be intact.

The JSON report gives two recovery times: until the new process exists (`replaced`) and, for
workers, until a datagram sent to the killed worker's socket or shard right after the kill gets a
response (`serving`).

The load generator (generator.c) keeps the workers busy so that kills interrupt real work. None of
its requests may time out unless the storage process is being killed. In that case a REGISTER gets
503 while it cannot be stored, and a phone starts over after a 32 s timeout, because workers may be
killed before they can send the 503.

Exit status: 1 if a check fails.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import random
import signal
import sqlite3
import struct
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from loadtests.machine import processes
from loadtests.nodes.pair import ClusterNode, make_cluster_pair
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.traffic import (
    BackgroundTraffic,
    TrafficProfile,
    compare_bindings,
    read_contacts_by_user,
    traffic_report,
)
from loadtests.reliability.calls import read_cdrs
from loadtests.results.command import build_option_parser, run_load_test_and_print_report
from loadtests.speed.replication import are_in_sync
from proxy.shm import layout
from workers.storage.setup import create_tables
from workers.tables.shared_files import PROCESS_TABLE_FILE

# -- Kills a server's processes by role and measures how fast they are replaced -------------------


POLL_INTERVAL_S = 0.002
# poll interval for several roles; faster polling would use half a CPU
_POLL_INTERVAL_FOR_SEVERAL_ROLES_S = 0.02
_PROCESS_RESTART_TIMEOUT_S = 5.0  # timeout for the replacement process to exist
_FIRST_HEARTBEAT_TIMEOUT_S = 20.0  # timeout for its first heartbeat
# fraction killed before their first heartbeat; the rest make progress
_FRACTION_KILLED_BEFORE_HEARTBEAT = 0.2
_PROCESS_TABLE_ROW_STRUCT = struct.Struct("<I4xQQ104x")  # row of processes.table: pid, started_at, heartbeat


class ProcessKiller:
    """Kills the processes of each role one at a time, with all roles in parallel."""

    def __init__(self, server: Sipherd, rng: random.Random, pause_between_kills_s: float) -> None:
        self.server, self.rng, self.pause_between_kills_s = server, rng, pause_between_kills_s
        self.process_count_by_role = {
            role: len(pids) for role, pids in processes.child_pids_by_role(server.pid).items()
        }
        self.restart_times_ms_by_role: dict[str, list[float]] = defaultdict(list)  # milliseconds
        # milliseconds to the first heartbeat
        self.kill_to_heartbeat_ms_by_role: dict[str, list[float]] = defaultdict(list)
        self.unrestarted_process_count = 0
        self.kill_count = 0
        self.poll_interval_s = POLL_INTERVAL_S
        self._kills_left = 0
        self._cached_children: dict[str, list[int]] = {}
        self._children_cached_at = 0.0

    async def kill_repeatedly(
        self, process_roles: list[str], total_kills: int, on_kill: Callable[[str], object]
    ) -> None:
        """Kill server processes of the given roles, `total_kills` times in total. `on_kill` is
        called with the role for each kill.
        """
        self._kills_left = total_kills
        self.poll_interval_s = POLL_INTERVAL_S if len(process_roles) == 1 else _POLL_INTERVAL_FOR_SEVERAL_ROLES_S
        await asyncio.gather(*(self._keep_killing(role, on_kill) for role in process_roles))

    async def _keep_killing(self, role: str, on_kill: Callable[[str], object]) -> None:
        """Kill random processes of one role, with a random pause before each kill.

        The average pause is at least as long as the previous restart took.
        """
        pause_s = self.pause_between_kills_s
        while True:
            await asyncio.sleep(self.rng.uniform(0.0, 2 * pause_s))
            if self._kills_left <= 0:
                return
            victims = processes.child_pids_by_role(self.server.pid).get(role)
            if not victims:
                continue  # not replaced, which has already been counted
            victim = self.rng.choice(victims)
            self._kills_left -= 1
            os.kill(victim, signal.SIGKILL)
            killed_at = time.monotonic()
            self.kill_count += 1
            on_kill(role)
            await self._await_replacement(role, victim, killed_at)
            if self.rng.random() > _FRACTION_KILLED_BEFORE_HEARTBEAT:
                await self._await_heartbeat(role, killed_at)
            pause_s = max(self.pause_between_kills_s, time.monotonic() - killed_at)

    async def _await_replacement(self, role: str, victim: int, killed_at: float) -> None:
        while time.monotonic() < killed_at + _PROCESS_RESTART_TIMEOUT_S:
            pids = self._children_by_role().get(role, [])
            if victim not in pids and len(pids) == self.process_count_by_role[role]:
                self.restart_times_ms_by_role[role].append(1e3 * (time.monotonic() - killed_at))
                return
            await asyncio.sleep(self.poll_interval_s)
        self.unrestarted_process_count += 1

    async def _await_heartbeat(self, role: str, killed_at: float) -> None:
        while time.monotonic() < killed_at + _FIRST_HEARTBEAT_TIMEOUT_S:
            pids = set(self._children_by_role().get(role, []))
            if len(pids) == self.process_count_by_role[role] and pids <= _pids_with_heartbeat(self.server):
                self.kill_to_heartbeat_ms_by_role[role].append(1e3 * (time.monotonic() - killed_at))
                return
            await asyncio.sleep(2 * self.poll_interval_s)
        self.unrestarted_process_count += 1

    def _children_by_role(self) -> dict[str, list[int]]:
        """Return the children by role, cached briefly for concurrent callers."""
        if time.monotonic() > self._children_cached_at + self.poll_interval_s / 2:
            self._cached_children = processes.child_pids_by_role(self.server.pid)
            self._children_cached_at = time.monotonic()
        return self._cached_children


def _pids_with_heartbeat(server: Sipherd) -> set[int]:
    """Return the PIDs that have written a heartbeat to the shared process table.

    The table is read directly because the control process may be down.
    """
    with (server.runtime_dir / PROCESS_TABLE_FILE).open("rb") as file:
        file.seek(layout.HEADER_BYTES)
        rows = file.read(64 * _PROCESS_TABLE_ROW_STRUCT.size)
    table_rows = _PROCESS_TABLE_ROW_STRUCT.iter_unpack(
        rows[: len(rows) // _PROCESS_TABLE_ROW_STRUCT.size * _PROCESS_TABLE_ROW_STRUCT.size]
    )
    return {pid for pid, started_at, heartbeat in table_rows if pid and heartbeat != started_at}


# -- the run --------------------------------------------------------------------------------------


_MAX_WORKER_RESTART_P99_MS = 100.0
_MIN_KILLS_TO_CHECK_P99 = 100  # kills needed for a 99th percentile
WORKER_ROLE = "udp worker"
_KILLABLE_ROLES = (*(WORKER_ROLE, "storage", "clusterer", "timekeeper", "control", "lookups", "notifier", "tracer"),)
OPTIONS_PROBE_COUNT = 12
LOCATION_CAPACITY = 20_000
_DATABASE_FILE_NAME = "storm.db"
DIALOG_SETTINGS = '[dialog]\nenabled = true\ncapacity = 20_000\ndelete_delay = 2\ncdr_file = "cdr.jsonl"\n'
_ALL_PROCESS_ROLES_SETTINGS = """
[registrar]
retry_after = 1
cseq_delay = 40  # whoever waits for a database that dies all the time may repeat for 32 s
[storage]
urls = ["sqlite:///{database}"]
mode = "single-instance-sql-write-through"
[lookups]
enabled = {lookups}
"""


class _KillStormRun:
    """One run of the test that kills random server processes under traffic, with its measurements."""

    def __init__(self, server: Sipherd, args: argparse.Namespace) -> None:
        self.server, self.args = server, args
        rng = random.Random(args.seed)
        profile = TrafficProfile(
            phone_count=args.phones,
            calls_per_second=args.calls_per_second,
            load_generator_ops_per_s=args.background,
            load_generator_user_count=max(3_000, int(3 * args.background)),
            load_generator_phase_s=4 if args.kills > 50 else 1.5,
            allows_register_503_or_timeout="storage" in args.roles,
        )
        self.traffic = BackgroundTraffic(server, profile, rng)
        self.killer = ProcessKiller(server, rng, args.pause)
        self.recovery_times_ms: list[float] = []
        self.lost_options_probe_count = self.calls_in_setup_when_killed = 0

    def on_kill(self, role: str) -> None:
        """Handle the kill of a process: count the calls that are being set up at that moment. If
        the process was a worker, also measure how soon the server responds again.
        """
        self.calls_in_setup_when_killed += self.traffic.calls_in_setup_count
        if role == WORKER_ROLE:
            self.traffic.spawn(self._measure_recovery_time(time.monotonic()))
        if self.killer.kill_count % 50 == 0:
            summary = f"{self.killer.kill_count} kills, {len(self.traffic.counters.failures)} failures"
            print(summary, file=sys.stderr, flush=True)

    async def _measure_recovery_time(self, killed_at: float) -> None:
        """Send a series of OPTIONS pings right after a worker was killed at `killed_at`, and record
        how long it takes until the last response arrives.
        """
        last_response_at = 0.0
        response_times: asyncio.Queue[float] = asyncio.Queue()
        for number in range(OPTIONS_PROBE_COUNT):
            phone_socket = self.traffic.phone_sockets[number % len(self.traffic.phone_sockets)]
            name = f"probe-{killed_at:.6f}-{number}"
            phone_socket.handlers_by_call_id[name] = lambda _: response_times.put_nowait(time.monotonic())
            phone_socket.send_options_ping(name)
            await asyncio.sleep(0.001)
        response_count = 0
        try:
            while response_count < OPTIONS_PROBE_COUNT:
                last_response_at = await asyncio.wait_for(response_times.get(), killed_at + 3 - time.monotonic())
                response_count += 1
        except TimeoutError:
            self.lost_options_probe_count += OPTIONS_PROBE_COUNT - response_count
        if response_count:
            self.recovery_times_ms.append(1e3 * (last_response_at - killed_at))
        for phone_socket in self.traffic.phone_sockets:
            for number in range(OPTIONS_PROBE_COUNT):
                phone_socket.handlers_by_call_id.pop(f"probe-{killed_at:.6f}-{number}", None)

    async def run(self) -> None:
        """Kill server processes repeatedly while the phones register and call, and then wait for
        the remaining calls to end.
        """
        await self.traffic.open_sockets_and_register_callees()
        self.traffic.start()
        await asyncio.sleep(1.0)
        await self.killer.kill_repeatedly(self.args.roles, self.args.kills, self.on_kill)
        await asyncio.sleep(0.5)
        await self.traffic.finish()


def _latency_summary_ms(values: list[float]) -> dict[str, float]:
    """Return the median, 99th percentile and maximum in milliseconds."""
    ordered = sorted(values) or [0.0]
    return {
        name: round(ordered[int(quantile * (len(ordered) - 1))], 2)
        for name, quantile in (("p50_ms", 0.5), ("p99_ms", 0.99), ("max_ms", 1.0))
    }


def _make_servers(args: argparse.Namespace, directory: Path) -> tuple[Sipherd, ClusterNode | None]:
    """Create the server under test. Also create a cluster peer for it if that is needed to run all
    the kinds of process that the test kills.
    """
    if args.roles == [WORKER_ROLE]:
        return Sipherd(directory, capacity=LOCATION_CAPACITY), None
    lookups = json.dumps("lookups" in args.roles)
    settings = (
        _ALL_PROCESS_ROLES_SETTINGS.format(database=directory / _DATABASE_FILE_NAME, lookups=lookups) + DIALOG_SETTINGS
    )
    create_tables(f"sqlite:///{directory / _DATABASE_FILE_NAME}")
    return make_cluster_pair(directory, LOCATION_CAPACITY, (settings, DIALOG_SETTINGS), ("location", "dialogs"))


def _read_database_contacts(file: Path) -> dict[str, set[str]]:
    """Return each user's contacts from the database's `location` table."""
    contacts: dict[str, set[str]] = {}
    with closing(sqlite3.connect(file)) as database:
        for user, contact in database.execute("SELECT username, contact FROM location"):
            contacts.setdefault(user, set()).add(contact)
    return contacts


def _audit_bindings_cdrs_dialogs(
    storm: _KillStormRun, directory: Path, peer_node: ClusterNode | None
) -> dict[str, Any]:
    """Check the bindings in every store, the CDRs and the leftover dialogs."""
    traffic, server = storm.traffic, storm.server
    audit: dict[str, Any] = {"bindings": compare_bindings(traffic, read_contacts_by_user(server))}
    if peer_node is None:
        return audit
    audit["in_database"] = compare_bindings(traffic, _read_database_contacts(directory / _DATABASE_FILE_NAME))
    assert isinstance(server, ClusterNode)
    audit["nodes_equal"] = wait_until(lambda: are_in_sync(server, peer_node), 30)
    audit["on_other_node"] = compare_bindings(traffic, read_contacts_by_user(peer_node))
    wait_until(lambda: len(_read_cdr_call_ids(server, traffic)) >= len(traffic.ended_call_ids), 30, 0.5)
    cdr_counts = Counter(_read_cdr_call_ids(server, traffic))
    audit["calls_ended"] = len(traffic.ended_call_ids)
    audit["wrong_records"] = [call for call in traffic.ended_call_ids if cdr_counts[call] != 1][:20]
    wait_until(lambda: not server.ctl("dlg_list")["count"], 30, 0.5)
    audit["calls_left"] = server.ctl("dlg_list")["count"]
    return audit


def _read_cdr_call_ids(server: Sipherd, traffic: BackgroundTraffic) -> list[str]:
    """Return the Call-ID of each CDR for the test's calls, including duplicates."""
    call_ids = set(traffic.ended_call_ids)
    return [row["call_id"] for row in read_cdrs(server.directory) if row["call_id"] in call_ids]


def _is_audit_clean(accounting: dict[str, Any]) -> bool:
    """Return True if no binding, CDR or dialog is missing or left over."""
    stores = [accounting[name] for name in ("bindings", "in_database", "on_other_node") if name in accounting]
    wrong_stores = [store for store in stores if store["missing"] or store["surplus"]]
    leftovers = accounting.get("wrong_records") or accounting.get("calls_left")
    return accounting.get("nodes_equal", True) and not (wrong_stores or leftovers)


def run(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    gc.disable()  # a full collection would count towards the recovery times
    server, peer = _make_servers(args, directory)
    started_at = time.monotonic()
    with ExitStack() as stack:
        for node in filter(None, (server, peer)):
            stack.enter_context(node)
        storm = _KillStormRun(server, args)
        before = (processes.private_memory_bytes(server.pid), processes.count_open_fds(server.pid))
        asyncio.run(storm.run())
        after = (processes.private_memory_bytes(server.pid), processes.count_open_fds(server.pid))
        audit = _audit_bindings_cdrs_dialogs(storm, directory, peer)
        table_check = server.check_shared_table_integrity()
        is_alive = processes.is_process_alive(server.pid) and len(server.worker_pids()) == server.udp_worker_count
    restart_ms = {role: _latency_summary_ms(values) for role, values in storm.killer.restart_times_ms_by_role.items()}
    report = {
        "seed": args.seed,
        "kills": storm.killer.kill_count,
        "kills_by_role": {role: len(times) for role, times in storm.killer.restart_times_ms_by_role.items()},
        "seconds": round(time.monotonic() - started_at, 1),
        "replaced": restart_ms,
        "up": {role: _latency_summary_ms(values) for role, values in storm.killer.kill_to_heartbeat_ms_by_role.items()},
        "serving": _latency_summary_ms(storm.recovery_times_ms),
        "not_replaced": storm.killer.unrestarted_process_count,
        "lost_probes": storm.lost_options_probe_count,
        **audit,
        "in_setup_at_kills": storm.calls_in_setup_when_killed,
        **traffic_report(storm.traffic),
        "supervisor_grew_bytes": after[0] - before[0],
        "supervisor_descriptors": [before[1], after[1]],
        "table_check": (table_check.stdout + table_check.stderr).strip(),
        "table_clean": table_check.returncode == 0,
        "alive": is_alive,
    }
    is_timed = peer is None and args.kills >= _MIN_KILLS_TO_CHECK_P99
    passed = (
        is_alive
        and table_check.returncode == 0
        and not storm.traffic.counters.failures
        and not storm.traffic.counters.merged_request_count
        and not storm.killer.unrestarted_process_count
        and _is_audit_clean(audit)
        and (not is_timed or restart_ms[WORKER_ROLE]["p99_ms"] <= _MAX_WORKER_RESTART_P99_MS)
    )
    return report, passed


def _parse_roles_option(text: str) -> list[str]:
    """Parse the `--roles` option."""
    roles = list(_KILLABLE_ROLES) if text == "all" else text.split(",")
    if unknown := set(roles) - set(_KILLABLE_ROLES):
        raise argparse.ArgumentTypeError(f"{unknown} is none of {_KILLABLE_ROLES}")
    return roles


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        kills=300,
        pause=(0.3, "mean seconds between two kills in a role"),
        phones=300,
        calls_per_second=20.0,
        background=(3_000.0, "operations per second by generator.c; 0: none"),
        seed=int(time.time()),
    )
    parser.add_argument("--roles", type=_parse_roles_option, default=[WORKER_ROLE], help="all, or a list of role names")
    sys.exit(run_load_test_and_print_report(run, parser.parse_args()))
