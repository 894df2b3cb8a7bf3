"""`sipherd db import-routes`."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from random import Random

import pytest
from sqlalchemy import text

from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import wait_for
from proxy.errors import SipherdError
from sipherd.cli.command_line import run_command
from tests.storage.conftest import only_on
from tests.support.servers.forked_starts import forked_starts
from tests.support.servers.user_settings import ask
from workers.provisioning import table_stores
from workers.provisioning.problems import ApiProblem
from workers.provisioning.store import ChangedRecords
from workers.provisioning.table_stores import GatewayStore, RouteStore, SqlTableRepository
from workers.settings.sections import Config

GATEWAYS = "INSERT INTO dr_gateways (gwid, address) VALUES ('north', '127.0.0.8'), ('south', '127.0.0.9')"
OLD_RULES = (
    "INSERT INTO dr_rules (groupid, prefix, gwlist) VALUES"
    " ('0', '49', 'north'), ('0', '33', 'north'), ('0,1', '44', 'north'), ('1', '49', 'north'), ('0', '1', 'north')"
)
RULES = "SELECT groupid, prefix, gwlist, priority, sort_alg FROM dr_rules"
POLICY = """
import sipherd

@sipherd.on_request("MESSAGE")
async def report(request):
    routes = [request.routes(f"49{number}") for number in range(100)]
    names = {gateway.name for each in routes for gateway in request.select_gateways(each)}
    request.reply(480, "+".join(sorted(names)) or "none")
