"""A worker's access to users, domains, addresses and the dialplan in the database.

Users and aliases come from the directory. The domain, address and dialplan lists are loaded by
the first worker and published to all; each checks for changes once a second. A worker starts
serving once it has the lists and the stored bindings are loaded, or can be on demand. After that, it processes long
lists in small steps and handles messages in between.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import orjson

from proxy.api.password_source import PolicyPasswordSource
from proxy.core.async_operations import AsyncOperation, TimedOutResult
from proxy.core.context import WorkerContext
from proxy.errors import ShmError
from proxy.features.auth.address_groups import AddressGroups
from proxy.features.auth.authentication import Authentication, AuthenticationRules
from proxy.features.auth.challenge_watch import ChallengeWatch, RejectionAnnouncer
from proxy.features.auth.directory import UserDirectory
from proxy.features.auth.nonce import DigestNonceIssuer
from proxy.features.auth.required_tables import DatabaseReadinessGate, mark_table_as_loaded
from proxy.features.auth.throttle import PasswordThrottle
from proxy.features.auth.trunk_accounts import TrunkAccounts
from proxy.features.auth.user_lookup import UserLookup
from proxy.features.auth.user_queries import (
    ALIAS_QUERY_KIND,
    ALLOWED_URIS_QUERY_KIND,
    SUBSCRIBER_QUERY_KIND,
    ColumnValue,
)
from proxy.features.policy_tools.dialplan import Dialplan
from proxy.features.policy_tools.services import PolicyServices
from proxy.shm.database_table_cache import DatabaseRow, pack_row_chunk, unpack_rows
from proxy.shm.node_health import AWAITS_USERS_KEY, STORED_HASHES_KEY, publish_health_value, read_health_indicator
from proxy.storage.queries import QueryKind, QueryStatus
from proxy.transaction.timers import TimerOwner
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, broadcast_to_workers, send_internal_message
from workers.runtime.user_directory import open_directory_records, open_trunk_records, publish_directory_demand
from workers.runtime.worker_sync import acknowledge_cache_refresh
from workers.settings.phones import AuthSettings
from workers.settings.routing_rules import build_auth_rules
from workers.tables.users import (
    ADDRESS_CACHED_TABLE_ID,
    DIALPLAN_CACHED_TABLE_ID,
    DOMAIN_CACHED_TABLE_ID,
    AccessControlTables,
    build_query_cache,
)

# spacing of worker IDs, so that two nodes' nonces never collide
_WORKER_IDS_PER_NODE: Final = 1_024
QUERY_KIND_BY_CACHED_TABLE_ID: Final = {
    DOMAIN_CACHED_TABLE_ID: QueryKind.DOMAINS,
    ADDRESS_CACHED_TABLE_ID: QueryKind.READ_ADDRESS_TABLE,
    DIALPLAN_CACHED_TABLE_ID: QueryKind.DIALPLAN,
}
_USER_QUERY_KINDS: Final = {
    SUBSCRIBER_QUERY_KIND: QueryKind.SUBSCRIBER,
    ALIAS_QUERY_KIND: QueryKind.ALIASES,
    ALLOWED_URIS_QUERY_KIND: QueryKind.READ_URI_TABLE,
}
_TABLE_NAME_BY_CACHED_TABLE_ID: Final = {
    DOMAIN_CACHED_TABLE_ID: "domain",
    ADDRESS_CACHED_TABLE_ID: "address",
    DIALPLAN_CACHED_TABLE_ID: "dialplan",
}
_QUERY_RETRY_DELAY_S: Final = 5.0
# retry delay after a timeout; the late result is still accepted
_TIMED_OUT_QUERY_RETRY_DELAY_S: Final = 60.0
_INCREMENTAL_TASK_STEP_INTERVAL_S: Final = 0.01
ROWS_SERIALIZED_PER_BATCH: Final = 500
_MISSING_TABLE_RETRY_S: Final = 300.0  # a missing table will not appear within five seconds
# interval between checks of which digest hashes the users have
_STORED_HA1_TYPES_QUERY_INTERVAL_S: Final = 300.0

StorageQueryFunction = Callable[..., None]  # `StorageClient.query`


class AuthDataLoader:
    """Keeps a worker's copies of the `domain`, `address` and `dialplan` tables up to date.

    One worker queries the database and writes the rows to shared memory, from which all workers
    load them.
    """

    def __init__(
        self,
        process_context: ChildProcessContext,
        tables: AccessControlTables,
        worker: WorkerContext,
        query_sender: StorageQueryFunction,
        trunks: TrunkAccounts | None = None,
    ) -> None:
        self._trunks = trunks
        self.process_context = process_context
        self.tables = tables
        self.worker = worker
        self.query_sender = query_sender
        self.applied_version_by_table = dict.fromkeys(QUERY_KIND_BY_CACHED_TABLE_ID, 0)
        self.next_query_at_by_table = dict.fromkeys(
            QUERY_KIND_BY_CACHED_TABLE_ID, 0.0 if process_context.is_first_process_of_role else float("inf")
        )
        self.next_digest_algorithm_query_at = 0.0
        self.are_digest_algorithms_known = False
        self.is_worker_serving = False
        self.content_hash_by_table: dict[int, int] = {}  # content hashes of the lists in use
        self.table_ids_loading_from_shm: set[int] = set()
        self.started_shm_write_count = 0  # number of list loads by this worker
        # per list: the last load that was published
        self.last_shm_write_number_by_table: dict[int, int] = {}
        self.unfinished_shm_write_count = 0  # number of loads that are not yet published

    def tick(self) -> None:
        """Run the once-per-second update of the domain, address and dialplan lists.

        Start any database query whose scheduled time has come, and load the lists that have changed
        in shared memory.
        """
        self.is_worker_serving = True
        has_blocks = self._trunks is not None and bool(self._trunks.summary.block_lengths)
        features = self.worker.features
        has_passwords = Authentication in features and features[UserLookup].directory is not None
        publish_directory_demand(self.process_context, has_blocks or has_passwords or UserDirectory in features)
        for list_id in QUERY_KIND_BY_CACHED_TABLE_ID:
            if self.worker.now >= self.next_query_at_by_table[list_id]:
                self.query_table(list_id)
        if self.worker.now >= self.next_digest_algorithm_query_at:
            self.query_digest_algorithms()
        self.apply_updates_from_shared_memory()

    @property
    def is_initial_load_done(self) -> bool:
        """True once all data needed to handle requests is loaded, or all databases are down."""
        status = orjson.loads(self.process_context.tables.storage_status.read() or b"{}")
        if all(database["state"] == "down" for database in status.get("databases", ())):
            return bool(status)
        has_lists = all(self.applied_version_by_table[list_id] for list_id in QUERY_KIND_BY_CACHED_TABLE_ID)
        return self.are_digest_algorithms_known and has_lists and bool(status["loaded"] or status.get("loading"))

    def query_digest_algorithms(self) -> None:
        """Query the database for the digest algorithms for which subscribers have stored password hashes.

        Only those algorithms are offered in challenges. The query is skipped if the policy supplies
        the passwords, because the `subscriber` table need not exist then.
        """
        self.next_digest_algorithm_query_at = self.worker.now + _STORED_HA1_TYPES_QUERY_INTERVAL_S
        auth = self.worker.features.get(Authentication)
        if auth is not None and auth.uses_policy_passwords:
            self.are_digest_algorithms_known = True
            return
        pending = AsyncOperation()
        pending.waiter = _QueryCallbackAdapter(self.on_digest_algorithm_query_result)
        self.query_sender(QueryKind.READ_STORED_HA1_ALGORITHMS, [], pending)

    def on_digest_algorithm_query_result(self, operation: AsyncOperation) -> None:
        """Choose the digest algorithms to offer, once the database has reported which hashes it stores.

        `operation` is the finished query for the kinds of password hash in the `subscriber` table.
        If the database was unavailable, the query is repeated later.
        """
        result = operation.result
        if not result or result.status == QueryStatus.UNAVAILABLE:
            self.next_digest_algorithm_query_at = self.worker.now + _QUERY_RETRY_DELAY_S
            return
        self.are_digest_algorithms_known = True
        if result.rows:
            sha256, sha512_256 = (field in (b"1", b"True") for field in result.rows[0])
            bits = 1 | sha256 << 1 | sha512_256 << 2
            publish_health_value(self.process_context.tables.periodic_task_runs, STORED_HASHES_KEY, bits)
            self.choose_offered_digest_algorithms()

    def choose_offered_digest_algorithms(self) -> None:
        """Offer the digest algorithms for which the database had password hashes when any worker last asked."""
        bits = read_health_indicator(self.process_context.tables.periodic_task_runs, STORED_HASHES_KEY)
        if bits and (auth := self.worker.features.get(Authentication)) is not None:
            self.are_digest_algorithms_known = True
            auth.offer_only_algorithms_with_stored_ha1((True, bool(bits & 2), bool(bits & 4)))

    def apply_updates_from_shared_memory(self) -> None:
        """Load each domain, address or dialplan list that has a newer version in shared memory."""
        if self._trunks is not None:
            self._trunks.refresh()
        for list_id in QUERY_KIND_BY_CACHED_TABLE_ID:
            shared_lists, list_index = self.tables.locate_cached_database_table(list_id)
            is_new = shared_lists.table_version(list_index) != self.applied_version_by_table[list_id]
            if is_new and list_id not in self.table_ids_loading_from_shm:
                self._run_incrementally(self._apply_table_rows(list_id))

    def on_database_sync_request(self, reply_address: bytes) -> None:
        """Handle a request to confirm that this worker uses the latest database contents.

        The confirmation goes to `reply_address` once all earlier queries have their results and the
        latest domain, address and dialplan lists are loaded.

        To wait for the earlier queries, the worker sends a dummy subscriber query. The storage
        process returns results in order, so the dummy's result arrives last.
        """

        def on_result(_result: Any) -> None:
            _IncrementalTaskTimer(self.worker, self._reply_when_tables_up_to_date(reply_address)).on_timer(
                0, self.worker.now
            )

        self.query_sender(QueryKind.SUBSCRIBER, [b"", b""], _PendingTableQuery(on_result))

    def _reply_when_tables_up_to_date(self, reply_address: bytes) -> Iterator[None]:
        self.apply_updates_from_shared_memory()
        while self.unfinished_shm_write_count or self.table_ids_loading_from_shm:
            yield
            self.apply_updates_from_shared_memory()
        acknowledge_cache_refresh(self.process_context, reply_address)

    def _run_incrementally(self, steps: Iterator[None]) -> None:
        """Run a long task, given as a generator, without delaying SIP messages.

        Once the worker is serving, a timer runs one step at a time. During startup, the task runs
        to completion at once.
        """
        if self.is_worker_serving:
            _IncrementalTaskTimer(self.worker, steps).on_timer(0, self.worker.now)
        else:
            for _ in steps:
                pass

    def query_table(self, table_id: int) -> None:
        """Query the database for the domain, address or dialplan list, and schedule a retry in case
        no result arrives.
        """
        self.next_query_at_by_table[table_id] = self.worker.now + _QUERY_RETRY_DELAY_S
        self.query_sender(
            QUERY_KIND_BY_CACHED_TABLE_ID[table_id], [], _PendingTableQuery(partial(self.on_table_loaded, table_id))
        )

    def on_table_loaded(self, table_id: int, result: Any) -> None:
        """Handle the result of a query for the domain, address or dialplan list: rows, a failure or a timeout."""
        if isinstance(result, TimedOutResult):
            self.next_query_at_by_table[table_id] = self.worker.now + _TIMED_OUT_QUERY_RETRY_DELAY_S
        if result and result.status == QueryStatus.UNAVAILABLE:  # also if that arrives after the timeout
            self.next_query_at_by_table[table_id] = self.worker.now + _QUERY_RETRY_DELAY_S
        if result and result.status == QueryStatus.FAILED:
            gate = self.worker.features.get(DatabaseReadinessGate)
            is_awaited = gate is not None and gate.reads_addresses and table_id == ADDRESS_CACHED_TABLE_ID
            if not is_awaited:  # else the usual, short delay applies
                self.next_query_at_by_table[table_id] = self.worker.now + _MISSING_TABLE_RETRY_S
            shared_lists, list_index = self.tables.locate_cached_database_table(table_id)
            if not shared_lists.table_version(list_index):
                # Without even a row count, it is an empty list that stands for a missing table.
                shared_lists.publish_encoded_rows(list_index, b"")
        if result and result.status == QueryStatus.ANSWERED:
            self.next_query_at_by_table[table_id] = float("inf")
            self._run_incrementally(self.write_table_to_shared_memory(table_id, result.rows))

    def write_table_to_shared_memory(self, table_id: int, rows: list[DatabaseRow]) -> Iterator[None]:
        """Write the rows of a domain, address or dialplan list to shared memory for all workers.

        This generator yields between chunks of rows, so that SIP messages can be handled. It writes
        nothing if a more recent query result has been written in the meantime.
        """
        load_number = self.started_shm_write_count = self.started_shm_write_count + 1
        data = [len(rows).to_bytes(4, "little")]
        self.unfinished_shm_write_count += 1
        for start in range(0, len(rows), ROWS_SERIALIZED_PER_BATCH):
            data.append(pack_row_chunk(rows[start : start + ROWS_SERIALIZED_PER_BATCH]))
            yield
        self.unfinished_shm_write_count -= 1
        if load_number < self.last_shm_write_number_by_table.get(table_id, 0):
            return
        self.last_shm_write_number_by_table[table_id] = load_number
        try:
            shared_lists, start = self.tables.locate_cached_database_table(table_id)
            shared_lists.publish_encoded_rows(start, b"".join(data))
        except ShmError as error:
            self.process_context.log.error("list too long", reason=error)

    def _apply_table_rows(self, table_id: int) -> Iterator[None]:
        """Load a domain, address or dialplan list from shared memory into this worker.

        This is a generator, so that SIP messages can be handled while a long list is loaded.
        """
        shared_lists, list_index = self.tables.locate_cached_database_table(table_id)
        published = shared_lists.read_encoded_rows(list_index)
        if published is None:
            return  # it is being published right now
        generation, data = published
        if table_id == DOMAIN_CACHED_TABLE_ID:
            rows = list(unpack_rows(data))
            self.worker.server_identity.domains.load_rows(rows)
            self.worker.registrar.rules.domains.load_rows(rows)
        elif hash(data) != self.content_hash_by_table.get(table_id):
            rules: AddressGroups | Dialplan = self.worker.features[PolicyServices].dialplan
            if table_id == ADDRESS_CACHED_TABLE_ID:
                rules = self.worker.features[AddressGroups]
            self.table_ids_loading_from_shm.add(table_id)
            yield from rules.load_rows_incrementally(unpack_rows(data))
            self.table_ids_loading_from_shm.discard(table_id)
            self.content_hash_by_table[table_id] = hash(data)
            if self.process_context.is_first_process_of_role:
                self._log_invalid_rows(_TABLE_NAME_BY_CACHED_TABLE_ID[table_id], rules)
        self.applied_version_by_table[table_id] = generation
        mark_table_as_loaded(self.worker, _TABLE_NAME_BY_CACHED_TABLE_ID[table_id], is_missing=not data)

    def _log_invalid_rows(self, table: str, rules: AddressGroups | Dialplan) -> None:
        """Log the invalid rows of an address or dialplan table."""
        log = self.process_context.log
        for reason in rules.bad_row_errors:
            log.warning("row ignored", table=table, reason=reason)
        if rules.bad_row_count:
            log.warning("rows ignored", table=table, rows=rules.bad_row_count)


class _IncrementalTaskTimer(TimerOwner):
    """Timer that runs a long task one step at a time, so the worker can handle messages."""

    def __init__(self, worker: WorkerContext, remaining_steps: Iterator[None]) -> None:
        self.worker = worker
        self.remaining_steps = remaining_steps

    def on_timer(self, timer: int, now: float) -> None:
        """Run the next step of the long task, and restart the timer unless the task has finished."""
        for _ in self.remaining_steps:
            self.worker.transaction_layer.timers.start(now, _INCREMENTAL_TASK_STEP_INTERVAL_S, self, timer)
            return


class _PendingTableQuery(AsyncOperation):
    """A pending database query for the domain, address or dialplan list, whose result is used even
    if it arrives after the timeout.
    """

    def __init__(self, callback: Callable[[Any], None]) -> None:
        super().__init__()
        self.callback = callback

    def finish(self, result: Any) -> None:
        """Complete the query and pass its result to the callback.

        If the query times out, this is called with `TIMED_OUT`, and a second time if the database
        still responds.
        """
        AsyncOperation.finish(self, result)
        self.callback(result)


class _QueryCallbackAdapter:
    """Calls a plain function when a database query finishes.

    A query's future (`AsyncOperation`) notifies its waiter by calling the waiter's `resume` method.
    This class provides that method for a callback.
    """

    def __init__(self, callback: Callable[[AsyncOperation], None]) -> None:
        self.callback = callback

    def resume(self, operation: AsyncOperation) -> None:
        """Pass `operation`, the future of a database query that has completed or timed out, to the callback."""
        self.callback(operation)


def setup_database_access(
    process_context: ChildProcessContext, worker: WorkerContext, send_query: StorageQueryFunction
) -> AuthDataLoader | None:
    """Set up a worker's user lookup, authentication and cached `domain`, `address` and `dialplan`
    tables. Return the loader of those tables, or None if no database is used.
    """
    tables = process_context.tables.access_control_tables
    if tables is None:
        return None
    settings = process_context.config.auth
    user_cache = build_query_cache(process_context.config.auth, tables)

    def ask_kind(kind: bytes, fields: list[ColumnValue], operation: AsyncOperation) -> None:
        send_query(_USER_QUERY_KINDS[kind], fields, operation)

    ask_policy = PolicyPasswordSource(worker, ask_kind).send_subscriber_query
    worker.features[UserLookup] = UserLookup(
        worker, user_cache, ask_policy, partial(send_credentials_to_other_workers, process_context)
    )
    indicators = process_context.tables.periodic_task_runs
    worker.features[UserLookup].awaits_users = partial(read_health_indicator, indicators, AWAITS_USERS_KEY)
    trunks = None
    if (records := open_directory_records(process_context)) is not None:
        directory = worker.features[UserDirectory] = UserDirectory(worker, records, send_query, records.use_domain)
        worker.features[UserLookup].directory = records
        if (trunk_records := open_trunk_records(process_context)) is not None:
            trunks = TrunkAccounts(worker, trunk_records, directory)
    if tables.nonces is not None:
        rules = auth_rules_from_config(process_context)
        nonces = create_nonce_issuer(process_context, settings)
        watch = ChallengeWatch(worker, tables.nonces)
        worker.features[Authentication] = Authentication(
            rules, nonces, tables.nonces, worker.features[UserLookup], watch
        )
        worker.features[RejectionAnnouncer] = RejectionAnnouncer(
            partial(broadcast_to_workers, process_context, InternalMessage.CREDENTIALS_REJECTED)
        )
        worker.internal_message_handlers[int(InternalMessage.CREDENTIALS_REJECTED)] = watch.on_rejection
    if (buckets := process_context.tables.wrong_passwords) is not None:
        worker.features[PasswordThrottle] = PasswordThrottle(buckets)
    loader = AuthDataLoader(process_context, tables, worker, send_query, trunks)
    worker.internal_message_handlers[int(InternalMessage.CREDENTIALS_RESULT)] = worker.features[
        UserLookup
    ].on_worker_notification
    worker.internal_message_handlers[int(InternalMessage.RELOAD_CACHED_TABLE)] = lambda data: loader.query_table(
        data[0]
    )
    worker.internal_message_handlers[int(InternalMessage.APPLY_AND_CONFIRM_CACHED_TABLES)] = (
        loader.on_database_sync_request
    )
    loader.apply_updates_from_shared_memory()
    return loader


def create_nonce_issuer(process_context: ChildProcessContext, settings: AuthSettings) -> DigestNonceIssuer:
    """Create a worker's digest nonce generator. Its nonces never collide with those of another worker."""
    return DigestNonceIssuer(
        process_context.secret,
        process_context.config.node.id * _WORKER_IDS_PER_NODE + process_context.index,
        lifetime_ms=settings.nonce_lifetime * 1_000,
        binds_nonce_to_source=settings.bind_source,
        node_id=process_context.config.node.id if process_context.config.cluster.anycast else 0,
    )


def auth_rules_from_config(process_context: ChildProcessContext) -> AuthenticationRules:
    """Build the digest authentication rules from the configuration."""
    return build_auth_rules(process_context.config, process_context.listeners[0].host)


def send_credentials_to_other_workers(process_context: ChildProcessContext, notification: bytes) -> None:
    """Tell the other workers that a database query for a user's credentials has finished.

    `notification` encodes the outcome and the key that identifies the query. Each worker passes it
    to `UserLookup.on_worker_notification`.
    """
    tables = process_context.tables
    for worker in tables.worker_table.active_slots():
        if worker != process_context.index:
            send_internal_message(process_context, worker, InternalMessage.CREDENTIALS_RESULT, notification)
