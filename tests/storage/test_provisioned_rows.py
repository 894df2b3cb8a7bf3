"""Replication of provisioned rows between two databases, however they were written."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

import pytest
from sqlalchemy import text

from proxy.storage.provisioned import DEFAULT_REPLICATED_TABLES, combine_checksums
from proxy.storage.row_messages import decode_database_sync_message, encode_database_sync_response
from tests.storage.conftest import only_on
from tests.storage.templates import Templates
from tests.support.servers.subscribers import add_user
from tests.support.storage.sharing import LOG
from workers.storage import provisioned_table, provisioning_state
from workers.storage.provisioned_table import ROWS_PER_PAGE
from workers.storage.provisioning_state import ProvisioningSyncState
from workers.storage.setup import run_in_db_transaction

# The SQL is the same for all databases, and SQLite is much faster to set up.
on_sqlite = only_on("sqlite")
USERS = "SELECT username, ha1 FROM subscriber ORDER BY username"


class Node:
    """A node's database and the storage component that replicates its provisioned rows."""

    clock = 1_000_000
    is_release_1_4 = False  # whose checksums ignore the order of dial plan rules

    def __init__(self, number: int, url: str, tables: Sequence[str] = DEFAULT_REPLICATED_TABLES) -> None:
        self.number, self.url, self.tables = number, url, tables
        self.start()

    def start(self) -> None:
        self.rows = ProvisioningSyncState(self.url, self.number, self.tables, LOG)
        self.rows.load_replication_state(Node.clock)

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        rows: list[Any] = []

        def work(connection: Any) -> list[str]:
            result = connection.execute(text(statement))
            if result.returns_rows:
                rows.extend(map(tuple, result))
            return []

        run_in_db_transaction(self.url, work)
        return rows

    def scan_tables(self) -> dict[str, Any]:
        Node.clock += 1_000
        with (
            patch.object(provisioned_table, "append_checksum", combine_checksums)
            if self.is_release_1_4
            else nullcontext()
        ):
            return self.rows.scan_for_changes(Node.clock)

    def pull_from(self, other: Node) -> None:
        first = 0
        while True:
            message = encode_database_sync_response(
                1, other.rows.build_sync_response(first, self.rows.record_index.bucket_checksums)
            )
            response: Any = decode_database_sync_message(message)[2]
            self.rows.apply_sync_response(response)
            first = response.next_bucket_index
            if not first:
                return


def sync_all(*nodes: Node) -> None:
    """Exchange changes between all nodes and assert that they have converged."""
    for _ in range(2):
        for node in nodes:
            node.scan_tables()
        for node in nodes:
            for other in nodes:
                if node is not other:
                    node.pull_from(other)
    assert len({node.rows.record_index.overall_checksum for node in nodes}) == 1
    assert not any(node.scan_tables() for node in nodes), "rows received from peers are not seen as local changes"


@pytest.fixture
def urls(request: pytest.FixtureRequest, url: str, templates: Templates, tmp_path: Any) -> tuple[str, str]:
    """Two databases: two SQLite files, or the parametrised server and MariaDB."""
    if url.startswith("sqlite"):
        return url, templates.in_file(tmp_path / "second.db")
    name = f"{url.rpartition('/')[2]}b"
    return url, templates.on_server(request.getfixturevalue("mariadb"), name)


@pytest.fixture
def pair(urls: tuple[str, str]) -> Iterator[tuple[Node, Node]]:
    node, two = (Node(number, url) for number, url in enumerate(urls, 1))
    sync_all(node, two)
    yield node, two
    node.rows.close()
    two.rows.close()


def test_all_changes_replicate_to_the_other_database(pair):
    one, two = pair
    add_user(one.url, "alice", "example.com", "example.com", "secret")
    one.sql("INSERT INTO domain (domain) VALUES ('example.com')")
    one.sql("INSERT INTO dispatcher (setid, destination) VALUES (1, 'sip:192.0.2.1')")
    two.sql("INSERT INTO address (ip, grp) VALUES ('192.0.2.7', 1)")
    sync_all(one, two)
    assert one.sql(USERS) == two.sql(USERS) != []
    for statement in (
        "SELECT domain FROM domain",
        "SELECT setid, destination, weight FROM dispatcher",
        "SELECT ip, grp, mask FROM address",
    ):
        assert one.sql(statement) == two.sql(statement) != []
    two.sql("UPDATE subscriber SET ha1 = 'new'")
    one.sql("DELETE FROM dispatcher")
    sync_all(one, two)
    assert one.sql(USERS) == [("alice", "new")]
    assert two.sql("SELECT * FROM dispatcher") == []


