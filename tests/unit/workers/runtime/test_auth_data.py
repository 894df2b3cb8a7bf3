"""Tests for the authentication data that workers share, and its control commands."""

from __future__ import annotations

import copy
import time
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import orjson
import pytest

from proxy.core.async_operations import TIMED_OUT, AsyncOperation
from proxy.core.registry import FeatureRegistry
from proxy.features.auth.address_groups import AddressGroups
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.result_cache import RESULT_FOUND, RESULT_NOT_FOUND, UserCache
from proxy.features.auth.user_queries import subscriber_cache_key
from proxy.features.policy_tools.services import PolicyServices
from proxy.limits.counters import LOCK_TIMEOUTS
from proxy.sip.address import parse_address
from proxy.storage.queries import QueryKind, QueryStatus
from tests.support.calls.world import World
from tests.support.shm.processes import run
from workers.control.commands import CommandRegistry
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.storage_client import LATE_QUERY_RESULT_WAIT_S, StorageClient
from workers.settings.node import NodeSettings
from workers.settings.sections import Config
from workers.tables.shared_files import open_shared_tables
from workers.tables.users import (
    ADDRESS_CACHED_TABLE_ID,
    DIALPLAN_CACHED_TABLE_ID,
    DOMAIN_CACHED_TABLE_ID,
    AccessControlTables,
)
from workers.timekeeper.process import TableSweeper
from workers.udp.authentication import (
    QUERY_KIND_BY_CACHED_TABLE_ID,
    AuthDataLoader,
    create_nonce_issuer,
    send_credentials_to_other_workers,
)


def configured(directory: Path, **auth: Any) -> Config:
    node = NodeSettings(id=7, domains=("example.com",), runtime_dir=directory)
    small = {"nonces": 100, "cache": 100}
    storage = {"list_bytes": auth.pop("list_bytes", 4_096)}
    sections = {"auth": {"enabled": True, **small, **auth}, "storage": storage}
    return Config.model_validate({"node": node, **sections})


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return configured(tmp_path)


@pytest.fixture
def tables(context: ChildProcessContext) -> AccessControlTables:
    assert context.tables.access_control_tables is not None
    context.eventfds_of_change_readers = [context.wakeup_fd] * 4  # `auth_drop` wakes the storage process
    return context.tables.access_control_tables


def cache_of(tables: AccessControlTables) -> UserCache:
    return UserCache(tables.query_cache, ttl=100, negative_ttl=10, max_age_while_db_down_s=1000)


@pytest.mark.parametrize("realm", ["example.com", "voice"])
def test_auth_drop_removes_all_cache_entries_of_user(context, tables, realm):
    """When a realm covers several domains, the cache key also includes the domain."""
    keys = [
        subscriber_cache_key(b"carol", each.encode(), domain, full)
        for each in sorted({realm, "example.com"})
        for domain in (b"example.com", b"example.org")
        for full in (b"", b"carol@" + domain)
    ]
    for key in keys:
        cache_of(tables).store_result(key, RESULT_FOUND, b"\1", int(time.time()))
    context.config = context.config.model_copy(
        update={
            "node": context.config.node.model_copy(update={"domains": ("example.org",)}),
            "auth": context.config.auth.model_copy(update={"realm": realm}),
        }
    )
    commands = CommandRegistry(context)
    for key in keys[:-1]:
        cache_of(tables).invalidate(key)
    assert commands.call("auth_show", ["carol", "example.com"])["state"] == "known"
    for key in keys[:-1]:
        cache_of(tables).store_result(key, RESULT_NOT_FOUND, b"", int(time.time()) + 500)
    result = commands.call("auth_show", ["carol", "example.com"])
    assert (result["state"], result["algorithms"], result["age"] >= 0) == ("known", ["MD5"], True)
    for key in keys:
        cache_of(tables).store_result(key, RESULT_FOUND, b"\1", int(time.time()))
    assert commands.call("auth_drop", ["carol", "example.com"]) == "OK"
    assert tables.query_cache.count == 0


def test_auth_drop_accepts_domain_known_only_to_database(context, tables):
    node = context.config.node.model_copy(update={"domains": ("a.example", "b.example")})
    context.config = context.config.model_copy(update={"node": node})
    for domain in (b"listed.example", b"Voice", b"a.example", b"b.example"):
        key = subscriber_cache_key(b"carol", b"Voice", domain, b"")
        cache_of(tables).store_result(key, RESULT_FOUND, b"\1", int(time.time()))
    auth = context.config.auth.model_copy(update={"realm": "Voice"})
    context.config = context.config.model_copy(update={"auth": auth})
    assert CommandRegistry(context).call("auth_drop", ["carol", "Listed.Example."]) == "OK"
    assert tables.query_cache.count == 0


