"""Tests for binding replication on real tables: nodes converge and removals stay removed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from proxy.cluster.store import CHANGES_LOST_SENTINEL, RecordExpiryCutoffs
from proxy.errors import LockTimeout, TableFull
from proxy.registrar.binding import Binding, encode_bindings
from proxy.registrar.layout import TOMBSTONE_FLAG
from proxy.shm.batch_scan import iter_batches
from proxy.shm.location_table import LocationTable
from proxy.shm.table_ids import LOCATION_TABLE_ID
from tests.unit.workers.clusterer.two_nodes import Pair
from workers.clusterer.store import ReplicatedTableStore
from workers.clusterer.table_adapters import BindingsReplicationAdapter

A, B = b"<sip:alice@198.51.100.7>", b"<sip:alice@198.51.100.8>"
C = b"<sip:alice@198.51.100.9>"
URI_A, URI_B = A[1:-1], B[1:-1]
ALICE = b"alice@example.com"
AT_ONCE = RecordExpiryCutoffs(1, 0, 0, 0)


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    pair = Pair(tmp_path)
    pair.run(7_000)
    yield pair
    pair.close()


def assert_converged(pair: Pair) -> None:
    """Assert that all nodes are synchronized and hold the same data."""
    assert len(pair.roots()) == 1
    assert all(node.cluster.anti_entropy.is_synced() for node in pair.nodes.values())


def record(contact: bytes = URI_A, version: int = 5, flags: int = 0, expires: int = 0) -> bytes:
    binding = Binding(contact, b"c", 1)
    binding.replication_version, binding.origin_node, binding.flags, binding.expires_at = (version, 2, flags, expires)
    return encode_bindings([binding])


# -- between two nodes -----------------------------------------------------------------------------


def test_local_change_overtaken_by_peer_is_still_replicated(pair):
    """Both changes are in one record; the peer's is applied before the local one is read."""
    pair.register(1, b"alice", A)
    pair.run(50)
    pair.register(2, b"alice", B)
    pair.register(1, b"alice", A, expires=0)
    node = pair.nodes[1]
    node.cluster.tick(pair.now + 1, pair.wall)
    for _, _, data in node.cluster.drain_outbox():
        pair.deliver(1, 2, data)
    pair.run(500)
    assert pair.users(1) == pair.users(2) == {ALICE: [URI_B]}
    assert_converged(pair)


@pytest.mark.parametrize("removed", [False, True])
def test_unread_local_change_is_replicated_after_merge(pair, removed):
    """A peer's change to the same AoR arrives before the local change has been read."""
    pair.register(1, b"alice", A)
    pair.run(50)
    pair.register(2, b"alice", B)
    pair.held = []
    pair.run(20)
    if removed:
        pair.register(1, b"alice", A, expires=0)
    else:
        pair.register(1, b"alice", C)
    pair.register(1, b"carol", C)
    assert pair.release(), "the peer's change arrives before the local change ring is read"
    stable = pair.nodes[1].cluster.replication.fully_replicated_until_ms
    pair.run(50)
    expected = [URI_B] if removed else [URI_A, URI_B, C[1:-1]]
    local_users = {ALICE: expected, b"carol@example.com": [C[1:-1]]}
    assert pair.users(1) == pair.users(2) == local_users
    assert pair.nodes[1].cluster.replication.fully_replicated_until_ms > stable
    assert_converged(pair)


