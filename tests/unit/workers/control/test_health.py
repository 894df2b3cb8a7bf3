"""Tests for `sipherd health`, which reads the status pages that the processes write."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import re
import signal
import socket
import time
import tomllib
from collections.abc import Iterator
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any

import orjson
import pytest
from prometheus_client.parser import text_string_to_metric_families

from proxy.dialog.encoding.decoded import DialogRecord, encode_dialog_record
from proxy.dialog.encoding.record import packed_early_and_active_count
from proxy.dialog.states import DialogState
from proxy.errors import ExitStatus, SipherdError
from proxy.limits import counters, measures
from proxy.shm.gateway_table import CALL_LIMIT_OVERRIDE_FIELD, IS_DISABLED_FIELD
from proxy.shm.policy_counters import PolicyCounters
from proxy.shm.shared_byte_string import SharedByteString
from proxy.shm.worker_table import MAX_WORKER_SLOTS, WorkerCommand, WorkerPhase
from sipherd.cli import quick_commands
from tests.support.workers.changed_settings import with_setting
from tests.support.workers.child_fixtures import without_root_privileges
from tests.support.workers.control_client import ADDRESS, UNUSED_PID, raw_http_response, run_cli
from workers.control import health, metrics
from workers.control.child_processes import ForkedProcessRunner
from workers.control.client import ServerNotResponding, ServerNotRunning, send_command
from workers.control.commands import CommandRegistry
from workers.control.commands.command import CommandError
from workers.control.health import (
    FIRST_WORKER_PROCESS_TABLE_ROW,
    HealthCheckInputs,
    HealthStatus,
    collect_health_check_inputs,
    evaluate_health,
)
from workers.control.metrics import MetricsEndpoint, NodePrometheusCollector, to_prometheus_name
from workers.control.reload import reload_server
from workers.control.statistics import COMPUTED_STATISTICS, NodeStatistics, read_private_memory_stats
from workers.control.stop import stop_server
from workers.runtime.child import ChildProcessContext
from workers.runtime.health_problems import LeaseRank
from workers.runtime.log_levels import FIRST_WORKER_PROCESS_TABLE_ROW as ROW_OF_THE_FIRST
from workers.runtime.log_levels import SharedLogLevels
from workers.runtime.logs import Log
from workers.runtime.reload_outcome import RELOAD_STATE_FILE, ReloadOutcome
from workers.runtime.revision import ConfigReloadCoordinator
from workers.settings.cluster import ClusterSettings
from workers.settings.gateways import GatewaySetSettings
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint
from workers.system.clocks import wall_ms
from workers.tables.runtime_dir import LOCK_FILE, lock_runtime_dir
from workers.tables.shared_files import open_shared_tables

NOW = 5_000_000  # monotonic milliseconds
WALL = 1_800_000_000_000


@pytest.fixture
def pages(context: ChildProcessContext) -> HealthCheckInputs:
    """Return the status pages of two serving workers and a supervisor with a recent heartbeat."""
    tables = context.tables
    for index in (0, 1):
        tables.worker_table.init_slot(index, 1, WorkerCommand.SERVE)
        tables.worker_table.report_phase(index, WorkerPhase.SERVING)
        tables.process_table.claim_row(
            FIRST_WORKER_PROCESS_TABLE_ROW + index, 50 + index, f"udp worker {index + 1}", 1_001
        )
        tables.process_table.record_heartbeat(FIRST_WORKER_PROCESS_TABLE_ROW + index, NOW - 100)
    tables.process_table.record_heartbeat(0, NOW - 500)
    return collect_health_check_inputs(tables)


def status_and_reason(pages: HealthCheckInputs, later_ms: int = 0) -> tuple[int, str]:
    result = evaluate_health(pages, NOW + later_ms, WALL + later_ms)
    return int(result.status), result.reason


@pytest.mark.parametrize("command", [WorkerCommand.INITIALIZE, WorkerCommand.SERVE])
def test_node_is_serving_in_the_moment_of_a_hand_over(pages, command):
    pages.worker_table.set_command(0, WorkerCommand.DRAIN)
    pages.worker_table.init_slot(1, 2, command)
    assert status_and_reason(pages)[0] == 1
    pages.worker_table.report_phase(1, WorkerPhase.READY)
    assert status_and_reason(pages) == (0, "serving")


def test_first_worker_row_matches_supervisor_layout():
    assert FIRST_WORKER_PROCESS_TABLE_ROW == ROW_OF_THE_FIRST


def test_a_server_serves_once_a_worker_does(context, pages):
    assert status_and_reason(pages) == (0, "serving")
    pages.process_table.claim_row(0, 49, "supervisor", 1_001)  # the supervisor has no heartbeat yet
    assert status_and_reason(pages) == (0, "serving")
    for index in (0, 1):
        pages.worker_table.reset_lifecycle_phase(index)
        pages.process_table.claim_row(FIRST_WORKER_PROCESS_TABLE_ROW + index, 60 + index, "udp worker", 1_001)
        pages.process_table.record_heartbeat(FIRST_WORKER_PROCESS_TABLE_ROW + index, NOW)
    assert status_and_reason(pages) == (1, "not serving: the server is starting")
    pages.worker_table.set_stopping()
    assert status_and_reason(pages) == (1, "not serving: the server is stopping")


def test_missing_heartbeats_are_reported(pages, monkeypatch):
    # a draining worker gets no new traffic, so its state is irrelevant
    leaving = FIRST_WORKER_PROCESS_TABLE_ROW + 2
    (pages.worker_table.init_slot(2, 1, WorkerCommand.DRAIN), pages.worker_table.report_phase(2, WorkerPhase.SERVING))
    (
        pages.process_table.claim_row(leaving, 52, "udp worker 3", 1_001),
        pages.process_table.record_heartbeat(leaving, 1),
    )
    assert status_and_reason(pages, 599)[0] == 0
    assert status_and_reason(pages, 600) == (1, "not serving: no heartbeat from any process for 0.7 s")
    pages.process_table.record_heartbeat(0, NOW + 400)  # so only the workers are busy
    assert status_and_reason(pages, 800)[0] == 0
    assert status_and_reason(pages, 1_000) == (1, "not serving: no heartbeat from any process for 1.1 s")
    pages.process_table.record_heartbeat(FIRST_WORKER_PROCESS_TABLE_ROW, NOW + 1_900)
    assert status_and_reason(pages, 1_899)[0] == 0
    assert status_and_reason(pages, 1_900) == (1, "not serving: no heartbeat from udp worker 2 for 2.0 s")
    for index in (0, 1):
        pages.process_table.record_heartbeat(FIRST_WORKER_PROCESS_TABLE_ROW + index, NOW + 10_400)
    assert status_and_reason(pages, 10_399)[0] == 0
    monkeypatch.setattr(health, "read_process_state", lambda _: b"S")
    assert "the supervisor is frozen" in status_and_reason(pages, 10_400)[1]
    monkeypatch.setattr(health, "read_process_state", lambda _: b"R")  # it loads an upgrade on a busy machine
    assert status_and_reason(pages, 10_400)[0] == 0


def test_workers_count_at_any_position_and_supervisor_from_first_beat(pages):
    pages.process_table.claim_row(0, 49, "supervisor", 1_001)
    assert status_and_reason(pages, 899) == status_and_reason(pages, -5_000) == (0, "serving")
    last = MAX_WORKER_SLOTS - 1
    (
        pages.worker_table.init_slot(last, 1, WorkerCommand.SERVE),
        pages.worker_table.report_phase(last, WorkerPhase.SERVING),
    )
    pages.process_table.claim_row(FIRST_WORKER_PROCESS_TABLE_ROW + last, 52, "the last", 1_001)
    pages.process_table.record_heartbeat(FIRST_WORKER_PROCESS_TABLE_ROW + last, NOW - 3_000)
    assert status_and_reason(pages) == (1, "not serving: no heartbeat from the last for 3.0 s")


def test_workers_that_are_just_being_replaced_are_not_frozen(pages):
    for index in (0, 1):
        pages.process_table.release_row(FIRST_WORKER_PROCESS_TABLE_ROW + index)
    assert status_and_reason(pages, 5_000) == (1, "not serving: the server is starting")


def database(state: str, loaded: bool) -> bytes:
    databases = [{"state": "down"}, {"state": state}]
    page = {"loaded": loaded, "away": state == "down", "databases": databases}
    return json.dumps(page).encode()


@pytest.mark.parametrize(
    ("page", "status", "reason"),
    [
        (b"", 1, "not serving: the data has not been loaded from the database yet"),
        (database("up", False), 1, "not serving: the data has not been loaded from the database yet"),
        (database("down", False), 2, "serving, but not synchronised: no database is reachable"),
        (database("down", True), 2, "serving, but not synchronised: no database is reachable"),
        (database("up", True), 0, "serving"),
    ],
)
def test_health_depends_on_database_load_state(context, pages, page, status, reason):
    if page:
        pages.storage_status.write(page)
    assert status_and_reason(pages) == (0, "serving"), "without a database, the status is left over from an earlier run"
    pages.process_table.claim_row(1, 40, "storage", 1_001)
    assert status_and_reason(pages) == (status, reason)
    assert evaluate_health(pages, NOW, WALL).is_serving == (status != 1)
    commands = CommandRegistry(context)
    if status == 1:
        with pytest.raises(CommandError, match="Not serving yet: the data has not been loaded"):
            commands.call("uptime", {})
    else:
        assert commands.call("uptime", {})


PEER = {"node_id": 2, "next_hop": 2, "heard_ms_ago": 90}


@pytest.mark.parametrize(
    ("status", "peer", "reason"),
    [
        ({}, {}, ""),
        ({"synced": False, "why": "not synced: just started"}, {}, "just started"),
        ({"enabled": False}, {}, "an operator has disabled this node in the cluster"),
        ({}, {"next_hop": 0, "heard_ms_ago": 4_200}, "node 2 is unreachable for 4 s"),
        ({}, {"next_hop": 0, "heard_ms_ago": None}, "node 2 is unreachable"),
        ({}, {"next_hop": 0, "heard_ms_ago": 10**12}, ""),  # the peer shut down cleanly
    ],
)
def test_health_reflects_cluster_synchronization(context, pages, status, peer, reason):
    cluster = {"enabled": True, "synced": True, "why": "", "peers": [PEER, PEER | peer], **status}
    page = context.tables.cluster_status = SharedByteString.create(None)
    pages = collect_health_check_inputs(context.tables)
    assert status_and_reason(pages)[1].endswith("the other nodes have not been contacted yet")
    others = {"enabled": True, "synced": True, "peers": []}
    clusters = [{"status": status} for status in (others, cluster)]
    page.write(json.dumps({"at": WALL, "clusters": clusters}).encode())
    expected = f"serving, but not synchronised: {reason}" if reason else "serving"
    assert status_and_reason(pages) == (2 if reason else 0, expected)
    assert evaluate_health(pages, NOW, WALL + 5_000) == evaluate_health(pages, NOW, WALL)
    assert "no cluster status update for 5 s" in evaluate_health(pages, NOW, WALL + 5_001).reason


def test_possible_split_brain_is_reported(pages):
    peer = PEER | {"next_hop": 0, "heard_ms_ago": 9_000}
    status = {"enabled": True, "synced": True, "why": "", "peers": [peer]}
    tags = [{"Tag": "vip", "State": "active"}, {"Tag": "night", "State": "backup"}]
    tags.append({"Tag": "day", "State": "active"})
    page = type(pages.storage_status).create()
    page.write(json.dumps({"at": WALL, "clusters": [{"status": status, "tags": tags}]}).encode())
    assert status_and_reason(pages._replace(cluster_status=page))[1].endswith(
        "node 2 is unreachable for 9 s, and vip, day may be active on both nodes (split brain)"
    )


def test_health_without_server_and_with_invalid_config(tmp_path, capsys, monkeypatch):
    file = tmp_path / "s.toml"
    file.write_text("")
    arguments = "health", "-c", str(file)
    stopped = (1, f"not serving: no server is running in {tmp_path}/var\n", "")
    assert run_cli(capsys, monkeypatch, *arguments) == stopped
    (tmp_path / "var").mkdir()
    # stale lock file of a dead server
    (tmp_path / "var" / "sipherd.lock").write_text(f"{os.getpid()}\n")
    assert run_cli(capsys, monkeypatch, *arguments) == stopped
    file.write_text("[node]\nruntime_dir = 3\n")
    status, _, err = run_cli(capsys, monkeypatch, *arguments)
    assert (status, "must be a directory path" in err) == (int(HealthStatus.UNKNOWN), True)


def test_server_of_another_user_cannot_be_queried(tmp_path):
    user = os.geteuid()
    tmp_path.chmod(0)
    os.seteuid(user or 65_534)
    try:
        result = health.check_health(tmp_path)
        assert (result.status, result.is_serving) == (HealthStatus.UNKNOWN, False)
        for send_request in (partial(send_command, tmp_path, "ps", []), partial(reload_server, tmp_path)):
            with pytest.raises(SipherdError, match="belongs to another user: run this command as root") as refused:
                send_request()
            assert refused.value.exit_status is ExitStatus.PERMISSION_DENIED
    finally:
        os.seteuid(user)
        tmp_path.chmod(0o700)


class Waiter:
    """Fake environment of a waiting CLI command, with an optional action at each sleep."""

    def __init__(self, context: ChildProcessContext, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory, self.slept, self.signals = context.config.node.runtime_dir, 0, []
        self.lock, self.actions_by_sleep = lock_runtime_dir(self.directory), {}
        monkeypatch.setattr(time, "sleep", self.sleep)
        monkeypatch.setattr(time, "monotonic", lambda: self.slept / 8)
        monkeypatch.setattr(health, "monotonic_ms", lambda: NOW)
        monkeypatch.setattr(os, "kill", lambda *arguments: self.signals.append((self.slept, *arguments)))

    def sleep(self, _: float) -> None:
        self.slept += 1
        assert self.slept < 99
        self.actions_by_sleep.get(self.slept, lambda: None)()

    def end(self) -> None:
        fcntl.flock(self.lock, fcntl.LOCK_UN)


@pytest.fixture
def waiter(context: ChildProcessContext, pages: HealthCheckInputs, monkeypatch: pytest.MonkeyPatch) -> Iterator[Waiter]:
    yield (fake := Waiter(context, monkeypatch))
    os.close(fake.lock)


@pytest.mark.parametrize(
    ("state", "signals"),
    [
        ("serves", [(0, signal.SIGTERM), (3, signal.SIGKILL)]),
        ("slow", [(0, signal.SIGTERM), (3, signal.SIGKILL)]),
        ("stops", [(3, signal.SIGKILL)]),
        ("frozen", [(at, signal.SIGKILL) for at in range(4)]),
    ],
)
def test_stop_sends_sigterm_once_then_sigkill(waiter, pages, state, signals):
    if state == "stops":
        pages.worker_table.set_stopping()
    for index in (0, 1) if state in ("slow", "frozen") else ():
        pages.process_table.record_heartbeat(FIRST_WORKER_PROCESS_TABLE_ROW + index, 1)
    if state == "frozen":
        (pages.process_table.claim_row(0, UNUSED_PID, "supervisor", 1_001), pages.process_table.record_heartbeat(0, 1))
    if state != "frozen":  # the lock file is briefly empty
        write = (waiter.directory / LOCK_FILE).write_text
        waiter.actions_by_sleep = {1: partial(write, ""), 2: partial(write, str(os.getpid()))}
    waiter.actions_by_sleep[4] = waiter.end
    stop_server(waiter.directory, 0.3)
    assert waiter.signals == [(at, os.getpid(), number) for at, number in signals]


def test_stop_also_stops_server_that_replaces_exited_one(waiter, monkeypatch):
    def no_such_process(pid: int, number: int) -> None:
        waiter.signals.append((pid, number))
        raise ProcessLookupError

    monkeypatch.setattr(os, "kill", no_such_process)
    waiter.actions_by_sleep = {1: partial((waiter.directory / LOCK_FILE).write_text, "4242"), 3: waiter.end}
    stop_server(waiter.directory)
    assert waiter.signals == [(os.getpid(), signal.SIGTERM), (4_242, signal.SIGTERM)]


@pytest.mark.parametrize("name", ["processes.table", "workers.table", "storage.state"])
def test_health_is_unknown_if_a_table_is_inaccessible(waiter, monkeypatch, name):
    monkeypatch.setattr(os, "access", lambda path, mode: path.name != name)  # root may open any file
    assert health.check_health(waiter.directory).status == 3


def test_server_with_incomplete_files_counts_as_starting(waiter):
    for name in ("storage.state", RELOAD_STATE_FILE):
        (waiter.directory / name).unlink()
        (waiter.directory / name).touch()
    assert health.check_health(waiter.directory).reason == "not serving: the server is starting"
    with pytest.raises(SipherdError, match=f"`kill -HUP {os.getpid()}` and check its log"):
        reload_server(waiter.directory)


def test_unreadable_directory_gives_unknown_status(waiter, monkeypatch):
    monkeypatch.setattr(health, "is_runtime_dir_in_use", lambda _: True)
    (directory := waiter.directory / "foreign").mkdir(0)
    with without_root_privileges():
        assert health.check_health(directory).status is HealthStatus.UNKNOWN
    directory.rmdir()


def test_reload_waits_for_reload_that_began_after_its_request(waiter, context):
    page = context.tables.reload_outcome
    ReloadOutcome(5, 4).write(page)  # a reload is in progress
    waiter.actions_by_sleep[1] = partial(ReloadOutcome(6, 5, 8).write, page)
    waiter.actions_by_sleep[2] = partial(ReloadOutcome(6, 6, 9).write, page)
    assert reload_server(waiter.directory).edition == 9
    assert waiter.signals == [(0, os.getpid(), signal.SIGHUP)]
    with pytest.raises(ServerNotResponding, match="has not responded for 2 s"):
        reload_server(waiter.directory, 2.0)
    assert waiter.slept == 2 + 16
    waiter.actions_by_sleep[19] = waiter.end
    with pytest.raises(ServerNotRunning, match="the server has exited"):
        reload_server(waiter.directory)


def test_client_waits_limited_time_for_starting_server(waiter):
    descriptors = {*os.listdir("/proc/self/fd")}
    for timeout_s, until_s in ((1.0, 1), (60.0, 1 + 10)):
        with pytest.raises(ServerNotRunning):
            send_command(waiter.directory, "ps", [], timeout_s)
        assert time.monotonic() == until_s
    assert {*os.listdir("/proc/self/fd")} <= descriptors


@pytest.mark.parametrize(
    ("obstacles", "tag", "reason"),
    [
        ({}, None, "serving"),
        ({"a": "", "b": "held"}, None, "serving"),
        ({"a": "", "b": "held"}, "a", "serving"),
        ({"a": "", "b": "held"}, "b", "serving; no lease: held"),
        ({"b": "held"}, None, "serving; no lease: held"),
        ({"a": ""}, "c", "serving; no lease: there is no sharing tag c with an address"),
    ],
)
def test_only_the_watch_reports_a_missing_lease(waiter, obstacles, tag, reason):
    status = {"at": 1 << 60, "clusters": [], "address_obstacles": obstacles}
    SharedByteString.create(str(waiter.directory / "cluster.status")).write(json.dumps(status).encode())
    watched = next(health.watch_health(waiter.directory, tag))
    assert (watched.status, watched.reason) == (0 if reason == "serving" else 5, reason)
    assert health.check_health(waiter.directory).status is HealthStatus.SERVING


@pytest.mark.parametrize(
    ("ranks", "uses_priority", "status", "priority"),
    [
        ("SOLE", True, 0, 20),
        ("ELIGIBLE", True, 0, 10),
        ("TRYING", True, 0, -50),
        ("TRYING", False, 5, -50),  # with the holder's priority, a trial could displace it
        ("DENIED", True, 5, -255),
        ("DENIED ELIGIBLE", True, 0, 10),
        ("LEAVING SOLE", True, 5, -255),
    ],
)
def test_watch_turns_the_leases_into_a_vrrp_priority(waiter, ranks, uses_priority, status, priority):
    by_tag = {name: LeaseRank[name] for name in ranks.split()}
    report = {"at": 1 << 60, "clusters": [], "address_obstacles": dict.fromkeys(by_tag, ""), "lease_ranks": by_tag}
    SharedByteString.create(str(waiter.directory / "cluster.status")).write(json.dumps(report).encode())
    watched = next(health.watch_health(waiter.directory, None, uses_priority))
    assert (watched.status, watched.priority) == (status, priority)


def test_outage_replaces_the_word_serving_but_not_the_priority(waiter):
    report = {"at": 1 << 60, "clusters": [], "outages": ["no node serves 192.0.2.10"]}
    SharedByteString.create(str(waiter.directory / "cluster.status")).write(json.dumps(report).encode())
    watched = next(health.watch_health(waiter.directory))
    assert (watched.status, watched.reason, watched.priority) == (2, "no node serves 192.0.2.10", 10)


def test_watch_maps_the_files_again_only_when_they_are_replaced(waiter, monkeypatch):
    def replace_status() -> None:
        (waiter.directory / "cluster.status").unlink(missing_ok=True)
        SharedByteString.create(str(waiter.directory / "cluster.status"))

    opened, open_sources = [], health._open_health_sources
    monkeypatch.setattr(health, "_open_health_sources", lambda path: opened.append(waiter.slept) or open_sources(path))
    watch = health.watch_health(waiter.directory)
    waiter.actions_by_sleep = {3: replace_status}
    assert [next(watch).status, next(watch).status] == [HealthStatus.SERVING, HealthStatus.NO_LEASE]
    assert opened == [0, 3]


def test_watch_reports_changes_but_ignores_brief_ones(waiter, pages):
    def beat(at: int) -> None:
        pages.process_table.record_heartbeat(FIRST_WORKER_PROCESS_TABLE_ROW, at)

    assert (health.check_health(waiter.directory).reason, waiter.slept) == ("serving", 0)
    SharedByteString.create(str(waiter.directory / "cluster.status"))
    watch = health.watch_health(waiter.directory)
    assert (next(watch).status, waiter.slept) == (HealthStatus.NO_LEASE, 0), "until the clusterer has reported"
    (waiter.directory / "cluster.status").unlink()
    assert (next(watch).status, waiter.slept) == (HealthStatus.SERVING, 1)
    waiter.slept = 0
    (file := waiter.directory / "s.toml").write_text('node.runtime_dir = "."')
    waiter.actions_by_sleep = {1: partial(beat, 1), 7: partial(beat, NOW), 9: pages.worker_table.set_stopping}
    waiter.actions_by_sleep[40] = lambda: 1 / 0  # ends the watch
    with open(waiter.directory / "heard", "w") as watch, redirect_stdout(watch):
        assert quick_commands.print_supervisor_pid(file) == 0
        with pytest.raises(ZeroDivisionError):
            quick_commands.print_health(file, watch=True)
        output = (waiter.directory / "heard").read_text()
    assert output == f"{os.getpid()}\n0 serving\n1 not serving: the server is stopping\n"
    started_at = waiter.slept
    assert health.check_health(waiter.directory).status is HealthStatus.NOT_SERVING
    assert waiter.slept - started_at == 8, "one second in total, even if a busy machine allows fewer checks"


# -- Prometheus metrics and the metrics HTTP endpoint ---------------------------------------------


ROOT = Path(__file__).resolve().parents[4]
DATABASE = {"url": 'mysql://db"1"/x', "state": "down", "in_use": True, "current": False}
STORAGE = {"databases": [{**DATABASE, "pending": 17}]}
METRICS_PEER = {
    "node_id": 2,
    "next_hop": 2,
    "lag_ms": 250,
    "it_is_behind": 3,
    "behind": None,
    "clock_offset_ms": 0,
    "heard_ms_ago": 100,
}
LOST = {"node_id": 3, "next_hop": 0, "lag_ms": 9_000, "it_is_behind": 7, "behind": 8}
PEERS = [METRICS_PEER, {**LOST, "clock_offset_ms": None, "heard_ms_ago": 4_200}]
STATUS = {"cluster_id": 1, "synced": True, "records": 9, "tombstones": 2, "peers": PEERS}
LISTED: dict[str, Any] = {"Nodes": [{"link_state": "Up"}]}
CLUSTER = {"clusters": [{"status": STATUS, "list": LISTED}]}


@pytest.fixture
def full_node(tmp_path: Path, log: Log) -> Iterator[ChildProcessContext]:
    """Yield a node with all features enabled."""
    text = f"""
    node = {{ id = 1, secret = "0123456789abcdef", runtime_dir = "{tmp_path}" }}
    location.capacity = 1000
    storage.urls = ["sqlite:///{tmp_path}/s.db"]
    dialog = {{ enabled = true, capacity = 100, profiles = ["trunk", "caller"] }}
    cluster = {{ bind = "tcp://127.0.0.1", insecure = true, peers = {{ 2 = "tcp://127.0.0.2" }} }}
    """
    config = Config.model_validate(tomllib.loads(text))
    tables = open_shared_tables(config, log)
    tables.process_table.claim_row(0, os.getpid(), "supervisor", 1_000)
    tables.process_table.claim_row(3, 4_242, "udp worker 1", 1_001)
    tables.storage_status.write(orjson.dumps(STORAGE))
    assert tables.cluster_status is not None
    tables.cluster_status.write(orjson.dumps({**CLUSTER, "at": wall_ms() - 60_000}))
    names = {"role": "control", "index": 0, "is_first_process_of_role": True, "process_table_row": 2, "log": log}
    more = {
        "log_levels": SharedLogLevels(),
        "config_reload_state": ConfigReloadCoordinator(),
        "config": config,
        "tables": tables,
    }
    yield ChildProcessContext(ready=lambda: None, **names, **more)
    tables.close(is_clean_shutdown=True)


def samples(context: ChildProcessContext) -> dict[str, float]:
    """Scrape the metrics and return the values by name and labels."""
    text = NodePrometheusCollector(context).render_text().decode()
    return {
        sample.name + "".join(f" {key}={value}" for key, value in sorted(sample.labels.items())): (sample.value)
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_every_statistic_has_a_metric_of_its_own(full_node):
    full_node.tables.process_table.counters(3).add(counters.REQUESTS_RECEIVED, 5)
    full_node.tables.process_table.counters(3).set(counters.TRANSACTIONS_IN_MEMORY, 2)
    values = samples(full_node)
    for name, kind in NodeStatistics(full_node).metric_type_by_statistic(["all"]).items():
        name = re.sub(r":\d+-", ":N-", name)
        assert name in counters.SHM_COLUMN_BY_COUNTER_NAME or name in COMPUTED_STATISTICS, name
        suffix = "_total" if kind == "incremental" else ""
        assert to_prometheus_name(name) + suffix in values or name.startswith("pkmem:"), name
    assert len({to_prometheus_name(name) for name in counters.COUNTER_NAMES}) == counters.COUNTER_COUNT
    assert values["sipherd_core_rcv_requests_total"] == 5
    assert values["sipherd_tm_inuse_transactions"] == 2
    assert values["sipherd_usrloc_location_expires_total"] == 0
    assert values["sipherd_receive_drops_total"] == 0
    assert values["sipherd_location_capacity"] == 1_000
    assert values["sipherd_dialog_capacity"] == 100
    assert (
        b"# HELP sipherd_core_timestamp Seconds since the server started.\n"
        in NodePrometheusCollector(full_node).render_text()
    )


def test_metrics_include_peer_calls_and_omit_unknown_values(full_node, monkeypatch):
    reserved = {"real_used_size": 5_000}
    monkeypatch.setattr(
        metrics, "read_private_memory_stats", lambda _: read_private_memory_stats(os.getpid()) | reserved
    )
    table = full_node.tables.dialog_profiles
    for number, value in enumerate((b"a", b"a", b"b")):
        assert table.add_dialog_within_limit(b"trunk\0" + value, bytes([number + 1]) * 16, 0, 0, 1)
    assert table.store_peer_dialog_count(b"trunk\0b", 2, 1, 4, int(time.time()) + 60, 1)
    (full_node.config_reload_state.set_active_revision(3, 7), full_node.config_reload_state.set_active_revision(0, 6))
    values = samples(full_node)
    assert values["sipherd_profile_dialogs profile=trunk"] == 3 + 4
    assert values["sipherd_process_edition process=udp worker 1"] == 7
    assert values["sipherd_configuration_edition"] == 1
    memory = values["sipherd_process_memory_bytes process=supervisor"]
    capacity = values["sipherd_process_memory_capacity_bytes process=supervisor"]
    assert memory == 5_000
    assert capacity == read_private_memory_stats(os.getpid())["total_size"]
    assert 'sipherd_database_up database=mysql://db"1"/x' in values
    assert "sipherd_peer_unseen cluster=1 node=2" not in values
    assert values["sipherd_peer_clock_offset_seconds cluster=1 node=2"] == 0
    assert values["sipherd_cluster_report_age_seconds"] >= 60


def test_gateways_have_metrics_without_dialog_tracking(context):
    members = {name: {"uri": "sip:192.0.2.8", "calls": 5} for name in ("north", "south", "new")}
    sets = {"c": GatewaySetSettings.model_validate({"members": members})}
    context.config, table = (context.config.model_copy(update={"gateways": sets}), context.tables.gateways)
    table.find_or_allocate_row(b"north", 1)
    table.write_u32(table.find_or_allocate_row(b"south", 1), IS_DISABLED_FIELD, 1)
    table.write_u32(table.find_row(b"south"), CALL_LIMIT_OVERRIDE_FIELD, 0 + 1)
    values = samples(context)
    assert [
        values[f"sipherd_gateway_{metric} gateway={name}"]
        for name in ("north", "south")
        for metric in ("enabled", "calls", "capacity")
    ] == [1, 0, 5, 0, 0, 0]
    assert not any("gateway=new" in name for name in values), "no worker knows the gateway yet"


def test_policy_counters_can_be_reset(context):
    context.config = with_setting(context.config, "metrics", "counters", ("a", "b", "c"))
    for name in "abc":
        PolicyCounters(context.tables.policy_counters, "abc").increment(name, 5)
    assert NodeStatistics(context).reset(["a", "policy:c"])
    assert [*NodeStatistics(context).select_values(["policy:"]).values()] == [0, 5, 0]


def test_each_cluster_has_metrics_once_its_status_is_published(full_node):
    second = {"status": STATUS | {"cluster_id": 2}, "list": LISTED}
    status_page = {"clusters": [*CLUSTER["clusters"], second], "at": wall_ms() + 10**9}
    full_node.tables.cluster_status.write(orjson.dumps(status_page))
    values = samples(full_node)
    assert values["sipherd_peer_up cluster=2 node=3"] == 0
    assert values["sipherd_clusterer_clusterer_nodes"] == 2
    assert values["sipherd_cluster_report_age_seconds"] == 0, "the clock was set back"
    for page in (full_node.tables.cluster_status, full_node.tables.storage_status):
        page.write(b"")
    values = samples(full_node)
    assert values["sipherd_clusterer_clusterer_nodes"] == 0
    assert not [name for name in values if name.startswith(("sipherd_database_", "sipherd_peer_"))]


def test_derived_statistics_are_read_from_tables(full_node):
    tables, started_at = full_node.tables, int(time.time())
    tables.process_table.counters(3).add(counters.DNS_QUERIES, 4)
    assert tables.location.commit(b"a@example.com", 0, b"record", 2**31, 3)
    for number, state in enumerate((DialogState.EARLY, *[DialogState.CONFIRMED] * 2)):
        call = DialogRecord(key=b"call%d\0a" % number, state=state)
        assert tables.dialogs.commit(
            call.key, 0, encode_dialog_record(call), 2**31, packed_early_and_active_count(state)
        )
    nodes = [{"link_state": state} for state in ("Up", "Up", "Probe")]
    status_page = {"clusters": [{"status": STATUS, "list": {"Nodes": nodes}}]}
    tables.cluster_status.write(orjson.dumps(status_page))
    for index in (0, 1):
        tables.inbox(index).push(0, b"", 0, bytes(300))
    assert tables.subscriptions.commit(b"a@example.com", 0, b"record", 2**31, 5)
    statistics = NodeStatistics(full_node)
    values = statistics.select_values(["all"])
    assert {
        "dns:dns_total_queries": 4,
        "usrloc:registered_users": 1,
        "usrloc:location-users": 1,
        "usrloc:location-contacts": 3,
        "load:processes_number": 2,
        "dialog:active_dialogs": 2,
        "dialog:early_dialogs": 1,
        "sipherd:subscriptions": 5,
        "clusterer:clusterer_nodes": 3,
        "clusterer:clusterer_nodes_up": 2,
        "clusterer:clusterer_nodes_down": 1,
        "shmem:total_size": (full_node.config.node.runtime_dir / "location.table").stat().st_size,
        "shmem:free_size": values["shmem:total_size"] - values["shmem:used_size"],
        "shmem:real_used_size": values["shmem:used_size"],
    }.items() <= values.items()
    assert 0 < values["shmem:used_size"] < values["shmem:total_size"]
    assert values["sipherd:inbox_used_bytes"] >= 600
    assert started_at - 1_000 <= values["core:timestamp"] < started_at, "the time of the server's start"
    assert statistics.metric_type_by_statistic(["dns_total_queries"]) == {"dns:dns_total_queries": "incremental"}


def test_metrics_and_health_endpoint_agree(context, pages, monkeypatch):
    endpoint = MetricsEndpoint(context, ADDRESS, ForkedProcessRunner(context))

    def health_metrics() -> tuple[float, float, int]:
        values, health = samples(context), asyncio.run(endpoint.handle_request("/health"))
        return values["sipherd_serving"], values["sipherd_synchronised"], health.status

    monkeypatch.setattr(health, "monotonic_ms", lambda: NOW)
    assert health_metrics() == (1, 1, 200)
    pages.process_table.claim_row(FIRST_WORKER_PROCESS_TABLE_ROW - 1, 40, "storage", 1_001)
    pages.storage_status.write(database("down", True))
    assert health_metrics() == (1, 0, 200)
    pages.worker_table.set_stopping()
    assert health_metrics() == (0, 0, 503)


@pytest.mark.parametrize(
    ("cause", "successor", "status", "readiness"),
    [("tables", 0, 2, 503), ("provisioning", 0, 2, 200), ("cdr_tables", 0, 2, 200),
     ("tables", 2, 4, 503), ("gateways", 2, 4, 503)],
)  # fmt: skip
def test_impairment_reaches_health_endpoints_and_metrics(
    context, pages, monkeypatch, cause, successor, status, readiness
):
    monkeypatch.setattr(health, "monotonic_ms", lambda: NOW)
    pages.process_table.claim_row(FIRST_WORKER_PROCESS_TABLE_ROW - 1, 40, "storage", 1_001)
    storage = {"loaded": True, "databases": [{"state": "up"}], "impairments": {cause: "broken"}}
    pages.storage_status.write(orjson.dumps(storage))
    context.tables.cluster_status = SharedByteString.create(None)
    cluster = {"at": wall_ms() + 10**9, "clusters": [], "hand_over_to": successor}
    context.tables.cluster_status.write(orjson.dumps(cluster))
    result = health.evaluate_current_health(collect_health_check_inputs(context.tables))
    assert (result.status, result.reason.rpartition(": ")[2]) == (status, "broken")
    endpoint = MetricsEndpoint(context, ADDRESS, ForkedProcessRunner(context))
    statuses = [asyncio.run(endpoint.handle_request(at)).status for at in ("/health", "/ready", "/live")]
    assert statuses == [readiness, readiness, 200]
    gauges = samples(context)
    impaired = [name for name in gauges if name.startswith("sipherd_impaired") and gauges[name]]
    assert impaired == [f"sipherd_impaired cause={cause}"]
    assert gauges["sipherd_handing_over"] == bool(successor)


def test_node_without_its_address_is_not_ready(context, pages, monkeypatch):
    monkeypatch.setattr(health, "monotonic_ms", lambda: NOW)
    monkeypatch.setattr(metrics, "is_local_address", lambda host: False)
    endpoint = MetricsEndpoint(context, ADDRESS, ForkedProcessRunner(context))
    statuses = [asyncio.run(endpoint.handle_request(at)).status for at in ("/health", "/ready", "/live")]
    assert statuses == [200, 503, 200]


def test_standby_without_the_virtual_ip_is_ready(context, pages, monkeypatch):
    monkeypatch.setattr(health, "monotonic_ms", lambda: NOW)
    monkeypatch.setattr(metrics, "is_local_address", lambda host: False)
    cluster = {"bind": "tcp://10.0.0.1", "peers": {2: "tcp://10.0.0.2"}, "insecure": True}
    cluster["tags"] = {"vip": {"address": context.config.listen.hosts[0]}}
    context.config = context.config.model_copy(update={"cluster": ClusterSettings.model_validate(cluster)})
    endpoint = MetricsEndpoint(context, ADDRESS, ForkedProcessRunner(context))
    assert asyncio.run(endpoint.handle_request("/ready")).status == 200


def test_message_counters_and_latency_histograms(full_node):
    row = full_node.tables.process_table.counters(3)
    row.add(measures.BASE_COLUMN_OF_REQUESTS_RECEIVED + measures.COUNTED_SIP_METHODS.index("BYE"), 4)
    row.add(measures.BASE_COLUMN_OF_REQUESTS_SENT + measures.COUNTED_SIP_METHODS.index("INVITE"), 2)
    row.add(measures.BASE_COLUMN_OF_RESPONSES_SENT + 503 - measures.LOWEST_SIP_STATUS_CODE, 6)
    row.add(measures.BASE_COLUMN_OF_RESPONSES_RECEIVED + 486 - measures.LOWEST_SIP_STATUS_CODE, 7)
    row.add(measures.BASE_COLUMN_OF_RESPONSES_RECEIVED + 699 - measures.LOWEST_SIP_STATUS_CODE, 1)
    row.add(measures.BASE_COLUMN_OF_QUEUE_TIMES + 1, 3)
    row.add(measures.BASE_COLUMN_OF_QUEUE_TIMES + measures.HISTOGRAM_BUCKET_COUNT - 1, 2)
    row.add(measures.BASE_COLUMN_OF_QUEUE_TIMES + measures.HISTOGRAM_BUCKET_COUNT, 5_250_000)
    row.add(measures.BASE_COLUMN_OF_PROCESSING_TIMES + measures.SHM_COLUMNS_PER_HISTOGRAM, 1)
    values = samples(full_node)
    assert values["sipherd_requests_received_total method=BYE"] == 4
    assert values["sipherd_requests_received_total method=other"] == 0
    assert values["sipherd_requests_sent_total method=INVITE"] == 2
    response_counts = {name: count for name, count in values.items() if name.startswith("sipherd_responses")}
    assert response_counts == {
        "sipherd_responses_received_total code=486": 7,
        "sipherd_responses_received_total code=699": 1,
        "sipherd_responses_sent_total code=503": 6,
    }
    assert values["sipherd_queue_delay_seconds_bucket le=0.0001"] == 0
    assert values["sipherd_queue_delay_seconds_bucket le=0.00025"] == 3
    assert values["sipherd_queue_delay_seconds_bucket le=1.0"] == 3
    assert values["sipherd_queue_delay_seconds_bucket le=+Inf"] == 5
    assert values["sipherd_queue_delay_seconds_count"] == 5
    assert values["sipherd_queue_delay_seconds_sum"] == 5.25
    assert values["sipherd_message_seconds_bucket kind=INVITE le=0.0001"] == 1


PROC_NET_UDP = """\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid inode drops
 123: 0100007F:13C4 00000000:0000 07 00000000:00000000 00:00000000 00000000 0 0 25 2 0 17
 124: 0100007F:13C4 00000000:0000 07 00000000:00000000 00:00000000 00000000 0 0 26 2 0 5
 125: 0200007F:13C4 00000000:0000 07 00000000:00000000 00:00000000 00000000 0 0 27 2 0 9
