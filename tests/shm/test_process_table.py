from __future__ import annotations

from collections import Counter
from itertools import permutations

import pytest

from proxy.errors import ShmError
from proxy.limits.bounds import MAX_CLUSTERS_PER_NODE, MAX_SHARING_TAGS
from proxy.shm import layout
from proxy.shm.arena import Arena
from proxy.shm.gateway_table import CALLS_ATTEMPTED_COUNTER, REGISTRATION_ACCOUNT_HASH_FIELD, GatewayTable
from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.periodic_task_runs import PeriodicTaskCoordinator
from proxy.shm.process_table import ProcessRow, ProcessTable
from proxy.shm.shards import CallIdToWorkerMap
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.shm.worker_table import MAX_WORKER_SLOTS, WorkerCommand, WorkerPhase, WorkerTable
from tests.support.shm.processes import crash_points, run


def test_row_claim_heartbeat_and_release():
    slots = ProcessTable.create(None, 4, 3)
    assert slots.occupied_rows() == []
    slots.claim_row(2, 4242, "udp worker", 100, "1.0")
    slots.record_heartbeat(2, 105)
    assert slots.pids() == {2: 4242}
    assert slots.occupied_rows() == [ProcessRow(2, 4242, "udp worker", 100, 105, 1, "1.0")]
    slots.set_program_version(2, "1.1", "/" + "long/" * 10 + "opt/sipherd-1.1")
    assert slots.read_row(2).program_version == "1.1"
    assert slots.read_row(2).program_directory == "long/" * 5 + "opt/sipherd-1.1"
    slots.counters(2).add(0, 5)
    slots.release_row(2)
    slots.claim_row(2, 4243, "a role whose name is much too long", 200, "1.2" * 11)
    version = "1.2" * 10 + "1."
    assert slots.read_row(2) == ProcessRow(2, 4243, "a role whose name is muc", 200, 200, 2, version)
    assert slots.counter_total(0) == 5, "the next process continues the counter"


def test_first_and_last_row_work_and_truncation_may_split_a_character():
    slots = ProcessTable.create(None, 2, 1)
    for row in range(2):
        slots.claim_row(row, 7 + row, "worker", 100, "1.0", "/" + "ü" * 20 + "x")
    assert slots.pids() == {0: 7, 1: 8}
    assert [row.program_directory for row in slots.occupied_rows()] == ["\ufffd" + "ü" * 19 + "x"] * 2
    for value in (-5, 3 << 30, 1 << 40):
        slots.counters(1).set(0, value)
        assert (slots.counters(1).get(0), slots.counter_total(0)) == (value, value)


def test_socket_drop_baseline_is_stored_for_the_next_worker():
    """The baseline is negative when the kernel's counter has restarted."""
    workers = WorkerTable.create()
    workers.init_slot(3, 1, WorkerCommand.SERVE)
    assert workers.last_kernel_drop_count(3) is None
    for before in (0, 7, 1 << 40, -7):
        workers.set_socket_drop_baseline(3, before)
        assert workers.last_kernel_drop_count(3) == before
    workers.init_slot(3, 2, WorkerCommand.SERVE)
    assert workers.last_kernel_drop_count(3) is None


def test_reused_worker_slot_has_no_state_of_the_previous_worker():
    workers = WorkerTable.create()
    workers.init_slot(3, 1, WorkerCommand.SERVE)
    workers.report_phase(3, WorkerPhase.DRAINING, active_calls=90_000)
    assert (workers.lifecycle_phase(3), workers.active_calls(3)) == (WorkerPhase.DRAINING, 90_000)
    workers.set_listeners_of_draining_worker(3, 1 << 63 | 1)
    assert workers.listener_mask_of_draining_worker(3) == 1 << 63 | 1
    assert [version := workers.increment_command_number() for _ in range(300)] == [*range(1, 301)]
    workers.init_slot(3, 2, WorkerCommand.INITIALIZE)
    assert (workers.generation(3), workers.get_supervisor_command(3)) == (2, WorkerCommand.INITIALIZE)
    assert (workers.lifecycle_phase(3), workers.last_acknowledged_command_number(3)) == (WorkerPhase.BEGINNING, version)
    assert (workers.active_calls(3), workers.listener_mask_of_draining_worker(3)) == (0, 0)


