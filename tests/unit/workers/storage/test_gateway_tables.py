"""Tests for loading gateway tables from a database and publishing them to all processes."""

from __future__ import annotations

import random
import threading
import time
from copy import copy
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import make_url, text

from proxy.cluster.gateway_states import GatewayStateStore
from proxy.errors import ShmError
from proxy.gateways import health
from proxy.shm.gateway_table import IS_DISABLED_FIELD
from proxy.storage.queries import QueryKind, StorageQuery
from proxy.versions.hlc import HybridClock
from tests.support.storage.sqlite_database import empty_database
from workers.control.commands import CommandRegistry, gateways
from workers.control.commands.command import CommandError
from workers.runtime.gateways import GatewayDefinitionSource, build_gateways, sync_gateway_disabled_flags
from workers.settings.gateways import GatewaySetSettings
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint
from workers.storage import gateway_rows, gateway_tables
from workers.storage.database import Database
from workers.storage.gateway_rows import resolve_socket_to_listener
from workers.storage.gateway_tables import (
    CONFIG_RELOAD_TABLE_LOAD_TIMEOUT_S,
    LOAD_RETRY_DELAY_S,
    MAX_SNAPSHOT_FILES,
    GatewayTableLoader,
    configured_gateway_tables,
    describe_invalid_rows,
)
from workers.timekeeper.gateways import GatewayHealthMonitor

ROWS = (
    "INSERT INTO dr_gateways (gwid, type, address, description) VALUES"
    # Latin-1 ü, as written by an old tool
    " ('a', 0, '192.0.2.1', CAST(x'fc' AS TEXT)), ('b', 0, '192.0.2.2', '')",
    "INSERT INTO dr_carriers (carrierid, gwlist) VALUES ('cheap', 'a,b')",
    "INSERT INTO dr_rules (groupid, prefix, priority, gwlist) VALUES"
    " ('1', '49', 0, 'a'), ('2', '49', 0, '#cheap'), ('1', '4930', 0, 'b'), ('0', '49', 0, 'b')",
    "INSERT INTO dispatcher (setid, destination) VALUES (1, 'sip:192.0.2.3')",
)


@pytest.fixture
def config(config: Config) -> Config:
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    return Config.model_validate({**sections, "gateways": {"routes": {"table": "dr_gateways"}}})


@pytest.fixture
def database(context: Any, tmp_path: Path) -> Database:
    url = f"sqlite:///{tmp_path}/rows.db"
    (tmp_path / "rows.db").write_bytes(empty_database())
    instance = Database(url, context.log)
    insert(instance, *ROWS)
    return instance


def insert(database: Database, *rows: str) -> None:
    for row in rows:
        database.run_in_transaction(lambda connection, row=row: connection.execute(text(row)))


def with_gateway_sets(context: Any, gateways: dict[str, GatewaySetSettings]) -> Any:
    """Return a copy of `context` as it would be after a reload with these gateway sets."""
    reloaded = copy(context)
    reloaded.config = context.config.model_copy(update={"gateways": gateways})
    return reloaded


def wait_for(tables: GatewayTableLoader) -> None:
    """Wait until the loader thread has read the tables."""
    assert tables._thread is not None
    tables._thread.join()


