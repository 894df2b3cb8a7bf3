"""Effects on other processes when a lock holder stops, crashes or exits without unlocking."""

from __future__ import annotations

import shutil

import pytest

from proxy.errors import LockTimeout, ShmError, ShmUnavailable
from proxy.shm import layout
from proxy.shm.arena import LOCKED, OWNER_DIED, Arena
from proxy.shm.database_table_cache import SharedDatabaseTableCache
from proxy.shm.inbox import NORMAL_LOCK_TIMEOUT_NS, STUCK_LOCK_TIMEOUT_NS, InterProcessQueue
from proxy.shm.location_table import LocationTable
from proxy.shm.nonce_table import NonceTable
from proxy.shm.repair import check_hash_table_consistency, reclaim_leaked_slots, recover_abandoned_locks
from tests.support.shm.processes import colliding_keys, end, run, spawn_stopped

LOCK_OFFSET = 4096


@pytest.fixture
def arena() -> Arena:
    arena = Arena.anonymous(65_536)
    arena.init_lock(LOCK_OFFSET)
    return arena


def test_lock_of_a_dead_holder_is_acquired_and_reports_owner_died(arena):
    assert run(lambda: arena.lock(LOCK_OFFSET)) == 0
    assert arena.lock(LOCK_OFFSET) is True
    arena.mark_consistent(LOCK_OFFSET)
    arena.unlock(LOCK_OFFSET)
    assert run(lambda: arena.lock(LOCK_OFFSET)) == 0
    assert arena.try_lock(LOCK_OFFSET) == OWNER_DIED
    arena.mark_consistent(LOCK_OFFSET)
    arena.unlock(LOCK_OFFSET)
    assert arena.try_lock(LOCK_OFFSET) == LOCKED
    arena.unlock(LOCK_OFFSET)


def test_lock_released_without_repair_is_reported_as_unusable(arena):
    assert run(lambda: arena.lock(LOCK_OFFSET)) == 0
    assert arena.lock(LOCK_OFFSET)
    arena.unlock(LOCK_OFFSET)
    with pytest.raises(ShmError, match="unusable"):
        arena.lock(LOCK_OFFSET)


def test_unlocking_a_lock_that_is_not_held_raises(arena):
    with pytest.raises(ShmError, match="not held by this process"):
        arena.unlock(LOCK_OFFSET)
    with pytest.raises(ShmError, match="cannot be adopted"):
        arena.mark_consistent(LOCK_OFFSET)


def test_stopped_writer_blocks_only_writers_of_its_stripe(table):
    table.arena.lock_wait_ns = 2_000_000
    assert table.commit(b"alice", 0, b"one", 1, 1)
    cas_token = table.read_with_cas_token(b"alice")[1]
    stripe = table.hash_key(b"alice") & table.lock_stripe_mask
    pid = spawn_stopped(lambda: table.lock_stripe(stripe))
    try:
        with pytest.raises(LockTimeout, match="held for too long"):
            table.commit(b"alice", cas_token, b"two", 1, 1)
        assert table.read_with_cas_token(b"alice")[0] == b"one"
        assert table.scan(0, 1000)[0] == [(b"alice", b"one")]
        for number in range(20):
            key = b"k%d" % number
            if table.hash_key(key) & table.lock_stripe_mask != stripe:
                assert table.commit(key, 0, b"v", 1, 1)
        assert reclaim_leaked_slots(table) == 0
    finally:
        end(pid)
    assert table.commit(b"alice", cas_token, b"two", 1, 1)
    assert table.lock_recovery_count == 1
    assert check_hash_table_consistency(table).ok


def test_locks_of_dead_processes_are_recovered_and_counted(table):
    assert recover_abandoned_locks(table) == 0
    lock_actions = ((lambda: table.lock_stripe(3)), (lambda: table.slabs.acquire_free_list_lock(0, 1)))
    for number, hold in enumerate(lock_actions, 1):
        assert run(hold) == 0
        reclaim_leaked_slots(table, 1)
        assert (table.lock_recovery_count, recover_abandoned_locks(table)) == (number, 0)
    (key,) = colliding_keys(table, 1)  # also recovered by a process that frees a slot
    assert table.commit(key, 0, b"v", 1, 1)
    assert run(lock_actions[1]) == 0
    assert table.commit(key, table.cas_token_of_last_written_record, None, 0, 0)
    assert (table.lock_recovery_count, check_hash_table_consistency(table).leaked_slots) == (3, 0)


