"""Rate decks in databases, on running nodes, on a pair and in backups."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from sqlalchemy import text

from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import wait_for
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from proxy.errors import SipherdError
from sipherd.cli.command_line import run_command
from tests.storage.conftest import only_on
from tests.support.rate_decks import build_workbook, import_deck
from tests.support.servers.forked_starts import forked_starts
from workers.provisioning.decks.store import store_import
from workers.provisioning.store import ChangedRecords
from workers.storage.rate_decks import list_revisions, write_deck
from workers.storage.setup import create_tables

GATEWAYS = """
[gateways.carriers]
probe = 0
order = "listed"
members.north1 = { uri = "sip:127.0.0.8", carrier = "north" }
members.south.uri = "sip:127.0.0.9"
"""
POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def report(request):
    rates = {each.name: request.rate(each) for each in request.select_gateways("carriers")}
    request.reply(480, " ".join(f"{name}={rate and rate.per_minute}" for name, rate in rates.items()))
"""
PARTS = "SELECT carrier, revision, part FROM sipherd_rate_decks ORDER BY 1, 2, 3"


def build_large_deck(price: str) -> str:
    """Return a deck that is stored in several rows, with one price for +4930."""
    draw = random.Random(1).randrange
    rows = (f"33{number},0.{draw(10**6):06}\n" for number in range(8_000))
    return f"prefix,price\n4930,{price}\n{''.join(rows)}"


def ask_rates(node) -> str:
    with Phone("alice", (getattr(node, "host", "127.0.0.1"), node.port)) as phone:
        response = phone.send_request_with_digest_auth("INVITE", "+49301234567", Credentials("alice", ""))
    return response.start_line.split(" ", 2)[2]


@pytest.fixture
def db(tmp_path, url, capsys):
    """A function that runs `sipherd db`. Its attribute `config` is the configuration file."""

    def run(*words: str, content: str | bytes | None = None) -> str:
        if content is not None:
            (tmp_path / "deck").write_bytes(content.encode() if isinstance(content, str) else content)
            words = (*words, str(tmp_path / "deck"))
        assert not run_command(["db", *words, "-c", str(run.config)])
        return capsys.readouterr().out

    run.config = tmp_path / "s.toml"
    run.config.write_text(f'[node]\nruntime_dir = "var"\n[storage]\nurls = ["{url}"]\n{GATEWAYS}')
    return run


def test_deck_is_previewed_stored_exported_and_removed(db, rows):
    db("import-rates", "north", content=build_large_deck("0.01"))
    stored = rows(PARTS)
    assert len(stored) > 1
    assert db("import-rates", "north", "--dry-run", content=build_large_deck("0.03")).splitlines() == [
        "north: 0 added, 1 increased, 0 decreased, 0 blocked, 0 changed, 8,000 unchanged, 0 removed.",
        "Largest increases:",
        "  +4930: 0.01 (60/60) -> 0.03 (60/60)",
        "Nothing was changed, because this is a dry run.",
    ]
    with pytest.raises(SipherdError, match="line 8003, column A"):
        db("import-rates", "north", content=build_large_deck("0.03") + "49 30,0.01\n")
    assert "8,001 unchanged" in db("import-rates", "north", content=db("export-rates", "north"))
    assert rows(PARTS) == stored
    db("import-rates", "south", content=build_workbook(Rates=[["Code", "Rate EUR"], [49, 0.02]]))
    assert db("remove-rates", "north") == "north: 8,001 removed.\n"
    assert db("rates").startswith("south: 1 prefixes in EUR, ")
    assert len(rows(PARTS)) == 2


@only_on("sqlite")
def test_unknown_carrier_and_another_currency_are_refused(db, engine):
    with engine.begin() as connection:
        connection.execute(text("DROP TABLE sipherd_rate_decks"))  # as in a database of release 1.4
    db("import-rates", "south", content="Code,Rate EUR\n49,0.02\n")
    with pytest.raises(SipherdError, match="there are: carriers, north, north1, south"):
        db("import-rates", "west", content="Code,Rate\n49,0.02\n")
    with pytest.raises(SipherdError, match="--exchange-rate with the EUR that one USD costs"):
        db("import-rates", "north", content="Code,Rate USD\n49,0.02\n")
    db("import-rates", "north", "--exchange-rate", "0.9", content="Code,Rate USD\n49,0.02\n")
    assert "\n49,,0.018," in db("export-rates", "north").replace("0.0180", "0.018")


@only_on("sqlite")
def test_incomplete_revision_and_concurrent_import_change_nothing(engine):
    old = import_deck(build_large_deck("0.01"))
    new, rival = (import_deck(build_large_deck(price), old) for price in ("0.02", "0.03"))
    with engine.begin() as connection:
        write_deck(connection, old.encoded)
        columns = "part_key, carrier, revision, parts, prefixes, currency, part, data"
        insert = f"INSERT INTO sipherd_rate_decks ({columns}) VALUES ('x', ?, ?, ?, ?, ?, 0, '')"
        connection.exec_driver_sql(insert, tuple(new.encoded.revision))
        assert list_revisions(connection) == {"north": old.encoded.revision}
        store_import(connection, new, ChangedRecords())
        with pytest.raises(SipherdError, match="another import"):
            store_import(connection, rival, ChangedRecords())
        assert list_revisions(connection) == {"north": new.encoded.revision}


