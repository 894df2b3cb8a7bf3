"""`sql_query` in policies, with real, slow and unreachable databases and a busy node."""

from __future__ import annotations

from typing import cast

import pytest
from sqlalchemy import Engine, text

from loadtests.nodes.servers import wait_for
from loadtests.nodes.storage_node import StorageNode
from loadtests.phones.phone import Phone
from loadtests.phones.wire import build_register
from sipherd.testing.fake_worker import RecordingLog
from workers.runtime.logs import Log
from workers.settings.sections import Config
from workers.storage.database import Database, SqlStatementRejected
from workers.storage.gateway_tables import describe_invalid_rows
from workers.storage.setup import create_tables

pytestmark = pytest.mark.compiled

POLICY = """
import sipherd

SLOW = {
    "sqlite": "WITH RECURSIVE x(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM x WHERE n < 1000000000)"
    " SELECT count(*) FROM x",
    "mysql": "SELECT count(*) FROM information_schema.COLUMNS a, information_schema.COLUMNS b,"
    " information_schema.COLUMNS c",
    "postgresql": "SELECT pg_sleep(30)",
}
QUERIES = {
    "gateway": "SELECT gateway, cost FROM routes WHERE prefix = :prefix",
    "many": "SELECT prefix FROM routes",
    "wrong": "SELECT nothing FROM routes",
    "slow": SLOW["KIND"],
    "large": "SELECT REPEAT FROM routes LIMIT 1",
}


@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "REGISTER":
        request.save()
        return
    kind, _, prefix = request.uri.user.partition(".")
    values = {"prefix": prefix} if kind == "gateway" else {}
    seconds = 0.5 if kind == "slow" else 3
    answer = await request.sql_query(QUERIES[kind], timeout=seconds, **values)
    what = ["NULL" if value is None else str(value) for value in answer.first.values()]
    request.reply(200, answer.failure or f"{len(answer.rows)} {' '.join(what)}")
"""