@on_sqlite
def test_later_write_wins_even_from_disconnected_node(pair):
    one, two = pair
    one.sql("INSERT INTO subscriber (username, domain, ha1) VALUES ('a', 'x', '1'), ('b', 'x', '1')")
    sync_all(one, two)
    one.sql("UPDATE subscriber SET ha1 = 'one'")
    one.scan_tables()
    two.sql("UPDATE subscriber SET ha1 = 'two' WHERE username = 'a'")
    two.scan_tables()
    one.sql("DELETE FROM subscriber WHERE username = 'b'")
    one.scan_tables()
    sync_all(one, two)
    assert one.sql(USERS) == two.sql(USERS) == [("a", "two")]


@on_sqlite
def test_changes_made_while_stopped_are_detected_at_start(pair):
    one, two = pair
    one.sql("INSERT INTO subscriber (username, domain, ha1) VALUES ('a', 'x', '1'), ('b', 'x', '1')")
    sync_all(one, two)
    two.rows.close()
    two.sql("DELETE FROM subscriber WHERE username = 'a'")
    two.sql("UPDATE subscriber SET ha1 = '2' WHERE username = 'b'")
    two.start()
    sync_all(one, two)
    assert one.sql(USERS) == two.sql(USERS) == [("b", "2")]


@on_sqlite
def test_rows_with_same_key_replicate_together(pair):
    one, two = pair
    columns = "ruleid, groupid, prefix, priority, gwlist"
    for number, priority in ((1, 1), (2, 2), (5 * ROWS_PER_PAGE, 2)):
        rule = f"{number}, '0', '49', {priority}, 'a'"
        one.sql(f"INSERT INTO dr_rules ({columns}) VALUES ({rule})")
    query = "SELECT priority, gwlist FROM dr_rules ORDER BY priority"
    for gateway in ("a", "b"):
        one.sql(f"UPDATE dr_rules SET gwlist = '{gateway}' WHERE priority = 1")
        sync_all(one, two)
        assert two.sql(query) == [(1, gateway), (2, "a"), (2, "a")]
    two.sql("DELETE FROM dr_rules WHERE priority = 2")
    sync_all(one, two)
    assert one.sql(query) == [(1, "b")]


@on_sqlite
def test_undetected_local_change_is_not_overwritten(pair):
    one, two = pair
    one.sql("INSERT INTO subscriber (username, domain, ha1) VALUES ('a', 'x', '1')")
    sync_all(one, two)
    one.sql("UPDATE subscriber SET ha1 = 'one'")
    one.scan_tables()
    two.sql("UPDATE subscriber SET ha1 = 'two'")
    two.pull_from(one)  # before it has scanned its own tables
    assert two.sql(USERS) == [("a", "two")]
    sync_all(one, two)
    assert one.sql(USERS) == two.sql(USERS) == [("a", "two")]


def test_only_common_columns_are_replicated(pair):
    one, two = pair
    one.sql("ALTER TABLE subscriber ADD COLUMN email VARCHAR(64) DEFAULT ''")
    one.sql("INSERT INTO subscriber (username, domain, email) VALUES ('a', 'x', 'a@x')")
    sync_all(one, two)
    assert two.sql(USERS) == [("a", "")]
    two.sql("UPDATE subscriber SET ha1 = '2'")
    sync_all(one, two)
    assert one.sql("SELECT username, ha1, email FROM subscriber") == [("a", "2", "a@x")]


@on_sqlite
def test_new_database_gets_all_rows(pair):
    one, two = pair
    users = ", ".join(f"('u{number:04}', 'x', '{'h' * 64}')" for number in range(1_000))
    one.sql(f"INSERT INTO subscriber (username, domain, ha1) VALUES {users}")
    sync_all(one, two)
    assert one.sql(USERS) == two.sql(USERS)
    two.rows.close()
    two.sql("DROP TABLE sipherd_provisioned")
    two.sql("DELETE FROM subscriber")
    two.start()
    sync_all(one, two)
    assert one.sql(USERS) == two.sql(USERS)


