"""Database crashes, hangs and errors lose no confirmed binding and do not stop service."""

from __future__ import annotations

import random
import signal

import pytest
from sqlalchemy import text
from sqlalchemy.engine import make_url

from loadtests.databases.mariadb import USER
from loadtests.nodes.servers import wait_for, wait_until
from loadtests.phones.wire import ReceivedSipMessage, build_register
from tests.support.storage.confirmed_users import confirmed_users
from workers.storage.database import make_engine
from workers.storage.setup import create_tables

WRITE_THROUGH = 'mode = "single-instance-sql-write-through"'
WRITE_BACK = 'mode = "single-instance-sql-write-back"'
KILL_COUNT = 5  # loadtests/reliability/durability.py does 100


def usernames(url: str) -> set[str]:
    engine = make_engine(make_url(url))
    with engine.connect() as connection:
        return set(connection.execute(text("SELECT username FROM location")).scalars())


def test_no_confirmed_binding_is_lost_when_database_or_server_is_killed(sql_server, make_node, make_phone):
    url = sql_server.url("kills")
    create_tables(url)
    node = make_node(f'urls = ["{url}"]\n{WRITE_THROUGH}\nwait_seconds = 1.0').start()
    rng = random.Random(7)
    confirmed: set[str] = set()
    for kill_number in range(KILL_COUNT):
        phone = make_phone(node)
        for number in range(60):
            phone.send(build_register(f"d{kill_number}n{number}", phone.port))
        for _ in range(rng.randrange(5, 40)):  # kill in the middle of the burst
            confirmed |= confirmed_users(phone.receive_final_response())
        if kill_number % 2:
            node.kill()
        else:
            sql_server.signal(signal.SIGKILL)
        while (data := phone.receive_raw(0.3)) is not None:
            confirmed |= confirmed_users(ReceivedSipMessage(data))
        if kill_number % 2:
            node.start()
        else:
            sql_server.start()
        assert confirmed <= usernames(url)
        again = make_phone(node)
        wait_for(lambda kill_number=kill_number, again=again: again.try_register(f"after{kill_number}") == 200, 20)
    assert len(confirmed) > KILL_COUNT * 3


def test_hung_database_causes_only_503(sql_server, make_node, make_phone):
    url = sql_server.url("silent")
    create_tables(url)
    node = make_node(f'urls = ["{url}"]\n{WRITE_THROUGH}\nwait_seconds = 0.3').start()
    phone = make_phone(node)
    wait_for(lambda: phone.try_register("alice") == 200)
    sql_server.signal(signal.SIGSTOP)
    before = node.storage_pid()
    assert phone.try_register("bob") == 503
    assert node.is_registered("bob"), "the binding is usable for calls"
    for number in range(20):
        phone.send(build_register(f"u{number}", phone.port))
    assert {phone.receive_final_response().status for _ in range(20)} == {503}
    is_down = wait_until(lambda: node.ctl("db_status")["databases"][0]["state"] == "down", 60, 0.1)
    assert is_down, node.log
    sql_server.signal(signal.SIGCONT)
    wait_for(lambda: phone.try_register("carol") == 200, 30)
    wait_for(lambda: {"alice", "bob", "carol", "u19"} <= usernames(url))
    assert node.storage_pid() == before, "a hung database does not restart the storage process"
    assert node.read_statistic("storage:parked_late") >= 20


def test_rejected_database_login_is_outage_and_hides_password(mariadb, make_node, make_phone):
    url = mariadb.url("login")
    create_tables(url)
    mariadb.execute_sql(f"ALTER USER '{USER}'@'127.0.0.1' IDENTIFIED BY 'another'")
    try:
        node = make_node(f'urls = ["{url}"]\n{WRITE_BACK}\ninterval_seconds = 0.1').start()
        phone = make_phone(node)
        wait_for(lambda: phone.try_register("alice") == 200)
        state = node.ctl("db_status")["databases"][0]
        wait_for(lambda: node.ctl("db_status")["databases"][0]["state"] == "down")
        assert "Access denied" in node.ctl("db_status")["databases"][0]["error"]
    finally:
        mariadb.create_user()
    wait_for(lambda: usernames(url) == {"alice"}, 30)
    password = make_url(url).password
    assert isinstance(password, str)
    assert "***" in state["url"]
    for output in (node.log, str(node.ctl("db_status")), str(node.ctl("db_get"))):
        assert password not in output
        assert "s3cret" not in output


def test_a_full_disk_is_an_outage(mariadb, make_node, make_phone):
    """A full MEMORY table gives the same error as a full disk: 1114, table is full."""
    url = mariadb.url("full")
    create_tables(url)
    mariadb.execute_sql(
        "ALTER TABLE location MODIFY contact VARCHAR(2000), MODIFY kv_store VARCHAR(2000);"
        "SET max_heap_table_size = 16384; ALTER TABLE location ENGINE = MEMORY, MAX_ROWS = 2",
        "full",
    )
    node = make_node(f'urls = ["{url}"]\n{WRITE_THROUGH}').start()
    phone = make_phone(node)
    wait_for(lambda: node.ctl("db_status")["loaded"])
    statuses = [phone.try_register("u0")]
    while statuses[-1] == 200 and len(statuses) < 500:
        statuses.append(phone.try_register(f"u{len(statuses)}"))
    assert statuses[0] == 200
    assert statuses[-1] == 503
    confirmed = {f"u{number}" for number, status in enumerate(statuses) if status == 200}
    assert confirmed <= usernames(url)
    mariadb.execute_sql("ALTER TABLE location ENGINE = InnoDB", "full")
    wait_for(lambda: usernames(url) == {f"u{n}" for n in range(len(statuses))}, 30)