def test_serving_and_draining_workers_are_listed():
    workers = WorkerTable.create()
    for index, command in enumerate(WorkerCommand):
        workers.init_slot(index, 1, command)
    workers.increment_command_number()
    serving = [
        WorkerCommand.SERVE,
        WorkerCommand.DRAIN,
        WorkerCommand.DRAIN_WITHOUT_NEW_MESSAGES,
        WorkerCommand.REJECT_NEW_REQUESTS,
    ]
    assert workers.active_slots() == serving
    assert workers.draining_slots() == [WorkerCommand.DRAIN]
    workers.set_command(WorkerCommand.DRAIN, WorkerCommand.NO_WORKER)
    workers.increment_command_number()
    assert (len(workers.active_slots()), workers.draining_slots()) == (3, [])
    workers.arena.put_u32(layout.HEADER_BYTES, 0xFFFF_FFFF)  # the version
    workers.init_slot(MAX_WORKER_SLOTS - 1, 1, WorkerCommand.DRAIN)
    assert (workers.increment_command_number(), workers.draining_slots()) == (0, [MAX_WORKER_SLOTS - 1])
    for index in (-1, MAX_WORKER_SLOTS):
        with pytest.raises(ShmError, match="no worker slot"):
            workers.set_command(index, WorkerCommand.SERVE)


def test_per_process_counters_are_summed():
    slots = ProcessTable.create(None, 4, 3)

    def count(row: int) -> None:
        counters = slots.counters(row)
        for _ in range(1000):
            counters.add(1)
        counters.add(2, row)
        counters.add(0, -row)

    assert [run(lambda row=row: count(row)) for row in (0, 1, 3)] == [0, 0, 0]
    assert slots.counter_totals() == [-4, 3000, 4]
    assert [slots.counters(row).get(1) for row in range(4)] == [1000, 1000, 0, 1000]
    assert slots.counters(3).get(0) == -3


def test_a_total_is_reset_without_touching_the_rows():
    slots = ProcessTable.create(None, 2, 2)
    counters = slots.counters(1)
    counters.add(0, 5)
    counters.set(1, 9)
    slots.reset_counter(0)
    assert slots.counter_totals() == [0, 9]
    for sent in (6, 7):  # more than once
        counters.add(0)
        assert (slots.counter_total(0), counters.get(0)) == (1, sent)
        slots.reset_counter(0)


def test_row_or_counter_out_of_range_raises():
    slots = ProcessTable.create(None, 2, 2)
    for access in (
        lambda: slots.counters(2),
        lambda: slots.read_row(2),
        lambda: slots.record_heartbeat(2, 1),
        lambda: slots.claim_row(9, 1, "x", 1),
        lambda: slots.counter_total(2),
        lambda: slots.counters(0).add(2),
        lambda: slots.counters(0).get(2),
        lambda: ProcessTable.create(None, 0, 1),
        lambda: ProcessTable.create(None, 1, 0),
    ):
        with pytest.raises(ShmError):
            access()


def test_counters_continue_in_an_extension_file():
    slots, extension = ProcessTable.create(None, 4, 2), ProcessTable.create(None, 4, 3)
    before = slots.counters(1)
    slots.extra_counters_table = extension
    counters = slots.counters(2)
    for column in range(5):
        counters.add(column, column + 1)
    counters.set(4, 9)
    before.add(1)
    assert slots.counter_totals() == [1, 3, 3, 4, 9]
    assert extension.counter_totals() == [3, 4, 9]
    assert extension.counters(2).get(0) == 3, "stored in the row of its process"
    assert [counters.get(column) for column in (1, 3)] == [2, 4]
    for column in (2, 3):
        slots.reset_counter(column)
    assert (slots.counter_totals(), slots.counters_per_process) == ([1, 3, 0, 0, 9], 5)
    with pytest.raises(ShmError):
        counters.add(5)
    extension.extra_counters_table = ProcessTable.create(None, 4, 1)  # after one more upgrade
    assert slots.counter_totals() == [1, 3, 0, 0, 9, 0]


def test_first_timed_run_is_due_regardless_of_uptime():
    runs = PeriodicTaskCoordinator(NamedSharedIntegers.create(None, 4), 3)
    results = []
    for now_ms in (5_000, 64_999, 65_000):
        results.append(runs.try_begin_task_run(b"work", 60_000, now_ms, lambda row: True))
        runs.end_run(b"work")
    assert results == [True, False, True]