def test_auth_drop_without_user_clears_cache(context, tables):
    for number in range(50):
        cache_of(tables).store_result(b"s%d" % number, RESULT_FOUND, b"\1", int(time.time()))
    assert CommandRegistry(context).call("auth_drop", []) == "OK"
    assert tables.query_cache.count == 0


def test_next_query_discards_timed_out_queries(context, tmp_path_factory):
    world = World(tmp_path_factory.mktemp("world"))
    context.eventfds_of_change_readers = [-1] * 9  # no reader needs a wakeup
    client = StorageClient(context, world.worker)
    for seconds in (0, LATE_QUERY_RESULT_WAIT_S + 1, 0):
        client.query(QueryKind.SUBSCRIBER, [b"alice", b"example.com"], AsyncOperation())
        world.wait(seconds)
    assert list(client.in_flight_queries) == [3]


@pytest.mark.parametrize(
    ("states", "loaded", "is_complete"),
    [(["up"], True, True), (["up"], False, False), (["down", "up"], False, False), (["down", "down"], False, True)],
)
def test_worker_starts_once_bindings_are_loaded_or_databases_are_down(context, tables, states, loaded, is_complete):
    lists = AuthDataLoader(context, tables, worker=None, query_sender=None)  # type: ignore[arg-type]
    lists.applied_version_by_table, lists.are_digest_algorithms_known = (
        dict.fromkeys(lists.applied_version_by_table, 1),
        True,
    )
    databases = [{"state": state} for state in states]
    status = {"databases": databases, "loaded": loaded, "away": False, "lists": True}
    context.tables.storage_status.write(orjson.dumps(status))
    assert lists.is_initial_load_done == is_complete


def test_a_list_is_read_once(context, tables):
    worker: Any = SimpleNamespace(now=5.0, addresses=None)
    lists = AuthDataLoader(context, tables, worker, lambda kind, fields, pending: None)
    lists.query_table(ADDRESS_CACHED_TABLE_ID)
    # retry time, in case no result arrives
    assert 5.0 < lists.next_query_at_by_table[ADDRESS_CACHED_TABLE_ID] < 60
    lists.on_table_loaded(ADDRESS_CACHED_TABLE_ID, TIMED_OUT)  # the result may still arrive
    assert lists.next_query_at_by_table[ADDRESS_CACHED_TABLE_ID] == 65
    lists.on_table_loaded(ADDRESS_CACHED_TABLE_ID, SimpleNamespace(status=QueryStatus.ANSWERED, rows=[]))
    assert lists.next_query_at_by_table[ADDRESS_CACHED_TABLE_ID] == float("inf")


@pytest.mark.parametrize(("known", "generation"), [(0, 1), (3, 3)])
def test_missing_table_keeps_previous_list(context, tables, known, generation):
    worker = SimpleNamespace(now=5.0, features={})
    lists = AuthDataLoader(context, tables, worker, None)  # type: ignore[arg-type]
    page, index = tables.locate_cached_database_table(ADDRESS_CACHED_TABLE_ID)
    for _ in range(known):
        page.publish_rows(index, [])
    lists.on_table_loaded(ADDRESS_CACHED_TABLE_ID, SimpleNamespace(status=QueryStatus.FAILED))
    assert (page.table_version(index), lists.next_query_at_by_table[ADDRESS_CACHED_TABLE_ID]) == (generation, 305)


class ListLoadingWorker:
    """Worker that loads lists from a fake database."""

    def __init__(self, context: ChildProcessContext, directory: Path, first: bool) -> None:
        context = copy.copy(context)
        context.is_first_process_of_role = first
        self.world = World(directory)
        self.query_kinds: list[int] = []
        self.status = {QueryKind.DOMAINS: QueryStatus.ANSWERED, QueryKind.READ_ADDRESS_TABLE: QueryStatus.UNAVAILABLE}
        self.lists = AuthDataLoader(context, context.tables.access_control_tables, self.world.worker, self.query)

    def query(self, kind: int, _fields: object, pending: AsyncOperation) -> None:
        self.query_kinds.append(kind)
        rows = [[b"new.example", None, b"0"]] if kind == QueryKind.DOMAINS else []
        status = self.status.get(QueryKind(kind), QueryStatus.FAILED)
        pending.finish(SimpleNamespace(status=status, rows=rows))

    def play(self, seconds: int) -> list[int]:
        """Tick once per second for `seconds` and return the kinds of query that were sent."""
        self.query_kinds.clear()
        for _ in range(seconds):
            self.world.wait(1)
            self.lists.tick()
        return sorted(kind for kind in self.query_kinds if kind != QueryKind.READ_STORED_HA1_ALGORITHMS)

    @property
    def serves(self) -> bool:
        worker = self.world.worker
        domain_sets = worker.server_identity.domains, worker.registrar.rules.domains
        return all(domains.is_local_host(b"new.example") for domains in domain_sets)


