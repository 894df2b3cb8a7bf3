"""Tests for the timekeeper: expiry sweep, alarms and load measurement."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import orjson
import pytest

from proxy.cluster.gateway_states import RECORD_KIND_ADMIN_STATE, GatewayStateStore
from proxy.errors import LockTimeout
from proxy.limits import counters
from proxy.limits.algorithms import ALGORITHM_CPU_FEEDBACK, ALGORITHM_NETWORK_LOAD, ALGORITHM_SLOT_BASED_TAILDROP
from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.registrar.tombstones import make_binding_tombstone
from proxy.script_tables.table import KeyValueTableContext, ScriptTable
from proxy.shm import rate_limit_admin
from proxy.shm.gateway_table import IS_DOWN_FIELD, STATE_CHANGED_AT_FIELD
from proxy.shm.history import EventKind
from proxy.shm.layout import FILE_SPECIFIC_HEADER_OFFSET
from proxy.shm.rate_limit_table import REQUEST_ADMITTED, REQUEST_REJECTED
from proxy.shm.script_records import SharedKeyValueStore
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.shm.table_ids import LOCATION_TABLE_ID
from proxy.storage.status import JSON_KEY_FOR_WRITTEN_DELETION_VERSIONS
from proxy.versions.hlc import HybridClock
from tests.support.workers.expiring_records import put
from workers.runtime.child import ChildProcessContext
from workers.settings.gateways import GatewaySetSettings
from workers.settings.node import ListenSettings
from workers.settings.replicated_data import CLUSTER_CONTENTS_GATEWAY_STATES, CLUSTER_CONTENTS_SCRIPT_TABLES
from workers.settings.sections import Config
from workers.settings.storage import StorageSettings
from workers.settings.value_types import Endpoint
from workers.system.kernel_sockets import format_proc_net_address, read_proc_file, sum_udp_receive_queue_bytes
from workers.system.memory import MIN_PEAK_TRANSACTIONS_FOR_TRIM, MemoryTrimmer
from workers.tables.history_files import open_history
from workers.timekeeper import process
from workers.timekeeper.load import (
    SOCKET_QUEUE_SAMPLE_INTERVAL_S,
    CpuTicks,
    ProcessCpuSampler,
    SystemLoadSampler,
    cpu_load_between,
    cpu_time_ns,
    parse_cpu_ticks,
)
from workers.timekeeper.process import ErrorCounterLogger, TableSweeper
from workers.timekeeper.sweep_schedule import ExpirySweepSchedule

NOW = 1_000_000


def test_sweep_removes_only_expired_bindings(context):
    put(context, b"gone@x", NOW - 1, NOW)
    put(context, b"half@x", NOW - 1, NOW + 60)
    put(context, b"live@x", NOW + 60)
    put(context, b"ever@x", 0)
    assert TableSweeper(context).remove_expired_bindings(NOW) == 3
    location = context.tables.location
    assert (location.count, location.total_item_count) == (3, 3)
    assert location.read_with_cas_token(b"gone@x") == (None, 0)
    assert context.tables.process_table.counter_total(counters.CONTACTS_EXPIRED) == 3


def test_large_sweep_sends_heartbeats(context, pauses, monkeypatch):
    for number in range(900):
        put(context, b"u%d@x" % number, NOW - 1)
    monkeypatch.setattr("workers.timekeeper.sweep_schedule.HASH_BUCKETS_PER_SCAN_CHUNK", 16)
    rest = ExpirySweepSchedule(context, context.tables.location)
    assert [rest.is_sweep_needed(NOW - 2) for _ in range(2)] == [True, False]
    assert len(pauses) >= 900 // 16
    pauses.clear()
    assert TableSweeper(context).remove_expired_bindings(NOW) == 900
    assert len(pauses) >= 900 // process.EXPIRED_KEYS_PER_BATCH
    assert context.tables.location.count == 0
    assert context.tables.process_table.read_row(context.process_table_row).last_heartbeat_at > 0


def test_sweep_runs_once_a_second(context):
    sweeper = TableSweeper(context)
    put(context, b"a@x", NOW)
    sweeper.tick(10.0, NOW - 1)
    sweeper.tick(10.2, NOW)
    assert context.tables.location.count == 1
    sweeper.tick(11.0, NOW)
    assert context.tables.location.count == 0


def test_a_repair_is_counted_once(context):
    sweeper = TableSweeper(context)
    context.tables.location.arena.add_u64(FILE_SPECIFIC_HEADER_OFFSET + 16, 2)
    assert context.tables.location.lock_recovery_count == 2
    for second in (10.0, 11.0):
        sweeper.tick(second, NOW)
        assert context.tables.process_table.counter_total(counters.LOCKS_RECOVERED_AFTER_CRASH) == 2


def a_gateway(context: ChildProcessContext, now_ms: int) -> None:
    members = {"members": {"north": {"uri": "sip:192.0.2.50"}}}
    sets = {"carriers": GatewaySetSettings.model_validate(members)}
    context.config = context.config.model_copy(update={"gateways": sets})


@pytest.mark.parametrize(
    ("reason", "is_often"),
    [
        (lambda context, now_ms: None, False),
        (a_gateway, True),
        # from a database
        (lambda context, now_ms: context.tables.gateways.publish_gateway_list_version(1), True),
        (
            lambda context, now_ms: context.tables.rate_limits.check_request(
                b"busy", 100, ALGORITHM_NETWORK_LOAD, now_ms
            ),
            True,
        ),
    ],
)
def test_loop_runs_each_second_or_more_often_when_needed(context, monkeypatch, reason, is_often):
    """The test also checks that seconds and milliseconds are not confused."""
    ticks: list[Callable[[float, int], int]] = []
    monkeypatch.setattr(process, "run_periodic_loop", lambda _, tick: ticks.append(tick) or 0)
    now = time.monotonic() + 600
    reason(context, round(1_000 * now))
    assert process.run(context) == 0
    put(context, b"gone@x", NOW - 1)
    put(context, b"live@x", NOW + 60)
    context.tables.gateways.write_u32(context.tables.gateways.find_or_allocate_row(b"north", NOW), IS_DOWN_FIELD, 1)
    context.tables.gateways.write_u64(context.tables.gateways.find_row(b"north"), STATE_CHANGED_AT_FIELD, NOW)
    pause_ms = ticks[0](now, 1_000 * NOW)
    assert pause_ms == 200 if is_often else 500_000 < pause_ms <= 601_000
    assert [key for key, _ in context.tables.location.scan(0, 100)[0]] == [b"live@x"]
    assert context.tables.process_table.counter_total(counters.LOCATION_TABLE_PEAK_BYTES) > 0
    kinds = [event.kind for event in open_history(context.config).events()]
    assert kinds == [EventKind.GATEWAY_DOWN] * (reason is a_gateway) + [EventKind.EXPIRED]


def test_full_table_is_logged_once_a_minute_per_node(context, lines):
    workers = [context.tables.process_table.counters(row) for row in (3, 4)]
    workers[0].add(counters.LOCATION_TABLE_FULL_ERRORS, 7)  # before this timekeeper started
    alarms = ErrorCounterLogger(context)
    alarms.tick(10.0)
    assert lines == []
    for second in range(30):
        for worker in workers:
            worker.add(counters.LOCATION_TABLE_FULL_ERRORS)
        alarms.tick(10.0 + second)
    assert len(lines) == 1
    assert "location table full" in lines[0]
    assert "refused=2 registered=0 removed=0 capacity=1000" in lines[0]
    alarms.tick(70.0)
    assert len(lines) == 2
    assert "refused=58" in lines[1]
    alarms.tick(500.0)
    assert len(lines) == 2


def test_alarms_survive_statistics_reset(context, lines):
    worker, alarms = context.tables.process_table.counters(3), ErrorCounterLogger(context)
    worker.add(counters.IPC_MESSAGES_LOST_TO_FULL_INBOX, 9)
    alarms.tick(10.0)
    context.tables.process_table.reset_counter(counters.IPC_MESSAGES_LOST_TO_FULL_INBOX)
    for second in (20.0, 80.0):
        worker.add(counters.IPC_MESSAGES_LOST_TO_FULL_INBOX, 6)
        alarms.tick(second)
    assert [line.rpartition(" ")[2].strip() for line in lines] == ["lost=9", "lost=12"]


def test_each_exceeded_limit_has_its_log_line(context, lines):
    worker, alarms = context.tables.process_table.counters(3), ErrorCounterLogger(context)
    line_by_counter = {
        counters.REJECTED_AT_TRANSACTION_LIMIT: "too many transactions refused=1",
        counters.IPC_MESSAGES_LOST_TO_FULL_INBOX: "inbox full lost=2",
        counters.DATAGRAMS_DROPPED_BY_KERNEL: "receive queue full lost=3",
        counters.CORRUPT_SHM_RECORDS: "record unreadable times=4",
        counters.TOMBSTONES_DROPPED_UNREPLICATED: ("tombstones dropped early records=5 capacity=1000"),
        counters.RATE_LIMIT_TABLE_FULL_ERRORS: "pipe table full refused=6",
    }
    for times, column in enumerate(line_by_counter, 1):
        worker.add(column, times)
    alarms.tick(10.0)
    assert [text in line for text, line in zip(line_by_counter.values(), lines, strict=True)] == [True] * 6


def test_peer_bindings_and_tombstones_follow_cluster_cutoffs(context, monkeypatch):
    monkeypatch.setattr(Config, "is_data_kind_replicated", lambda self, content: content == "location")
    page = SharedClusterState.create(None, 7, [], [1], 5)
    context.tables.cluster_state = page
    for name, origin in ((b"ours@x", 7), (b"theirs@x", 8)):
        binding = Binding(b"sip:a@192.0.2.1")
        binding.expires_at, binding.origin_node, binding.replication_version = NOW, origin, 1
        commit_bindings(context.tables.location, name, 0, [binding])
    tombstone = make_binding_tombstone(Binding(b"sip:a@192.0.2.1"), NOW, 7)
    tombstone.replication_version = (NOW - 900) * 1_000 << 16
    commit_bindings(context.tables.location, b"gone@x", 0, [tombstone])
    sweeper = TableSweeper(context)
    assert sweeper.remove_expired_bindings(NOW + 4) == 1
    assert context.tables.location.count == 2
    assert sweeper.remove_expired_bindings(NOW + 5) == 1
    assert (context.tables.location.count, context.tables.location.count_aors_and_bindings()) == (1, (0, 0))
    page.set_expiry_cutoffs(tombstone.replication_version + 1, 0, 5)
    assert sweeper.remove_expired_bindings(NOW + 6) == 0
    assert context.tables.location.count == 0


def test_unreplicated_bindings_expire_without_grace_period(context):
    context.tables.cluster_state = SharedClusterState.create(None, 7, [], [1], 5)
    put(context, b"gone@x", NOW)
    assert TableSweeper(context).remove_expired_bindings(NOW) == 1


def test_active_tag_holder_expires_all_bindings_without_grace_period(context, monkeypatch):
    monkeypatch.setattr(Config, "is_data_kind_replicated", lambda self, content: True)
    page = context.tables.cluster_state = SharedClusterState.create(None, 7, ["vip"], [1], 5)
    location = context.config.location.model_copy(update={"sharing_tag": "vip"})
    context.config = context.config.model_copy(update={"location": location})
    binding = Binding(b"sip:a@192.0.2.1")
    binding.expires_at, binding.origin_node, binding.replication_version = NOW, 8, 1
    commit_bindings(context.tables.location, b"theirs@x", 0, [binding])
    assert TableSweeper(context).remove_expired_bindings(NOW) == 0
    page.set_sharing_tag_state(b"vip", 1, is_active=True)
    assert TableSweeper(context).remove_expired_bindings(NOW) == 1


def test_a_tombstone_stays_until_the_database_and_every_node_have_it(context, monkeypatch):
    monkeypatch.setattr(Config, "is_data_kind_replicated", lambda self, content: True)
    nodes = context.tables.cluster_state = SharedClusterState.create(None, 7, [], [1], 5)
    storage = StorageSettings(mode="single-instance-sql-write-back")
    context.config = context.config.model_copy(update={"storage": storage})
    tombstone = make_binding_tombstone(Binding(b"sip:a@192.0.2.1"), NOW - 900, 7)
    tombstone.replication_version = (NOW - 900) * 1_000 << 16
    commit_bindings(context.tables.location, b"gone@x", 0, [tombstone])
    sweeper, page = TableSweeper(context), context.tables.storage_status
    late = tombstone.replication_version + 1
    for stored, replicated, left in (
        (tombstone.replication_version, late, 1),
        (late, tombstone.replication_version, 1),
        (late, late, 0),
    ):
        page.write(orjson.dumps({JSON_KEY_FOR_WRITTEN_DELETION_VERSIONS: {str(LOCATION_TABLE_ID): stored}}))
        nodes.set_expiry_cutoffs(replicated, 0, 5)
        sweeper.remove_expired_bindings(NOW)
        assert context.tables.location.count == left


@pytest.mark.parametrize("shared", [CLUSTER_CONTENTS_SCRIPT_TABLES, CLUSTER_CONTENTS_GATEWAY_STATES])
def test_tombstone_is_removed_once_every_node_has_it(context, tmp_path, monkeypatch, shared):
    """Otherwise a node that was offline would restore the entry."""
    monkeypatch.setattr(Config, "is_data_kind_replicated", lambda self, content: content == shared)
    records = SharedKeyValueStore.create(str(tmp_path / "a.table"), 100, seed=7)
    context.tables.script_tables = {"a": records}
    page = context.tables.cluster_state = SharedClusterState.create(None, 7, [], [1], 5)
    long_ago = time.time_ns() // 1_000_000 - 700_000
    writer = KeyValueTableContext(7, HybridClock(), lambda: long_ago, context.tables.process_table.counters(3))
    table = ScriptTable("a", records, 60, writer)
    table.set("key", 1, seconds=0), table.remove("key")
    gateways = GatewayStateStore(context.tables.gateway_states, 7, HybridClock())
    (
        gateways.write_state(RECORD_KIND_ADMIN_STATE, b"north", b"\1", long_ago),
        gateways.remove_state(RECORD_KIND_ADMIN_STATE, b"north", long_ago),
    )
    sweeper, left, tables = TableSweeper(context), [], (records, context.tables.gateway_states)
    locks = [(each, number) for each in tables for number in range(each.lock_stripe_mask + 1)]
    late = 1 << 62
    steps = ((late, 0, []), (0, late, []), (late, late, locks), (late, late, []))
    for index, (before, replicated, busy) in enumerate(steps):
        page.set_expiry_cutoffs(before, replicated, 5)
        for table, number in busy:
            table.lock_stripe(number)
        sweeper.tick(100.0 * index, int(time.time()))
        for table, number in busy:
            table.arena.unlock(table.stripe_lock_offset(number))
        left.append(tuple(table.count for table in tables))
    assert left == [
        *[(shared == CLUSTER_CONTENTS_SCRIPT_TABLES, shared == CLUSTER_CONTENTS_GATEWAY_STATES)] * 3,
        (0, 0),
    ]
    assert context.tables.process_table.counter_total(counters.LOCK_TIMEOUTS) == 1


def test_tombstones_are_evicted_to_make_space_for_bindings(context, lines, monkeypatch, pauses):
    """Tombstones may fill a quarter of the table, even if some nodes have not received them."""
    monkeypatch.setattr(Config, "is_data_kind_replicated", lambda self, content: True)
    context.tables.cluster_state = SharedClusterState.create(None, 7, [], [1], 5)
    for number in range(9):
        put(context, b"here%d@x" % number, 0)
    for number in range(255):
        tombstone = make_binding_tombstone(Binding(b"sip:a@192.0.2.1"), NOW, 7)
        tombstone.replication_version = number + 1
        commit_bindings(context.tables.location, b"gone%d@x" % number, 0, [tombstone])
    sweeper = TableSweeper(context)
    for seconds in (10, 20, 30, 40):
        sweeper.tick(float(seconds), NOW)
    assert context.tables.process_table.counter_total(counters.TOMBSTONES_DROPPED_UNREPLICATED) == 5
    context.tables.process_table.counters(3).add(counters.LOCATION_TABLE_FULL_ERRORS)
    sweeper.tick(50.0, NOW)
    assert any("refused=1 registered=9 removed=250 capacity=1000" in line for line in lines)
    for number in range(99):
        commit_bindings(context.tables.location, b"later%d@x" % number, 0, [tombstone])
    pauses.clear()
    sweeper.sweep_tombstones(NOW)
    assert len(pauses) > 1, "all of them, in batches"


def test_policy_entry_is_kept_while_peers_may_renew_it(context, tmp_path, pauses):
    records = SharedKeyValueStore.create(str(tmp_path / "a.table"), 100, seed=7)
    empty = SharedKeyValueStore.create(str(tmp_path / "b.table"), 100, seed=7)
    context.tables.script_tables, left = {"b": empty, "a": records}, []
    long_ago = time.time_ns() // 1_000_000 - 700_000
    writer = KeyValueTableContext(8, HybridClock(), lambda: long_ago, context.tables.process_table.counters(3))
    ScriptTable("a", records, 60, writer).set("key", 1)
    for grace_s in (9_000, 5):
        context.tables.cluster_state = SharedClusterState.create(None, 7, [], [1], grace_s)
        TableSweeper(context).sweep_script_tables()
        left.append(records.count)
    assert (left, len(pauses)) == ([1, 0], 4)


def test_locked_binding_is_counted_and_expired_in_next_sweep(context, monkeypatch):
    put(context, b"gone@x", NOW - 1)
    sweeper = TableSweeper(context)

    def busy(*_: object) -> int:
        raise LockTimeout("busy")

    with monkeypatch.context() as patched:
        patched.setattr(process, "expire_bindings", busy)
        assert sweeper.remove_expired_bindings(NOW) == 0
    assert context.tables.process_table.counter_total(counters.LOCK_TIMEOUTS) == 1
    assert context.tables.process_table.counter_total(counters.CONTACTS_EXPIRED) == 0
    assert sweeper.remove_expired_bindings(NOW) == 1


# -- System load and socket receive queues --------------------------------------------------------


PROC_STAT = "cpu  100 5 20 800 50 1 2 3 7 9\ncpu0 1 1 1 1\n"
PROC_NET_UDP = """   sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid
  412: 0100007F:13C4 00000000:0000 07 00000000:00001A00 00:00000000 00000000     0
  413: 0100007F:13C4 00000000:0000 07 00000000:00000100 00:00000000 00000000     0
  414: 0200007F:13C4 00000000:0000 07 00000000:00000500 00:00000000 00000000     0
  rubbish
