"""Nodes sharing a key-value store that gets disconnected, loses data and fails over.

The store is an in-memory fake, which shows everything that a real backend has to implement.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.limits import counters as counter_ids
from proxy.limits.counters import REDIS_SLOW_QUERIES, REDIS_TOTAL_QUERIES
from proxy.limits.measures import SHM_COLUMNS_FOR_ALL_METRICS
from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.registrar.layout import TOMBSTONE_FLAG
from proxy.shm.process_table import ProcessTable
from tests.support.storage.key_value_store import ALICE, Contents, MemoryStore, Server, contact, put
from tests.support.storage.sharing import TABLE_FULL_ERROR, USERS, Network, Node
from tests.support.workers.child_fixtures import lines, log, tokyo  # noqa: F401
from workers.storage import key_value_mirror, record_store
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.documents import (
    compute_location_document_version,
    decode_location_document,
    encode_location_document,
    has_newer_contact_change,
    read_document_version,
)
from workers.storage.key_value_mirror import KeyValueServerGroup, LocationKeyValueMirror
from workers.storage.record_store import CONNECT_TIMEOUT_S, KeyValueLocationStore

STEPS = 60


MakeNetwork = Callable[..., Network]


@pytest.fixture
def server() -> Server:
    return Server()


@pytest.fixture
def make_network(server: Server, tmp_path: Path) -> Iterator[MakeNetwork]:
    def connect(context: Any) -> tuple[MemoryStore, LocationKeyValueMirror]:
        store = MemoryStore(server)
        return store, LocationKeyValueMirror(context, store)

    def make(seed: int = 1, through: bool = True) -> Network:
        return Network(connect, tmp_path, random.Random(seed), through)

    return make


def users_in(server: Server) -> set[str]:
    users = set()
    for key, document in server.primary.documents.items():
        record = decode_location_document(document)
        assert record is not None
        assert read_document_version(document) == compute_location_document_version(record)
        if any(not binding.flags & TOMBSTONE_FLAG for binding in decode_bindings(record)):
            users.add(key.partition(b"@")[0].decode())
    return users


def inject_fault(network: Network, server: Server) -> None:
    kind = network.rng.randrange(8)
    if kind == 0:
        server.replicate()
    elif kind == 1:
        server.fail_over()
    elif kind == 2:
        network.rng.choice(network.nodes).database.loses_responses = True
    else:
        network.random_event()


@pytest.mark.parametrize("through", [True, False], ids=["through", "back"])
@pytest.mark.parametrize("seed", range(40))
def test_confirmed_registrations_survive_random_failures(seed, through, make_network, server):
    network = make_network(seed, through)
    for _ in range(STEPS):
        network.random_register() if network.rng.random() < 0.5 else inject_fault(network, server)
    network.settle()
    network.settle()
    for user, may_be in network.acceptable_states.items():
        assert (user in users_in(server)) in may_be, f"{user} in the store"
        for node in network.nodes:
            assert (user in node.users()) in may_be, f"{user} at node {node.number}"


def test_consistent_store_is_not_rewritten(make_network, server):
    """Two nodes with different records for one phone must not keep overwriting each other."""
    network = make_network()
    for user in USERS:
        network.register(network.rng.choice(network.nodes), user, True, "<sip:a@192.0.2.7>")
    network.settle()
    written = len(server.primary.written)
    for node in network.nodes:
        node.mirror.queue_all_records_for_writing()
    network.settle()
    assert len(server.primary.written) == written


def test_expired_contact_is_not_resurrected(make_network, server):
    """One of two contacts expires; no node writes it back, whichever notices first."""
    network = make_network()
    one, other = network.nodes
    network.settle()
    now = int(time.time())
    short, long = Binding(b"sip:short@192.0.2.7", b"1"), Binding(b"sip:long@192.0.2.7", b"2")
    for number, binding in enumerate((short, long), 1):
        binding.replication_version, binding.origin_node, binding.modified_at = (now * 65_536_000 + number, 1, now)
    short.expires_at, long.expires_at = now - 1, now + 3_600
    put(server, short, long)
    for node in (one, other, one, other):
        assert node.write()
        node.mirror.queue_all_records_for_writing()
    assert len(server.primary.written) == 1
    assert [each.contact for each in decode_bindings(one.table.read_with_cas_token(ALICE)[0])] == [long.contact]


@pytest.mark.parametrize(("ahead_s", "is_accepted"), [(80_000, True), (90_000, False)])
def test_document_dated_over_a_day_ahead_is_rejected(ahead_s, is_accepted, make_network, server):
    node = make_network().nodes[0]
    put(server, contact(b"a", -ahead_s, 3_600))
    assert node.write()
    assert node.users() == ({"alice"} if is_accepted else set())
    assert len(node.errors) == node.counts[counter_ids.ROWS_REJECTED_BY_DATABASE] == (not is_accepted)


@pytest.mark.parametrize("is_first", [True, False])
def test_most_recently_written_of_two_stores_is_used(is_first, make_network):
    """A read-only store is a replica, or was started by accident."""
    servers = [Server(), Server(), Server()]
    servers[is_first].primary.written = [(b"alice@example.com", b"1")]
    stores: Any = [SimpleNamespace(database=MemoryStore(server)) for server in servers]
    servers[2].primary.written = [(b"alice@example.com", b"1")] * 2
    stores[2].database.is_cut = True
    group: Any = SimpleNamespace(active_databases=[], mirrored_databases=stores)
    assert KeyValueServerGroup.databases_by_preference(group)[0] is stores[is_first]
    group.active_databases = stores[1:2]
    assert KeyValueServerGroup.databases_by_preference(group)[0] is stores[1]


def test_loaded_node_scans_another_store_in_the_background(make_network):
    network = make_network()
    node = network.nodes[0]
    for user in USERS:
        network.register(node, user, True, "<sip:a@192.0.2.7>")
    node.mirror.reconcile_with_database()
    assert not node.mirror.continue_rescan()
    node.mirror.stop_writing_to_database()
    assert not node.mirror.is_in_sync
    node.mirror.reconcile_with_database()
    assert node.mirror.is_in_sync
    assert node.mirror.continue_rescan()


def test_node_behind_the_change_log_rereads_everything(make_network):
    network = make_network()
    network.settle()
    one, other = network.nodes
    network.register(one, "u1", True, "<sip:a@192.0.2.7>")
    for other.database.has_complete_feed in (False, True):
        assert other.write()
    assert other.users() == {"u1"}


def test_garbage_in_the_store_is_replaced(make_network, server):
    network = make_network()
    for text in (b"", b"x", b"{}", b'{"version":"0","record":7}', b"\xff" * 100):
        server.primary.documents[b"alice@example.com"] = text
        network.settle()
        network.register(network.nodes[0], "alice", True, "<sip:a@192.0.2.7>")
        assert users_in(server) == {"alice"}


def test_binding_that_does_not_fit_the_table_stays_in_the_store(make_network, server, tmp_path):
    network = make_network()
    for number in range(20):
        network.register(network.nodes[0], f"u{number}", True, "<sip:a@192.0.2.7>")
    small = Node(3, network.nodes[0].connect, tmp_path, capacity=5)
    assert small.write()
    small.mirror.start_rescan(), small.finish_scan()
    assert (len(small.users()), small.errors) == (5, [TABLE_FULL_ERROR] * 2)
    assert len(users_in(server)) == 20


def test_full_node_does_not_remove_a_contact_it_cannot_load(make_network, server, tmp_path):
    """One user's phones register at two nodes, one of which is full."""
    network = make_network()
    large = network.nodes[0]
    small = Node(3, large.connect, tmp_path, capacity=2)
    assert small.write()
    network.register(small, "alice", True, "<sip:desk@192.0.2.7>")
    network.register(small, "bob", True, "<sip:bob@192.0.2.7>")
    network.register(large, "alice", True, "<sip:mobile@192.0.2.7>")

    def stored() -> dict[bytes, int]:
        record = decode_location_document(server.primary.documents[b"alice@example.com"])
        assert record is not None
        return {binding.contact: binding.cseq for binding in decode_bindings(record)}

    for _ in range(2):
        network.register(small, "alice", True, "<sip:desk@192.0.2.7>")
        expected = {b"sip:desk@192.0.2.7": network.cseq, b"sip:mobile@192.0.2.7": 3}
        assert stored() == expected
        assert large.write()
        assert stored() == expected


