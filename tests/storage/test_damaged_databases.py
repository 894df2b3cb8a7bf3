"""Databases that other programs have altered, locked or filled with invalid data."""

from __future__ import annotations

import os
import random
import signal
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import Engine, text

from loadtests.databases.mariadb import USER
from loadtests.nodes.servers import wait_for
from loadtests.phones.wire import build_register
from tests.storage.calling import POLICY, SETTINGS, Call
from tests.storage.conftest import by_default_on
from tests.support.storage.confirmed_users import confirmed_users
from workers.control.client import send_command
from workers.storage.setup import create_tables, upgrade_tables

WRITE_THROUGH = 'mode = "single-instance-sql-write-through"\nwait_seconds = 0.3'
LONG_WRITE_TIMEOUT = WRITE_THROUGH.replace("0.3", "15")  # for tests whose first response must be a 200


@pytest.fixture
def sql(engine: Engine) -> Callable[[str], None]:
    def execute(statement: str) -> None:
        with engine.begin() as connection:
            connection.execute(text(statement))

    return execute


@pytest.mark.parametrize(
    "damage", ["ALTER TABLE location RENAME TO elsewhere", "ALTER TABLE location DROP COLUMN kv_store"]
)
def test_incompatible_location_table_is_an_outage(url, sql, rows, damage, make_node, make_phone):
    node = make_node(f'urls = ["{url}"]\n{WRITE_THROUGH}').start()
    phone = make_phone(node)
    wait_for(lambda: phone.try_register("alice") == 200)
    sql(damage)
    assert phone.try_register("bob") == 503, "no 200, because the binding was not stored"
    assert node.is_registered("bob")
    wait_for(lambda: node.ctl("db_status")["databases"][0]["state"] == "down")
    response = send_command(node.directory / "var", "ul_sync", {})
    assert "No database is available" in response["error"]["message"]
    if "RENAME" in damage:
        sql("ALTER TABLE elsewhere RENAME TO location")
    else:
        upgrade_tables(url)
    wait_for(lambda: phone.try_register("carol") == 200, 30)
    wait_for(lambda: len(rows("SELECT * FROM location WHERE kv_store IS NOT NULL")) == 3)
    assert node.ctl("ul_sync") == "OK"


def test_bindings_are_written_without_dialog_table(url, sql, rows, make_node, make_phone, sides):
    node = make_node(f'urls = ["{url}"]\n{LONG_WRITE_TIMEOUT}', SETTINGS.format(mode="realtime", more=""))
    (node.directory / "policy.py").write_text(POLICY)
    node.start()
    one, other = sides(node)
    call = Call(one, other, 1)
    sql("ALTER TABLE dialog RENAME TO elsewhere")
    Call(one, other, 2)
    wait_for(lambda: "dialogs not written" in node.log)
    assert make_phone(node).try_register("alice") == 200
    assert len(rows("SELECT * FROM location")) == 1
    assert node.log.count("dialogs not written") == 1
    sql("ALTER TABLE elsewhere RENAME TO dialog")
    assert node.ctl("dlg_restore_db") == "OK"
    assert len(rows("SELECT * FROM dialog")) == 2
    call.hang_up(one)
    wait_for(lambda: len(rows("SELECT * FROM dialog")) == 1)


def test_read_only_database_causes_503_until_writable(mariadb, make_node, make_phone):
    url = mariadb.url("readonly")
    create_tables(url)
    node = make_node(f'urls = ["{url}"]\n{WRITE_THROUGH}').start()
    phone = make_phone(node)
    wait_for(lambda: phone.try_register("alice") == 200)
    account = f"'{USER}'@'127.0.0.1'"
    mariadb.execute_sql(f"REVOKE ALL ON *.* FROM {account}; GRANT SELECT ON *.* TO {account}; KILL USER {USER}")
    assert phone.try_register("bob") == 503
    mariadb.create_user()
    wait_for(lambda: phone.try_register("carol") == 200, 30)
    assert mariadb.execute_sql("SELECT COUNT(*) FROM location", "readonly") == "3\n"


def test_locked_sqlite_file_causes_503_until_unlocked(tmp_path, make_node, make_phone):
    url = f"sqlite:///{tmp_path}/locked.db"
    create_tables(url)
    node = make_node(f'urls = ["{url}"]\n{WRITE_THROUGH}').start()
    phone = make_phone(node)
    wait_for(lambda: phone.try_register("alice") == 200)
    other = sqlite3.connect(tmp_path / "locked.db", isolation_level=None)
    other.execute("BEGIN EXCLUSIVE")
    assert phone.try_register("bob") == 503
    other.execute("ROLLBACK")
    wait_for(lambda: phone.try_register("carol") == 200, 30)
    other.close()
    assert usernames(tmp_path / "locked.db") == {"alice", "bob", "carol"}


