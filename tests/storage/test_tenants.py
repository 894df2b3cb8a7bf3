"""Tenants, and what their users inherit, on a real node with each kind of database."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text

from loadtests.nodes.servers import wait_for
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from proxy.errors import SipherdError
from tests.storage.conftest import only_on
from tests.support.servers.api_node import assert_problem, start_api_node
from tests.support.servers.tenants import POLICY, describe
from workers.provisioning.account_commands import run_transaction
from workers.provisioning.changes import WriteRequest, write_records
from workers.provisioning.models import User
from workers.provisioning.store import ApiWriteOperation, ChangedRecords
from workers.provisioning.user_stores import UserStore
from workers.settings.sections import Config
from workers.storage.setup import upgrade_tables

TENANT, ANN, BOB = "tenants/example.com", "users/ann@example.com", "users/bob@example.com"
MAIN, DIRECT = "+12125550100", "+12125550101"


@pytest.fixture
def start(make_node, url, tmp_path):
    def start_node():
        (tmp_path / "policy.py").write_text(POLICY)
        node = make_node("")
        settings = f'[routing]\nscript = "{tmp_path}/policy.py"\n[auth]\nenabled = true\ncache = 1000\n'
        return start_api_node(node, [url], settings), node

    return start_node


def register(node, name: str, password: str = "secret") -> int:
    with Phone(name, ("127.0.0.1", node.port)) as phone:
        return phone.send_request_with_digest_auth("REGISTER", "", Credentials(name, password)).status


def test_users_inherit_the_number_the_settings_and_the_suspension(start):
    api, node = start()

    def put(path, **fields):
        reply = api.request("PUT", path, fields)
        assert reply.status in (200, 201), reply
        return reply.body

    put(ANN, password="secret", display_name="Ann Smith", number="+1 (212) 555-0101", settings={"channels": 9})
    put(BOB, password="secret")
    assert describe(node, "bob") == "|||False|2|default"
    put(TENANT, name="Acme", number=MAIN, settings={"channels": 5})
    assert describe(node, "bob") == f"|{MAIN}|Acme|False|5|tenant"
    assert describe(node, DIRECT) == f"Ann Smith|{DIRECT}|Acme|False|9|user"
    assert (put(ANN)["inherited_settings"], put(BOB)["inherited_settings"]) == ({}, {"channels": 5})
    assert (register(node, "ann"), register(node, "bob")) == (200, 200)

    put(BOB, suspended=True)
    put(TENANT, suspended=True)
    assert (node.is_registered("ann"), register(node, "ann"), put(ANN)["tenant_suspended"]) == (False, 403, True)
    put(TENANT, suspended=False)
    assert (register(node, "ann"), register(node, "bob")) == (200, 403)

    api.request_and_assert_status(204, "DELETE", f"aliases/{DIRECT}@example.com")
    put(ANN, no_password=True, settings={"channels": None})
    assert describe(node, "ann") == f"Ann Smith|{MAIN}|Acme|False|5|tenant"
    assert (node.is_registered("ann"), register(node, "ann"), register(node, "ann", "")) == (False, 401, 401)
    assert_problem(api.request("DELETE", TENANT), 409, "domain")
    assert re.findall(r'action="(\w+ (?:user|tenant))" result=OK fields=(\S+) account=(\w+)', node.log) == [
        ("add user", "password,display_name,number,settings.channels", "ann"),
        ("add user", "password", "bob"),
        ("add tenant", "name,number,settings.channels", "example"),
        ("change user", "suspended", "bob"),
        ("change tenant", "suspended", "example"),
        ("change tenant", "suspended", "example"),
        ("change user", "number", "ann"),
        ("change user", "password,settings.channels", "ann"),
    ]


def test_changes_by_sql_take_effect_within_seconds_whatever_the_row_id(start, engine):
    def execute(statement):
        with engine.begin() as connection:
            connection.execute(text(statement))

    insert = "INSERT INTO subscriber (id, username, domain) VALUES ({}, '{}', 'example.com')".format
    execute(insert(7, "ann"))
    _, node = start()
    wait_for(lambda: describe(node, "ann") != "404")
    execute(insert(3, "bob"))  # as after a transaction that began earlier
    wait_for(lambda: describe(node, "bob") != "404", 5)
    execute("DELETE FROM subscriber WHERE id = 7")
    execute(insert(7, "carol"))
    execute("INSERT INTO sipherd_tenants (domain, name, suspended) VALUES ('Example.com', 'Acme', 1)")
    wait_for(lambda: (describe(node, "ann"), describe(node, "carol")) == ("404", "||Acme|True|2|default"), 5)


def test_database_of_release_1_4_serves_until_it_is_upgraded(start, url, engine):
    with engine.begin() as connection:
        connection.execute(text("DROP TABLE sipherd_tenants"))
        for column in ("display_name", "public_number"):
            connection.execute(text(f"ALTER TABLE subscriber DROP COLUMN {column}"))
    api, node = start()
    api.request_and_assert_status(201, "PUT", ANN, {"password": "secret", "display_name": ""})
    assert (register(node, "ann"), describe(node, "ann")) == (200, "|||False|2|default")
    changes = (TENANT, {"name": "Acme"}), (ANN, {"display_name": "Ann"})
    for path, body in changes:
        assert "sipherd db upgrade" in api.request_and_assert_status(409, "PUT", path, body)["detail"]
    upgrade_tables(url)
    assert [api.request("PUT", path, body).status for path, body in changes] == [201, 200]
    assert describe(node, "ann") == "Ann||Acme|False|2|default"


@only_on("mariadb", "postgresql")
def test_overlapping_transactions_cannot_give_a_number_to_two_tenants(url, engine, tmp_path):
    config = Config.model_validate({"node": {"domains": ["a", "b"], "runtime_dir": tmp_path}})

    def add(connection, domain):
        write = WriteRequest(UserStore, [ApiWriteOperation(f"100@{domain}", User(no_password=True, number=MAIN))])
        write_records(connection, config, write, ChangedRecords())

    with ThreadPoolExecutor() as pool:
        with engine.begin() as first:
            add(first, "a")
            second = pool.submit(run_transaction, url, lambda connection: add(connection, "b"))
            with pytest.raises(TimeoutError):
                second.result(0.3)
        with pytest.raises(SipherdError, match="belongs to 100@a"):
            second.result()
