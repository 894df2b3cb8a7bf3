"""The user directory agrees with the database, or else says that it does not know."""

from __future__ import annotations

import errno
import random
import sqlite3
import time
from collections import deque
from contextlib import closing
from unittest.mock import Mock

import pytest

from proxy.features.auth.directory_records import ALIAS_RECORD, PROFILE_RECORD, USER_RECORD, Profile
from proxy.features.auth.directory_results import read_directory_result
from proxy.features.auth.trunk_records import SUMMARY_KEY
from proxy.features.auth.user_queries import SubscriberQuery
from proxy.limits.counters import INVALID_USER_SETTINGS
from proxy.shm.directory_table import DirectoryTable
from proxy.sip.digest_algorithms import MD5
from tests.support.features.digest_auth import AuthWorld, Phone
from tests.support.storage.sqlite_database import empty_database
from workers.control.node_warnings import UserDirectoryWatch
from workers.runtime.user_directory import open_directory_records, open_trunk_records, publish_directory_demand
from workers.settings.sections import Config
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database_set import DatabaseSet
from workers.storage.directory_loader import DirectoryLoader
from workers.storage.directory_rows import read_named_rows
from workers.storage.directory_writes import try_write_record
from workers.storage.row_caches import RowCacheInvalidator
from workers.storage.user_scanner import Revocation, UserChanges
from workers.storage.user_watch import UserWatch
from workers.tables.users import release_disk_space

ADDRESSES = [(name, domain) for name in ("100", "bob", "Bob", "+49301", "+49302", "4930333") for domain in "abc"]
FULL_READ_S = 480


class Node:
    def __init__(self, context):
        self.context, self.databases, self.now = context, DatabaseSet(context), time.monotonic()
        self.reads = deque()
        self.loader, self.records = (
            DirectoryLoader(context, self.databases, self.reads),
            open_directory_records(context),
        )
        publish_directory_demand(context, True)

    def execute(self, statement, *values):
        with closing(sqlite3.connect(self.databases.databases[0].url.database)) as database, database:
            database.execute("PRAGMA synchronous = OFF")
            database.execute(statement, values)

    def write(self, kind, name, domain, value):
        table, columns = {
            USER_RECORD: ("subscriber", ("username", "domain", "settings")),
            ALIAS_RECORD: ("dbaliases", ("alias_username", "alias_domain", "username")),
        }[kind]
        self.execute(f"DELETE FROM {table} WHERE {columns[0]} = ? AND {columns[1]} = ?", name, domain)
        if value is not None:
            self.execute(f"INSERT INTO {table} ({', '.join(columns)}) VALUES (?, ?, ?)", name, domain, value)

    def run(self, seconds=0):
        self.now += seconds
        while self.loader.tick(self.now):
            pass

    def get(self, name, domain="a", kind=USER_RECORD, age_s=0):
        """Return a value, None for nobody, or "unknown"."""
        values = self.records.get(kind, name, domain, int(time.time()) + age_s)
        return "unknown" if values is None else values.get(domain)


@pytest.fixture
def use_domain():
    return True


@pytest.fixture
def auth():
    return {"enabled": False}


@pytest.fixture
def config(tmp_path, use_domain, auth):
    (tmp_path / "users.db").write_bytes(empty_database())
    return Config.model_validate(
        {
            "node": {"domains": ["a"], "runtime_dir": tmp_path},
            "location": {"capacity": 100},
            "storage": {"urls": [f"sqlite:///{tmp_path}/users.db"]},
            "auth": {"cache": 64, "use_domain": use_domain, **auth},
        }
    )


@pytest.fixture
def node(context, monkeypatch):
    monkeypatch.setattr("workers.storage.directory_loader.ROWS_PER_PAGE", 3)
    monkeypatch.setattr("workers.storage.directory_rows.ROWS_PER_PAGE", 3)
    node = Node(context)
    yield node
    node.databases.close()