def test_least_recently_used_gateway_row_is_reused():
    for names in permutations((b"a", b"b", b"c")):
        table = GatewayTable.create(None, 3)
        rows = [table.find_or_allocate_row(name, now_s) for now_s, name in enumerate(names, 1)]
        assert [table.find_or_allocate_row(name, 9) for name in (b"new", b"newer")] == rows[:2]


def test_gateway_failure_count_exceeds_16_bits():
    table = GatewayTable.create(None, 1)
    for _ in range(65_537):
        table.count_failure(0, 503)
    assert table.failures_by_code(0) == {503: 65_537}


def test_crash_while_reassigning_a_gateway_row_leaves_no_stale_state():
    for kill in crash_points(4):
        table = GatewayTable.create(None, 1)
        (
            table.find_or_allocate_row(b"old", 1),
            table.count_failure(0, 503),
            table.write_u64(0, REGISTRATION_ACCOUNT_HASH_FIELD, 7),
        )
        kill(table.find_or_allocate_row, b"new", 9)
        assert [table.find_or_allocate_row(b"new", 9), table.find_or_allocate_row(b"new", 9)] == [0, 0]
        assert (
            table.gateway_name(0),
            table.failures_by_code(0),
            table.read_u64(0, REGISTRATION_ACCOUNT_HASH_FIELD),
        ) == (b"new", {}, 0)
        assert table.find_or_allocate_row(b"newer", 10) == 0
    table.set_down_reason(0, b"r" * 99)
    assert (table.down_reason(0), table.read_counter(0, CALLS_ATTEMPTED_COUNTER)) == (b"r" * 48, 0)
    for wrong, message in (
        (lambda: table.find_or_allocate_row(b"", 99), "1 to"),
        (lambda: table.read_u32(1, 0), "row"),
    ):
        with pytest.raises(ShmError, match=message):
            wrong()


def test_process_table_survives_reattaching(tmp_path):
    path = str(tmp_path / "slots")
    slots = ProcessTable.create(path, 2, 9, boot_id=b"boot")
    slots.counters(1).add(8, 3)
    with pytest.raises(ShmError, match="in use"):
        ProcessTable.attach(path)
    slots.arena.close()
    assert ProcessTable.attach(path).counter_totals() == [0] * 8 + [3]


def test_shards_are_spread_evenly_over_the_workers():
    """This also holds for replacement workers; an earlier copy is not affected."""
    shards = CallIdToWorkerMap.create(None, 2)
    before = shards.copy()
    for workers in ([0], [0, 1, 2], [5, 9, 70], [*range(64)]):
        shards.distribute_shards(workers)
        owners = Counter(shards.owning_worker(hash32) for hash32 in range(1024))
        assert set(owners) == set(workers)
        assert max(owners.values()) - min(owners.values()) <= 1
        assert shards.owning_worker(0xFFFFFFFF) == shards.owning_worker(1023)
    assert [before.owning_worker(shard) for shard in range(1024)] == [0, 1] * 512


def test_moved_shard_survives_reopening_the_file(tmp_path):
    path = str(tmp_path / "shards")
    shards = CallIdToWorkerMap.create(path, 2)
    shards.assign_shard(7, 1000)
    for shard in (-1, 1024):
        with pytest.raises(ShmError, match=f"no shard {shard}"):
            shards.assign_shard(shard, 0)
    shards.arena.close()
    again = CallIdToWorkerMap.from_shared_memory(Arena.open_exclusive(path))
    assert (again.owning_worker(7), again.owning_worker(1031)) == (1000, 1000)


# -- cluster page ------------------------------------------------------------


HIGHEST = 2**63 - 1


def tag_state(page: SharedClusterState, tag: bytes) -> tuple[object, ...]:
    """Return the full state of a sharing tag, including whose contacts node 3 acts for."""
    responsibilities = (
        page.is_sharing_tag_active_here(tag),
        page.is_this_node_responsible_for_record(tag, 3),
        page.is_this_node_responsible_for_record(tag, 1),
    )
    return (page.has_sharing_tag(tag), page.version_of_sharing_tag(tag), responsibilities, page.expiry_cutoffs(tag))


