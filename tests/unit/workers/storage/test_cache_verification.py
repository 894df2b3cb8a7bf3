"""An outage never brings back a cached result that the database no longer has."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from proxy.features.auth.result_cache import RESULT_FOUND
from proxy.features.auth.user_queries import AliasQuery, AllowedUrisQuery, SubscriberQuery
from proxy.shm.node_health import USES_SUBSCRIBER_DB_KEY, publish_health_value
from tests.support.storage.sqlite_database import NOW, empty_database
from workers.runtime.child import ChildProcessContext
from workers.settings.sections import Config
from workers.storage.cache_verification import UserCacheVerifier
from workers.storage.database_set import DatabaseSet
from workers.tables.users import build_query_cache

TTL = 600
NAMES = [f"u{number}" for number in range(64)]


class Node:
    """A verifier whose database has as many users as `[auth] cache` allows."""

    def __init__(self, context: ChildProcessContext) -> None:
        self.context, self.now, self.databases = context, NOW, DatabaseSet(context)
        self.cache = build_query_cache(context.config.auth, context.tables.access_control_tables)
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

    def cache_users(self) -> None:
        for query in map(self.query, NAMES):
            record = query.encode_result_rows([[query.username, query.domain, b"secret", b"1" * 32]])
            self.cache.store_result(query.cache_key, RESULT_FOUND, record, self.now)

    def verify(self, seconds: int, uses_table: bool = True) -> set[str]:
        """Run the verifier after some time; return the users who are valid in an outage."""
        self.now += seconds
        publish_health_value(self.context.tables.periodic_task_runs, USES_SUBSCRIBER_DB_KEY, uses_table)
        while self.verifier.tick(self.now):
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
def node(context: ChildProcessContext) -> Iterator[Node]:
    node = Node(context)
    yield node
    node.databases.close()


@pytest.mark.parametrize("auth", [{}, {"calculate_ha1": True, "realm": "office"}, {"use_domain": False}])
@pytest.mark.parametrize(
    "change",
    [
        "DELETE FROM subscriber",
        *(f"UPDATE subscriber SET {columns}" for columns in ("ha1 = '', password = 'new'", "suspended = 1")),
    ],
)
def test_idle_user_who_is_changed_by_sql_is_not_valid_in_an_outage(node, change):
    node.cache_users()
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
