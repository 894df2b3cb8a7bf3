"""Nodes sharing one SQL database, disconnected and restarted in random order.

The tables, registrar and mirrors are real but the processes are simulated, so many orders are tried
in seconds. In the end, the rows and the tables must match the last state confirmed to each phone.
"""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import text

from proxy.registrar.binding import Binding
from proxy.registrar.rows import KV_STORE_PREFIX
from proxy.storage.rejected_writes import hash_aor_and_version
from proxy.storage.statements import MAX_ROW_VERSION_AS_HEX
from tests.support.storage.shared_database import network_on, rows_in
from tests.support.storage.sharing import TABLE_FULL_ERROR, USERS, Node
from workers.storage.dialog_mirror import DialogSqlMirror
from workers.storage.mirror import WriteBatch

STEPS = 40


@pytest.mark.parametrize("through", [True, False], ids=["through", "back"])
@pytest.mark.parametrize("seed", range(8))
def test_confirmed_registrations_survive_random_failures(seed, through, tmp_path):
    network = network_on(f"sqlite:///{tmp_path}/db", tmp_path, seed, through)
    for _ in range(STEPS):
        network.random_register() if network.rng.random() < 0.5 else network.random_event()
    network.settle()
    engine = network.nodes[0].database.engine
    with engine.connect() as connection:
        rows = set(connection.execute(text("SELECT username FROM location")).scalars())
    for user, may_be in network.acceptable_states.items():
        assert (user in rows) in may_be, f"{user} in the database"
    for node in network.nodes:
        node.start()
        assert node.write()
        for user, may_be in network.acceptable_states.items():
            assert (user in node.users()) in may_be, f"{user} at node {node.number}"


def test_reconnected_node_resynchronizes_with_the_rows(tmp_path):
    """Without a restart, rows of other nodes are loaded and missing rows are rewritten."""
    network = network_on(f"sqlite:///{tmp_path}/db", tmp_path)
    node, other = network.nodes
    network.settle()
    for user in ("stays", "lost", "leaves"):
        network.register(node, user, True, "<sip:a@192.0.2.7>")
    other.start()
    other.write()
    node.database.is_cut = True
    for user in USERS:
        network.register(other, user, True, "<sip:a@192.0.2.7>")
    network.register(other, "leaves", False, "*")
    with node.database.engine.begin() as connection:
        connection.execute(text("DELETE FROM location WHERE username = 'lost'"))
    node.database.is_cut = False
    node.mirror.start_rescan()
    node.finish_scan()
    assert node.users() == {*USERS, "stays", "lost"}
    assert node.write()
    with node.database.engine.connect() as connection:
        rows = connection.execute(text("SELECT username FROM location")).scalars()
        assert set(rows) == node.users()


def test_row_that_does_not_fit_the_table_stays_in_the_database(tmp_path):
    network = network_on(f"sqlite:///{tmp_path}/db", tmp_path)
    for number in range(20):
        network.register(network.nodes[0], f"u{number}", True, "<sip:a@192.0.2.7>")
    small = Node(3, rows_in(f"sqlite:///{tmp_path}/db"), tmp_path, capacity=5)
    for _ in range(2):
        assert small.write()
        small.mirror.start_rescan(), small.finish_scan(), small.mirror.reconcile_with_database()
        assert (len(small.users()), small.errors) == (5, [TABLE_FULL_ERROR] * 3)
        small.start()
    with small.database.engine.connect() as connection:
        assert connection.execute(text("SELECT COUNT(*) FROM location")).scalar() == 20
    network.register(network.nodes[0], "two", True, "<sip:a@192.0.2.7>, <sip:b@192.0.2.7>")
    assert (small.write(), small.errors[0][1]["rows"]) == (True, 17)