def usernames(path: Path) -> set[object]:
    with closing(sqlite3.connect(path)) as database:
        return {row[0] for row in database.execute("SELECT username FROM location")}


@by_default_on("mariadb")
def test_two_servers_share_one_location_table(url, rows, make_node, make_phone):
    """Neither server replaces or deletes rows that only the other knows."""
    nodes = [make_node(f'urls = ["{url}"]\n{LONG_WRITE_TIMEOUT}').start() for _ in range(2)]
    phones = [make_phone(node) for node in nodes]
    for number in range(20):
        for name, phone in zip("ab", phones, strict=True):
            phone.send(build_register(f"{name}{number}", phone.port))
    for phone in phones:
        assert {phone.receive_final_response().status for _ in range(20)} == {200}
    assert len(rows("SELECT * FROM location")) == 40
    assert phones[0].try_register("a1", cseq=2, expires=0) == 200
    assert len(rows("SELECT * FROM location")) == 39


def test_values_of_any_type_do_not_crash_loading(tmp_path, make_node, make_phone):
    """SQLite accepts any value in any column, and some tables have no constraints."""
    path = tmp_path / "odd.db"
    create_tables(f"sqlite:///{path}")
    database = sqlite3.connect(path)
    names = [row[1] for row in database.execute("PRAGMA table_info(location)")]
    calls = [row[1] for row in database.execute("PRAGMA table_info(dialog)")]
    for table, columns in (("location", names), ("dialog", calls)):
        database.execute(f"DROP TABLE {table}")
        others = ", ".join(columns[1:])
        database.execute(f"CREATE TABLE {table} ({columns[0]} INTEGER PRIMARY KEY, {others})")
        values = (None, b"\xff\0", "x" * 70_000, 2**62, -1, 1.5, "", "\0", "\ud7ff", '{"_v":"zz')
        marks = ", ".join("?" * len(columns))
        for number, value in enumerate(values):
            row = [number, *[value] * (len(columns) - 1)]
            database.execute(f"INSERT INTO {table} VALUES ({marks})", row)
            rng = random.Random(number)
            mixed = [100 + number, *[rng.choice(values) for _ in columns[1:]]]
            database.execute(f"INSERT INTO {table} VALUES ({marks})", mixed)
    database.commit()
    database.close()
    calls_too = SETTINGS.format(mode="realtime", more="")
    node = make_node(f'urls = ["sqlite:///{path}"]\n{LONG_WRITE_TIMEOUT}', calls_too)
    (node.directory / "policy.py").write_text(POLICY)
    node.start()
    wait_for(lambda: node.ctl("db_status")["loaded"])
    assert make_phone(node).try_register("alice") == 200
    pid = node.storage_pid()
    assert node.ctl("ul_sync") == "OK"
    assert node.ctl("dlg_restore_db") == "OK"
    assert node.storage_pid() == pid
    assert "process replaced" not in node.log
    assert "alice" in usernames(path)


@by_default_on("sqlite")
def test_storage_process_can_be_killed_at_any_moment(url, rows, make_node, make_phone, sides):
    node = make_node(f'urls = ["{url}"]\n{WRITE_THROUGH}', SETTINGS.format(mode="realtime", more=""))
    (node.directory / "policy.py").write_text(POLICY)
    node.start()
    one, other = sides(node)
    phone = make_phone(node)
    rng = random.Random(3)
    calls, confirmed = [], set()
    for number in range(5):
        calls.append(Call(one, other, number))
        for user in range(20):
            phone.send(build_register(f"n{number}u{user}", phone.port))
        for _ in range(rng.randrange(20)):
            confirmed |= confirmed_users(phone.receive_final_response())
        if number % 2:
            calls.pop(0).hang_up(other)
        before = node.storage_pid()
        os.kill(before, signal.SIGKILL)
        assert confirmed <= {str(row["username"]) for row in rows("SELECT username FROM location")}
        wait_for(lambda before=before: node.storage_pid() not in {0, before})  # type: ignore[misc]
    up = {call.call_id for call in calls}
    wait_for(lambda: {row["callid"] for row in rows("SELECT * FROM dialog")} == up, 20)
    wait_for(lambda: len(rows("SELECT * FROM location")) == 100)