def test_one_worker_loads_lists_and_all_apply_them(context, tables, tmp_path_factory):
    """A missing table is retried rarely; an unreachable database is retried soon."""
    other = ListLoadingWorker(context, tmp_path_factory.mktemp("other"), first=False)
    first = ListLoadingWorker(context, tmp_path_factory.mktemp("first"), first=True)
    assert first.play(1) == sorted(QUERY_KIND_BY_CACHED_TABLE_ID.values())
    assert first.play(9) == [QueryKind.READ_ADDRESS_TABLE]
    assert first.lists.applied_version_by_table[DIALPLAN_CACHED_TABLE_ID], (
        "a missing table does not delay the initial load"
    )
    assert other.play(1) == []
    assert (first.serves, other.serves) == (True, True)
    assert first.play(300).count(QueryKind.DIALPLAN) == 1
    assert first.query_kinds.count(QueryKind.READ_STORED_HA1_ALGORITHMS) == 1
    tables.domain_and_address_rows.publish_rows(DOMAIN_CACHED_TABLE_ID, [])
    first.play(1), other.play(1)
    assert (first.serves, other.serves) == (False, False)


def test_a_list_that_changes_while_it_is_read_is_read_again(context, tables, tmp_path_factory):
    worker, served = ListLoadingWorker(context, tmp_path_factory.mktemp("own"), first=False), []
    page, index = tables.locate_cached_database_table(DOMAIN_CACHED_TABLE_ID)
    page.publish_rows(index, [[b"new.example", None, b"0"]])
    checksum_at = page._buffer_offset(page._list_offset(index), 1) + 8
    for checksum in (0, page.arena.u64(checksum_at)):
        page.arena.put_u64(checksum_at, checksum)
        worker.lists.apply_updates_from_shared_memory()
        served.append(worker.serves)
    assert served == [False, True]
    page.publish_rows(index, [[b"new.example", None, b"0"]])
    page.arena.put_u64(page._buffer_offset(page._list_offset(index), 2) + 8, 0)
    worker.lists.apply_updates_from_shared_memory()
    assert worker.serves, "the previous list applies until then"


def test_addresses_and_dialplan_apply_to_all_and_one_worker_logs_errors(context, tables, tmp_path_factory, lines):
    workers = [ListLoadingWorker(context, tmp_path_factory.mktemp(f"{first}"), first=first) for first in (True, False)]
    good = [b"4", b"192.0.2.9", b"32", b"0", b"any", None, b"trunk"]
    bad = [b"4", b"nowhere", b"32", b"0", b"any", None, None]
    rule = [b"3", None, b"0", b"110", None, None, b"112", None, None, None]
    page, index = tables.locate_cached_database_table(DIALPLAN_CACHED_TABLE_ID)
    page.publish_rows(index, [rule, [b"x", *rule[1:]]])
    for rows in ([good, bad], [good, bad], [good]):
        tables.domain_and_address_rows.publish_rows(ADDRESS_CACHED_TABLE_ID, rows)
        for worker in workers:
            worker.lists.apply_updates_from_shared_memory()
            assert (
                worker.world.worker.features[AddressGroups].group_id_for_address(parse_address(b"192.0.2.9", 5060)) == 4
            )
            assert worker.world.worker.features[PolicyServices].dialplan.translate("110", 3).number == b"112"
            assert worker.lists.applied_version_by_table[
                ADDRESS_CACHED_TABLE_ID
            ] == tables.domain_and_address_rows.table_version(ADDRESS_CACHED_TABLE_ID)
    assert sum("ignored" in line for line in lines) == 4, "one line per invalid row, and one with their number"
    assert sum("row ignored table=dialplan" in line for line in lines) == 1
    assert sum("row ignored table=address" in line for line in lines) == 1
    long = SimpleNamespace(status=QueryStatus.ANSWERED, rows=[[b"x" * 5_000, None, b"0"]])
    workers[0].lists.on_table_loaded(DOMAIN_CACHED_TABLE_ID, long)
    assert "list too long reason=" in lines[-1]


