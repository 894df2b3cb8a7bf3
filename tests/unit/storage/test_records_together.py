"""Batches of records for a key-value store: a problem with one does not block the others."""

from __future__ import annotations

import pytest

from proxy.registrar.binding import decode_bindings
from proxy.registrar.commit import commit_bindings
from proxy.registrar.layout import TOMBSTONE_FLAG
from tests.support.storage.key_value_store import ALICE, MemoryStore, Server, contact, put
from tests.support.storage.sharing import Node
from workers.storage.documents import decode_location_document
from workers.storage.key_value_mirror import LocationKeyValueMirror

BOB, CAROL = b"bob@example.com", b"carol@example.com"


@pytest.fixture
def server() -> Server:
    return Server()


@pytest.fixture
def node(server, tmp_path) -> Node:
    instance = Node(1, lambda context: (it := MemoryStore(server), LocationKeyValueMirror(context, it)), tmp_path)
    assert instance.write()
    return instance


def store_contacts(node: Node, key: bytes, *ages_s: int) -> None:
    """Store local contacts that were registered `ages_s` seconds ago."""
    bindings = [contact(b"%d" % age_s, age_s, 900) for age_s in ages_s]
    assert commit_bindings(node.table, key, node.table.read_with_cas_token(key)[1], bindings)
    node.mirror.queue_changed_keys([key])


def counts(server: Server) -> list[int]:
    return [
        len(decode_bindings(decode_location_document(text))) for _, text in sorted(server.primary.documents.items())
    ]


def test_batch_is_written_although_one_record_lost_a_race(node, server):
    put(server, contact(b"a", 9, 900)), put(server, contact(b"a", 9, 900), key=BOB), node.write()
    put(server, contact(b"a", 9, 900), key=CAROL)
    (
        store_contacts(node, ALICE, 50),
        store_contacts(node, BOB, 50),
        store_contacts(node, CAROL, 50),
        node.mirror.flush(),
    )
    assert counts(server) == [2, 2, 2]


def test_locked_records_lose_nothing_and_block_no_others(node, server):
    table, keys = node.table, (ALICE, BOB)
    stripes = {table.hash_key(key) & table.lock_stripe_mask: key for key in keys}
    for key in keys:
        put(server, contact(b"theirs", 99, 900), key=key)
    for age_s in (50, 40):
        store_contacts(node, ALICE, age_s), store_contacts(node, BOB, age_s)
        for stripe in stripes:
            table.lock_stripe(stripe)
        node.mirror.poll_remote_changes(), node.mirror.flush()
        for key in stripes.values():
            table.arena.unlock(table.stripe_lock_offset(table.hash_key(key)))
    assert counts(server) == [3, 3]
    assert {fields["key"] for _, fields in node.errors} == {ALICE, BOB}


def test_newer_expired_state_removes_a_contact(node, server):
    store_contacts(node, ALICE, 50), node.write()
    put(server, contact(b"50", 9, -1)), node.write()
    assert node.table.count == 0


def test_new_store_gets_the_whole_table_and_tombstones_are_not_counted(node, server, monkeypatch):
    monkeypatch.setattr("workers.storage.mirrored_table.RECORDS_PER_TABLE_SCAN_BATCH", 1)
    for number in range(9):
        store_contacts(node, b"u%d" % number, 50)
    put(server, contact(b"a", 9, -1, TOMBSTONE_FLAG)), node.mirror.poll_remote_changes()
    assert node.mirror.reconcile_with_database() == 0
    node.mirror.flush()
    assert counts(server) == [1] * 10


def test_tombstone_lasts_as_long_as_the_longest_push_registration(node, server):
    node.mirror.process_context.config.max_registration_seconds = 90_000
    put(server, contact(b"a", 80_000, -1, TOMBSTONE_FLAG)), node.write()
    assert node.table.count == 1
