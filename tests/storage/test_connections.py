"""Database connections that are closed while idle, and vendor-specific errors."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from tempfile import gettempdir
from typing import cast

import pytest
from sqlalchemy import Connection, text
from sqlalchemy.engine import make_url

from loadtests.databases.database_proxy import DatabaseProxy, InjectedSqlError, run_proxy_in_thread
from loadtests.databases.mariadb import MariaDb
from loadtests.databases.postgresql import PostgreSql
from loadtests.databases.subscribers import insert_users
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import wait_for
from loadtests.reliability.outage import DatabaseOutageTest, run_server_then_verify_database
from proxy.storage import schema
from sipherd.testing.fake_worker import RecordingLog
from tests.support.servers.subscribers import add_user
from workers.runtime.logs import Log
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, StatementTimeout
from workers.storage.setup import check_database, create_tables

WRITE_THROUGH = 'mode = "single-instance-sql-write-through"'
SELECT_ONE = text("SELECT 1")
COLUMNS = "information_schema.COLUMNS"
SLOW_QUERY = f"SELECT count(*) FROM {COLUMNS} a, {COLUMNS} b, {COLUMNS} c"


@pytest.fixture
def proxy(mariadb: MariaDb) -> Iterator[DatabaseProxy]:
    with run_proxy_in_thread(DatabaseProxy(mariadb.port)) as database_proxy:
        yield database_proxy


@pytest.fixture
def address(mariadb: MariaDb, proxy: DatabaseProxy) -> str:
    """The URL of a database with tables, through the proxy."""
    url = mariadb.url("proxied")
    create_tables(url)
    mariadb.execute_sql("DELETE FROM location", "proxied")
    return url.replace(str(mariadb.port), str(proxy.port))


@pytest.fixture
def log() -> RecordingLog:
    return RecordingLog()


@pytest.fixture
def make_database(address: str, log: RecordingLog) -> Iterator[Callable[..., Database]]:
    databases: list[Database] = []

    def make(reading: bool = False) -> Database:
        databases.append(Database(address, cast(Log, log), reading))
        return databases[-1]

    yield make
    for database in databases:
        database.close()


@pytest.mark.parametrize("reading", [True, False])
def test_query_succeeds_after_connection_was_closed(make_database, proxy, log, reading):
    database = make_database(reading)
    for _ in range(3):
        assert database.fetch_rows(SELECT_ONE) == [(1,)]
        assert proxy.drop_connections() == 1
    assert log.events == []


def test_long_idle_connection_is_replaced(make_database, monkeypatch):
    """A firewall may have dropped it silently, which would make the query time out."""
    database = make_database()
    number = text("SELECT CONNECTION_ID()")
    first = database.fetch_rows(number)
    assert database.fetch_rows(number) == first
    monkeypatch.setattr("workers.storage.database.MAX_CONNECTION_IDLE_S", 0.0)
    assert database.fetch_rows(number) != first


def test_heartbeat_is_updated_for_each_statement(address, log):
    """Otherwise the supervisor would mistake many slow statements for a hang."""
    signs: list[None] = []
    database = Database(address, cast(Log, log), heartbeat=lambda: signs.append(None))
    database.run_in_transaction(lambda connection: [connection.execute(SELECT_ONE) for _ in range(3)])
    assert len(signs) >= 4
    database.close()


@pytest.mark.parametrize("code", [1205, 1297])
def test_temporary_errors_are_retried(make_database, proxy, log, code):
    """MySQL Cluster uses these codes for a transaction conflict and for a failed node."""
    database = make_database()
    proxy.injected_errors = [InjectedSqlError("^SELECT 1$", code, max_injections=2)]
    assert database.fetch_rows(SELECT_ONE) == [(1,)]
    assert database.conflict_retry_count == 2
    assert log.events == []


@pytest.mark.parametrize("code", [3100, 9001, 54321])
def test_unknown_error_marks_database_unavailable(make_database, proxy, log, code):
    """Examples are a MySQL group without quorum and ProxySQL without a backend."""
    database = make_database()
    proxy.injected_errors = [InjectedSqlError("^COMMIT$", code)]
    row = schema.uri_table.insert().values(username="a", domain="b", uri_user="c")
    with pytest.raises(DatabaseUnavailable):
        database.run_in_transaction(lambda connection: connection.execute(row))
    assert [event for _, event, _ in log.events] == ["database is down"]


def test_register_gets_503_after_unknown_commit_error(address, mariadb, proxy, make_node, make_phone):
    mode = 'mode = "single-instance-sql-write-through"\nwait_seconds = 1.0'
    phone = make_phone(make_node(f'urls = ["{address}"]\n{mode}').start())
    wait_for(lambda: phone.try_register("first") == 200)
    proxy.injected_errors = [InjectedSqlError("^COMMIT$", 54321)]
    assert phone.try_register("alice") == 503
    proxy.injected_errors = []
    wait_for(lambda: "alice" in mariadb.execute_sql("SELECT username FROM location", "proxied"))
    wait_for(lambda: phone.try_register("alice", cseq=2) == 200)


def test_slow_policy_query_is_not_retried_or_treated_as_outage(make_database, proxy, log):
    database = make_database(reading=True)

    def slow(connection: Connection) -> None:
        database.set_query_limits(connection, 0.1, 10)
        connection.execute(text(SLOW_QUERY))

    with pytest.raises(StatementTimeout):
        database.run_in_transaction(slow, read_only=True)
    assert sum(recent_statement == SLOW_QUERY for recent_statement in proxy.recent_statements) == 1
    assert database.fetch_rows(SELECT_ONE) == [(1,)]
    assert log.events == []


LIMITS = {  # lock wait, idle in transaction, statement time and row limits
    "mysql": (
        "SELECT @@innodb_lock_wait_timeout, @@idle_transaction_timeout, @@max_statement_time, @@sql_select_limit",
        (1, 5, 2.5, 7),
    ),
    "postgresql": (
        "SELECT current_setting('lock_timeout'),"
        " current_setting('idle_in_transaction_session_timeout'),"
        " current_setting('statement_timeout')",
        ("1s", "5s", "2500ms"),
    ),
}


def test_session_limits_apply_and_trigger_clears_stale_hashes(sql_server, log):
    url = sql_server.url("limits")
    assert "trigger sipherd_one_password created" in create_tables(url)
    assert create_tables(url) == []
    add_user(url, "bob", "example.com", "example.com", "first")
    database = Database(url, log)
    query, limits = LIMITS[database.engine.dialect.name]
    hashes = text("SELECT length(ha1_sha256), length(ha1_sha512t256), ha1b FROM subscriber")

    def change(connection: Connection, columns: str) -> object:
        database.set_query_limits(connection, 2.5, 7)
        assert connection.execute(text(query)).one() == limits
        connection.execute(text(f"UPDATE subscriber SET {columns}"))
        return connection.execute(hashes).one()

    for columns, left in (("ha1b = 'a'", (64, 64, "a")), ("ha1 = 'b', ha1b = 'c'", (0, 0, "c"))):
        assert database.run_in_transaction(partial(change, columns=columns)) == left
    database.close()


def test_tables_are_created_with_forced_primary_keys(mariadb):
    mariadb.execute_sql("SET GLOBAL innodb_force_primary_key = ON")
    try:
        url = mariadb.url("with_keys")
        create_tables(url)
        assert check_database(url) == []
    finally:
        mariadb.execute_sql("SET GLOBAL innodb_force_primary_key = OFF")


# -- Short version of loadtests/reliability/outage.py: a dead and a hung database under load -------


def test_registrations_and_calls_continue_during_database_outage(mariadb, tmp_path):
    url = mariadb.url("outage_run")
    create_tables(url)
    insert_users(mariadb, 30, "outage_run")
    run = DatabaseOutageTest(tmp_path, mariadb, [url], 30, "outage_run")
    with run_server_then_verify_database(run):
        run.measure_traffic_latency("before", 2)
        mariadb.signal(signal.SIGKILL)
        run.measure_traffic_latency("dead", 2)
        run.check_unknown_user("dead")
        mariadb.start()
        assert run.wait_for_queued_writes()
        mariadb.signal(signal.SIGSTOP)
        run.measure_traffic_latency("hung", 2)
        mariadb.signal(signal.SIGCONT)
        assert run.wait_for_queued_writes()
    assert run.failures == []
    assert run.results["registered"] == 60


# -- PostgreSQL behind PgBouncer in transaction pooling mode --------------------------------------


@pytest.fixture
def pgbouncer(postgresql: PostgreSql, tmp_path: Path) -> Iterator[str]:
    """The URL of a database with empty tables, through a pool of two sessions."""
    url = make_url(postgresql.prepare_empty_database("bounced"))
    port = find_free_port()
    for directory in (tmp_path, *tmp_path.parents):
        if directory.parent.is_relative_to(gettempdir()):
            directory.chmod(0o755)  # PgBouncer runs as another user
    (tmp_path / "users").write_text(f'"{url.username}" "{url.password}"\n')
    (tmp_path / "pgbouncer.ini").write_text(
        f"[databases]\n* = host=127.0.0.1 port={postgresql.port}\n[pgbouncer]\n"
        f"listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
        f"auth_type = plain\nauth_file = {tmp_path}/users\n"
        "pool_mode = transaction\ndefault_pool_size = 2\n"
    )
    process = subprocess.Popen(["pgbouncer", "-q", str(tmp_path / "pgbouncer.ini")], cwd="/", **postgresql.os_account)
    yield url.set(port=port).render_as_string(hide_password=False)
    process.kill()
    process.wait()


def test_write_through_works_behind_pgbouncer(pgbouncer, postgresql, make_node, make_phone):
    node = make_node(f'urls = ["{pgbouncer}"]\n{WRITE_THROUGH}').start()
    phones = [make_phone(node) for _ in range(3)]
    wait_for(lambda: phones[0].try_register("first") == 200)
    for cseq in range(1, 12):  # past the driver's threshold for preparing a statement
        for number, phone in enumerate(phones):
            assert phone.try_register(f"user{number}", cseq=cseq) == 200
    expected = {"first": 1, "user0": 11, "user1": 11, "user2": 11}
    assert postgresql.registered_cseq_by_user("bounced") == expected
    postgresql.signal(signal.SIGKILL)
    postgresql.start()
    wait_for(lambda: phones[0].try_register("last") == 200)
    assert postgresql.registered_cseq_by_user("bounced").keys() == {*expected, "last"}