def test_sharing_tag_is_active_or_backup_per_epoch():
    """A record with no tag or an unconfigured tag is handled by the node that created it."""
    page, changes, states = (SharedClusterState.create(None, 3, ("vip", "trunks"), grace_s=125), set(), [])
    for epoch, active in ((0, False), (HIGHEST, True), (7, False)):
        if epoch:
            page.set_sharing_tag_state(b"vip", epoch, active)
        changes.add(page.sharing_tag_change_count())
        states.append(tag_state(page, b"vip"))
        assert tag_state(page, b"trunks") == states[0]
        for unknown_tag in (b"", b"gone"):
            assert tag_state(page, unknown_tag) == (False, 0, (False, True, False), (3, 125, 0))
    assert states == [
        (True, 0, (False, False, False), (0, 125, 0)),
        (True, HIGHEST, (True, True, True), (3, 0, 0)),
        (True, 7, (False, False, False), (0, 125, 0)),
    ]
    assert len(changes) == 3, "each change is detectable"
    for tag, epoch, error in ((b"gone", 1, "gone"), (b"vip", HIGHEST + 1, "epoch")):
        with pytest.raises(ShmError, match=error):
            page.set_sharing_tag_state(tag, epoch, is_active=True)


def test_tombstone_cutoff_and_incarnation_round_trip():
    page = SharedClusterState.create(None, 3)
    page.set_expiry_cutoffs(2**64 - 1, 2**63, 5)
    assert page.expiry_cutoffs() == (3, 5, 2**64 - 1)
    assert (page.replication_watermark(), page.clusterer_instance_id()) == (2**63, 0)
    page.set_clusterer_instance_id(1_800_000_000_000)
    assert page.clusterer_instance_id() == 1_800_000_000_000


def test_sync_state_is_per_cluster():
    page = SharedClusterState.create(None, 1, clusters=(1, 65_535))
    page.set_node_in_sync_with_cluster(65_535, True)
    assert SharedClusterState.from_shared_memory(page.arena, 1, (), (1, 65_535)).is_synced(65_535)
    assert not page.is_synced(1)
    assert not page.is_synced(9)
    page.set_node_in_sync_with_cluster(65_535, False)
    assert not page.is_synced(65_535)
    with pytest.raises(ShmError, match="no cluster 9"):
        page.set_node_in_sync_with_cluster(9, True)


def test_number_of_tags_and_clusters_is_limited():
    tags = [f"tag{number}" for number in range(MAX_SHARING_TAGS)]
    clusters = range(1, MAX_CLUSTERS_PER_NODE + 1)
    page = SharedClusterState.create(None, 1, tags, clusters)
    for number, tag in enumerate(tags):
        page.set_sharing_tag_state(tag.encode(), number + 1, is_active=number % 2 == 0)
    for number in clusters:
        page.set_node_in_sync_with_cluster(number, number % 2 == 0)
    assert [page.version_of_sharing_tag(tag.encode()) for tag in tags] == list(range(1, MAX_SHARING_TAGS + 1))
    assert [page.is_sharing_tag_active_here(tag.encode()) for tag in tags] == [True, False] * (MAX_SHARING_TAGS // 2)
    assert [page.is_synced(number) for number in clusters] == [False, True] * (MAX_CLUSTERS_PER_NODE // 2)
    with pytest.raises(ShmError, match="at most"):
        SharedClusterState.create(None, 1, [*tags, "more"])
    with pytest.raises(ShmError, match="at most"):
        SharedClusterState.create(None, 1, (), range(MAX_CLUSTERS_PER_NODE + 1))


def test_crash_in_set_tag_leaves_the_old_or_the_new_state():
    page = SharedClusterState.create(None, 1, ("vip",))
    page.set_sharing_tag_state(b"vip", 5, is_active=True)
    for kill in crash_points(1):
        page.set_sharing_tag_state(b"vip", 5, is_active=True)
        kill(page.set_sharing_tag_state, b"vip", 6, False)
        assert (page.version_of_sharing_tag(b"vip"), page.is_sharing_tag_active_here(b"vip")) in {(5, True), (6, False)}
    assert (page.version_of_sharing_tag(b"vip"), page.is_sharing_tag_active_here(b"vip")) == (6, False)
