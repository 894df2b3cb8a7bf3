"""Reading users into the cache in bulk: when it happens, and that it never keeps old credentials valid."""

from __future__ import annotations

import sqlite3
import weakref
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from proxy.features.auth.result_cache import RESULT_FOUND, RESULT_NOT_FOUND
from proxy.features.auth.user_queries import AliasQuery, AllowedUrisQuery, SubscriberQuery
from proxy.limits.counters import AUTH_ACCEPTED
from proxy.shm.node_health import USES_SUBSCRIBER_DB_KEY, publish_health_value
from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_STORAGE
from tests.support.storage.sqlite_database import NOW, empty_database
from workers.runtime.child import ChildProcessContext
from workers.runtime.user_directory import publish_directory_demand
from workers.settings.cluster import ClusterSettings
from workers.settings.sections import Config
from workers.storage.cache_verification import UserCacheVerifier
from workers.storage.database_set import DatabaseSet
from workers.storage.process import StorageProcess
from workers.storage.subscriber_preload import MIN_LOOKUPS_FOR_PRELOAD, SubscriberPreloader
from workers.tables.users import build_query_cache

TTL, INTERVAL = 600, 420
NAMES = [f"u{number}" for number in range(64)]


class Node:
    """A preloader whose database has as many users as `[auth] cache` allows."""

    def __init__(self, context: ChildProcessContext) -> None:
        self.context, self.now, self.databases = context, NOW, DatabaseSet(context)
        self.cache = build_query_cache(context.config.auth, context.tables.access_control_tables)
        self.preloader = SubscriberPreloader(context, self.databases)
        self.verifier = UserCacheVerifier(context, self.databases)
        self.add_users(NAMES, "Example.com")

    def add_users(self, names: list[str], domain: str) -> None:
        rows = ", ".join(f"('{name}', '{domain}', 'secret', '{'1' * 32}')" for name in names)
        self.execute(f"INSERT INTO subscriber (username, domain, password, ha1) VALUES {rows}")

    def execute(self, statement: str) -> None:
        with closing(sqlite3.connect(self.databases.databases[0].url.database)) as database, database:
            database.execute(statement)

    def query(self, name: str) -> SubscriberQuery:
        auth = self.context.config.auth
        realm = auth.realm.encode() or b"example.com"
        return SubscriberQuery(name.encode(), realm, b"example.com", use_domain=True, calculate_ha1=auth.calculate_ha1)

    def advance(self, seconds: int = 0, lookups: int = 0, accepted: int = 0) -> set[str]:
        """Run the preloader after some time and traffic; return `valid_users()`."""
        self.now += seconds
        self.preloader.on_lookups(lookups)
        self.context.tables.process_table.counters(0).add(AUTH_ACCEPTED, accepted)
        while self.preloader.tick(self.now, self.now):
            pass
        return self.valid_users()

    def verify(self, seconds: int, uses_table: bool = True) -> set[str]:
        """Run the verifier after some time; return the users who are valid in an outage."""
        self.now += seconds
        publish_health_value(self.context.tables.periodic_task_runs, USES_SUBSCRIBER_DB_KEY, uses_table)
        while self.verifier.tick(self.now, self.preloader.renewed_at):
            pass
        return self.valid_users(is_database_down=True)

    def valid_users(self, is_database_down: bool = False) -> set[str]:
        """Return the users whose original password the cache accepts."""
        is_usable, valid = self.cache.is_usable_while_db_down if is_database_down else self.cache.is_fresh, set()
        for query in map(self.query, NAMES):
            entry = self.cache.get_result(query.cache_key)
            record = query.encode_result_rows([[query.username, query.domain, b"secret", b"1" * 32]])
            if is_usable(entry, self.now) and entry.encoded_rows == record:
                valid.add(query.username.decode())
        return valid


@pytest.fixture
def auth() -> dict[str, Any]:
    return {}


@pytest.fixture
def config(tmp_path: Path, auth: dict[str, Any]) -> Config:
    (tmp_path / "users.db").write_bytes(empty_database())
    return Config.model_validate(
        {
            "node": {"domains": ["example.com"], "runtime_dir": tmp_path},
            "location": {"capacity": 100},
            "storage": {"urls": [f"sqlite:///{tmp_path}/users.db"]},
            "auth": {"enabled": True, "cache": len(NAMES), **auth},
        }
    )