@pytest.mark.parametrize("removal", ["unregister", "star", "ul_rm", "ul_rm_contact"])
def test_a_late_registration_does_not_come_back(pair, removal):
    """Node 2 refreshes the binding, and node 1 removes it before the refresh arrives."""
    pair.register(1, b"alice", A)
    pair.run(50)
    pair.held = []
    pair.register(2, b"alice", A)  # a refresh that is still in flight
    pair.run(30)
    editor = pair.editor(1)
    if removal == "unregister":
        pair.register(1, b"alice", A, expires=0)
    elif removal == "star":
        pair.register(1, b"alice", b"*", expires=0)
    elif removal == "ul_rm":
        assert editor.remove_aor(ALICE, pair.wall)
    else:
        assert editor.remove_contact(ALICE, URI_A, pair.wall // 1_000, pair.wall)
    pair.run(30)
    assert pair.release()
    pair.run(500)
    assert pair.users(1) == pair.users(2) == {}
    assert_converged(pair)


def test_contact_is_removed_at_node_that_has_not_received_it(pair):
    pair.held = []
    pair.register(2, b"alice", A)
    pair.run(30)
    pair.register(1, b"alice", A, expires=0)
    pair.run(30)
    pair.release()
    pair.run(500)
    assert pair.users(1) == pair.users(2) == {}
    assert_converged(pair)


@pytest.mark.parametrize("replicated", [0, 1])
def test_wildcard_removes_contacts_not_yet_replicated(pair, replicated):
    if replicated:
        pair.register(1, b"alice", B)
        pair.run(50)
    pair.held = []
    pair.register(2, b"alice", A)
    pair.run(30)
    assert pair.users(1) == ({ALICE: [URI_B]} if replicated else {})
    pair.register(1, b"alice", b"*", expires=0)
    pair.run(30)
    pair.release()
    pair.run(500)
    assert pair.users(1) == pair.users(2) == {}
    assert_converged(pair)
    pair.register(2, b"alice", A)
    pair.run(50)
    assert pair.users(1) == pair.users(2) == {ALICE: [URI_A]}
    assert_converged(pair)


def test_returning_node_does_not_restore_removed_bindings(pair):
    pair.register(1, b"alice", A)
    pair.register(1, b"bob", B)
    pair.run(50)
    pair.cut = {2}
    pair.run(3_000)
    pair.register(1, b"alice", A, expires=0)
    pair.register(1, b"carol", B)
    pair.run(20 * 60_000, step_ms=200)
    for number in (1, 2):
        pair.sweep(number)
    assert pair.users(2) == {ALICE: [URI_A], b"bob@example.com": [URI_B]}
    pair.cut = set()
    pair.run(10_000)
    expected = {b"bob@example.com": [URI_B], b"carol@example.com": [URI_B]}
    assert pair.users(1) == pair.users(2) == expected
    assert_converged(pair)


def test_restart_with_old_table_does_not_restore_removed_bindings(pair):
    pair.register(2, b"alice", A)
    pair.run(50)
    pair.cut = {2}
    pair.nodes[2].restart(keep=True)
    pair.run(3_000)
    pair.register(1, b"alice", A, expires=0)
    pair.run(5_000)
    pair.boot(2)
    pair.cut = set()
    pair.run(10_000)
    assert pair.users(1) == pair.users(2) == {}
    assert_converged(pair)


def test_a_restart_without_a_table_loses_nothing(pair):
    for number in range(200):
        pair.register(1 + number % 2, b"u%d" % number, A)
    pair.register(1, b"u0", A, expires=0)
    pair.run(100)
    pair.nodes[2].restart(keep=False)
    pair.boot(2)
    pair.run(10_000)
    assert len(pair.users(2)) == 199
    assert pair.users(1) == pair.users(2)
    assert_converged(pair)


def test_restarted_clusterer_misses_no_changes(pair):
    pair.register(1, b"alice", A)
    pair.run(50)
    for number in range(50):
        pair.register(1, b"u%d" % number, A)  # in the change ring, but not read yet
    pair.register(1, b"alice", A, expires=0)
    pair.boot(1)
    pair.run(10_000)
    assert len(pair.users(2)) == 50
    assert pair.users(1) == pair.users(2)
    assert_converged(pair)


def test_nodes_converge_after_change_ring_overrun(tmp_path):
    pair = Pair(tmp_path, units=64)
    pair.run(7_000)
    for number in range(500):
        pair.register(1, b"u%d" % number, A)
        pair.run(10 * (number == 250))
    pair.register(1, b"u1", A, expires=0)
    pair.run(10_000)
    assert pair.nodes[1].cluster.outbox.counters["overruns"] == 2
    assert len(pair.users(2)) == 499
    assert_converged(pair)
    pair.close()


def test_tombstones_go_when_every_node_has_them(pair):
    pair.register(1, b"alice", A)
    pair.register(1, b"alice", A, expires=0)
    pair.run(50)
    pair.run(5 * 60_000, step_ms=100)
    pair.sweep(1)
    assert pair.nodes[1].table.count == 1
    pair.run(6 * 60_000, step_ms=100)
    pair.sweep(1)
    pair.sweep(2)
    assert pair.nodes[1].table.count == pair.nodes[2].table.count == 0
    pair.run(100)
    assert_converged(pair)


def test_expiry_is_not_replicated(pair):
    pair.register(1, b"alice", A, expires=60)
    pair.run(61_000, step_ms=100)
    head = pair.nodes[1].cluster.replication.backlog_of_local_changes.next_change_position
    assert pair.sweep(1) == 1
    assert pair.sweep(2) == 0  # expired by this node's clock, but the owner's clock may be behind
    pair.run(5_000, step_ms=100)
    assert pair.sweep(2) == 1
    pair.run(100)
    assert pair.nodes[1].cluster.replication.backlog_of_local_changes.next_change_position == head
    assert_converged(pair)


# -- the store alone -------------------------------------------------------------------------------


def test_merge_is_retried_after_concurrent_commit(pair):
    node = pair.nodes[1]

    class Overtaken(BindingsReplicationAdapter):
        times = 3

        def write_merged_record(self, key: bytes, cas_token: int, payload: bytes | None, body: bytes) -> bool:
            if self.times:
                self.times -= 1
                pair.register(1, b"alice", B)
            return super().write_merged_record(key, cas_token, payload, body)

    adapter = Overtaken(node.table)
    store = ReplicatedTableStore(node.ring, [adapter])
    assert store.merge_peer_record(LOCATION_TABLE_ID, ALICE, record(), AT_ONCE) is not None
    assert pair.users(1) == {ALICE: [URI_A, URI_B]}
    adapter.times = 1_000
    with pytest.raises(LockTimeout):
        store.merge_peer_record(LOCATION_TABLE_ID, ALICE, record(version=9), AT_ONCE)


def test_a_full_table_keeps_what_it_has(tmp_path):
    pair = Pair(tmp_path, nodes=1)
    small = LocationTable.create(str(tmp_path / "small.table"), 16)
    store = ReplicatedTableStore(pair.nodes[1].ring, [BindingsReplicationAdapter(small)])
    for number in range(16):
        assert store.merge_peer_record(LOCATION_TABLE_ID, b"u%d@example.com" % number, record(), AT_ONCE)
    count = small.count
    with pytest.raises(TableFull):
        store.merge_peer_record(LOCATION_TABLE_ID, b"one more", record(), AT_ONCE)
    assert store.merge_peer_record(LOCATION_TABLE_ID, b"u0@example.com", record(version=6), AT_ONCE) is not None
    assert small.count == count
    small.close()
    pair.close()


def test_full_table_at_peer_is_reported(tmp_path):
    pair = Pair(tmp_path)
    pair.run(7_000)
    for number in range(2_000):
        key = b"x%d@example.com" % number
        pair.nodes[2].table.commit(key, 0, record(flags=TOMBSTONE_FLAG, expires=1), 2**32 - 1, 1)
    pair.register(1, b"alice", A)
    pair.run(200)
    assert pair.nodes[2].cluster.outbox.counters["refused"]
    assert "2000" in pair.nodes[2].cluster.link_by_peer[1].replication_stall_reason
    assert not pair.nodes[2].cluster.anti_entropy.is_synced()
    pair.close()


def test_corrupt_record_is_replaced(pair):
    table = pair.nodes[1].table
    table.commit(ALICE, 0, b"garbage", 0, 1)
    store = pair.nodes[1].store
    assert (store.read_record(LOCATION_TABLE_ID, ALICE), store.scan_records(0, 9_000)[0]) == (None, []), (
        "a corrupt record is not replicated"
    )
    assert pair.nodes[1].store.merge_peer_record(LOCATION_TABLE_ID, ALICE, record(), AT_ONCE) == record()
    assert (table.count_aors_and_bindings(), store.record_body_before_last_merge) == ((1, 1), None)


def test_change_from_peer_is_not_replicated_again(pair):
    node = pair.nodes[1]
    for number in range(2):  # after a local change that has not been read
        pair.register(1, b"u%d" % number, A)
        node.store.merge_peer_record(LOCATION_TABLE_ID, ALICE, record(version=5 + number), AT_ONCE)
    assert [node.pending_change_count(limit) for limit in (1, 9, 9)] == [1, 1, 0]
    assert node.store.record_body_before_last_merge == record()


def test_applied_record_sets_gauges_and_expiry(pair):
    node = pair.nodes[1]
    node.store.merge_peer_record(LOCATION_TABLE_ID, ALICE, record(expires=77), RecordExpiryCutoffs(1, 10, 0, 0))
    assert (node.table.count_aors_and_bindings(), node.table.expires_at(ALICE)) == ((1, 1), 77)
    tombstone = record(version=600_000 << 16, flags=TOMBSTONE_FLAG, expires=1)
    node.store.merge_peer_record(LOCATION_TABLE_ID, ALICE, tombstone, RecordExpiryCutoffs(1, 10, 0, 0))
    assert (node.table.count_aors_and_bindings(), node.table.expires_at(ALICE)) == ((0, 0), 1_200)


def test_a_scan_gives_everything_once(pair):
    for number in range(300):
        pair.register(1, b"u%d" % number, A)
    store = pair.nodes[1].store
    keys = [key for batch in iter_batches(store.scan_records, 16) for _, key, _ in batch]
    assert sorted(keys) == sorted(b"u%d@example.com" % n for n in range(300))
    assert store.read_record(LOCATION_TABLE_ID, b"u300@example.com") is None
    assert ReplicatedTableStore(pair.nodes[1].ring, []).scan_records(0, 10) == ([], 0)


def test_writer_crash_forces_full_rescan(pair):
    node = pair.nodes[1]
    assert node.store.has_read_all_changes
    node.ring.mark_lock_stripe_dirty(LOCATION_TABLE_ID, 3)
    assert not node.store.has_read_all_changes
    assert node.pending_change_count(10) == CHANGES_LOST_SENTINEL
    assert node.store.has_read_all_changes
    node.ring.mark_lock_stripe_dirty(99, 3)  # of a table that is not shared
    node.ring.append_change(99, b"x")
    assert node.pending_change_count(10) == 0
