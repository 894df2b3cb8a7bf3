"""A change of some routes reads only their rows, and gives the snapshot that reading all of them would."""

from __future__ import annotations

import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import orjson
import pytest

from proxy.storage.queries import QueryKind, StorageQuery
from tests.support.storage.sqlite_database import empty_database
from workers.control.commands import gateways
from workers.provisioning.confirmation import CommittedChange
from workers.provisioning.store import ChangedRecords
from workers.runtime.gateway_reloads import MAX_PATCHED_PREFIXES, GatewayReload
from workers.runtime.gateways import GatewayDefinitionSource
from workers.settings.sections import Config
from workers.storage import gateway_tables
from workers.storage.database import Database
from workers.storage.gateway_rows import GatewayRowParser
from workers.storage.gateway_tables import GatewayTableLoader, configured_gateway_tables
from workers.storage.row_caches import RowCacheInvalidator

DECK_SIZE = 130
ADD_RULE = "INSERT INTO dr_rules (groupid, prefix, gwlist, priority, timerec) VALUES (?, ?, ?, ?, ?)"
SPELLINGS = {"": [""], "4": ["4"], "49": ["49", "4 9"], "+49": ["+49", "(+49)"], "493012": ["493012", "49 30-12"]}
TIMES = ["", "UTC|20000101T000000|20000102T000000", "UTC|20000101T000000||P99999D", "UTC|20010101T000000||P99999D"]


@pytest.fixture
def config(config: Config) -> Config:
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    return Config.model_validate({**sections, "gateways": {"routes": {"table": "dr_gateways"}}})