@on_sqlite
def test_custom_table_with_text_key_is_replicated(urls):
    nodes = []
    for number, url in enumerate(urls, 1):
        node = Node(number, url, ("customers",))
        node.sql("CREATE TABLE customers (name CHAR(20) PRIMARY KEY, channels INTEGER, photo BLOB)")
        nodes.append(node)
    one, two = nodes
    customers = ", ".join(f"('c{number:04}', {number}, x'ff00')" for number in range(2_500))
    one.sql(f"INSERT INTO customers VALUES {customers}")
    sync_all(one, two)
    one.sql("UPDATE customers SET channels = 7 WHERE name = 'c2400'")
    sync_all(one, two)
    query = "SELECT name, channels FROM customers ORDER BY name"
    assert one.sql(query) == two.sql(query)
    assert ("c2400", 7) in two.sql(query)
    for node in nodes:
        node.rows.close()


@only_on("sqlite", "postgresql")
def test_dropped_table_does_not_block_others(url, templates, tmp_path):
    second = templates.in_file(tmp_path / "second.db")
    node, two = (Node(at, each, ("domain", "address")) for at, each in enumerate((url, second), 1))
    node.sql("INSERT INTO address (ip) VALUES ('192.0.2.7')"), node.scan_tables()
    node.sql("DROP TABLE address")
    node.sql("INSERT INTO domain (domain) VALUES ('example.com')")
    node.scan_tables(), two.scan_tables(), two.pull_from(node)
    assert two.sql("SELECT domain FROM domain") == [("example.com",)]
    node.sql("DROP TABLE domain")
    assert node.scan_tables() == {}
    node.rows.close(), two.rows.close()


@pytest.mark.parametrize(("later_deletions", "days", "is_remembered"), [(1, 999, True), (2, 89, True), (2, 91, False)])
def test_returning_node_does_not_bring_a_deleted_row_back(pair, monkeypatch, later_deletions, days, is_remembered):
    monkeypatch.setattr(provisioning_state, "_RETAINED_TOMBSTONES_PER_TABLE", 2)
    one, two = pair
    one.sql("INSERT INTO domain (domain) VALUES ('gone'), ('later0'), ('later1')")
    one.sql("INSERT INTO address (ip, grp) VALUES ('192.0.2.1', 1), ('192.0.2.2', 1)")
    sync_all(one, two)
    for name in ("gone", "later0", "later1")[: 1 + later_deletions]:
        one.sql(f"DELETE FROM domain WHERE domain = '{name}'")
        one.scan_tables()
    one.sql("DELETE FROM address")  # another table's deletions do not count
    one.scan_tables()
    monkeypatch.setattr(Node, "clock", Node.clock + days * 86_400_000)
    one.rows.close()
    one.start()
    sync_all(one, two)
    assert (("gone",) not in two.sql("SELECT domain FROM domain")) == is_remembered


RULES = "SELECT match_exp FROM dialplan ORDER BY id"


def write_rules(node: Node, *patterns: str) -> None:
    node.sql("DELETE FROM dialplan")
    for pattern in patterns:
        node.sql(f"INSERT INTO dialplan (dpid, pr, match_op, match_exp) VALUES (1, 0, 1, '{pattern}')")


def start_with_dialplan(node: Node, is_release_1_4: bool = False) -> None:
    node.rows.close()
    node.rows = ProvisioningSyncState(node.url, node.number, ["dialplan"], LOG, is_added_group=True)
    node.rows.load_replication_state(Node.clock)
    node.is_release_1_4 = is_release_1_4


def test_order_of_dialplan_rules_is_replicated(pair):
    one, two = pair
    for node in pair:
        start_with_dialplan(node)
    for patterns in (("^0", "^00"), ("^00", "^0")):
        write_rules(one, *patterns)
        sync_all(one, two)
        assert two.sql(RULES) == [(pattern,) for pattern in patterns]
    write_rules(two, *patterns)
    assert two.scan_tables() == {}, "new row IDs alone are no change"


@on_sqlite
def test_upgraded_node_keeps_the_dialplan_changes_of_a_peer_with_unordered_checksums(pair):
    old, upgraded = pair
    for node in pair:
        start_with_dialplan(node, is_release_1_4=True)
    write_rules(old, "^0", "^00")
    sync_all(*pair)
    write_rules(old, "^1", "^0", "^00")
    old.scan_tables()
    start_with_dialplan(upgraded)
    sync_all(*pair)
    assert upgraded.sql(RULES) == [("^1",), ("^0",), ("^00",)]
    write_rules(upgraded, "^00", "^0", "^1")
    sync_all(*pair)
    assert old.sql(RULES) == [("^00",), ("^0",), ("^1",)]
