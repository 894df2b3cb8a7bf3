"""What the test kit connects to a worker in place of other processes and servers."""

from __future__ import annotations

import sqlite3
import weakref
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from proxy.api.password_source import PolicyPasswordSource
from proxy.core.async_operations import AsyncOperation
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.directory import UserDirectory
from proxy.features.auth.nonce import DigestNonceIssuer
from proxy.features.auth.result_cache import UserCache
from proxy.features.auth.throttle import PasswordThrottle
from proxy.features.auth.user_lookup import UserLookup
from proxy.features.lookups.http_lookup import (
    LOOKUP_UNREACHABLE,
    PUSH_NOTIFICATION_URL_MARKER,
    HttpLookup,
    HttpLookupClient,
    HttpResult,
    failed_http_result,
)
from proxy.features.lookups.sql_query import PolicySqlClient, decode_sql_query
from proxy.features.lookups.typed_columns import encode_sql_value_with_type
from proxy.features.policy_tools.services import PolicyServices
from proxy.limits.bounds import MAX_SQL_ROWS
from proxy.shm.leaky_buckets import LeakyBuckets
from proxy.shm.location_table import LocationTable
from proxy.shm.nonce_table import NonceTable
from proxy.shm.query_cache_table import QueryCacheTable
from proxy.storage.queries import FieldValues, QueryKind, QueryStatus, encode_column_value
from sipherd.testing.configured import (
    FakeBans,
    FakeMediaRelays,
    FakePolicyCounters,
    LazyKeyValueTables,
    create_script_tables,
    start_periodic_tasks,
)
from sipherd.testing.fake_certificates import fake_certificate_download
from sipherd.testing.fake_gateways import FakeGateways
from sipherd.testing.fake_tasks import FakeTasks
from sipherd.testing.fake_trunks import FakeTrunks
from sipherd.testing.fake_users import FakeUsers
from sipherd.testing.fake_worker import SIGNING_SECRET, START_UNIX_TIME_MS, FakeServices, FakeWorker
from sipherd.testing.tables import without_descriptor
from workers.runtime.assembly import WorkerResources
from workers.runtime.storage_client import StorageResult
from workers.settings.routing_rules import build_auth_rules
from workers.settings.sections import Config
from workers.tables.users import WRONG_PASSWORD_BUCKETS

_AUTH_TABLE_CAPACITY: Final = 1_000
_MAX_STORED_REQUESTS: Final = 100


class _FakeDatabase:
    """In-memory database behind a policy's `sql_query`.

    Fill it with `script`; set `away` to simulate an outage.
    """

    def __init__(self) -> None:
        self.connection = sqlite3.connect(":memory:", check_same_thread=False)  # any thread may finalise it
        weakref.finalize(self, self.connection.close)
        self.away = False
        self.asked: list[tuple[str, dict[str, object]]] = []

    def script(self, statements: str) -> None:
        """Run SQL statements such as CREATE TABLE and INSERT to fill the database."""
        self.connection.executescript(statements)

    def ask(self, kind: int, fields: FieldValues, pending: AsyncOperation, seconds: float) -> None:
        """Run a policy's SQL query and complete the future `pending` with its result at once.

        `kind` is the `QueryKind`, and `fields` holds the encoded statement and its values, which
        are also recorded in `asked`. The timeout `seconds` is ignored.
        """
        _, statement, values = decode_sql_query(fields)
        self.asked.append((statement, dict(values)))
        is_change, is_typed = (kind == QueryKind.POLICY_SQL_WRITE, kind == QueryKind.POLICY_SQL_QUERY_WITH_TYPES)
        pending.finish(self.answer(statement, dict(values), is_change, is_typed))

    def answer(
        self, statement: str, values: dict[str, object], changes: bool = False, is_typed: bool = False
    ) -> StorageResult:
        """Execute an SQL statement on the in-memory database, and return a `StorageResult` as the
        storage process would.

        Args:
            values: The values of the statement's named placeholders.
            changes: True if the statement is a write. The result is then the number of affected
                rows.
            is_typed: True to encode each value in the result together with its type.
        """
        if self.away:
            return StorageResult(QueryStatus.UNAVAILABLE, [])
        try:
            cursor = self.connection.execute(statement, values)
            if changes:
                count: FieldValues = [b"%d" % cursor.rowcount]
                return StorageResult(QueryStatus.ANSWERED, [[b"count"], count])
            rows = cursor.fetchmany(MAX_SQL_ROWS + 1)
        except sqlite3.Error:
            return StorageResult(QueryStatus.FAILED, [])
        if len(rows) > MAX_SQL_ROWS:
            return StorageResult(QueryStatus.RESULT_TOO_LARGE, [])
        encode = encode_sql_value_with_type if is_typed else encode_column_value
        names: FieldValues = [column[0].encode() for column in cursor.description]
        return StorageResult(QueryStatus.ANSWERED, [names, *([encode(item) for item in row] for row in rows)])