def test_rejected_row_does_not_block_other_contacts(tmp_path):
    """Of a user's two phones, only the one whose row was rejected is told of the failure."""
    network = network_on(f"sqlite:///{tmp_path}/db", tmp_path)
    network.settle()
    node = network.nodes[0]
    engine = node.database.engine
    trigger = "CREATE TRIGGER on_{0} BEFORE {0} ON location WHEN {1} LIKE '%bad%' BEGIN {2}; END"
    with engine.begin() as connection:
        for event, contact in (("INSERT", "NEW.contact"), ("DELETE", "OLD.contact")):
            connection.execute(text(trigger.format(event, contact, "SELECT RAISE(ABORT, 'no')")))

    def contacts() -> list[str]:
        with engine.connect() as connection:
            return list(connection.execute(text("SELECT contact FROM location")).scalars())

    def newest() -> int:
        return hash_aor_and_version(b"alice@example.com", network.clock.last_version)

    node.database.is_cut = True
    network.register(node, "alice", True, "<sip:bad@192.0.2.7>")
    refused = newest()
    network.register(node, "alice", True, "<sip:good@192.0.2.7>")
    node.database.is_cut = False
    assert node.write()
    assert contacts() == ["sip:good@192.0.2.7"]
    assert node.mirror.hashes_of_rejected_writes == {refused}
    assert [event for event, _ in node.errors] == ["row refused"]
    network.register(node, "alice", False, "<sip:good@192.0.2.7>")
    assert contacts() == []
    assert node.mirror.hashes_of_rejected_writes == {refused}
    with engine.begin() as connection:
        connection.execute(text("DROP TRIGGER on_INSERT"))
    network.register(node, "alice", True, "<sip:bad@192.0.2.7>")
    assert contacts() == ["sip:bad@192.0.2.7"]
    network.register(node, "alice", False, "<sip:bad@192.0.2.7>")
    assert node.mirror.hashes_of_rejected_writes == {refused, newest()}, (
        "the binding would reappear after a power failure"
    )


@pytest.mark.parametrize("change", ["contact_id = 7", f"kv_store = '{KV_STORE_PREFIX}{MAX_ROW_VERSION_AS_HEX}\"}}'"])
def test_rejected_row_leaves_the_row_it_would_replace(change, tmp_path):
    """OpenSIPS assigns its own row IDs, and a row with a future version is deleted first."""
    network = network_on(f"sqlite:///{tmp_path}/db", tmp_path)
    node = network.nodes[0]
    for user in ("alice", "bob"):
        network.register(node, user, True, f"<sip:{user}@192.0.2.7>")
    network.settle()
    trigger = "CREATE TRIGGER judge BEFORE INSERT ON location BEGIN SELECT RAISE(ABORT, 'no'); END"
    with node.database.engine.begin() as connection:
        connection.execute(text(f"UPDATE location SET {change} WHERE username = 'alice'"))
        connection.execute(text(trigger))

    def users() -> set[str]:
        with node.database.engine.connect() as connection:
            return set(connection.execute(text("SELECT username FROM location")).scalars())

    node.start()
    assert node.write()
    network.register(node, "alice", True, "<sip:alice@192.0.2.7>")
    assert users() == {"alice", "bob"}
    assert (
        hash_aor_and_version(b"alice@example.com", network.clock.last_version) in node.mirror.hashes_of_rejected_writes
    )
    network.register(node, "alice", False, "<sip:alice@192.0.2.7>")
    assert users() == {"bob"}


def test_dialog_row_is_deleted_together_with_its_replacement():
    group = WriteBatch()
    group.rows_to_delete = [{"identity": 7, "known": "0"}]
    nobody: Any = None
    (single,) = group.split_by_row(DialogSqlMirror.find_replacements_of_deleted_rows(nobody, group))
    assert single.rows_to_delete == group.rows_to_delete
    group.rows_to_upsert = [{"dlg_id": 8}]
    (both,) = group.split_by_row(DialogSqlMirror.find_replacements_of_deleted_rows(nobody, group))
    assert (both.rows_to_delete, both.rows_to_upsert) == (group.rows_to_delete, group.rows_to_upsert)


def test_commit_group_splits_into_replacements_and_separate_removals():
    group = WriteBatch()
    group.rows_to_upsert, group.rows_to_delete = ([{"a": 1}, {"b": 2}], [{"identity": 7}, {"identity": 8}])
    group.tombstones = [(b"alice", Binding(b"sip:a@h"))]
    pieces = group.split_by_row({7: group.rows_to_upsert[1], 8: group.rows_to_upsert[0]})
    assert [(piece.tombstones, piece.rows_to_upsert, piece.rows_to_delete) for piece in pieces] == [
        (group.tombstones, [], []),
        ([], [{"a": 1}], [{"identity": 8}]),
        ([], [{"b": 2}], [{"identity": 7}]),
    ]