def fill(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE routes (prefix VARCHAR(20), gateway VARCHAR(64), cost INTEGER)"))
        rows = [{"prefix": str(n), "gateway": f"192.0.2.{n}", "cost": n} for n in range(1, 200)]
        rows.append({"prefix": "none", "gateway": None, "cost": 0})
        insert = "INSERT INTO routes VALUES (:prefix, :gateway, :cost)"
        connection.execute(text(insert), rows)


def policy(node: StorageNode, url: str) -> None:
    kind = url.partition("+")[0].partition(":")[0]
    too_large = "hex(zeroblob(40000))" if kind == "sqlite" else "RPAD(prefix, 70000, prefix)"
    script = POLICY.replace("KIND", kind).replace("REPEAT", too_large)
    (node.directory / "policy.py").write_text(script)


def reason(phone: Phone, user: str) -> str:
    """Send OPTIONS for a user and return the policy's reason phrase."""
    phone.send(phone.build_request("OPTIONS", f"sip:{user}@example.com"))
    return next_reason(phone)


def next_reason(phone: Phone) -> str:
    """Return the reason phrase of the next final response."""
    return phone.receive_final_response().start_line.removeprefix("SIP/2.0 200 ")


def test_sql_query_returns_rows_and_failures(url, engine, make_node, make_phone):
    fill(engine)
    node = make_node(f'urls = ["{url}"]', '[routing]\nscript = "policy.py"')
    policy(node, url)
    phone = make_phone(node.start())
    for user, expected in (
        ("gateway.7", "1 192.0.2.7 7"),
        ("gateway.none", "1 NULL 0"),
        ("gateway.700", "0 "),
        ("gateway.7%27%20OR%201", "0 "),
        ("many", "200 1"),
        ("wrong", "the database has refused the statement"),
        ("large", "the answer is too large"),
    ):
        assert reason(phone, user) == expected, user
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO routes VALUES ('one more', NULL, 0)"))
    assert reason(phone, "many") == "the answer is too large"
    wait_for(lambda: "query refused" in node.log)
    assert node.read_statistic("sipherd:sql_query_failures") == 3


def test_read_only_connection_rejects_writes(url, engine, rows):
    fill(engine)
    database = Database(url, cast(Log, RecordingLog()), is_read_only=True)
    with pytest.raises(SqlStatementRejected):  # affects only this policy, not the database's state
        database.run_in_transaction(lambda each: each.execute(text("DELETE FROM routes")))
    assert len(rows("SELECT * FROM routes")) == 200
    database.close()


def test_slow_queries_do_not_block_registrations(url, engine, make_node, make_phone):
    fill(engine)
    storage = f'urls = ["{url}"]\nmode = "single-instance-sql-write-through"'
    node = make_node(storage, '[routing]\nscript = "policy.py"')
    policy(node, url)
    node.start()
    phone, slow = make_phone(node), make_phone(node)
    storage_pid = node.storage_pid()
    for _ in range(12):
        slow.send(slow.build_request("OPTIONS", "sip:slow@example.com"))
    phone.send(build_register("alice", phone.port))
    assert next_reason(phone) == "OK", "the 200 waits for its own write, not for the slow queries"
    reasons = [next_reason(slow) for _ in range(12)]
    refused = {"no answer in time", "the database has refused the statement"}
    assert set(reasons) <= refused
    wait_for(lambda: reason(phone, "gateway.7") == "1 192.0.2.7 7")
    assert node.storage_pid() == storage_pid


def test_unreachable_database_only_fails_the_query(mariadb, make_node, make_phone):
    url = mariadb.url("queried")
    create_tables(url)
    node = make_node(f'urls = ["{url}"]', '[routing]\nscript = "policy.py"')
    policy(node, url)
    phone = make_phone(node.start())
    assert reason(phone, "gateway.1").startswith("the database has refused")
    mariadb.stop()
    assert reason(phone, "gateway.1") in {"no database can be asked", "no answer in time"}
    mariadb.start()
    wait_for(lambda: reason(phone, "gateway.1").startswith("the database"), 30)


EXECUTE_POLICY = """
import sipherd

CHANGES = {
    "insert": "INSERT INTO routes VALUES (:prefix, :gateway, :cost)",
    "update": "UPDATE routes SET gateway = :gateway WHERE cost > :cost AND prefix <> :prefix",
    "delete": "DELETE FROM routes WHERE prefix = :prefix AND cost = :cost OR gateway = :gateway",
    "wrong": "DELETE FROM nothing WHERE :prefix = :gateway OR :cost = 1",
}


@sipherd.on_every_request(default_checks=False)
async def route(request):
    kind, _, prefix = request.uri.user.partition(".")
    change = request.sql_execute(CHANGES[kind], prefix=prefix, gateway="it's", cost=197, timeout=3)
    answer = await change
    request.reply(200, answer.failure or f"{answer.count} {answer.ok}")
"""


def test_sql_execute_changes_rows(url, engine, rows, make_node, make_phone):
    fill(engine)
    node = make_node(f'urls = ["{url}"]', '[routing]\nscript = "policy.py"')
    (node.directory / "policy.py").write_text(EXECUTE_POLICY)
    phone = make_phone(node.start())
    assert reason(phone, "insert.a") == "1 True"
    assert rows("SELECT * FROM routes WHERE prefix = 'a'") == [{"prefix": "a", "gateway": "it's", "cost": 197}]
    assert reason(phone, "update.x") == "2 True"
    assert reason(phone, "delete.x") == "3 True"
    assert reason(phone, "wrong") == "the database has refused the statement"
    assert len(rows("SELECT * FROM routes")) == 198
    assert node.read_statistic("sipherd:sql_query_failures") == 1


TRANSLATE_POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    found = request.translate(request.uri.user, plan=7)
    request.reply(200, f"{found.number} {found.attrs}" if found else "none")
"""


def test_translate_uses_dialplan_table(url, engine, make_node, make_phone):
    node = make_node(f'urls = ["{url}"]', '[routing]\nscript = "policy.py"')
    (node.directory / "policy.py").write_text(TRANSLATE_POLICY)
    phone = make_phone(node.start())
    assert reason(phone, "0301") == "none"
    columns = "dpid, match_op, match_exp, subst_exp, repl_exp, attrs"
    row = {"match": "^0[1-9]", "subst": "^0(.*)", "repl": "+49\\1"}
    with engine.begin() as connection:
        rule = f"INSERT INTO dialplan ({columns}) VALUES (7, 1, :match, :subst, :repl, 'pstn')"
        connection.execute(text(rule), row)
        connection.execute(text(rule), row | {"match": "(0"})
    assert node.ctl("dp_reload") == "OK"
    wait_for(lambda: reason(phone, "0301") == "+49301 pstn")
    assert node.ctl("dp_translate", 7, "0302") == {"Output": "+49302", "ATTRIBUTES": "pstn"}
    wait_for(lambda: "row ignored table=dialplan" in node.log)
    (error,) = describe_invalid_rows(url, Config())
    assert error.startswith("dialplan 2 is ignored: '(0' is not a valid Python regular expression")
