"""While another program writes to SQLite, queries work and the database is not down."""

from __future__ import annotations

import sqlite3
import time
from contextlib import closing, nullcontext
from unittest.mock import Mock

import pytest
from sqlalchemy import text

from proxy.errors import SipherdError
from workers.control.operations import records
from workers.provisioning.problems import ApiProblem
from workers.storage import database as database_module
from workers.storage import sqlite_write_lock
from workers.storage.circuit_breaker import DatabaseLocked, DatabaseUnavailable
from workers.storage.database import Database
from workers.storage.setup import run_in_db_transaction


@pytest.fixture
def database(tmp_path, monkeypatch):
    for module in (database_module, sqlite_write_lock):
        monkeypatch.setattr(module, "BUSY_TIMEOUT_MS", 1)
    with closing(Database(f"sqlite:///{tmp_path}/a.db", Mock())) as database:
        database.run_in_transaction(lambda db: db.execute(text("CREATE TABLE counts AS SELECT 1 AS value")))
        yield database


@pytest.fixture
def other(database, tmp_path):
    with closing(sqlite3.connect(tmp_path / "a.db", isolation_level=None, timeout=0)) as connection:
        yield connection


def read(db):
    return db.execute(text("SELECT value FROM counts")).scalar()


def increment(db):
    db.execute(text("UPDATE counts SET value = :value"), {"value": read(db) + 1})


def test_held_lock_delays_only_writes(database, other):
    other.execute("BEGIN IMMEDIATE")
    for _ in range(2):
        with pytest.raises(DatabaseLocked) as failure:
            database.run_in_transaction(increment)
        assert (database.run_in_transaction(read), failure.value.is_expected) == (1, True)
    assert (database.log.error.call_count, database.log.notice.call_count) == (0, 1)
    other.execute("ROLLBACK")
    database.run_in_transaction(increment)
    assert (database.run_in_transaction(read), database.write_lock.is_held(time.monotonic())) == (2, False)


def test_command_waits_for_the_lock_and_says_so_once(database, other, capsys, monkeypatch):
    def read_clock():
        readings.append(0.0)
        if len(readings) == 4:
            other.execute("COMMIT")
        return 0.0

    other.execute("BEGIN IMMEDIATE"), other.execute("UPDATE counts SET value = 10")
    readings = []
    monkeypatch.setattr(sqlite_write_lock, "time", Mock(monotonic=read_clock))
    run_in_db_transaction(str(database.url), increment)
    assert (database.run_in_transaction(read), capsys.readouterr().err.count("waiting")) == (11, 1)


def test_command_gives_up_on_a_forgotten_lock(database, other, monkeypatch):
    other.execute("BEGIN IMMEDIATE")
    monkeypatch.setattr(sqlite_write_lock, "time", Mock(monotonic=Mock(side_effect=[0, 119, 121])))
    with pytest.raises(SipherdError, match="locked"):
        run_in_db_transaction(str(database.url), increment)


@pytest.mark.parametrize("write", [records.commit, records.preview])
@pytest.mark.parametrize("released_at", [25, None])
def test_request_waits_for_the_lock_for_30_seconds(database, other, monkeypatch, tmp_path, write, released_at):
    def read_clock():
        if (now := next(seconds)) == released_at:
            other.execute("ROLLBACK")
        return now

    other.execute("BEGIN IMMEDIATE")
    seconds = iter([0, 25, 31])
    monkeypatch.setattr(records, "time", Mock(monotonic=read_clock))
    monkeypatch.setattr(records, "_put_into_effect", Mock())
    outcome = nullcontext() if released_at else pytest.raises(ApiProblem, match="locked by another program")
    with (tmp_path / "lock").open("w") as lock, outcome:
        write(Mock(write_lock_fd=lock, **{"resources.writers": [database]}), "counts", lambda _, db: increment(db))
    assert database.run_in_transaction(read) == (2 if released_at and write is records.commit else 1)


def test_write_between_a_read_and_a_write_is_not_lost(database, other):
    interruptions = ["UPDATE counts SET value = 10"]

    def interrupted(db):
        read(db)
        if interruptions:
            other.execute(interruptions.pop())
        increment(db)

    database.run_in_transaction(interrupted)
    assert database.run_in_transaction(read) == 11


@pytest.mark.slow
def test_unreadable_file_is_down(database, other):
    database.drop_connection()
    other.execute("PRAGMA locking_mode = EXCLUSIVE")
    other.execute("UPDATE counts SET value = 10")
    with closing(Database(str(database.url), Mock(), heartbeat=(heartbeat := Mock()))) as database:
        with pytest.raises(DatabaseUnavailable) as failure:
            database.run_in_transaction(increment)
        assert (type(failure.value), database.is_available()) == (DatabaseUnavailable, False)
    assert heartbeat.call_count == database.conflict_retry_count + 1, "one for each attempt to connect"


@pytest.mark.parametrize(("interval_s", "is_overdue"), [(1, True), (30, False)])
def test_lock_is_overdue_only_if_it_was_held_throughout(interval_s, is_overdue):
    watch = sqlite_write_lock.WriteLockWatch()
    for now in range(0, 151, interval_s):
        watch.on_write_failed(now)
    assert (watch.is_overdue(150), watch.is_overdue(200)) == (is_overdue, False)
