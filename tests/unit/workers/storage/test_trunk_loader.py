"""The trunk records agree with the database, whatever the order of changes, full reads and crashes."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing, suppress

import pytest

from proxy.limits.counters import TRUNK_VALUES_IGNORED
from tests.support.storage.sqlite_database import empty_database
from workers.runtime.user_directory import open_trunk_records
from workers.settings.sections import Config
from workers.storage import trunk_loader
from workers.storage.database_set import DatabaseSet
from workers.storage.trunk_loader import TrunkLoader

USERS = [(name, domain) for name in ("acme", "bolt", "cord") for domain in "ab"]
HOSTS_BY_ADDRESS = {"192.0.2.1": {1}, "7@192.0.2.1": {1}, "192.0.2.0/30": {1, 2}, "192.0.2.9": {9}}
BLOCKS = ["+4930*", "+49305*"]


class Crash(Exception):
    pass


@pytest.fixture
def config(tmp_path):
    (tmp_path / "users.db").write_bytes(empty_database())
    return Config.model_validate(
        {
            "node": {"domains": ["a", "b"], "runtime_dir": tmp_path},
            "location": {"capacity": 100},
            "storage": {"urls": [f"sqlite:///{tmp_path}/users.db"]},
            "auth": {"enabled": True, "cache": 64},
        }
    )


class Node:
    def __init__(self, context, database):
        self.context, self.database = context, database
        self.databases, self.records = DatabaseSet(context), open_trunk_records(context)
        self.restart()

    def restart(self):
        self.loader = TrunkLoader(self.context, self.databases, self.records)
        self.full_read = self.loader.read_everything()

    def change(self, chance):
        """Change a random user or block, and return its address."""
        name, domain = user = chance.choice(USERS)
        if chance.random() < 0.3:
            block = chance.choice(BLOCKS), domain
            self.database.execute("DELETE FROM dbaliases WHERE alias_username = ? AND alias_domain = ?", block)
            if chance.random() < 0.6:
                columns = "alias_username, alias_domain, username, domain"
                self.database.execute(f"INSERT INTO dbaliases ({columns}) VALUES (?, ?, ?, ?)", (*block, *user))
            return block
        self.database.execute("DELETE FROM subscriber WHERE username = ? AND domain = ?", user)
        if chance.random() < 0.8:
            addresses = " ".join(chance.sample([*HOSTS_BY_ADDRESS], chance.randrange(3)))
            values = name, domain, addresses, chance.choice([None, "sip:pbx"]), chance.choice([None, None, 1])
            columns = "username, domain, addresses, contacts, suspended"
            self.database.execute(f"INSERT INTO subscriber ({columns}) VALUES (?, ?, ?, ?, ?)", values)
        return user

    def assert_equal_to_database(self):
        query = "SELECT username || '@' || domain, addresses, contacts, suspended FROM subscriber"
        rows, summary = self.database.execute(query).fetchall(), self.records.read_summary()
        for host in (1, 2, 9):
            texts = [(text, aor) for aor, addresses, *_ in rows for text in addresses.split()]
            expected = [(text.rpartition("@")[0], aor) for text, aor in texts if host in HOSTS_BY_ADDRESS[text]]
            assert sorted(self.records.list_address_owners(b"192.0.2.%d" % host, summary)) == sorted(expected)
        reachable = {aor for aor in map("@".join, USERS) if self.records.get_contacts(aor.encode())}
        assert reachable == {aor for aor, _, contacts, suspended in rows if contacts and not suspended}
        assert summary.has_contacts or not reachable
        query = "SELECT alias_domain, username || '@' || domain FROM dbaliases WHERE alias_username = ?"
        owners = [dict(self.database.execute(query, [block])) for block in reversed(BLOCKS)]
        assert self.records.list_blocks("+493055", summary) == [*filter(None, owners)]


@pytest.fixture
def node(context, tmp_path, monkeypatch):
    monkeypatch.setattr("workers.storage.trunk_rows.ROWS_PER_RANGE", 2)
    with closing(sqlite3.connect(tmp_path / "users.db", isolation_level=None)) as database:
        database.execute("PRAGMA synchronous = OFF")
        node = Node(context, database)
        yield node
        node.databases.close()


def test_announced_change_is_never_undone_by_a_running_full_read(node):
    chance = random.Random(1)
    for _ in range(300):
        node.loader.read_changed([node.change(chance)])
        if next(node.full_read, "ended"):
            node.full_read = node.loader.read_everything()
        node.assert_equal_to_database()


def test_full_read_repairs_what_a_crash_after_any_write_has_left(node, monkeypatch):
    chance, write = random.Random(2), trunk_loader.try_write_record

    def write_or_crash(*arguments):
        if chance.random() < 0.3:
            raise Crash
        return write(*arguments)

    for _ in range(100):
        with monkeypatch.context() as patch, suppress(Crash):
            patch.setattr(trunk_loader, "try_write_record", write_or_crash)
            node.loader.read_changed([node.change(chance)])
        node.change(chance)
        node.restart()
        list(node.full_read)
        node.assert_equal_to_database()
    node.database.executescript("DELETE FROM subscriber; DELETE FROM dbaliases")
    list(node.loader.read_everything())
    assert (node.records.table.count, node.records.read_summary().is_empty) == (1, True)


def test_invalid_value_is_counted_and_the_others_still_apply(node):
    values = "acme", "a", "pbx.example, 192.0.2.1 0.0.0.0/0", "sip:a:b:c sip:pbx"
    node.database.execute("INSERT INTO subscriber (username, domain, addresses, contacts) VALUES (?, ?, ?, ?)", values)
    list(node.full_read)
    assert node.records.read(b"uacme@a")[:2] == [["192.0.2.1"], ["sip:pbx"]]
    assert node.context.tables.process_table.counters(node.context.process_table_row).get(TRUNK_VALUES_IGNORED) == 3