def test_serving_worker_applies_long_list_incrementally_and_once(context, tables, tmp_path_factory, lines, monkeypatch):
    worker, groups = ListLoadingWorker(context, tmp_path_factory.mktemp("own"), first=True), []
    worker.lists.next_query_at_by_table = dict.fromkeys(QUERY_KIND_BY_CACHED_TABLE_ID, float("inf"))
    good = [b"4", b"192.0.2.9", b"32", b"0", b"any", None, None]
    bad = [b"4", b"nowhere", b"32", b"0", b"any", None, None]
    tables.domain_and_address_rows.publish_rows(ADDRESS_CACHED_TABLE_ID, [good, bad, bad, bad])
    monkeypatch.setattr("proxy.features.auth.address_groups.MAX_REPORTED_BAD_ROWS", 2)
    monkeypatch.setattr("proxy.features.auth.address_groups.ROWS_PER_LOAD_BATCH", 1)
    for _ in range(2):
        worker.lists.tick()
        groups.append(
            worker.world.worker.features[AddressGroups].group_id_for_address(parse_address(b"192.0.2.9", 5060))
        )
    for _ in range(9):
        worker.world.wait(0.1)
    assert [
        *groups,
        worker.world.worker.features[AddressGroups].group_id_for_address(parse_address(b"192.0.2.9", 5060)),
    ] == [-1, -1, 4]
    *each, all_of_them = (line.partition("]: ")[2] for line in lines if "ignored" in line)
    assert ["nowhere" in line for line in each] == [True, True]
    assert all_of_them == "rows ignored table=address rows=3\n"


@pytest.mark.parametrize("lacking", list(QUERY_KIND_BY_CACHED_TABLE_ID))
def test_worker_waits_for_each_list(context, tables, lacking):
    lists = AuthDataLoader(context, tables, worker=None, query_sender=None)  # type: ignore[arg-type]
    lists.applied_version_by_table, lists.are_digest_algorithms_known = (
        dict.fromkeys(lists.applied_version_by_table, 1) | {lacking: 0},
        True,
    )
    context.tables.storage_status.write(orjson.dumps({"databases": [{"state": "up"}], "loaded": True}))
    assert not lists.is_initial_load_done
    lists.applied_version_by_table[lacking] = 1
    assert lists.is_initial_load_done


def test_user_credentials_are_shared_with_other_workers(context):
    send_credentials_to_other_workers(context, b"news")
    messages = [[data for *_, data in context.tables.inbox(index).pop_batch(9)] for index in (0, 1)]
    assert messages == [[], [bytes((InternalMessage.CREDENTIALS_RESULT,)) + b"news"]]


def features_with(auth):
    features = FeatureRegistry()
    features[Authentication] = auth
    return features


def test_hashes_are_not_queried_when_policy_supplies_passwords(context, tables):
    query_kinds: list[int] = []
    for asks_policy in (True, False):
        auth = SimpleNamespace(uses_policy_passwords=asks_policy)
        worker: Any = SimpleNamespace(now=5.0, features=features_with(auth))
        lists = AuthDataLoader(context, tables, worker, lambda kind, fields, pending: query_kinds.append(kind))
        lists.query_digest_algorithms()
        assert lists.are_digest_algorithms_known == asks_policy
    assert query_kinds == [QueryKind.READ_STORED_HA1_ALGORITHMS]


def test_only_digest_algorithms_with_stored_hashes_are_offered(context, tables):
    offered: list[tuple[bool, ...]] = []
    auth = SimpleNamespace(uses_policy_passwords=False, offer_only_algorithms_with_stored_ha1=offered.append)
    rows = [[b"1", b"0"], [b"False", b"True"]]  # booleans as SQLite and PostgreSQL return them

    def finish_query(_kind: int, _fields: object, pending: AsyncOperation) -> None:
        pending.finish(SimpleNamespace(status=QueryStatus.ANSWERED, rows=[rows.pop(0)]))

    lists = AuthDataLoader(context, tables, SimpleNamespace(now=5.0, features=features_with(auth)), finish_query)  # type: ignore[arg-type]
    lists.query_digest_algorithms(), lists.query_digest_algorithms()
    assert offered == [(True, True, False), (True, False, True)]
    assert lists.are_digest_algorithms_known
    # FAILED: the table does not exist
    for status in (QueryStatus.UNAVAILABLE, None, QueryStatus.FAILED):
        pending, lists.next_digest_algorithm_query_at, lists.are_digest_algorithms_known = (
            AsyncOperation(),
            305.0,
            False,
        )
        pending.finish(TIMED_OUT if status is None else SimpleNamespace(status=status, rows=[]))
        lists.on_digest_algorithm_query_result(pending)
        expected = (305.0, True) if status == QueryStatus.FAILED else (10.0, False)
        assert (lists.next_digest_algorithm_query_at, lists.are_digest_algorithms_known) == expected
    lists.worker.features[Authentication] = None  # the database is not used for authentication
    lists.choose_offered_digest_algorithms()
    assert len(offered) == 2