garbage
"""


def test_drops_by_listener(monkeypatch):
    monkeypatch.setattr(metrics, "PROC_NET_UDP_FILES", (Path("/a"), Path("/b")))
    monkeypatch.setattr(metrics, "read_proc_file", lambda path: PROC_NET_UDP)
    family = metrics.collect_kernel_drops([Endpoint("127.0.0.1", port) for port in (5060, 5061)])
    assert {sample.labels["listener"]: sample.value for sample in family.samples} == {
        "127.0.0.1:5060": 2 * 22,
        "127.0.0.1:5061": 0,
    }


def test_disabled_features_have_no_metrics(context):
    context.tables.storage_status.write(orjson.dumps(STORAGE))  # left by an earlier run
    values = samples(context)
    assert "sipherd_usrloc_registered_users" in values
    optional = ("sipherd_database_", "sipherd_peer_", "sipherd_profile_dialogs", "sipherd_dialog_capacity")
    assert not [name for name in values if name.startswith(optional)]


def exported(context: ChildProcessContext) -> set[str]:
    """Return all metric names that may be exported, including those without a current sample."""
    text = NodePrometheusCollector(context).render_text().decode()
    kinds = dict(re.findall(r"^# TYPE (\S+) (\S+)", text, re.MULTILINE))
    histograms = [name for name in kinds if kinds[name] == "histogram"]
    return set(kinds) | {f"{name}_{part}" for name in histograms for part in ("bucket", "count")}


def test_the_dashboard_names_only_what_is_exported(full_node):
    dashboard = json.loads((ROOT / "conf" / "grafana.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", ())]
    queries += [str(variable["query"]) for variable in dashboard["templating"]["list"]]
    metric_names = {name for text in queries for name in re.findall(r"\bsipherd_\w+", text)}
    assert len(metric_names) > 40
    assert metric_names <= exported(full_node)


@pytest.mark.parametrize("file", ["docs/monitoring.md", "conf/prometheus-alerts.yml"])
def test_manual_and_alert_rules_name_only_exported_metrics(full_node, file):
    text = (ROOT / file).read_text()
    metric_names = set(re.findall(r"\bsipherd_\w+", text))
    assert metric_names
    assert metric_names <= exported(full_node)


@pytest.mark.parametrize("host", [b"Host: SIP.Example.com:9090\r\n", b"", b"Accept: */*\r\nhost:\r\n"])
@pytest.mark.parametrize(
    ("line", "status"),
    [
        (b"GET /metrics HTTP/1.1", 200),
        (b"HEAD /metrics HTTP/1.1", 200),
        (b"GET /metrics?name=x HTTP/1.0", 200),
        (b"GET / HTTP/1.1", 404),
        (b"GET HTTP://sip.example.com:9090/metrics HTTP/1.1", 200),
        (b"GET http://sip.example.com/x/metrics HTTP/1.1", 404),
        (b"GET http://sip.example.com HTTP/1.1", 404),
        (b"OPTIONS /metrics HTTP/1.1", 404),
        (b"GET /metrics/ HTTP/1.1", 404),
        (b"POST /metrics HTTP/1.1", 404),
        (b"\x16\x03\x01\x02\x00\x01", 400),
        (b"", 400),
        (b"GET /metrics HTTP/1.1\r\nX: " + b"x" * 20_000, 431),
    ],
)
def test_status_code_for_each_request(context, line, host, status):
    response = raw_http_response(
        MetricsEndpoint(context, ADDRESS, ForkedProcessRunner(context)), line + b"\r\n" + host + b"\r\n"
    )
    head, _, body = response.partition(b"\r\n\r\n")
    assert int(head.split()[1]) == status
    assert status in (400, 431) or bool(body) == (not line.startswith(b"HEAD"))


@pytest.mark.parametrize(
    "line", [b"GET /health", b"GET http://sip.example.com/health", b"OPTIONS /", b"OPTIONS /health"]
)
def test_health_endpoint_accepts_common_load_balancer_probes(context, line):
    response = raw_http_response(
        MetricsEndpoint(context, ADDRESS, ForkedProcessRunner(context)), line + b" HTTP/1.0\r\n\r\n"
    )
    assert response.startswith(b"HTTP/1.0 503 ")
    assert response.endswith(b"not serving: the server is starting\n")


@pytest.mark.parametrize(
    ("path", "name", "status"),
    [
        (b"/metrics", "Node", b"421"),
        (b"/metrics?x", "Node", b"421"),
        (b"/metrics", "Page.Example", b"200"),
        (b"/health", "Node", b"503"),
    ],
)
def test_foreign_host_header_gets_no_metrics(context, monkeypatch, path, name, status):
    monkeypatch.setattr(socket, "gethostname", lambda: name)
    request = b"GET %b HTTP/1.1\r\nHost: page.example\r\n\r\n" % path
    assert (
        raw_http_response(MetricsEndpoint(context, ADDRESS, ForkedProcessRunner(context)), request).split()[1] == status
    )


def test_domain_added_by_reload_is_accepted_as_host(context):
    endpoint = MetricsEndpoint(context, ADDRESS, ForkedProcessRunner(context))
    request, statuses = b"GET /metrics HTTP/1.1\r\nHost: sip.new.example\r\n\r\n", []
    for domains in (("example.com",), ("new.example",)):
        context.config = with_setting(context.config, "node", "domains", domains)
        statuses.append(raw_http_response(endpoint, request).split()[1])
    assert statuses == [b"421", b"200"]


def test_incomplete_request_times_out(context, monkeypatch):
    monkeypatch.setattr("workers.control.web.incoming.REQUEST_READ_TIMEOUT_S", 0.05)
    monkeypatch.setattr("workers.control.web.connection._DISCARD_BODY_TIMEOUT_S", 0.0)
    monkeypatch.setattr(MetricsEndpoint, "response_timeout_s", 3_600.0)
    for half in (b"GET /health", b"GET /health HTTP/1.1\r\nContent-Length: 2\r\n\r\n"):
        assert b" 408 " in raw_http_response(MetricsEndpoint(context, ADDRESS, ForkedProcessRunner(context)), half)


def test_metrics_response_is_cached_for_a_second(context):
    now = 10.0
    endpoint = MetricsEndpoint(context, ADDRESS, ForkedProcessRunner(context), lambda: now)
    first = asyncio.run(endpoint.handle_request("/metrics"))
    assert first.content_type.startswith("text/plain; version=0.0.4;")
    context.tables.process_table.counters(3).add(counters.REQUESTS_RECEIVED)
    now += metrics.METRICS_CACHE_TTL_S / 2
    assert asyncio.run(endpoint.handle_request("/metrics")) == first
    now += metrics.METRICS_CACHE_TTL_S / 2
    later = asyncio.run(endpoint.handle_request("/metrics"))
    assert b"\nsipherd_core_rcv_requests_total 1.0\n" in later.body


def test_cache_lifetime_starts_when_response_is_ready(context):
    times = [11.5, 11.0, 10.0]
    endpoint = MetricsEndpoint(context, ADDRESS, ForkedProcessRunner(context), times.pop)
    first = asyncio.run(endpoint.handle_request("/metrics"))
    assert (asyncio.run(endpoint.handle_request("/metrics")).body is first.body, times) == (True, [])


def test_internal_error_returns_500_and_is_logged(full_node, lines):
    full_node.tables.storage_status.write(b"no JSON")
    endpoint = MetricsEndpoint(full_node, ADDRESS, ForkedProcessRunner(full_node), lambda: 10.0)
    assert [asyncio.run(endpoint.handle_request("/metrics")).status for _ in range(2)] == [500, 500]
    assert any("metrics failed error=" in line for line in lines)