def test_node_does_not_remove_a_contact_it_cannot_load_right_now(make_network, server):
    """Another process holds the lock on the record."""
    network, key = make_network(), b"alice@example.com"
    network.settle()
    one, other = network.nodes
    network.register(other, "alice", True, "<sip:mobile@192.0.2.7>")
    network.is_write_through, table = False, one.table
    for _ in range(2):
        network.register(one, "alice", True, "<sip:desk@192.0.2.7>")
        table.lock_stripe(table.hash_key(key) & table.lock_stripe_mask)
        assert one.write()
        table.arena.unlock(table.stripe_lock_offset(table.hash_key(key)))
        stored = decode_bindings(decode_location_document(server.primary.documents[key]))
        assert sorted(binding.cseq for binding in stored) == [1, network.cseq]
    assert (one.errors[0][0], one.errors[0][1]["key"]) == ("row not loaded", key)


def test_records_are_written_in_counted_batches_with_heartbeats(make_network, server, monkeypatch):
    monkeypatch.setattr(key_value_mirror, "DOCUMENTS_PER_REQUEST", 2)
    network = make_network(through=False)
    network.settle()
    one, other = network.nodes
    network.register(other, "u0", True, "<sip:b@192.0.2.7>"), other.mirror.flush()
    for user in (*USERS, "last"):
        network.register(one, user, True, "<sip:a@192.0.2.7>")
    one.counts.clear()
    one.database.is_cut = True
    with pytest.raises(DatabaseUnavailable):
        one.mirror.flush()
    one.database.is_cut = False
    one.mirror.flush()
    written = {
        counter_ids.STORAGE_FAILURES: 1,
        counter_ids.STORAGE_TRANSACTIONS: 4,
        counter_ids.STORAGE_ROWS_WRITTEN: 5,
    }
    assert (one.counts, one.database.conflict_retry_count) == (
        written | {"heartbeat": 3, "heartbeat_without_reload": 5},
        1,
    )
    other.database.max_feed_entries = 3
    other.mirror.poll_remote_changes()
    assert other.users() == {*USERS, "last"}
    other.lose_table()
    assert other.mirror.reconcile_with_database() == 6, "the result counts contacts"
    assert (other.counts["heartbeat"] >= 3, other.counts[counter_ids.TABLE_COMPARISONS_WITH_DATABASE]) == (True, 1)
    other.mirror.flush()
    other.table.commit(b"u1@example.com", other.table.read_with_cas_token(b"u1@example.com")[1], None, 0, 0)
    network.register(other, "after", True, "<sip:a@192.0.2.7>")
    other.mirror.keys_to_write = {b"u1@example.com": None, **other.mirror.keys_to_write}  # expired
    other.mirror.flush()
    assert ("after" in users_in(server), b"u1@example.com" in other.mirror.db_state_by_key) == (True, False)