def test_first_and_last_lock_are_repaired_while_others_are_held(table):
    slabs, last = table.slabs, (len(layout.SLOT_SIZES) - 1, layout.FREE_LISTS_PER_SIZE_CLASS - 1)

    def hold(stripes: list[int], lists: list[tuple[int, int]]) -> None:
        for stripe in stripes:
            table.lock_stripe(stripe)
        for free_list in lists:
            slabs.acquire_free_list_lock(*free_list)
            # its first slot
            table.arena.put_u32(slabs.free_list_lock_offset(*free_list) + layout.LOCK_BYTES, 0)

    assert table.commit(*colliding_keys(table, 1, 4), 0, b"v", 1, 1)  # gives list 0 a page
    assert run(lambda: hold([0, table.lock_stripe_mask], [(0, 0), last])) == 0
    pid = spawn_stopped(lambda: hold([1], [(0, 1)]))
    try:
        assert (recover_abandoned_locks(table), recover_abandoned_locks(table)) == (4, 0)
    finally:
        end(pid)
    report = check_hash_table_consistency(table)
    assert (report.free_slots + report.record_count, table.lock_recovery_count) == (report.total_slots, 6)


@pytest.mark.parametrize(
    ("create", "use"),
    [
        (lambda path: LocationTable.create(path, 64), lambda it: it.commit(b"a", 0, b"b", 1, 1)),
        (lambda path: NonceTable.create(path, 1, 1, 0), lambda it: it.check_and_record_nonce_count(7, 1, 1, 1, 1) == 0),
        (lambda path: SharedDatabaseTableCache.create(path, 1, 99), lambda it: it.publish_rows(0, []) is None),
    ],
    ids=["location", "nonces", "rows"],
)
def test_locks_held_at_power_failure_are_free_after_attach(tmp_path, create, use):
    table = create(str(tmp_path / "table"))
    locks = range(LOCK_OFFSET, getattr(table, "buckets_offset", LOCK_OFFSET + 1), layout.CACHE_LINE_BYTES)
    for at in locks:
        table.arena.lock(at)
    left = shutil.copy(tmp_path / "table", tmp_path / "left")
    for at in locks:
        table.arena.unlock(at)
    assert use(type(table).open_and_recover(str(left)))


def test_writer_stopped_in_the_allocator_blocks_no_other_writer(table):
    table.arena.lock_wait_ns = 2_000_000
    for number in range(40):
        assert table.commit(b"k%d" % number, 0, b"v", 1, 1)
    pid = spawn_stopped(lambda: table.slabs.acquire_free_list_lock(0, 1))
    try:
        for number in range(40):
            key = b"k%d" % number
            assert table.commit(key, table.read_with_cas_token(key)[1], b"w", 1, 1)
            assert table.commit(b"n%d" % number, 0, b"v", 1, 1)
            assert table.commit(b"n%d" % number, table.read_with_cas_token(b"n%d" % number)[1], None, 1, 1)
        assert reclaim_leaked_slots(table, 1_000_000) == 0
    finally:
        end(pid)
    leaked = check_hash_table_consistency(table).leaked_slots  # slots of the busy list could not be given back
    assert 0 < leaked < 40
    assert reclaim_leaked_slots(table, 1_000_000) == leaked
    assert check_hash_table_consistency(table).leaked_slots == 0
    assert table.reclaimed_leaked_slot_count == leaked


def test_stopped_producer_blocks_the_inbox_but_a_dead_one_does_not():
    inbox = InterProcessQueue.create(size=4096)
    pid = spawn_stopped(lambda: inbox.arena.lock(layout.HEADER_BYTES))
    assert not inbox.push(1, b"a", 1, b"x")
    assert inbox.arena.lock_wait_ns == STUCK_LOCK_TIMEOUT_NS, "further pushes fail quickly"
    end(pid)
    assert inbox.push(1, b"a", 1, b"x")
    assert inbox.arena.lock_wait_ns == NORMAL_LOCK_TIMEOUT_NS