@pytest.fixture
def node(context: ChildProcessContext, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    for module in ("user_pages", "subscriber_preload"):
        monkeypatch.setattr(f"workers.storage.{module}.ROWS_PER_PAGE", 8)
    node = Node(context)
    yield node
    node.databases.close()


@pytest.mark.parametrize("auth", [{}, {"calculate_ha1": True, "realm": "office"}, {"use_domain": False}])
def test_users_stay_cached_while_the_server_is_busy(node):
    assert node.advance(accepted=10_000) == set(), "without lookups, the passwords may come from the policy"
    assert node.advance(lookups=MIN_LOOKUPS_FOR_PRELOAD) == {*NAMES}
    node.advance(INTERVAL, accepted=MIN_LOOKUPS_FOR_PRELOAD)
    assert node.advance(TTL - 1, accepted=MIN_LOOKUPS_FOR_PRELOAD - 1) == {*NAMES}
    assert node.advance(1, accepted=1) == set()


@pytest.mark.parametrize(
    "change",
    ["DELETE FROM subscriber", f"UPDATE subscriber SET ha1 = '{'2' * 32}'", "UPDATE subscriber SET suspended = 1"],
)
def test_change_by_sql_takes_effect_at_the_next_renewal(node, change):
    valid = node.advance(lookups=MIN_LOOKUPS_FOR_PRELOAD)
    for first, last in ((1, 1), (8, 9), (17, 22), (25, 45), (64, 64), (2, 60)):
        node.execute(f"{change} WHERE id BETWEEN {first} AND {last}")
        valid -= {*NAMES[first - 1 : last]}
        assert node.advance(INTERVAL, accepted=MIN_LOOKUPS_FOR_PRELOAD) == valid == node.valid_users(True)
    node.databases.databases[0].breaker.is_enabled = False
    assert node.advance(TTL, accepted=MIN_LOOKUPS_FOR_PRELOAD) == set(), "only the database can confirm a user"
    assert node.valid_users(is_database_down=True) == valid


@pytest.mark.parametrize("earlier_reads", [0, 1])
def test_user_who_is_removed_during_a_read_is_never_valid_again(node, earlier_reads):
    fetch, was_valid = node.databases.fetch_driver_rows, []

    def fetch_and_remove(statement: Any, **values: Any) -> Any:
        result = fetch(statement, **values)
        if len(was_valid) == earlier_reads:
            node.execute("DELETE FROM subscriber WHERE username = 'u0'")
            node.cache.invalidate(node.query("u0").cache_key)
        was_valid.append("u0" in node.valid_users())
        return result

    node.databases.fetch_driver_rows = fetch_and_remove
    node.cache.store_result(node.query("u1").cache_key, RESULT_NOT_FOUND, b"", NOW)  # removed on a peer
    assert node.advance(lookups=MIN_LOOKUPS_FOR_PRELOAD) == {*NAMES[2:]} == node.valid_users(True)
    assert not any(was_valid)


@pytest.mark.parametrize(("auth", "invalid"), [({}, {"u0", "u1"}), ({"use_domain": False}, {"u1"})])
def test_row_without_a_domain_counts_only_if_a_lookup_would_choose_it(node, invalid):
    node.execute("DELETE FROM subscriber WHERE username = 'u0'")
    node.execute("UPDATE subscriber SET ha1 = '' WHERE username = 'u1'")
    node.add_users(["u0", "u1"], "")
    assert node.advance(lookups=MIN_LOOKUPS_FOR_PRELOAD) == {*NAMES} - invalid


def test_table_that_exceeds_the_cache_is_reported_once(node, lines):
    node.add_users(NAMES, "example.net")
    assert [node.advance(INTERVAL, MIN_LOOKUPS_FOR_PRELOAD) for _ in range(2)] == [set(), set()]
    assert sum("users are not preloaded users=128" in line for line in lines) == 1


def test_standby_keeps_users_and_aliases_only_for_an_outage(node, monkeypatch):
    monkeypatch.setattr(ClusterSettings, "is_clustering_enabled", True)
    node.execute("INSERT INTO dbaliases (alias_username, alias_domain, username, domain) VALUES ('a', 'B', 'u1', 'c')")
    node.advance(2)
    assert node.cache.table.count == 0, "the passwords may come from the policy"
    node.preloader.on_digest_algorithm_query()
    for expected in (NAMES, NAMES[1:]):
        assert not any(node.advance(2) for _ in range(11))
        assert node.valid_users(is_database_down=True) == {*expected}
        node.execute("DELETE FROM subscriber WHERE username = 'u0'")
        node.now += node.cache.max_age_while_db_down_s
    assert node.cache.get_result(AliasQuery(b"a", b"b").cache_key).encoded_rows == b"u1\0c"


@pytest.mark.parametrize("is_provisioned", [False, True])
@pytest.mark.parametrize("has_directory", [False, True])
def test_idle_users_are_kept_for_an_outage_in_a_cluster_or_with_the_directory(
    node, monkeypatch, is_provisioned, has_directory
):
    monkeypatch.setattr(ClusterSettings, "is_clustering_enabled", is_provisioned)
    monkeypatch.setitem(node.preloader._process_context.config.cluster.__dict__, "provisioned", is_provisioned)
    publish_directory_demand(node.preloader._process_context, has_directory)
    node.preloader.on_digest_algorithm_query()
    assert not any(node.advance(2) for _ in range(11))
    assert node.valid_users(is_database_down=True) == ({*NAMES} if is_provisioned or has_directory else set())


def test_reload_frees_the_old_preloader(context):
    context.eventfds_of_change_readers = {CHANGE_LOG_READER_ID_FOR_STORAGE: -1}
    process = StorageProcess(context)
    old = weakref.ref(process.subscriber_preloader)
    process.prepare_reload(context)()
    process.database_set.close()
    assert old() is None


@pytest.mark.parametrize("auth", [{}, {"calculate_ha1": True, "realm": "office"}, {"use_domain": False}])
@pytest.mark.parametrize(
    "change",
    [
        "DELETE FROM subscriber",
        *(f"UPDATE subscriber SET {columns}" for columns in ("ha1 = '', password = 'new'", "suspended = 1")),
    ],
)
def test_idle_user_who_is_changed_by_sql_is_not_valid_in_an_outage(node, change):
    node.advance(lookups=MIN_LOOKUPS_FOR_PRELOAD)
    assert node.verify(1) == {*NAMES}
    node.execute(f"{change} WHERE id <= 3")
    assert node.verify(TTL - 2) == {*NAMES[3:]}
    node.execute(f"{change} WHERE id <= 9")
    assert node.verify(TTL, uses_table=False) == {*NAMES[3:]}, "the passwords come from the policy"
    breaker = node.databases.databases[0].breaker
    breaker.is_enabled = False
    assert node.verify(TTL) == {*NAMES[3:]}
    breaker.is_enabled = True
    assert (node.verify(1), node.valid_users()) == ({*NAMES[9:]}, set())


@pytest.mark.parametrize("auth", [{"calculate_ha1": True}])
def test_every_kind_of_cached_result_follows_the_database(node):
    node.execute(
        "INSERT INTO dbaliases (alias_username, alias_domain, username, domain) VALUES ('7', 'example.com', 'u1', 'a')"
    )
    node.execute("INSERT INTO uri (username, domain, uri_user) VALUES ('u1', 'example.com', 'sales')")
    expected = {
        AliasQuery(b"7", b"example.com").cache_key: b"u1\0a",
        AllowedUrisQuery(b"u1", b"example.com").cache_key: b"sales",
    }
    for realm in (b"example.com", b"office"):
        for name in (b"", b"u1@example.com"):
            query = SubscriberQuery(b"u1", realm, b"example.com", use_domain=True, calculate_ha1=True, full_name=name)
            expected[query.cache_key] = query.encode_result_rows([[b"u1", b"example.com", b"secret"]])
    for key in expected:
        node.cache.store_result(key, RESULT_FOUND, b"outdated", node.now)
    node.verify(1)
    assert {key: node.cache.get_result(key).encoded_rows for key in expected} == expected
    for table in ("subscriber", "dbaliases", "uri"):
        node.execute(f"DELETE FROM {table}")
    node.verify(TTL)
    assert node.cache.table.count == 0


def test_users_who_are_renewed_in_bulk_are_not_queried_again(node, monkeypatch):
    monkeypatch.setattr("workers.storage.cache_verification.fetch_rows_by_username", None)
    for _ in range(30):
        node.advance(lookups=MIN_LOOKUPS_FOR_PRELOAD)
        assert node.verify(60) == {*NAMES}