def enable_authentication(fake_worker: FakeWorker, users: FakeUsers, config: Config, directory: Path) -> None:
    """Enable digest authentication in a `FakeWorker`, using the `[auth]` settings of `config`.

    `users` replaces the subscriber database. The file of the user cache is created in
    `directory`.
    """
    # Test users have plaintext passwords.
    settings = config.auth.model_copy(update={"calculate_ha1": True})
    config = config.model_copy(update={"auth": settings})
    worker = fake_worker.worker
    (file := directory / "answers.table").unlink(missing_ok=True)  # that of a replaced worker
    table = without_descriptor(QueryCacheTable.create(str(file), _AUTH_TABLE_CAPACITY))
    user_cache = UserCache(table, ttl=600, negative_ttl=30, max_age_while_db_down_s=86_400)
    send_query = PolicyPasswordSource(worker, users.ask).send_subscriber_query
    worker.features[UserLookup] = UserLookup(worker, user_cache, send_query, lambda key: None)
    lifetime_ms = settings.nonce_lifetime * 1_000
    worker.features[Authentication] = Authentication(
        build_auth_rules(config, worker.server_identity.default_host),
        DigestNonceIssuer(SIGNING_SECRET, 1, lifetime_ms=lifetime_ms, binds_nonce_to_source=settings.bind_source),
        without_descriptor(
            NonceTable.create(None, _AUTH_TABLE_CAPACITY, lifetime_ms, START_UNIX_TIME_MS - lifetime_ms)
        ),
        worker.features[UserLookup],
    )
    buckets = without_descriptor(LeakyBuckets.create(None, WRONG_PASSWORD_BUCKETS))
    worker.features[PasswordThrottle] = PasswordThrottle(buckets)


class FakeWebServers(HttpLookupClient):
    """Fake HTTP servers for a policy's lookups; URLs not in `answers` are unreachable."""

    def __init__(self) -> None:  # makes no real requests
        self.answers: dict[str, tuple[int, bytes]] = {}
        self.asked: list[tuple[str, bytes | None]] = []
        self.headers: list[dict[str, str]] = []  # of each request in `asked`

    def start_lookup(
        self, url: str, body: bytes | None, content_type: str, seconds: float, now: float, headers: str = ""
    ) -> HttpLookup:
        """Record a policy's HTTP request in `asked`, and return a lookup that has already completed
        with the response in `answers`. A URL that is not in `answers` fails as unreachable.
        """
        self.asked.append((url, body))
        self.headers.append(dict(line.split(": ", 1) for line in headers.split("\r\n")[:-1]))
        lookup = HttpLookup()
        response = self.answers.get(url)
        lookup.finish(HttpResult(*response) if response else failed_http_result(LOOKUP_UNREACHABLE))
        return lookup


class KitServices(FakeServices):
    """The stand-ins of a `PolicyKit` for the database, web servers, tasks, media relays and gateways."""

    def __init__(
        self,
        config: Config,
        directory: Path,
        counters: FakePolicyCounters,
        routes: Mapping[str, Sequence[str]],
        has_settings: bool,
    ) -> None:
        self._config, self._directory = config, directory
        self._has_settings = has_settings
        self._script_tables = create_script_tables(config, directory)
        self._stored_requests = without_descriptor(
            LocationTable.create(str(directory / "waking.table"), _MAX_STORED_REQUESTS)
        )
        self.users = FakeUsers({})
        self.web = FakeWebServers()
        self.database = _FakeDatabase()
        self.gateways = FakeGateways(config.gateways, routes)
        self.bans = FakeBans()
        self.counters = counters
        if config.push.supported_providers:
            self.web.answers[PUSH_NOTIFICATION_URL_MARKER] = (200, b"")

    def complete_resources(self, resources: WorkerResources) -> WorkerResources:
        """Add the tables of stored requests and of the policy, and the download of certificates."""
        return replace(
            resources,
            stored_requests=self._stored_requests,
            script_tables=self._script_tables,
            download_certificate=fake_certificate_download(self._config.stir, self.web),
        )

    def connect_relays(self) -> None:
        """Install the fake web servers and media relays."""
        worker, media = self.world.worker, self._config.media
        worker.features[HttpLookupClient] = self.web
        if worker.dialog_tracker is not None and (media.rtpengine or media.table):
            FakeMediaRelays(self.world, media)

    def connect_storage(self) -> None:
        """Install the fake SQL database, users and trunks."""
        worker, users, use_domain = self.world.worker, self.users, self._config.auth.use_domain
        users.default_domain = worker.registrar.rules.domains.default_domain.decode()
        worker.features[PolicySqlClient] = PolicySqlClient(self.database.ask, worker.counters, worker.log)
        worker.features[UserDirectory] = UserDirectory(worker, None, users.run_directory_query, use_domain)
        self.trunks = FakeTrunks(worker, users, use_domain)
        if self._config.auth.enabled:
            enable_authentication(self.world, users, self._config, self._directory)

    def connect_policy_services(self) -> None:
        """Install the fake tasks, bans and counters. Without a configuration, the policy may use any table."""
        worker = self.world.worker
        self.tasks = FakeTasks(worker, self.world.script)
        services = worker.features[PolicyServices]
        services.custom_counters = self.counters
        services.bans = self.bans if self._config.flood.can_ban or not self._has_settings else None
        if not self._has_settings:
            services.tables = LazyKeyValueTables(worker, self._directory)
        start_periodic_tasks(self.world)

    def connect_gateways(self) -> None:
        """Install the gateways and routes."""
        self.gateways.install(self.world)