def test_nonces_are_unique_per_node_and_worker(context):
    """Otherwise one phone's first request could count as another phone's second."""
    config, nonces = context.config, set()
    for anycast, node, context.index in product((False, True), (1, 2), (0, 1)):
        cluster = config.cluster.model_copy(update={"anycast": anycast})
        own = config.node.model_copy(update={"id": node})
        context.config = config.model_copy(update={"cluster": cluster, "node": own})
        nonce = create_nonce_issuer(context, config.auth).generate(9, b"example.com", 0, b"")
        assert (int(nonce[12:16], 16) == node) == anycast
        nonces.add(nonce)
    assert len(nonces) == 8


def test_table_files_persist_and_can_be_resized(tmp_path, log):
    config = configured(tmp_path)
    tables = open_shared_tables(config, log)
    now_ms = time.time_ns() // 1_000_000 + 1
    tables.nonces.check_and_record_nonce_count(7, now_ms, 1, 1, now_ms // 1000)
    cache_of(tables).store_result(b"sr\0u", RESULT_FOUND, b"body", now_ms // 1000)
    tables.domain_and_address_rows.publish_rows(DOMAIN_CACHED_TABLE_ID, [[b"example.org", None, b"0"]])
    tables.close(is_clean_shutdown=True)
    again = open_shared_tables(config, log)
    assert (again.nonces.occupied_slot_count, again.query_cache.count) == (1, 1)
    assert again.domain_and_address_rows.read_rows(DOMAIN_CACHED_TABLE_ID) == (1, [[b"example.org", None, b"0"]])
    again.close(is_clean_shutdown=True)
    larger = open_shared_tables(configured(tmp_path, nonces=5_000, cache=1_000, list_bytes=8_192), log)
    assert larger.nonces.capacity >= 5_000
    assert (larger.query_cache.capacity, larger.query_cache.count) == (1_500, 1)
    assert larger.domain_and_address_rows.max_list_bytes == 8_192
    larger.close(is_clean_shutdown=True)


def test_corrupt_table_file_is_renamed(tmp_path, log, lines):
    for name in ("answers.table", "nonces.table", "lists.page"):
        (tmp_path / name).write_bytes(b"nonsense" * 1_000)
    tables = open_shared_tables(configured(tmp_path), log)
    assert len(list(tmp_path.glob("*.bad-1"))) == 3
    assert sum("table file refused" in line and "error" in line.lower() for line in lines) == 3
    tables.close(is_clean_shutdown=True)


def test_timekeeper_removes_expired_cache_entries(context, tables, pauses, monkeypatch):
    user_cache = cache_of(tables)
    now = int(time.time())
    user_cache.store_result(b"sr\0known", RESULT_FOUND, b"", now)
    user_cache.store_result(b"sr\0absent", RESULT_NOT_FOUND, b"", now)
    sweeper, left = TableSweeper(context), []
    for seconds in (9, 10):
        sweeper.tick(float(seconds), now + seconds)
        left.append(tables.query_cache.count)
    assert left == [2, 1]
    hashed = tables.query_cache.hash_key(b"sr\0known")
    tables.query_cache.lock_stripe(hashed & tables.query_cache.lock_stripe_mask)
    sweeper.expire_lookup_cache(now + 1000)
    tables.query_cache.arena.unlock(tables.query_cache.stripe_lock_offset(hashed))
    assert (tables.query_cache.count, context.tables.process_table.counter_total(LOCK_TIMEOUTS)) == (1, 1)
    for number in range(80):
        user_cache.store_result(b"sr\0%d" % number, RESULT_NOT_FOUND, b"", now)
    pauses.clear(), monkeypatch.setattr("workers.timekeeper.process.EXPIRED_KEYS_PER_BATCH", 4)
    sweeper.expire_lookup_cache(now + 1000)
    assert (tables.query_cache.count, len(pauses) > 5) == (0, True)
    assert run(lambda: [tables.query_cache.lock_stripe(3), tables.query_cache.slabs.allocate_slot(99, 3, 0)]) == 0
    monkeypatch.setattr("proxy.shm.maintenance.SLOTS_CHECKED_FOR_LEAKS_PER_TICK", 10**9)  # scan every slot
    sweeper.tick(1000.0, now + 1000)
    assert tables.query_cache.reclaimed_leaked_slot_count == 1, "a slot leaked by a crashed writer is recovered too"