def test_atomic_word_operations(arena):
    arena.put_u64(LOCK_OFFSET, 5)
    assert arena.fetch_add_u64(LOCK_OFFSET, 3) == 5
    arena.add_u64(LOCK_OFFSET, -1)
    arena.add_unshared_u64(LOCK_OFFSET, 2)
    assert [arena.compare_swap_u64(LOCK_OFFSET, *pair) for pair in ((8, 1), (9, 1 << 40))] == [False, True]
    assert arena.u64(LOCK_OFFSET) == 1 << 40
    assert [arena.compare_swap_u32(LOCK_OFFSET, *pair) for pair in ((7, 1), (0, 4))] == [False, True]
    assert (arena.u32(LOCK_OFFSET), arena.u16(LOCK_OFFSET), arena.u32(LOCK_OFFSET + 4)) == (4, 4, 1 << 8)


def test_sum_fresh_adds_only_counts_of_the_given_epochs(arena):
    for index, epoch in enumerate((6, 7, 9, 10, 2**32 - 1)):
        arena.put_u64(LOCK_OFFSET + 8 * index, epoch << 32 | 10**index)
    assert arena.sum_recent_counts(LOCK_OFFSET, 5, 7, 2) == 110
    assert arena.sum_recent_counts(LOCK_OFFSET, 2, 7, 2) == 10
    assert arena.sum_recent_counts(LOCK_OFFSET, 5, 2**32 - 1, 7) == 10_001, "epochs wrap around"


def test_arena_file_is_private_and_preallocated(tmp_path):
    path = tmp_path / "file"
    arena = Arena.create(str(path), 1 << 20)
    status = path.stat()
    assert (status.st_mode & 0o777, status.st_size) == (0o600, 1 << 20)
    assert status.st_blocks * 512 >= 1 << 20, "without preallocation, a full disk would crash the writer"
    for open_file, reason in ((Arena.open_exclusive, "in use by another"), (Arena.open_private, "in use by another")):
        with pytest.raises(ShmUnavailable, match=reason):
            open_file(str(path))
    with pytest.raises(ShmError, match="exists already"):
        Arena.create(str(path), 1 << 20)
    joined = Arena.open_shared(str(path))
    joined.put_u32(LOCK_OFFSET, 7)
    assert arena.u32(LOCK_OFFSET) == 7
    arena.close()
    before = path.read_bytes()
    looked = Arena.open_private(str(path))
    looked.put_u32(LOCK_OFFSET, 8)
    assert path.read_bytes() == before, "a private mapping does not change the file"


def test_out_of_bounds_or_misaligned_access_raises(arena):
    for access in (
        lambda: arena.u32(65_536),
        lambda: arena.u32(2),
        lambda: arena.u64(65_532),
        lambda: arena.u64(4),
        lambda: arena.u16(1),
        lambda: arena.put_u32(1 << 63, 1),
        lambda: arena.put_u16(65_536, 1),
        lambda: arena.put_u64(65_536, 1),
        lambda: arena.add_u64(65_536, 1),
        lambda: arena.add_unshared_u64(65_536, 1),
        lambda: arena.fetch_add_u64(65_536, 1),
        lambda: arena.compare_swap_u32(65_536, 0, 1),
        lambda: arena.compare_swap_u64(65_532, 0, 1),
        lambda: arena.sum_recent_counts(65_528, 2, 0, 1),
        lambda: arena.is_unchanged(65_536, 0),
        lambda: arena.copy(65_530, 7),
        lambda: arena.put(65_530, b"1234567"),
        lambda: arena.equals(65_530, b"1234567"),
        lambda: arena.hash_range(0, 65_537, 1),
        lambda: arena.zero(1, 65_536),
        lambda: arena.is_zero(1, 65_536),
        lambda: arena.lock(65_500),
        lambda: arena.init_lock(4100),
        lambda: arena.try_lock(65_530),
        lambda: arena.mark_consistent(65_500),
        lambda: arena.unlock(65_500),
        lambda: arena.prefetch(65_530, 7),
    ):
        with pytest.raises(ShmError, match="outside or not aligned"):
            access()
    arena.close()
    with pytest.raises(ShmError):
        arena.u32(0)