"""


def test_cpu_ticks_are_parsed_from_proc_stat():
    assert parse_cpu_ticks(PROC_STAT) == CpuTicks(131, 981)
    assert parse_cpu_ticks("") == parse_cpu_ticks("cpu 1 2 3 4") == CpuTicks(0, 0)


def test_the_load_between_two_readings():
    assert cpu_load_between(CpuTicks(100, 1_000), CpuTicks(150, 1_100)) == 0.5
    assert cpu_load_between(CpuTicks(100, 1_000), CpuTicks(100, 1_000)) == 0.0
    assert cpu_load_between(CpuTicks(100, 1_000), CpuTicks(0, 0)) == 0.0


def test_queues_are_found_by_the_address_they_are_bound_to():
    v4 = format_proc_net_address(Endpoint("127.0.0.1", 5060))
    assert v4 == "0100007F:13C4"
    assert format_proc_net_address(Endpoint("::1", 5060)) == f"{'0' * 24}01000000:13C4"
    assert sum_udp_receive_queue_bytes(PROC_NET_UDP, {v4}) == 0x1B00
    assert sum_udp_receive_queue_bytes("", {v4}) == 0
    assert read_proc_file(Path("/proc/nothing")) == "", "as on a machine without IPv6"


def test_network_pipe_sees_queue_of_real_socket(context):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver:
        receiver.bind(("127.0.0.1", 0))
        listen = ListenSettings(udp=(Endpoint("127.0.0.1", receiver.getsockname()[1]),))
        context.config = context.config.model_copy(update={"listen": listen})
        gauge = SystemLoadSampler(context)
        gauge.tick(10.0)
        pipes = context.tables.rate_limits
        assert pipes.check_request(b"busy", 100, ALGORITHM_NETWORK_LOAD, 10_000) == REQUEST_ADMITTED
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.sendto(bytes(1_000), receiver.getsockname())
        gauge.tick(11.0)  # the first tick that finds a NETWORK pipe
        assert pipes.check_request(b"busy", 100, ALGORITHM_NETWORK_LOAD, 11_000) == REQUEST_REJECTED
        receiver.recv(2_000)
        gauge.tick(11.2)
        assert pipes.check_request(b"busy", 100, ALGORITHM_NETWORK_LOAD, 11_200) == REQUEST_ADMITTED


def test_ipv4_and_ipv6_queues_are_summed(context, tmp_path, monkeypatch):
    (queues := tmp_path / "udp").write_text(PROC_NET_UDP)
    monkeypatch.setattr("workers.timekeeper.load.PROC_NET_UDP_FILES", (queues, queues))
    listen = ListenSettings(udp=(Endpoint("127.0.0.3", 5060), Endpoint("127.0.0.2", 5060)))
    context.config = context.config.model_copy(update={"listen": listen})
    context.tables.rate_limits.check_request(b"busy", 0x900, ALGORITHM_NETWORK_LOAD, 10_000)
    SystemLoadSampler(context).tick(10.0)
    assert context.tables.rate_limits.check_request(b"busy", 0x900, ALGORITHM_NETWORK_LOAD, 10_000) == REQUEST_REJECTED


def test_feedback_pipes_get_their_drop_rate(context):
    pipes = context.tables.rate_limits
    gauge = SystemLoadSampler(context)
    pipes.check_request(b"calm", 90, ALGORITHM_CPU_FEEDBACK, 10_000)
    pipes.check_request(b"strict", 50, ALGORITHM_CPU_FEEDBACK, 10_000)
    pipes.check_request(b"other", 50, ALGORITHM_SLOT_BASED_TAILDROP, 10_000)
    for _ in range(2):
        gauge.update_feedback_rate_limits(0.6, 10_000)
    rates = {pipe.name: pipe.drop_rate for pipe in rate_limit_admin.list_pipes(pipes, 10_000)}
    assert rates == {b"calm": 0, b"strict": 500, b"other": 0}
    # as after a timekeeper restart
    SystemLoadSampler(context).update_feedback_rate_limits(0.6, 11_000)
    dump = rate_limit_admin.dump_rate_limiter(pipes, b"strict", 11_000)
    assert dump.snapshot.drop_rate == 750


def test_load_is_measured_per_second(context, tmp_path, monkeypatch):
    """The feedback controller takes one step per second, although queues are polled more often."""
    steps: list[tuple[int, float]] = []
    monkeypatch.setattr("workers.timekeeper.load.PROC_STAT_PATH", stat := tmp_path / "stat")

    class Noting(SystemLoadSampler):
        def update_feedback_rate_limits(self, load: float, now_ms: int) -> None:
            steps.append((now_ms, load))

    gauge = Noting(context)
    context.tables.rate_limits.check_request(b"calm", 90, ALGORITHM_CPU_FEEDBACK, 10_000)
    for tenth in range(100, 131, 2):
        busy = max(0, tenth - 116)  # busy from 11.6 s on
        stat.write_text(f"cpu {busy} 0 0 {tenth - busy} 0")
        gauge.tick(tenth / 10)
    assert steps == [(10_000, 0.0), (11_000, 0.0), (12_000, 0.4), (13_000, 1.0)]
    assert context.tables.rate_limits.arena.u64(rate_limit_admin.rate_limit_layout.CPU_LOAD_OFFSET) == 10_000


@pytest.mark.parametrize("is_followed", [False, True])
def test_new_calls_are_polled_each_iteration_and_rest_each_second(context, monkeypatch, is_followed):
    def run_ticks(_: ChildProcessContext, tick: Callable[[float, int], int]) -> list[int]:
        return [tick(clock[0], NOW * 1_000) for clock[0] in (100.5, 101.0, 101.75, 102.0)]

    clock, followed, swept = [100.0], [], []
    timekeeper = SimpleNamespace(is_answered_call_webhook_enabled=is_followed, watch_media=lambda *_: False)
    timekeeper.report_answered_calls_to_webhook = lambda now, _: followed.append(now)
    timekeeper.tick = lambda now, wall_ms: swept.append((now, wall_ms))
    monkeypatch.setattr(process, "DialogMaintenance", lambda _child, _history: timekeeper)
    monkeypatch.setattr(process, "run_periodic_loop", run_ticks)
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])
    often = [int(SOCKET_QUEUE_SAMPLE_INTERVAL_S * 1_000)] * 4
    assert process.run(context) == (often if is_followed else [500, 1_000, 250, 1_000])
    assert (len(followed), swept) == (4, [(101.0, NOW * 1_000), (102.0, NOW * 1_000)])


def test_unused_pipes_expire(context):
    pipes = context.tables.rate_limits
    gauge = SystemLoadSampler(context)
    pipes.check_request(b"p", 1, ALGORITHM_SLOT_BASED_TAILDROP, 10_000)
    gauge.tick(20.0)
    assert pipes.limiter_count == 1
    gauge.tick(20.0 + 3_700)
    assert pipes.limiter_count == 0


# -- Per-process CPU load -------------------------------------------------------------------------


def test_cpu_time_of_process_is_read():
    while cpu_time_ns(os.getpid()) == 0:
        pass  # until it has used one clock tick
    assert cpu_time_ns(os.getppid()) > 0
    assert cpu_time_ns(2**23) == 0  # larger than any PID


def test_cpu_load_of_workers_and_of_all_processes(context):
    slots = context.tables.process_table
    for each in slots.occupied_rows():
        slots.release_row(each.row_index)
    for row, pid, role in ((16, 1_001, "udp worker 1"), (17, 1_002, "udp worker 2")):
        slots.claim_row(row, pid, role, 0)
    slots.claim_row(7, 1_003, "control", 0)
    used = dict.fromkeys([1_001, 1_002, 1_003], 0)
    load = ProcessCpuSampler(context, used.__getitem__)

    def loads() -> list[int]:
        columns = (
            counters.WORKER_LOAD_PERCENT,
            counters.WORKER_LOAD_PERCENT_1_MIN,
            counters.WORKER_LOAD_PERCENT_10_MIN,
            counters.TOTAL_LOAD_PERCENT,
        )
        return [slots.counter_total(column) for column in columns]

    load.tick(10.0)
    assert loads() == [0, 0, 0, 0]
    used[1_001] += 800_000_000
    used[1_002] += 400_000_000
    load.tick(10.5)  # too early
    assert loads() == [0, 0, 0, 0]
    load.tick(11.0)
    assert loads() == [60, 60, 60, 40]
    load.tick(12.0)
    assert loads()[:3] == [0, 30, 30]
    for second in range(13, 80):
        load.tick(float(second))
    assert loads()[:3] == [0, 0, round(60 / 69)]
    slots.release_row(16)
    slots.claim_row(16, 1_004, "udp worker 1", 0)  # replaces a dead worker and counts from now on
    used[1_004] = 1_000
    load.tick(80.0)
    assert loads()[0] == 0
    used[1_002] = 0  # the process has exited, but its row remains
    load.tick(81.0)
    assert loads() == [0, 0, 1, 0]
    used[1_003] += 7_200_000_000
    load.tick(85.0)
    columns = (counters.TOTAL_LOAD_PERCENT, counters.TOTAL_LOAD_PERCENT_1_MIN, counters.TOTAL_LOAD_PERCENT_10_MIN)
    assert [slots.counter_total(column) for column in columns] == [60, 60 // 60, 100 // 72]
    slots.release_row(16), slots.release_row(17)
    used[1_003] += 250_000_000
    load.tick(86.0)
    assert loads()[::3] == [0, 25], "while there is no worker"


def test_peak_memory_usage_is_retained(context):
    load, row_counters, peaks = (
        ProcessCpuSampler(context),
        context.tables.process_table.counters(context.process_table_row),
        [],
    )
    for second, before in enumerate((0, 1 << 40), 10):
        row_counters.set(counters.LOCATION_TABLE_PEAK_BYTES, before)
        load.tick(float(second))
        peaks.append(row_counters.get(counters.LOCATION_TABLE_PEAK_BYTES))
    assert peaks == [context.tables.location.used_bytes, 1 << 40]


# -- Returning memory to the system ---------------------------------------------------------------


def test_memory_is_trimmed_once_after_each_flood():
    trims: list[int] = []

    def trim(pad: int) -> int:
        trims.append(pad)
        return 1

    trimmer = MemoryTrimmer(trim)
    for transactions in (
        0,
        MIN_PEAK_TRANSACTIONS_FOR_TRIM - 1,
        0,
        MIN_PEAK_TRANSACTIONS_FOR_TRIM,
        MIN_PEAK_TRANSACTIONS_FOR_TRIM * 2,
        MIN_PEAK_TRANSACTIONS_FOR_TRIM,
    ):
        trimmer.record_transaction_count(transactions)
    assert trims == []
    for transactions in (MIN_PEAK_TRANSACTIONS_FOR_TRIM // 2 - 1, 3, 0, MIN_PEAK_TRANSACTIONS_FOR_TRIM - 1, 0):
        trimmer.record_transaction_count(transactions)
    assert trims == [0]
    trimmer.record_transaction_count(MIN_PEAK_TRANSACTIONS_FOR_TRIM)
    trimmer.record_transaction_count(0)
    assert trims == [0, 0]