@only_on("sqlite")
def test_node_uses_a_deck_at_once_and_after_a_restore(db, make_node, tmp_path):
    node = make_node('urls = ["sqlite:///data.db"]', f'[routing]\nscript = "policy.py"\n{GATEWAYS}')
    (node.directory / "policy.py").write_text(POLICY)
    create_tables(f"sqlite:///{node.directory}/data.db")
    db.config = node.config_path
    assert ask_rates(node.start()) == "north1=None south=None"
    db("import-rates", "north", content="Code,Rate\n49,0.02\n")
    db("import-rates", "south", content="Code,Rate\n49,0.03\n4930,0.01\n")
    assert ask_rates(node) == "south=0.01 north1=0.02"
    assert not run_command(["backup", str(tmp_path / "backup.tar.gz"), "-c", str(node.config_path)])
    db("remove-rates", "south")
    assert ask_rates(node) == "north1=0.02 south=None"
    node.kill()
    assert not run_command(["restore", str(tmp_path / "backup.tar.gz"), "-c", str(node.config_path)])
    assert ask_rates(node.start()) == "south=0.01 north1=0.02"


@only_on("postgresql")
def test_decks_apply_to_the_gateways_and_carriers_of_the_tables(db, url, engine, make_node):
    with engine.begin() as connection:
        gateways = "('n1', '127.0.0.8'), ('south', '127.0.0.9'), ('west', '127.0.0.10')"
        connection.execute(text(f"INSERT INTO dr_gateways (gwid, address) VALUES {gateways}"))
        connection.execute(text("INSERT INTO dr_carriers (carrierid, gwlist) VALUES ('north', 'n1')"))
    settings = '[routing]\nscript = "policy.py"\n[gateways.carriers]\ntable = "dr_gateways"\n'
    node = make_node(f'urls = ["{url}"]', settings)
    (node.directory / "policy.py").write_text(POLICY)
    db.config = node.config_path
    for name, price in (("north", "0.03"), ("south", "0.02"), ("carriers", "0.01")):
        db("import-rates", name, content=f"Code,Rate\n49,{price}\n")
    assert ask_rates(node.start()) == "west=0.01 south=0.02 n1=0.03"


@only_on("sqlite")
def test_service_needs_only_the_decks(db, url, make_node, capsys):
    node = make_node(f'urls = ["{url}"]', f'[auth]\nenabled = true\n[service]\ncountry = "DE"\n{GATEWAYS}')
    db.config = node.config_path
    db("import", content="username,password\n+49405550100,secret\n")
    db("import-rates", "north", content="Code,Rate\n49,0.02\n")
    db("import-rates", "south", content="Code,Rate,Billing\n4930,0.01,60/1\n")
    node.start()
    run_command(["explain", "--from", "+49405550100", "0301234567", "-c", str(node.config_path)])
    first, second = (line for line in capsys.readouterr().out.splitlines() if "per minute" in line and "sip:" in line)
    assert "south" in first
    assert "0.01 per minute at 60/1 for +4930" in first
    assert "0.02 per minute at 60/60 for +49" in second


@only_on("sqlite")
def test_both_nodes_use_the_old_deck_or_the_new_one(new_url, url, tmp_path):
    (tmp_path / "policy.py").write_text(POLICY)
    more = f'[routing]\nscript = "{tmp_path}/policy.py"\n{GATEWAYS}'
    settings = [f'provisioned = true\n[storage]\nurls = ["{each}"]\n{more}' for each in (url, new_url(True))]
    with forked_starts(), ExitStack() as stack, ThreadPoolExecutor() as pool:
        nodes = [stack.enter_context(node) for node in make_cluster_pair(tmp_path, 100, settings)]
        wait_for(lambda: nodes[0].ctl("cluster_status").get("Failover", {}).get("ready"), 30)
        before = "north1=None south=None"
        for importer, price in zip(nodes, ("0.01", "0.02"), strict=True):
            seen, after = set(), f"south={price} north1=None"
            words = ("db", "import-rates", "south", "-", "--increments=1/1", "-c", str(importer.config_path))
            command = pool.submit(importer.run_command, *words, stdin_text=build_large_deck(price))
            wait_for(lambda: seen.update(map(ask_rates, nodes)) or command.done(), 60)  # noqa: B023
            assert (command.result().returncode, command.result().stderr) == (0, "")
            assert [*map(ask_rates, nodes)] == [after] * 2
            assert seen <= {before, after}
            before = after
