"""Nodes that share one MariaDB, with missing privileges, different time zones and locks."""

from __future__ import annotations

import time
from contextlib import suppress

import pytest
from sqlalchemy import Connection, text
from sqlalchemy.sql.expression import Executable

from loadtests.databases.database_proxy import DatabaseProxy, run_proxy_in_thread
from loadtests.nodes.servers import wait_for
from tests.support.storage.shared_database import network_on, rows_in
from tests.support.storage.sharing import LOG, Node
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database


def test_writes_continue_without_privilege_on_removals_table(mariadb, tmp_path):
    """A missing privilege disables one table, not the whole database."""
    network = network_on(mariadb.url("few_rights"), tmp_path)
    mariadb.execute_sql(
        "CREATE USER 'few'@'127.0.0.1' IDENTIFIED BY 'x';"
        "GRANT SELECT ON few_rights.* TO 'few'@'127.0.0.1';"
        "GRANT INSERT, UPDATE, DELETE ON few_rights.location TO 'few'@'127.0.0.1'"
    )
    url = f"mysql+mysqldb://few:x@127.0.0.1:{mariadb.port}/few_rights"
    node = Node(3, rows_in(url), tmp_path)
    assert node.write()
    for registers in (True, False, True):
        network.register(node, "alice", registers, "<sip:a@192.0.2.7>")
        assert network.acceptable_states["alice"] == {registers}
    assert not node.mirror.tombstone_table.is_table_accessible
    assert mariadb.execute_sql("SELECT username FROM location", "few_rights") == "alice\n"


def test_servers_in_different_time_zones_agree(mariadb, tmp_path, monkeypatch):
    """DATETIME values match NOW() in the database's time zone and affect no decision."""
    mariadb.execute_sql("SET GLOBAL time_zone = '+05:30'")
    try:
        network = network_on(mariadb.url("zones"), tmp_path)
        for node, zone in zip(network.nodes, ("Asia/Tokyo", "America/New_York"), strict=True):
            monkeypatch.setenv("TZ", zone)
            time.tzset()
            for number in range(3):
                network.register(node, f"{node.number}.{number}", True, "<sip:a@192.0.2.7>")
        ages = "SELECT TIMESTAMPDIFF(SECOND, last_modified, NOW()) FROM location"
        assert all(0 <= int(age) < 60 for age in mariadb.execute_sql(ages, "zones").split())
        monkeypatch.undo()
        time.tzset()
        network.settle()
        for node in network.nodes:
            node.start()
            assert node.write()
            assert node.users() == set(network.acceptable_states)
    finally:
        mariadb.execute_sql("SET GLOBAL time_zone = 'SYSTEM'")


def test_writer_cut_off_in_transaction_releases_its_locks(mariadb, monkeypatch):
    monkeypatch.setattr("workers.storage.database.IDLE_TRANSACTION_TIMEOUT_S", 1)
    url = mariadb.url("locked")
    mariadb.execute_sql("CREATE TABLE one (cell INT) SELECT 1 AS cell", "locked")
    cable = DatabaseProxy(mariadb.port)
    by_cable = url.replace(f":{mariadb.port}/", f":{cable.port}/") + "?read_timeout=1"
    cut, well = Database(by_cable, LOG), Database(url, LOG)
    change = text("UPDATE one SET cell = cell + 1")

    def pull_out(connection: Connection) -> None:
        connection.execute(change)
        cable.is_link_down = True
        connection.execute(change)

    with run_proxy_in_thread(cable):
        with pytest.raises(DatabaseUnavailable):
            cut.run_in_transaction(pull_out)
        wait_for(lambda: writes(well, change))
        assert mariadb.execute_sql("SELECT cell FROM one", "locked") == "2\n"


def writes(database: Database, statement: Executable) -> bool:
    with suppress(DatabaseUnavailable):
        database.run_in_transaction(lambda connection: connection.execute(statement))
        return True
    return False