"""


@pytest.fixture
def load(url, engine, tmp_path, capsys):
    with engine.begin() as connection:
        connection.execute(text(GATEWAYS))
        connection.execute(text(OLD_RULES))
    (tmp_path / "s.toml").write_text(f'[node]\nruntime_dir = "var"\n[storage]\nurls = ["{url}"]\n')

    def import_routes(content, *options):
        (tmp_path / "deck.csv").write_text(content)
        run_command(["db", "import-routes", str(tmp_path / "deck.csv"), *options, "-c", str(tmp_path / "s.toml")])
        return capsys.readouterr().out

    return import_routes


def test_deck_replaces_one_group_and_leaves_the_others(load, rows):
    deck = "Prefix;Gateways;Priority;Order;Rate\n49;north;;;0,01\n33;south north;;;\n"
    deck += "+41 7;north=3,south;2;Weight;\n-;south;;;\n"
    assert load(deck) == "database 0: 2 added, 1 changed, 1 unchanged, 2 removed.\n"
    assert sorted(tuple(row.values()) for row in rows(RULES)) == [
        ("0", "", "south", 0, "N"),
        ("0", "+417", "north=3,south", 2, "W"),
        ("0", "33", "south,north", 0, "N"),
        ("0", "49", "north", 0, "N"),
        ("1", "44", "north", 0, "N"),
        ("1", "49", "north", 0, "N"),
    ]
    assert load(deck) == "database 0: 0 added, 0 changed, 4 unchanged, 0 removed.\n"
    assert load(deck, "--group", "1") == "database 0: 3 added, 0 changed, 1 unchanged, 1 removed.\n"


@only_on("sqlite")
@pytest.mark.parametrize("separator", [", ", " ", "/"])
def test_cell_may_list_prefixes(load, rows, separator):
    before, cell = rows(RULES), separator.join(("4915", "4916", "4917"))
    deck = f'prefix,gateways,description\n"{cell}",north,Mobile\n4916,north,Mobile from abroad\n'
    assert load(deck, "--dry-run").startswith("database 0: 3 added, 0 changed, 0 unchanged, 4 removed.")
    assert rows(RULES) == before
    load(deck)
    assert sorted(row["prefix"] for row in rows(RULES) if row["groupid"] == "0") == ["4915", "4916", "4917"]


@only_on("sqlite")
def test_import_removes_a_rule_that_is_stored_twice(load, engine, rows):
    load("prefix,gateways\n49,north\n")
    before = sorted(map(str, rows(RULES)))
    with engine.begin() as connection:
        columns = "groupid, prefix, gwlist, priority, sort_alg"
        connection.execute(text(f"INSERT INTO dr_rules ({columns}) {RULES} WHERE groupid = '0'"))
    load("prefix,gateways\n49,north\n")
    assert sorted(map(str, rows(RULES))) == before


@only_on("mariadb")
def test_bad_row_changes_nothing(load, rows):
    before = rows(RULES)
    for line, message in {
        "34,west,": "line 3: gateway west does not exist",
        "49,west,1": "line 3: gateway west does not exist",
        "49,north,": "line 3: line 2 has the same prefix and priority",
        ",north,": "line 3: the prefix is empty",
        "4.93E+11,north,": "line 3: the prefix is a number that a spreadsheet has rounded",
        "4930.0,north,": "line 3: the prefix is a number that a spreadsheet has reformatted",
        "4915-4917,north,": "line 3: prefix '4915-4917' is not one number prefix",
        "49 30,north,": "line 3: prefix '49 30' is ambiguous",
        "\n".join(f"49,north,{number + 1}" for number in range(100)): "line 102: a prefix may have at most 100 rules",
        "NaN,north,": "line 3: prefix 'NaN' is not one number prefix",
        "34,,": "line 3: gateways: List should have at least 1 item",
        "34,north,high": "line 3: priority: Input should be a valid integer",
        "34,north,1,south": "line 3: more cells than the header",
    }.items():
        with pytest.raises(SipherdError, match=message):
            load(f"prefix,gateways,priority\n49,south,\n{line}\n")
    with pytest.raises(SipherdError, match="has a header but no routes"):
        load("prefix,gateways\n")
    assert rows(RULES) == before


@only_on("sqlite")
def test_both_nodes_route_by_the_old_deck_or_the_new_one(new_url, url, engine, tmp_path):
    with engine.begin() as connection:
        connection.execute(text(GATEWAYS))
    (tmp_path / "policy.py").write_text(POLICY)
    more = f'[routing]\nscript = "{tmp_path}/policy.py"\n[gateways.routed]\ntable = "dr_gateways"\n'
    settings = [f'provisioned = true\n[storage]\nurls = ["{each}"]\n{more}' for each in (url, new_url(True))]
    with forked_starts(), ExitStack() as stack, ThreadPoolExecutor() as pool:
        nodes = [stack.enter_context(node) for node in make_cluster_pair(tmp_path, 100, settings)]
        wait_for(lambda: nodes[0].ctl("cluster_status").get("Failover", {}).get("ready"), 30)
        seen = set()
        for name in ("north", "south"):
            deck = "prefix,gateways\n" + "".join(f"49{number},{name}\n" for number in range(5_000))
            words = ("db", "import-routes", "-", "-c", str(nodes[0].config_path))
            command = pool.submit(nodes[0].run_command, *words, stdin_text=deck)
            wait_for(lambda: seen.update(ask(node, "1") for node in nodes) or command.done(), 60)  # noqa: B023
            assert (command.result().returncode, command.result().stderr) == (0, "")
            assert [ask(node, "1") for node in nodes] == [name] * 2
        assert seen == {"none", "north", "south"}


@pytest.mark.parametrize("seed", range(3))
def test_any_page_of_routes_is_a_slice_of_all_routes(engine, seed):
    random = Random(seed)
    groups = ("0", "1", "10", "2;0", "1.0", " 1", "x")

    def spell(characters):
        return "".join(random.choices(characters, k=random.randrange(4)))

    rows = [{"groupid": random.choice(groups), "prefix": spell("0149" * 4 + "+ #A-?")} for _ in range(150)]
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO dr_rules (groupid, prefix, gwlist) VALUES (:groupid, :prefix, 'a')"), rows)
        arguments = connection, Config(), ChangedRecords()
        whole = RouteStore(*arguments)
        for _ in range(40):
            after, limit = random.choice(("", "0/", "1/", "10/", "2/")) + spell("0149#+A-"), random.choice((1, 7, 50))
            assert RouteStore(*arguments).list_records(after, limit) == SqlTableRepository.list_records(
                whole, after, limit
            )


def test_page_and_removal_of_a_gateway_read_few_whole_rules(load, engine, monkeypatch):
    load("prefix,gateways\n-,north\n" + "".join(f"{prefix},north\n" for prefix in range(100, 160)))
    others = "('2;0', '10 5', 'north'), ('1.0', '(7)', 'north'), ('x', '8', 'north'), ('0', '?', 'north')"
    read_rows, read_text_column = set(), table_stores.read_text_column

    def note_row(row, column):
        read_rows.add(row.get("ruleid"))
        return read_text_column(row, column)

    monkeypatch.setattr(table_stores, "read_text_column", note_row)
    with engine.begin() as connection:
        connection.execute(text(f"INSERT INTO dr_rules (groupid, prefix, gwlist) VALUES {others}"))
        arguments, routes, after = (connection, Config(), ChangedRecords()), [], ""
        while after is not None:
            read_rows.clear()
            items, after = RouteStore(*arguments).list_records(after, 5)
            routes += items
            assert len(read_rows) < 10
        assert routes == SqlTableRepository.list_records(RouteStore(*arguments), "", 1_000).items
        assert len(routes) == 65
        read_rows.clear()
        assert GatewayStore(*arguments).delete("south", ())
        with pytest.raises(ApiProblem, match="gateway north is used by route"):
            GatewayStore(*arguments).delete("north", ())
        assert len(read_rows) < 10