@pytest.mark.parametrize("use_domain", [True, False])
def test_announced_change_is_never_undone_by_a_running_full_read(node):
    chance, expected = random.Random(1), {}
    node.run()
    for step in range(400):
        kind, address = chance.choice([USER_RECORD, ALIAS_RECORD]), chance.choice(ADDRESSES)
        value = chance.choice([None, str(step), str(step)])
        node.write(kind, *address, value)
        expected[kind, address] = value and (value if kind == USER_RECORD else f"{value}@")
        node.loader.mark_changed([address])
        node.now += chance.choice([0, 2, FULL_READ_S])
        node.loader.tick(node.now)
        assert {(kind, each): node.get(*each, kind) for kind, each in expected} == expected


@pytest.mark.parametrize("use_domain", [True, False])
@pytest.mark.parametrize("is_announced", [True, False])
def test_public_number_is_the_first_public_alias_that_a_user_still_has(node, is_announced):
    chance, owners = random.Random(1), {}
    node.run()
    for _ in range(150):
        alias, owner = chance.choice(["21", "+49301", "+49302", "+49303", "4930333"]), chance.choice([None, "1", "2"])
        node.write(ALIAS_RECORD, alias, "a", owner)
        owners.pop(alias, None)
        owners[alias] = owner
        if is_announced:
            node.loader.mark_changed([(alias, "a")])
            node.now += chance.choice([0, 2, FULL_READ_S])
            node.loader.tick(node.now)
        else:
            node.run(FULL_READ_S)
        for user in "12":
            expected = next((alias for alias, owner in owners.items() if owner == user and alias != "21"), None)
            assert node.get(user, "", PROFILE_RECORD) == (expected and f"{expected} ")


def test_full_read_finds_changes_that_nobody_has_announced(node):
    for name in ("alice", "bob", "dave", "erin"):
        node.write(USER_RECORD, name, "a", "old")
    assert node.get("alice") == node.get("carol") == "unknown"
    node.run()
    node.execute("UPDATE subscriber SET settings = 'new' WHERE username = 'alice'")
    node.write(USER_RECORD, "bob", "a", None)
    node.write(USER_RECORD, "carol", "A.", "new")
    node.run(FULL_READ_S)
    assert [*map(node.get, ("alice", "bob", "carol"))] == ["new", None, "new"]


def test_outage_keeps_the_records_for_a_week_and_loses_no_change(node, monkeypatch):
    def fail(*_, **__):
        raise DatabaseUnavailable

    node.write(USER_RECORD, "alice", "a", "old")
    node.run()
    node.execute("UPDATE subscriber SET settings = 'new'")
    with monkeypatch.context() as outage:
        outage.setattr(node.databases, "fetch_driver_rows", fail)
        node.loader.mark_changed([("alice", "a")])
        node.run(FULL_READ_S)
    assert (node.get("alice", age_s=600_000), node.get("bob", age_s=600_000)) == ("old", None)
    assert node.get("alice", age_s=604_801) == "unknown"
    node.loader.apply_changes()
    assert node.get("alice") == "new"


@pytest.mark.parametrize("auth", [{"enabled": True}])
@pytest.mark.parametrize("is_revoked", [False, True], ids=["setting", "password"])
def test_outage_just_after_a_scan_drops_only_revoked_credentials(node, monkeypatch, is_revoked):
    node.execute("INSERT INTO subscriber (username, domain, ha1) VALUES ('alice', 'a', ?)", "0" * 32)
    node.run()
    watch = UserWatch(node.context, RowCacheInvalidator(node.context, None, node.loader), [], Mock())
    revocations = [Revocation(("alice", "a"), [], None)] if is_revoked else []
    monkeypatch.setattr(node.databases, "fetch_driver_rows", Mock(side_effect=DatabaseUnavailable))
    assert all(watch.apply(UserChanges({"subscriber": [["alice", "a"]]}, revocations)))
    node.run(1)
    assert (read_directory_result(node.records, SubscriberQuery(b"alice", b"a", b"a")) is None) == is_revoked