def test_slow_queries_are_counted(server, monkeypatch):
    store = MemoryStore(server)
    store.counters = ProcessTable.create(None, 1, SHM_COLUMNS_FOR_ALL_METRICS).counters(0)
    for longest_s in (60.0, -1.0):
        monkeypatch.setattr(record_store, "SLOW_QUERY_S", longest_s)
        assert store.run_operation(store.read_location_documents, [b"alice@example.com"]) == [b""]
    assert store.counters.get(REDIS_TOTAL_QUERIES) == 2
    assert store.counters.get(REDIS_SLOW_QUERIES) == 1


@pytest.mark.parametrize(("took_s", "attempts"), [(0.0, 2), (CONNECT_TIMEOUT_S, 1)])
def test_query_is_retried_after_a_closed_connection_but_not_a_timeout(server, monkeypatch, took_s, attempts):
    store, tried, started_at = MemoryStore(server), [], time.monotonic()

    def work() -> str:
        tried.append(store._is_connected)
        if len(tried) == 1:
            monkeypatch.setattr(time, "monotonic", lambda: started_at + 1 + took_s)
            raise ConnectionError("closed")
        return "found"

    store.run_operation(store.change_feed_end_position)
    monkeypatch.setattr(time, "monotonic", lambda: started_at + 1)
    store.disconnect = lambda: tried.append("closed")
    with suppress(DatabaseUnavailable):
        assert store.run_operation(work) == "found"
    assert tried == [True, "closed", True][: attempts + 1]