def test_failover_and_fail_back(mariadb, tmp_path, make_node, make_phone):
    first, second = mariadb.url("first"), f"sqlite:///{tmp_path}/second.db"
    create_tables(first)
    create_tables(second)
    node = make_node(f'urls = ["{first}", "{second}"]\n{WRITE_THROUGH}').start()
    phone = make_phone(node)
    wait_for(lambda: phone.try_register("alice") == 200)
    assert (usernames(first), usernames(second)) == ({"alice"}, set())
    mariadb.signal(signal.SIGKILL)
    wait_for(lambda: phone.try_register("bob") == 200)
    assert usernames(second) == {"alice", "bob"}, "the first database's rows were copied"
    mariadb.start()
    wait_for(lambda: node.ctl("db_status")["databases"][0]["in_use"], 30)
    assert phone.try_register("carol") == 200
    assert usernames(first) == {"alice", "bob", "carol"}
    assert usernames(second) == {"alice", "bob"}


def test_parallel_mode_writes_both_databases_and_catches_up(mariadb, tmp_path, make_node, make_phone):
    first, second = mariadb.url("left"), f"sqlite:///{tmp_path}/right.db"
    create_tables(first)
    create_tables(second)
    node = make_node(f'urls = ["{first}", "{second}"]\n{WRITE_THROUGH}\npolicy = "parallel"').start()
    phone = make_phone(node)
    wait_for(lambda: phone.try_register("alice") == 200)
    assert usernames(first) == usernames(second) == {"alice"}
    mariadb.signal(signal.SIGKILL)
    wait_for(lambda: phone.try_register("bob") == 200)
    assert usernames(second) == {"alice", "bob"}
    mariadb.start()
    wait_for(lambda: usernames(first) == {"alice", "bob"}, 30)


TRIGGER = """DELIMITER //
CREATE TRIGGER judge BEFORE INSERT ON location FOR EACH ROW IF NEW.username = 'barred' THEN
SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = 31000, MESSAGE_TEXT = 'barred by the operator'; END IF//
"""


@pytest.mark.parametrize("mode", ["single-instance-sql-write-through", "sql-only"])
def test_rejected_row_does_not_block_other_writes(mode, mariadb, make_node, make_phone):
    name = mode.replace("-", "_")
    url = mariadb.url(name)
    create_tables(url)
    mariadb.execute_sql(
        "ALTER TABLE location CONVERT TO CHARACTER SET latin1;"
        f"ALTER TABLE location ADD CHECK (username <> 'poison');\n{TRIGGER}",
        name,
    )
    node = make_node(f'urls = ["{url}"]\nmode = "{mode}"\nwait_seconds = 15').start()
    phone = make_phone(node)
    users = ("alice", "poison", "carol", "barred", "bob")
    for user in users:
        agent = "\N{MUSHROOM}" if user == "carol" else "x"
        phone.send(build_register(user, phone.port, agent=agent))
    statuses = {
        response.get("call-id"): response.status for response in (phone.receive_final_response() for _ in range(5))
    }
    assert {user for user in users if statuses[f"call-{user}"] == 200} == {"alice", "bob", "carol"}
    assert {statuses["call-poison"], statuses["call-barred"]} == {500}
    assert usernames(url) == {"alice", "bob", "carol"}
    wait_for(lambda: node.log.count("row refused") >= 2)
    assert node.log.count("row refused") == 2
    assert "barred by the operator" in node.log
    assert "database is down" not in node.log
    assert phone.try_register("barred", cseq=2) == 500, "every retry is rejected"
    mariadb.execute_sql("DROP TRIGGER judge", name)
    assert phone.try_register("barred", cseq=3) == 200
    assert usernames(url) == {"alice", "bob", "carol", "barred"}


@pytest.mark.parametrize("signal_number", [signal.SIGSTOP, signal.SIGKILL])
def test_write_back_outage_does_not_affect_requests(mariadb, make_node, make_phone, signal_number):
    """In write-back mode only the storage process is affected by an outage."""
    url = mariadb.url("outage")
    create_tables(url)
    node = make_node(f'urls = ["{url}"]\n{WRITE_BACK}\ninterval_seconds = 0.1').start()
    phone = make_phone(node)
    wait_for(lambda: phone.try_register("alice") == 200)
    wait_for(lambda: usernames(url) == {"alice"})
    mariadb.signal(signal_number)
    for number in range(2, 200):
        assert phone.try_register("alice", cseq=number) == 200
    if signal_number is signal.SIGKILL:
        mariadb.start()
    else:
        mariadb.signal(signal.SIGCONT)
    engine = make_engine(make_url(url))

    def newest() -> int:
        with engine.connect() as connection:
            return int(connection.execute(text("SELECT cseq FROM location")).scalar() or 0)

    wait_for(lambda: newest() == 199, 30)