@pytest.mark.parametrize("auth", [{"enabled": True}])
def test_wrong_password_of_a_user_in_the_directory_is_no_unknown_user(node, tmp_path, monkeypatch):
    (tmp_path / "worker").mkdir()
    world = AuthWorld(tmp_path / "worker", calculate_ha1=False, algorithms=(MD5,))
    monkeypatch.setattr(time, "time", lambda: world.worker.wall)
    node.execute("INSERT INTO subscriber (username, domain, ha1) VALUES ('carol', 'example.com', ?)", "0" * 32)
    node.run()
    world.auth.user_lookup.directory = node.records
    assert Phone(world, b"carol", b"guess").register() == 401
    assert [fields["reason"] for _, event, fields in world.log.events if event == "login refused"] == ["wrong password"]


def test_long_import_does_not_block_the_loader(node):
    node.write(USER_RECORD, "alice", "a", "old")
    node.run()
    node.execute("UPDATE subscriber SET settings = 'new'")
    with closing(sqlite3.connect(node.databases.databases[0].url.database)) as importer:
        importer.execute("BEGIN IMMEDIATE")
        node.loader.mark_changed([("alice", "a")])
        node.run(2)
    assert node.get("alice") == "new"


def test_full_directory_never_says_that_a_user_is_nobody(node):
    node.run()
    names = [f"user{number}" for number in range(1_000)]
    node.execute("INSERT INTO subscriber (username, domain) VALUES " + ", ".join(["(?, 'a')"] * len(names)), *names)
    for _ in range(2):
        node.run(FULL_READ_S)
        assert {*map(node.get, names)} <= {"", "unknown"}
        assert node.get("nobody") == "unknown"
    assert [*map(node.get, names)].count("") > 880
    node.execute("DELETE FROM subscriber WHERE id <= 150")
    node.run(FULL_READ_S)
    node.run(FULL_READ_S)
    assert [*map(node.get, names)] == [None] * 150 + [""] * 850


def test_directory_is_not_trusted_after_the_policy_stopped_using_it(node):
    node.run()
    publish_directory_demand(node.context, False)
    node.run(2)
    node.write(USER_RECORD, "alice", "a", "new")
    node.run(FULL_READ_S)
    assert (node.get("alice"), node.records.table.count) == ("unknown", 0)
    publish_directory_demand(node.context, True)
    node.run(1)
    assert node.get("alice") == "new"


def test_status_warns_of_invalid_settings_for_an_hour_and_of_a_full_directory(node):
    watch = UserDirectoryWatch(node.context)
    node.run()
    assert [*watch.find_warnings(0)] == []
    node.context.tables.process_table.counters(0).add(INVALID_USER_SETTINGS, 1)
    for now in (10, 3_609):
        assert "sipherd user check" in next(watch.find_warnings(now))
    node.execute("INSERT INTO subscriber (username) VALUES " + ", ".join(["(?)"] * 1_000), *range(1_000))
    node.run(FULL_READ_S)
    (warning,) = watch.find_warnings(3_610)
    assert "raise [auth] cache" in warning


def test_file_takes_disk_space_only_once_it_is_used(node, tmp_path):
    def allocated_share():
        status = (tmp_path / "directory.table").stat()
        return 512 * status.st_blocks / status.st_size

    publish_directory_demand(node.context, False)
    node.write(USER_RECORD, "bob", "a", "{}")
    node.run()
    assert allocated_share() < 0.2
    publish_directory_demand(node.context, True)
    node.run(1)
    release_disk_space(node.records.table)  # as at the next start
    assert node.get("bob") == "{}"