def test_write_that_keeps_conflicting_is_deferred_to_the_next_iteration(make_network):
    network = make_network(through=False)
    node = network.nodes[0]
    node.write()
    for user in ("alice", "bob"):
        network.register(node, user, True, "<sip:a@192.0.2.7>")
    node.database.compare_and_set = lambda changes: {change.aor: b"" for change in changes}
    assert (node.write(), [*node.mirror.keys_to_write]) == (False, [ALICE, b"bob@example.com"])
    assert node.database.conflict_retry_count == 2 * key_value_mirror.MAX_WRITE_ATTEMPTS


def test_a_phone_that_registers_while_a_document_is_merged_is_not_lost(make_network, monkeypatch):
    network, commit = make_network(), key_value_mirror.commit_location_record
    one, other = network.nodes
    network.settle()
    network.is_write_through = False

    def come_between(*change: Any) -> bool:
        monkeypatch.setattr(key_value_mirror, "commit_location_record", commit)
        network.register(other, "u0", True, "<sip:here@192.0.2.7>")
        return commit(*change)

    network.register(one, "u0", True, "<sip:there@192.0.2.7>"), one.write()
    monkeypatch.setattr(key_value_mirror, "commit_location_record", come_between)
    other.mirror.poll_remote_changes()
    contacts = {binding.contact for binding in decode_bindings(other.table.read_with_cas_token(b"u0@example.com")[0])}
    assert contacts == {b"sip:here@192.0.2.7", b"sip:there@192.0.2.7"}


def test_document_lists_contacts_and_their_expiry(tokyo):  # noqa: F811
    binding = Binding(b"sip:alice@192.0.2.7", b"call", 1)
    binding.replication_version, binding.origin_node = 5 << 16, 1
    binding.expires_at = 1_797_741_000
    record = encode_bindings([binding])
    version, text, ends_at = encode_location_document(record, compute_location_document_version(record), 7_200)
    assert text.startswith(b'{"version":"%s","contacts":{"sip:alice@192.0.2.7":"2026-12-20T04:30:00Z"}' % version)
    assert binding.expires_at < ends_at < binding.expires_at + 3_600
    assert decode_location_document(text) == record
    binding.expires_at = 0
    _, text, ends_at = encode_location_document(encode_bindings([binding]), version, 7_200)
    assert (b'"never"' in text, ends_at) == (True, 0)
    binding.flags = TOMBSTONE_FLAG
    _, text, ends_at = encode_location_document(encode_bindings([binding]), version, 7_200)
    assert 7_200 <= ends_at < 10_800, "kept for as long as the binding could have lasted"
    assert b'"contacts":{}' in text


def test_document_version_order_depends_only_on_the_newest_contact():
    known_version = b"%016x%016x" % (5, 5)
    is_newer = [
        has_newer_contact_change(b"%016x%016x" % version, known_version) for version in ((6, 0), (5, 9), (4, 9))
    ]
    assert is_newer == [True, False, False]


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(("expires", "ends_at"), [(9_000, 9_060), (7_000, 7_265)])
def test_document_expires_a_minute_after_its_last_binding_or_tombstone(order, expires, ends_at):
    bindings = [Binding(b"sip:\xff@%d" % number, b"call", 1) for number in range(3)]
    for binding, until in zip(bindings, (expires, 100, 100), strict=True):
        binding.replication_version, binding.origin_node, binding.expires_at = 5_000 << 16, 1, until
    bindings[1].flags = TOMBSTONE_FLAG
    assert encode_location_document(encode_bindings(bindings[::order]), b"0" * 32, 7_200).expires_at == ends_at


@pytest.mark.parametrize("text", [b"", b"[]", b"{}", b'{"record":7}', b'{"record":"AAAA"}'])
def test_foreign_document_contains_no_record(text):
    assert decode_location_document(text) is None


def test_store_that_rejects_writes_is_down_until_a_write_succeeds(server, log, lines):  # noqa: F811
    store = MemoryStore(server)
    KeyValueLocationStore.__init__(store, "redis://:secret@memory", log)
    (
        store.run_operation(store.change_feed_end_position),
        store.drop_connection(),
        store.run_operation(store.change_feed_end_position),
    )
    store.is_cut = True
    with pytest.raises(DatabaseUnavailable, match="cut off"):
        store.run_operation(store.compare_and_set, [])
    assert (store.possible_data_loss_count, store.connected_to) == (1, None)
    store.is_cut = False
    store.run_operation(store.change_feed_end_position)
    assert (store.possible_data_loss_count, len(lines)) == (2, 1), "another server may have been written to meanwhile"
    store.run_operation(store.compare_and_set, [])
    assert "database is up again database=redis://:***@memory" in lines[1]
    store.is_available = lambda: False
    with pytest.raises(DatabaseUnavailable, match="cut off"):
        store.run_operation(store.change_feed_end_position)
    errors = (OSError(), OSError("a\nb."), OSError("c" * 301))
    assert [*map(record_store.format_store_error, errors)] == ["OSError", "a b", "c" * 300]


