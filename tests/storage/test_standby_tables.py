"""A standby with a database of its own gets the dial plan and the policy's tables, or is reported as not ready."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from sqlalchemy import text
from sqlalchemy.engine import make_url

from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import wait_for
from tests.storage.conftest import only_on
from tests.support.servers.forked_starts import forked_starts
from tests.support.servers.user_settings import ask
from workers.storage.database import make_engine

POLICY = """
import sipherd

@sipherd.on_request("MESSAGE")
async def translate(request):
    translation = request.translate(request.uri.user)
    rows = (await request.sql_query("SELECT name FROM customers WHERE id = 7")).rows
    request.reply(480, f"{translation and translation.number} {[row['name'] for row in rows]}")
"""
CUSTOMERS = "CREATE TABLE customers (id INTEGER, name VARCHAR(9), PRIMARY KEY (name), UNIQUE (id))"
RULE = "INSERT INTO dialplan (dpid, match_op, match_exp, subst_exp, repl_exp) VALUES (1, 1, '{0}', '{0}', '{1}')"


def execute(url, *statements):
    engine = make_engine(make_url(url))
    with engine.begin() as connection:
        for statement in statements:
            connection.execute(text(statement))
    engine.dispose()


def problems(node):
    failover = node.ctl("cluster_status").get("Failover", {})
    return "" if failover.get("ready") else "; ".join(failover.get("problems", ["starting"]))


@pytest.fixture
def urls(new_url):
    return new_url(True), new_url(True)


@pytest.fixture
def start(tmp_path, urls):
    with forked_starts(), ExitStack() as stack:

        def start_pair(provisioned):
            (tmp_path / "policy.py").write_text(POLICY)
            routing = f'[routing]\nscript = "{tmp_path}/policy.py"\n[auth]\ncache = 100\n'
            settings = [f'provisioned = {provisioned}\n[storage]\nurls = ["{url}"]\n{routing}' for url in urls]
            return [stack.enter_context(node) for node in make_cluster_pair(tmp_path, 100, settings)]

        yield start_pair


def test_standby_routes_like_the_active_node(start, urls):
    for url in urls:
        execute(url, CUSTOMERS)
    rules = [RULE.format(f"^0{'.' * length}.*", length) for length in (2, 5, 0)]
    execute(urls[0], *rules, "INSERT INTO customers VALUES (7, 'acme')", "INSERT INTO domain (domain) VALUES ('a')")
    active, standby = start('["+customers"]')
    wait_for(lambda: not problems(standby), 30)
    wait_for(lambda: ask(standby, "0305551") == ask(active, "0305551") == "2 ['acme']")
    assert "a" in [each["name"] for each in standby.ctl("domain_dump")["Domains"]]
    execute(urls[1], "DELETE FROM dialplan WHERE repl_exp = '2'", "DELETE FROM customers")
    wait_for(lambda: ask(standby, "0305551") == ask(active, "0305551") == "5 []", 30)


@only_on("mariadb")
def test_pair_is_not_ready_while_a_needed_table_is_missing(start, urls):
    execute(urls[0], CUSTOMERS)
    execute(urls[1], "DROP TABLE dialplan")
    active, standby = start("true")
    wait_for(
        lambda: problems(active) == "on node 2, the database lacks the table customers, which the policy queries", 30
    )
    wait_for(lambda: "the policy reads the table customers, which is not replicated" in active.log)
    execute(urls[1], CUSTOMERS)
    wait_for(lambda: not problems(active), 30)  # an unused dial plan is not missed
    execute(urls[0], RULE.format("^0.*", "new"))
    wait_for(lambda: "table dialplan: it is missing: run `sipherd db create`" in problems(active), 30)
    assert standby.run_command("db", "create", "-c", str(standby.config_path)).returncode == 0
    wait_for(lambda: not problems(active) and ask(standby, "0") == "new []", 30)