def test_directory_stays_empty_while_the_disk_is_full(node, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    node.write(USER_RECORD, "bob", "a", "{}")
    with monkeypatch.context() as patch:
        patch.setattr("os.posix_fallocate", fail)
        node.run()
    assert (node.get("bob"), node.records.table.count) == ("unknown", 0)
    node.run(1)
    assert node.get("bob") == "{}"


@pytest.mark.slow
@pytest.mark.parametrize("use_domain", [True, False])
@pytest.mark.parametrize("auth", [{"enabled": True}, {"enabled": True, "calculate_ha1": True, "realm": "office"}])
def test_credentials_are_those_that_a_query_would_return(node, use_domain):
    chance, settings, stored = random.Random(1), node.context.config.auth, {}
    node.run()
    for step in range(150):
        name, domain = address = chance.choice(ADDRESSES[:9])
        node.write(USER_RECORD, name, domain, None)
        stored.pop(address, None)
        if step % 3:
            stored[address] = values = name, domain, f"secret {step}", f"{step:032}"
            node.execute("INSERT INTO subscriber (username, domain, password, ha1) VALUES (?, ?, ?, ?)", *values)
        node.loader.mark_changed([address] if step % 2 else [])
        node.run(0 if step % 2 else FULL_READ_S)
        for name, domain in ADDRESSES[:9]:
            realm = (settings.realm or domain).encode()
            query = SubscriberQuery(name.encode(), realm, domain.encode(), use_domain, settings.calculate_ha1)
            rows = [each for key, each in stored.items() if key[0] == name and (key[1] == domain or not use_domain)]
            expected = query.encode_result_rows([[text.encode() for text in row] for row in rows])
            result = read_directory_result(node.records, query)
            is_ambiguous = len(rows) > 1 and (name, domain) not in stored
            assert (result and result.encoded_rows) == (None if is_ambiguous else expected)
    assert len(node.reads) == 100  # each new password once, so that a phone that uses it keeps its binding


@pytest.mark.parametrize("auth", [{"enabled": True}])
def test_full_directory_has_room_for_a_new_trunk(node):
    node.execute("INSERT INTO subscriber (username) VALUES " + ", ".join(["(?)"] * 600), *range(600))
    node.run()
    node.execute("INSERT INTO subscriber (username, domain, contacts) VALUES ('pbx', 'a', 'sip:192.0.2.1')")
    node.loader.mark_changed([("pbx", "a")])
    node.run()
    assert (node.get("pbx"), open_trunk_records(node.context).get_contacts(b"pbx@a")) == ("unknown", ["sip:192.0.2.1"])


@pytest.mark.parametrize("auth", [{"enabled": True}])
def test_trunks_of_release_1_4_serve_until_the_directory_has_them(node, tmp_path):
    released = node.context.tables.released_trunks = DirectoryTable.create(str(tmp_path / "trunks.table"), 100)
    try_write_record(released, SUMMARY_KEY, [time.time() - 1, [], [], True])
    try_write_record(released, b"upbx@a", [[], ["sip:old"], "pbx@a"])
    trunks = open_trunk_records(node.context)
    assert (trunks.read_summary().has_contacts, trunks.get_contacts(b"pbx@a")) == (True, ["sip:old"])
    node.execute("INSERT INTO subscriber (username, domain, contacts) VALUES ('pbx', 'a', 'sip:new')")
    node.run()
    assert trunks.get_contacts(b"pbx@a") == ["sip:new"]


@pytest.mark.parametrize(
    ("first_alias", "chosen", "expected"),
    [
        ("21", None, "+49300"),
        ("reception", "+4930299", "+4930299"),
        ("4930333", "+49999", "4930333"),
        ("+49x", None, "+49300"),
    ],
)
def test_profile_of_a_user_with_many_numbers_takes_few_rows(node, monkeypatch, first_alias, chosen, expected):
    def fetch(*arguments, **values):
        columns, rows = fetch_driver_rows(*arguments, **values)
        fetched.extend(rows)
        return columns, rows

    node.execute("INSERT INTO subscriber (username, domain, public_number) VALUES ('pbx', 'a', ?)", chosen)
    aliases = [(first_alias, "pbx"), ("+49999", "other"), *((f"+4930{x}", "pbx") for x in range(300))]
    rows = ", ".join(f"('{alias}', 'a', '{user}', 'a')" for alias, user in aliases)
    node.execute(f"INSERT INTO dbaliases (alias_username, alias_domain, username, domain) VALUES {rows}")
    fetched, fetch_driver_rows = [], node.databases.fetch_driver_rows
    monkeypatch.setattr(node.databases, "fetch_driver_rows", fetch)
    (profile,) = read_named_rows(node.databases, PROFILE_RECORD, ["pbx"])
    assert profile.value == Profile(expected, "").encode()
    assert len(fetched) <= 3 or first_alias == "+49x"