@pytest.mark.parametrize("is_held", [False, True])
def test_expired_entries_are_neither_loaded_nor_rewritten(make_network, server, is_held):
    """A tombstone expires when its contact would have expired."""
    network = make_network(through=False)
    node = network.nodes[0]
    node.write(), network.register(node, "alice", True, "<sip:here@192.0.2.7>")
    over = contact(b"over", 99, -9)
    tombstones = [contact(b"%d" % age_s, age_s, -1, TOMBSTONE_FLAG) for age_s in (7_000, 7_400)]
    put(server, over, *tombstones), put(server, over, key=b"bob@example.com")
    if is_held:
        node.table.lock_stripe(node.table.hash_key(ALICE) & node.table.lock_stripe_mask)
    ends, replace = [], node.database.compare_and_set
    node.database.compare_and_set = lambda bindings: ends.append(bindings[0].document.expires_at) or replace(bindings)
    node.mirror.flush()
    if is_held:
        node.table.arena.unlock(node.table.stripe_lock_offset(node.table.hash_key(ALICE)))
    contacts = {
        binding.contact for binding in decode_bindings(decode_location_document(server.primary.documents[ALICE]))
    }
    assert contacts == {b"sip:here@192.0.2.7", b"sip:7000@192.0.2.7"}
    assert (node.write(), node.table.count) == (True, 1)
    cas_token = node.table.read_with_cas_token(ALICE)[1]
    put(server, over, *decode_bindings(node.table.read_with_cas_token(ALICE)[0])), node.write()
    assert node.table.read_with_cas_token(ALICE)[1] == cas_token, "nothing has changed"
    started_at = time.time()
    network.register(node, "alice", False, "*"), node.write()
    assert ends[-1] >= started_at + 7_200


def test_corrupt_record_is_not_written_and_is_replaced_by_a_document(make_network, server):
    node = make_network().nodes[0]
    (node.write(), node.table.commit(ALICE, 0, b"damaged", 0, 0), node.mirror.queue_changed_keys([ALICE]))
    assert (node.write(), server.primary.documents) == (True, {})
    put(server, contact(b"a", 9, 900)), node.write()
    assert node.users() == {"alice"}


def test_store_is_not_queried_for_known_records(make_network, server):
    network = make_network(through=False)
    node = network.nodes[0]
    node.write(), network.register(node, "alice", True, "<sip:a@192.0.2.7>"), node.counts.clear()
    node.mirror.flush(), node.mirror.queue_changed_keys([ALICE]), node.write()
    assert node.counts["heartbeat_without_reload"] == 2, "one write, and one read of the change feed"
    (node.mirror.stop_writing_to_database(), node.mirror.reconcile_with_database(), node.finish_scan())
    put(server, contact(b"b", 9, 900), key=b"bob@example.com")
    assert node.mirror.reconcile_with_database() == 1, "the store is active again, and is read at once"
    put(server, contact(b"b", 5, -1, TOMBSTONE_FLAG), key=b"bob@example.com")
    assert node.mirror.reconcile_with_database() == 1


@pytest.mark.parametrize("fault", ["an older state", "lost", "lost, and noted"])
def test_records_lost_by_the_store_are_rewritten(make_network, server, fault):
    node = make_network().nodes[0]
    both = contact(b"a", 9, 900), contact(b"b", 20, 900)
    put(server, *both), node.write()
    if fault == "an older state":
        put(server, both[0])
    elif fault == "lost":
        server.primary.documents.clear()
        server.primary = Contents(server.primary)  # the store was restarted
    else:
        put(server, *both, contact(b"over", 5, -1)), node.write()
        server.primary.documents.clear(), node.mirror.queue_changed_keys([ALICE])
    node.write(), node.write()
    assert len(decode_bindings(decode_location_document(server.primary.documents[ALICE]))) == 2
