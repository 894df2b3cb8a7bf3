"""The health check of real servers that run but cannot authenticate or bill."""

from __future__ import annotations

import sqlite3
from contextlib import closing

from tests.process.cluster_harness import start_both
from tests.support.servers.health import wait_for_health
from tests.support.servers.process_harness import SETTINGS, Server
from tests.support.servers.subscribers import add_user
from workers.control.health import HealthStatus, check_health
from workers.storage.setup import create_tables

USERS = '[auth]\nenabled = true\n[storage]\nurls = ["sqlite:///users.db"]\n'
OWN_PASSWORDS = """
import sipherd

@sipherd.password_source
async def password(server, username, realm):
    return "secret"

@sipherd.on_request("REGISTER")
async def register(request):
    if await request.authorize():
        request.save()
"""


def database_url(server: Server) -> str:
    return f"sqlite:///{server.directory}/users.db"


def run_sql(server: Server, statement: str) -> list[tuple[object, ...]]:
    with closing(sqlite3.connect(server.directory / "users.db", timeout=20)) as database, database:
        return database.execute(statement).fetchall()


def test_only_the_more_impaired_node_gives_up_the_virtual_ip(pair):
    more = f"insecure = true\nprovisioned = true\n{USERS}"
    first, second = start_both(pair.node(1, pair.url(2), more), pair.node(2, pair.url(1), more))
    for node in (first, second):  # one of them must keep the virtual IP
        wait_for_health(node, HealthStatus.NOT_SYNCED, "lacks the table subscriber")
        assert not check_health(node.runtime_dir).is_ready
    create_tables(database_url(first))
    add_user(database_url(first), "alice", "example.com", "example.com", "secret")
    wait_for_health(second, HealthStatus.HANDING_OVER, "to node 1: the database lacks the table")
    create_tables(database_url(second))
    wait_for_health(second, HealthStatus.SERVING, "serving")
    assert run_sql(second, "SELECT username FROM subscriber") == [("alice",)]

    refuse = "BEFORE INSERT ON subscriber BEGIN SELECT RAISE(ABORT, 'no more users'); END"
    run_sql(second, f"CREATE TRIGGER refuse {refuse}")
    add_user(database_url(first), "bob", "example.com", "example.com", "secret")
    wait_for_health(second, HealthStatus.HANDING_OVER, "table subscriber: no more users")
    first.stop()
    wait_for_health(second, HealthStatus.NOT_SYNCED, "impaired: provisioned rows")


def test_database_that_was_never_created_is_reported_with_its_remedy(make_server):
    server = make_server(SETTINGS + USERS.replace("users.db", "missing/users.db"), "sip")
    server.start()
    wait_for_health(server, HealthStatus.NOT_SYNCED, "users.db does not exist: run `sipherd db create`")
    create_tables(f"sqlite:///{server.directory}/missing/users.db")
    wait_for_health(server, HealthStatus.SERVING, "serving")


def test_database_in_an_inaccessible_directory_is_reported_with_its_cause(make_server):
    server = make_server(SETTINGS + USERS.replace("users.db", f"{'x' * 300}/users.db"), "sip")  # fails for root too
    server.start()
    wait_for_health(server, HealthStatus.NOT_SYNCED, "users.db cannot be opened: File name too long")


def test_unwritable_cdr_file_is_reported_before_the_first_call(make_server):
    dialogs = '[dialog]\nenabled = true\ncdr_file = "spool/cdr.jsonl"\n'
    server = make_server(SETTINGS + USERS + dialogs, "sip", OWN_PASSWORDS)
    spool = server.directory / "spool"
    spool.mkdir()
    server.start()
    spool.rename(spool.with_name("gone"))
    # a policy with its own password source needs no subscriber table
    reason = wait_for_health(server, HealthStatus.NOT_SYNCED, "CDR")
    assert reason == "impaired: the CDR file cannot be written: No such file or directory"
    spool.mkdir()
    wait_for_health(server, HealthStatus.SERVING, "serving")