def load_synchronously(tables: GatewayTableLoader, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make reload commands load the tables synchronously."""

    def read(_query: bytes) -> bool:
        tables._load(configured_gateway_tables(tables._process_context.config))
        return True

    monkeypatch.setattr(gateways, "mailbox_for_storage_queries", lambda _: SimpleNamespace(put=read))


def snapshot_files(context: Any) -> set[str]:
    return {path.name for path in context.config.node.runtime_dir.glob("*.book")}


def test_time_rules_are_evaluated_before_a_snapshot_is_published(context, database):
    rule = "INSERT INTO dr_rules (groupid, prefix, gwlist, timerec) VALUES ('0', '{}', 'a', '{}')"
    insert(
        database, rule.format(1, "UTC|20000101T000000|20000102T000000"), rule.format(2, "UTC|20000101T000000||P99999D")
    )
    GatewayTableLoader(context, [database])._load(configured_gateway_tables(context.config))
    source = GatewayDefinitionSource(context.config.node.runtime_dir, context.tables.gateways)
    source.reload_if_changed(context.config.gateways)
    assert [source.route_snapshot.is_time_window_active(index) for index in (0, 1)] == [False, True]


def test_old_snapshots_are_deleted_and_latest_survives_restart(context, database):
    tables = GatewayTableLoader(context, [database])
    # the last generation has one digit more than the previous one
    context.tables.gateways.publish_gateway_list_version(8 - MAX_SNAPSHOT_FILES)
    for _ in range(MAX_SNAPSHOT_FILES + 2):
        tables._load(configured_gateway_tables(context.config))
    last = context.tables.gateways.db_gateway_list_version
    assert snapshot_files(context) == {f"gateways-{last - number}.book" for number in range(MAX_SNAPSHOT_FILES)}
    assert len(tables._route_snapshots_kept_open) == MAX_SNAPSHOT_FILES
    tables._route_snapshots_kept_open.clear()  # the process has exited
    context.tables.gateways.publish_gateway_list_version(0)  # as after a reboot
    successor = GatewayTableLoader(context, [])
    assert context.tables.gateways.db_gateway_list_version == last
    assert len(successor._route_snapshots_kept_open) == 1, "kept for processes that have not opened it yet"
    started_at = time.monotonic()
    successor.start_load_if_due(0.0), wait_for(successor)
    assert context.tables.gateways.db_gateway_list_version == last, "there is no database"
    before = successor._thread
    successor.start_load_if_due(started_at + LOAD_RETRY_DELAY_S - 0.1)
    assert successor._thread is before, "the retry waits for its delay"
    assert before.daemon, "a hung database does not delay the process's exit"
    successor._databases = [database]
    successor.start_load_if_due(time.monotonic() + LOAD_RETRY_DELAY_S), wait_for(successor)
    assert context.tables.gateways.db_gateway_list_version == last + 1
    successor.on_reload_requested(StorageQuery(QueryKind.RELOAD_GATEWAYS, 0, 0, []))
    successor.start_load_if_due(time.monotonic() + LOAD_RETRY_DELAY_S), wait_for(successor)
    successor.start_load_if_due(time.monotonic() + LOAD_RETRY_DELAY_S), wait_for(successor)
    assert context.tables.gateways.db_gateway_list_version == last + 2, "loaded only once"


def test_unfinished_snapshot_falls_back_to_previous_one(context, database):
    GatewayTableLoader(context, [database])._load(configured_gateway_tables(context.config))
    (context.config.node.runtime_dir / "gateways-2.book").write_bytes(bytes(8_192))
    (context.config.node.runtime_dir / "gateways-copy.book").touch()
    context.tables.gateways.publish_gateway_list_version(0)
    successor = GatewayTableLoader(context, [database])
    assert context.tables.gateways.db_gateway_list_version == 1
    successor._load(configured_gateway_tables(context.config))
    assert context.tables.gateways.db_gateway_list_version == 2


def test_next_database_is_read_when_first_is_unavailable(context, database, tmp_path, lines):
    """There is no failover if the tables are missing: that is logged for the operator to fix."""
    other, without_tables = (Database(f"sqlite:///{tmp_path}/{name}", context.log) for name in ("no/a", "b"))
    tables, read = GatewayTableLoader(context, [other, database, without_tables]), []
    for is_allowed in (True, False):
        database.breaker.is_enabled = is_allowed
        tables._load(configured_gateway_tables(context.config))
        read.append((context.tables.gateways.db_gateway_list_version, tables._due_load is not None))
    assert read == [(1, False), (1, False)]
    tables._databases = [database, Database(database.url, context.log)]
    tables._load(configured_gateway_tables(context.config))
    assert context.tables.gateways.db_gateway_list_version == 2, "a disabled database does not hide the next one"
    assert sum('cannot load gateways reason="no such table' in line for line in lines) == 1


def test_readers_see_latest_snapshot(context, database):
    own = GatewaySetSettings.model_validate({"members": {"own": {"uri": "sip:192.0.2.9"}}})
    context.config = with_gateway_sets(context, {"own": own, **context.config.gateways}).config
    insert(database, "INSERT INTO dr_groups (username, domain, groupid) VALUES ('bob', 'a', 2)")
    source, results = (GatewayDefinitionSource(context.config.node.runtime_dir, context.tables.gateways), [])
    for gateway in "bc":
        GatewayTableLoader(context, [database])._load(configured_gateway_tables(context.config))
        assert source.reload_if_changed(context.config.gateways)
        router = build_gateways(source, context.tables.gateways).dynamic_router
        results.append([member.name for member in router.select_gateways("4940", 0, random.random).members])
        insert(database, f"UPDATE dr_rules SET gwlist = 'a,{gateway}' WHERE groupid = '0'")
    assert (results, router.find_caller_group("bob", "a")) == ([["b"], ["a", "b"]], 2)


def test_reload_waits_limited_time_for_tables(context, database):
    tables = GatewayTableLoader(context, [database])
    tables.start_load_if_due(0.0), wait_for(tables)
    read = context.tables.gateways.db_gateway_list_version
    own = GatewaySetSettings.model_validate({"members": {"own": {"uri": "sip:192.0.2.9"}}})
    for same in ({}, {"own": own}):
        expected = with_gateway_sets(context, {**context.config.gateways, **same})
        assert tables.prepare_reload(expected) is None, "the rows may have changed"
    assert tables.prepare_reload(with_gateway_sets(context, {"own": own})) is not None
    another = {"routes": GatewaySetSettings(table="dispatcher")}
    assert tables.prepare_reload(with_gateway_sets(context, another)) is None
    more = {**context.config.gateways, "sets": GatewaySetSettings(table="dispatcher")}
    expected = with_gateway_sets(context, more)
    assert tables.prepare_reload(expected) is None
    tables.start_load_if_due(0.0), wait_for(tables)
    assert context.tables.gateways.db_gateway_list_version == read + 1
    commit = tables.prepare_reload(expected)
    assert commit is not None
    context.config = expected.config
    commit(), tables.start_load_if_due(0.0), wait_for(tables)
    assert context.tables.gateways.db_gateway_list_version == read + 1, "the tables are not read twice"
    other = with_gateway_sets(context, {**more, "c": GatewaySetSettings(table="load_balancer")})
    started_at = time.monotonic()
    assert tables.prepare_reload(other) is None
    assert tables._config_reload_deadline >= started_at + CONFIG_RELOAD_TABLE_LOAD_TIMEOUT_S
    tables._config_reload_deadline -= CONFIG_RELOAD_TABLE_LOAD_TIMEOUT_S
    assert tables.prepare_reload(other) is not None


def test_reload_waits_for_added_media_relay_table(context, database):
    expected = with_gateway_sets(context, {**context.config.gateways})
    media = context.config.media.model_copy(update={"table": "rtpengine"})
    expected.config = expected.config.model_copy(update={"media": media})
    tables = GatewayTableLoader(context, [database])
    assert tables.prepare_reload(expected) is None
    tables.start_load_if_due(0.0), wait_for(tables)
    source = GatewayDefinitionSource(context.config.node.runtime_dir, context.tables.gateways)
    source.reload_if_changed({})
    assert source.data_from_database["engines"] == []


@pytest.mark.parametrize(
    ("before", "after", "read"),
    [  # letters are sets, capitals have another order; m is media relays; | is where the reload takes effect
        ("", "", "|"),
        ("am", "am", "am am |"),
        ("am", "Am", "am am |"),
        ("am", "a", "am am | a"),
        ("am", "", "am |"),
        ("m", "am", "m am |"),
        ("am", "b", "am abm | b"),
    ],
)
def test_tables_read_before_and_after_reload(context, before, after, read):
    def with_tables(names: str) -> Any:
        orders = {name.lower(): "listed" if name.isupper() else "weight" for name in names.strip("m")}
        sets = {name: GatewaySetSettings(table="dispatcher", order=order) for name, order in orders.items()}
        reloaded = with_gateway_sets(context, sets)
        media = context.config.media.model_copy(update={"table": "rtpengine" * ("m" in names)})
        reloaded.config = reloaded.config.model_copy(update={"media": media})
        return reloaded

    def finish_load() -> None:
        tables.start_load_if_due(0.0)
        if tables._thread:
            wait_for(tables)

    context.config, new_sets, seen = with_tables(before).config, with_tables(after), []
    tables = GatewayTableLoader(context, [])
    tables._load = lambda each, *_: seen.append("".join(each.gateway_sets) + "m" * each.uses_rtpengine_table)
    finish_load()
    while (commit := tables.prepare_reload(new_sets)) is None:
        finish_load()
    context.config = new_sets.config
    commit(), seen.append("|"), finish_load()
    assert " ".join(seen) == read


def test_load_in_progress_is_visible_and_loads_are_serialized(context):
    table, seen, may_end = context.tables.gateways, [], threading.Event()
    table.set_loading_from_db(True)  # left set by a crashed process
    tables = GatewayTableLoader(context, [])
    assert not table.is_loading_from_db
    tables._load = lambda *_: (seen.append(table.is_loading_from_db), may_end.wait())
    tables.start_load_if_due(0.0)
    first = tables._thread
    (tables.on_reload_requested(StorageQuery(QueryKind.RELOAD_GATEWAYS, 0, 0, [])), tables.start_load_if_due(0.0))
    may_end.set()
    assert tables._thread is first
    tables.prepare_reload(with_gateway_sets(context, {}))  # must not discard the pending request
    wait_for(tables), tables.start_load_if_due(0.0), wait_for(tables)
    assert (seen, table.is_loading_from_db) == ([True, True], False)


def test_load_uses_password_and_logs_lack_of_space(context, database, monkeypatch, lines):
    own, urls = copy(database), []
    own.url = make_url("mysql://us:secret@127.0.0.1/rows")

    def out_of_space(*_: object) -> None:
        raise ShmError("no room")

    monkeypatch.setattr(gateway_tables, "Database", lambda url, _, is_read_only: urls.append(url) or database)
    monkeypatch.setattr(gateway_tables, "RouteTable", SimpleNamespace(create_table_file=out_of_space))
    GatewayTableLoader(context, [own])._load(configured_gateway_tables(context.config))
    assert (urls, database._connection) == (["mysql://us:secret@127.0.0.1/rows"], None)
    assert 'cannot load gateways reason="no room"' in lines[-1]


def test_ambiguous_socket_is_rejected():
    listeners = {"udp": [Endpoint("192.0.2.1", port) for port in (5070, 5080)]}
    with pytest.raises(ValueError, match="is not in"):
        resolve_socket_to_listener("udp:192.0.2.1", listeners)


def test_faulty_rows_are_reported(context, database, tmp_path, monkeypatch, lines):
    insert(
        database,
        "INSERT INTO dr_carriers (carrierid, gwlist) VALUES ('dear', 'a,gone')",
        "INSERT INTO dialplan (dpid, pr, match_op, match_exp, match_flags, disabled)"
        " VALUES (1, 0, 1, '(', 0, 0), (1, 0, 1, '[', 0, 0)",
        "INSERT INTO address (ip, mask, port) VALUES ('192.0.2.7', 32, 0), ('nowhere', 32, 0),"
        " ('192.0.2.8', 33, 0), ('192.0.2.9', 32, 70000)",
        "UPDATE dr_gateways SET socket = 'udp:192.0.2.99' WHERE gwid = 'a'",
    )
    url = f"sqlite:///{tmp_path}/rows.db"
    *addresses, plan, second, socket, carrier = describe_invalid_rows(url, context.config)
    ignored = [line.partition(" is ignored: ")[0] for line in (*addresses, second)]
    assert ignored == ["address 2", "address 3", "address 4", "dialplan 2"]
    assert socket == "dr_gateways 1: socket 'udp:192.0.2.99' is not in [listen] udp"
    assert plan.startswith("dialplan 1 is ignored: '(' is not a valid Python regular expression")
    assert carrier == "dr_carriers 2: gwlist refers to unknown gone"
    own = GatewaySetSettings.model_validate({"members": {n: {"uri": "sip:h"} for n in "xy"}})
    monkeypatch.setattr(gateway_rows, "MAX_GATEWAYS", 5)  # x, y, two carriers, a
    reported = describe_invalid_rows(url, with_gateway_sets(context, {**context.config.gateways, "own": own}).config)
    assert reported[5] == "dr_gateways 2 is ignored: the limit of 5 gateways and carriers is reached"
    monkeypatch.undo()
    rules = ", ".join(["('x', '1', 'a'), ('1', '49', 'a,gone')"] * 21)
    insert(database, f"INSERT INTO dr_rules (groupid, prefix, gwlist) VALUES {rules}")
    GatewayTableLoader(context, [database])._load(configured_gateway_tables(context.config))
    assert sum("gateway row ignored table=dr_rules row=" in line for line in lines) == 20
    assert sum("gateway row used in part table=" in line for line in lines) == 20
    assert "gateway row used in part table=dr_gateways row=1 " in lines[-21]
    assert 'gateway row used in part table=dr_carriers row=2 reason="gwlist refers to unknown gone' in lines[-20]
    assert "gateways loaded gateways=2 prefixes=4 ignored=21" in lines[-1]
    assert ("ERROR" in lines[-22].upper(), "WARNING" in lines[-2].upper()) == (True, True)


def test_all_sets_are_counted_and_rules_see_only_their_own_table(context, database, lines):
    insert(
        database,
        "INSERT INTO dispatcher (setid, destination) VALUES (2, 'sip:192.0.2.4')",
        "INSERT INTO dr_rules (groupid, prefix, gwlist) VALUES ('1', '1', 'ds1')",
    )
    sets = {"sets": GatewaySetSettings(table="dispatcher"), **context.config.gateways}
    GatewayTableLoader(context, [database])._load(configured_gateway_tables(with_gateway_sets(context, sets).config))
    assert "gateways loaded gateways=4 prefixes=4 ignored=1" in lines[-1]


def test_media_relay_table_is_read_without_gateways(context, database):
    insert(database, "INSERT INTO rtpengine (socket, set_id) VALUES ('192.0.2.8:2223=2', 0)")
    media = context.config.media.model_copy(update={"table": "rtpengine"})
    context.config = context.config.model_copy(update={"gateways": {}, "media": media})
    tables = GatewayTableLoader(context, [database])
    tables.start_load_if_due(0.0), wait_for(tables)
    source = GatewayDefinitionSource(context.config.node.runtime_dir, context.tables.gateways)
    assert source.reload_if_changed({})
    assert source.data_from_database["engines"] == ["192.0.2.8:2223=2"]
    insert(database, "UPDATE rtpengine SET socket = ''")
    reported = describe_invalid_rows(str(database.url), context.config)
    assert reported == ["rtpengine 1 is ignored: socket lists no media relay"]


def test_dr_number_routing_shows_matching_rule(context, database):
    commands, started_at = CommandRegistry(context), int(time.time())
    GatewayTableLoader(context, [database])._load(configured_gateway_tables(context.config))

    def gets(*params: object) -> object:
        result = commands.call("dr_number_routing", [*params])
        return result if isinstance(result, str) else (result["Matched Prefix"], result["GW List"])

    assert commands.call("dr_reload_status", {})["Date"]
    assert gets("4940") == ("49", [{"GATEWAY": "b"}]), "the default group"
    assert gets("4940", 1) == ("49", [{"GATEWAY": "a"}])
    assert gets("4930", 1) == ("4930", [{"GATEWAY": "b"}])
    assert gets("4930", 2) == ("49", [{"CARRIER": "cheap"}])
    assert gets("4930", 3) == gets("1", 1) == "No match"
    assert commands.call("dr_carrier_status", ["cheap"]) == {"Enabled": "yes"}
    with pytest.raises(CommandError, match="Carrier ID not found"):
        commands.call("dr_carrier_status", ["dear"])
    source = GatewayDefinitionSource(context.config.node.runtime_dir, context.tables.gateways)
    source.reload_if_changed(context.config.gateways)
    router = build_gateways(source, context.tables.gateways).dynamic_router
    assert router is not None
    assert started_at <= source.data_from_database["read_at"] <= time.time()
    assert len(router.select_gateways("4930", 2, random.random).members) == 2
    assert commands.call("dr_carrier_status", ["cheap", "0"]) == "OK"
    assert not router.select_gateways("4930", 2, random.random), "workers see the change at once"
    context.tables.gateways.write_u32(context.tables.gateways.find_row(b"#cheap"), IS_DISABLED_FIELD, 0)
    states = GatewayStateStore(context.tables.gateway_states, 7, HybridClock())
    # as a peer does when the change is replicated
    sync_gateway_disabled_flags(source, context.tables.gateways, states)
    assert not router.select_gateways("4930", 2, random.random)
    assert commands.call("dr_carrier_status", {})["Carriers"] == [{"ID": "cheap", "Enabled": "no"}]
    assert commands.call("dr_gw_status", ["a"])["State"] == "Active", "the carrier's gateways stay active"
    assert commands.call("lb_list", {}) == {"Destinations": []}, "these gateways have no call limit"


def test_rule_applies_only_within_its_time_recurrence(context, database):
    insert(
        database,
        "INSERT INTO dr_rules (groupid, prefix, priority, gwlist, timerec)"
        " VALUES ('5', '49', 1, 'a', '20190101T000000|20190102T000000'),"
        " ('6', '49', 1, 'a', '20180101T000000|20180102T000000'),"
        " ('4', '49', 1, 'a', '20200101T000000|20200102T000000')",
    )
    GatewayTableLoader(context, [database])._load(configured_gateway_tables(context.config))
    timekeeper, results = GatewayHealthMonitor(context), []
    assert CommandRegistry(context).call("dr_number_routing", ["4940", 4]) == "No match"
    for day in (1, 2):
        timekeeper.tick(float(day), int(datetime(2020, 1, day, 12).timestamp()) * 1_000)
        results.append(CommandRegistry(context).call("dr_number_routing", ["4940", 4]) != "No match")
    assert results == [True, False]


def test_set_from_table_is_addressed_by_number(context, database, monkeypatch):
    insert(
        database,
        "INSERT INTO dispatcher (setid, destination, priority) VALUES (1, 'sip:192.0.2.4', 5)",
        "INSERT INTO load_balancer (group_id, dst_uri, resources) VALUES (1, 'sip:192.0.2.5', 'pstn=3;conf=2')",
    )
    sets = {"sets": {"table": "dispatcher"}, "media": {"table": "load_balancer"}}
    expected = {name: GatewaySetSettings.model_validate(each) for name, each in sets.items()}
    context.config = with_gateway_sets(context, expected).config
    tables, commands = GatewayTableLoader(context, [database]), CommandRegistry(context)

    load_synchronously(tables, monkeypatch)
    assert commands.call("ds_reload", {}) == "OK"
    (first, _) = commands.call("ds_list", ["full"])["PARTITIONS"][0]["SETS"]
    listed = [(destination["URI"], destination["priority"]) for destination in first["Destinations"]]
    assert (first["id"], listed) == (1, [("sip:192.0.2.4", 5), ("sip:192.0.2.3", 0)])
    assert commands.call("ds_set_state", ["i", "default:1", "sip:192.0.2.4"]) == "OK"
    (first, _) = commands.call("ds_list", {})["PARTITIONS"][0]["SETS"]
    assert {destination["URI"]: destination["state"] for destination in first["Destinations"]} == {
        "sip:192.0.2.3": "Active",
        "sip:192.0.2.4": "Inactive",
    }

    def capacities() -> dict[str, int]:
        (balanced,) = commands.call("lb_list", {})["Destinations"]
        return {resource["name"]: resource["max"] for resource in balanced["Resources"]}

    source = GatewayDefinitionSource(context.config.node.runtime_dir, context.tables.gateways)
    source.reload_if_changed(context.config.gateways)
    build_gateways(source, context.tables.gateways)  # a worker has loaded them too
    assert [destination["id"] for destination in commands.call("lb_list", {})["Destinations"]] == [1]
    assert capacities() == {"pstn": 3, "conf": 2}
    assert commands.call("lb_resize", ["1", "conf", "0"]) == "OK"
    assert capacities() == {"pstn": 3, "conf": 0}
    assert commands.call("lb_reload", {}) == "OK"
    assert capacities() == {"pstn": 3, "conf": 2}


def test_reload_resets_gateway_state_only_on_request(context, database, monkeypatch):
    own = GatewaySetSettings.model_validate({"members": {"own": {"uri": "sip:192.0.2.9"}}})
    context.config = with_gateway_sets(context, {**context.config.gateways, "own": own}).config
    tables, commands = GatewayTableLoader(context, [database]), CommandRegistry(context)

    load_synchronously(tables, monkeypatch)

    def states() -> list[str]:
        results = [gateway["State"] for gateway in commands.call("dr_gw_status", {})["Gateways"]]
        return [*results, commands.call("dr_carrier_status", ["cheap"])["Enabled"]]

    assert commands.call("dr_reload", {}) == "OK"
    assert states() == ["Active", "Active", "Active", "yes"]
    sets = commands.call("ds_list", {})["PARTITIONS"][0]["SETS"]
    assert [each["id"] for each in sets] == [0, "own"]
    for name in ("a", "own"):
        commands.call("dr_gw_status", [name, "0"])
    commands.call("dr_carrier_status", ["cheap", "0"])
    table = context.tables.gateways
    health.set_gateway_health(table, table.find_row(b"b"), True, b"no answer", 1_000)
    assert commands.call("dr_reload", {}) == "OK"
    assert states() == ["Disabled MI", "Inactive", "Disabled MI", "no"]
    assert commands.call("dr_reload", {"inherit_state": "0"}) == "OK"
    assert states() == ["Active", "Active", "Disabled MI", "yes"], (
        "the gateway from the configuration file keeps its state"
    )
    tables._databases = []
    with pytest.raises(CommandError, match="Failed to reload"):
        commands.call("dr_reload", {})