class Node:
    """A loader with a deck in its database. It counts the rules that each load parses."""

    def __init__(self, context: Any, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        (directory / "rows.db").write_bytes(empty_database())
        self.context, self.database = context, Database(f"sqlite:///{directory}/rows.db", context.log)
        self.loader, self.parsed_count = GatewayTableLoader(context, [self.database]), 0
        self.execute("INSERT INTO dr_gateways (gwid, address) VALUES ('a', '192.0.2.1'), ('b', '192.0.2.2')")
        self.execute(ADD_RULE, [("0", f"1{number}", "a", 0, "") for number in range(DECK_SIZE)])
        parse_rules = GatewayRowParser.parse_rules

        def count_and_parse(parser, rows, *arguments):
            self.parsed_count += len(rows := [*rows])
            return parse_rules(parser, rows, *arguments)

        monkeypatch.setattr(GatewayRowParser, "parse_rules", count_and_parse)
        assert self.load() == DECK_SIZE

    def execute(self, statement: str, parameters: Any = ()) -> None:
        self.database.run_in_transaction(lambda connection: connection.exec_driver_sql(statement, parameters))

    def load(self, *requests: GatewayReload) -> int:
        self.parsed_count = 0
        for request in requests:
            self.loader.on_reload_requested(request.to_query())
        self.loader.start_load_if_due(float("inf"))
        self.loader._thread.join()
        return self.parsed_count

    def assert_snapshot_matches_database(self) -> None:
        config = self.context.config
        tables = self.database.run_in_transaction(
            lambda each: gateway_tables._read_gateway_tables(each, configured_gateway_tables(config), config)
        )
        source = GatewayDefinitionSource(config.node.runtime_dir, self.context.tables.gateways)
        source.reload_if_changed(config.gateways)

        def decode(rules: bytes | None, times: list[str]) -> list[Any]:
            return [[*x[:2], dict(enumerate(times)).get(x[2]), *x[3:]] for x in orjson.loads(rules or b"[]")]

        for group, prefix in {(n, x.encode()) for n in range(3) for x in SPELLINGS} | {*tables.encoded_routing_rules}:
            found = dict(source.route_snapshot.matching_prefixes(group, prefix)).get(prefix)
            expected = decode(tables.encoded_routing_rules.get((group, prefix)), tables.snapshot_metadata["times"])
            assert decode(found, source.data_from_database["times"]) == expected


@pytest.fixture
def node(context, tmp_path, monkeypatch) -> Node:
    return Node(context, tmp_path, monkeypatch)


@pytest.mark.parametrize("seed", range(3))
def test_patched_snapshot_equals_a_full_load(node, seed):
    draw, counts = random.Random(seed), []
    for _ in range(25):
        prefix = draw.choice([*SPELLINGS])
        node.execute("DELETE FROM dr_rules WHERE prefix = ?", (draw.choice(SPELLINGS[prefix]),))
        for _ in range(draw.randrange(3)):
            groups, gwlist = draw.choice(["0", "1", "0,2"]), draw.choice(["a", "b=2,a", "a,unknown", "unknown"])
            node.execute(
                ADD_RULE, (groups, draw.choice(SPELLINGS[prefix]), gwlist, draw.randrange(3), draw.choice(TIMES))
            )
        counts.append(node.load(GatewayReload([prefix])))
        node.assert_snapshot_matches_database()
    assert max(counts) < 10


def test_table_is_built_again_before_removed_records_crowd_it(node):
    node.execute(ADD_RULE, [(",".join(map(str, range(40))), "49", "a", 0, "")])
    assert [node.load(GatewayReload(["49"])) for _ in range(6)] == [1, 1, 1, 1, 1 + DECK_SIZE + 1, 1]
    node.assert_snapshot_matches_database()


@pytest.mark.parametrize(
    ("statement", "needs_all_rules"),
    [
        ("UPDATE dr_gateways SET address = '192.0.2.9'", False),
        ("INSERT INTO dr_gateways (gwid, address) VALUES ('new', '192.0.2.3')", False),
        ("DELETE FROM dr_gateways WHERE gwid = 'b'", False),
        ("INSERT INTO dr_gateways (gwid, address) VALUES ('late', '192.0.2.3')", True),
        ("INSERT INTO dr_carriers (carrierid, gwlist) VALUES ('late', 'b')", True),
        ("DELETE FROM dr_gateways WHERE gwid = 'a'", True),
    ],
)
def test_change_of_gateways_reads_the_rules_only_if_it_affects_them(node, statement, needs_all_rules):
    node.execute(ADD_RULE, ("0", "49", "late,#late", 0, ""))
    node.load(GatewayReload(["49"]))
    node.execute(statement)
    assert node.load(GatewayReload(())) == needs_all_rules * (DECK_SIZE + 1)
    node.assert_snapshot_matches_database()


def test_all_rules_are_read_if_some_change_may_be_unnamed(node):
    assert node.load(GatewayReload(), GatewayReload(["49"])) == DECK_SIZE
    assert node.load(*(GatewayReload([f"9{number}"]) for number in range(MAX_PATCHED_PREFIXES + 1))) == DECK_SIZE
    node.loader.on_reload_requested(StorageQuery(QueryKind.RELOAD_GATEWAYS, 0, 0, []))  # of release 1.4
    assert node.load() == DECK_SIZE
    node.execute("ALTER TABLE dr_groups RENAME TO hidden")
    node.load(GatewayReload(["49"]))
    node.execute("ALTER TABLE hidden RENAME TO dr_groups")
    assert node.load(GatewayReload(())) == DECK_SIZE, "the failed load has lost its prefixes"
    node.execute(ADD_RULE, ("0", "4\u20099", "a", 0, ""))
    node.load(GatewayReload())
    assert node.load(GatewayReload(["49"])) == DECK_SIZE + 1, "no search finds a thin space"


def test_request_is_not_satisfied_by_the_load_for_another(node, monkeypatch):
    waiting, polls = [], iter([GatewayReload(["33"], "other"), None, None])

    def on_poll(_context):
        node.load(next(polls) or GatewayReload.from_query(waiting.pop()))

    monkeypatch.setattr(gateways, "encode_storage_query", lambda query: query)
    monkeypatch.setattr(
        gateways, "mailbox_for_storage_queries", lambda _: SimpleNamespace(put=lambda x: [waiting.append(x)])
    )
    monkeypatch.setattr(type(node.context), "heartbeat", on_poll)
    node.execute(ADD_RULE, ("0", "49", "a", 0, ""))
    gateways.GatewayTableCommands(node.context).reload_tables(["49"])
    node.assert_snapshot_matches_database()


def test_replicated_rows_name_their_prefixes(node):
    node.execute(ADD_RULE, ("0", "4 9", "a", 0, ""))
    RowCacheInvalidator(node.context, node.loader, Mock()).on_rows_changed({"dr_rules": [["4 9", "0"], ["?", "0"]]})
    assert node.load() == 1
    node.assert_snapshot_matches_database()


@pytest.mark.parametrize(("count", "has_all_ids", "is_named"), [(2, True, True), (2, False, False), (51, True, False)])
def test_peer_gets_the_prefixes_only_if_one_message_has_all(count, has_all_ids, is_named):
    changes = ChangedRecords(
        table="dr_rules", record_ids={f"0/{n or '-'}" for n in range(count)}, has_all_ids=has_all_ids
    )
    portion, *_ = CommittedChange.from_changes(changes).split()
    received = CommittedChange.model_validate(portion.model_dump()).to_changes()
    assert received.list_route_prefixes() == ({"", "1"} if is_named else None)
