"""Replicates provisioned data, such as users and gateways, between the cluster nodes' databases.

A thread for each group of tables scans the local database for changes and exchanges messages with the other nodes. The
storage process's main loop passes these messages to and from the process that holds the cluster
links (the clusterer). It also reloads whatever depends on the changed rows.
"""

from __future__ import annotations

import queue
import threading
import time
from array import array
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from math import inf
from typing import Any, Final

from proxy.storage.provisioned import RATE_DECKS_TABLE, SYNC_BUCKET_COUNT, group_replicated_tables
from proxy.storage.queries import StorageQuery
from proxy.storage.row_messages import (
    ALL_ROWS_HASH_ANNOUNCEMENT,
    GROUP_PREFIXES,
    LOCAL_CHANGE_NOTICE,
    ROW_SYNC_REQUEST,
    WRITTEN_ROWS,
    DatabaseSyncResponse,
    decode_database_sync_message,
    encode_checksum_announcement,
    encode_database_sync_response,
    encode_sync_request,
    table_names_hash,
)
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import CLUSTERER_PSEUDO_WORKER_INDEX, InternalMessage, send_internal_message
from workers.storage.change_notices import list_record_keys
from workers.storage.circuit_breaker import DatabaseReadOnlyError, DatabaseUnavailable
from workers.storage.database import SqlStatementRejected
from workers.storage.provisioning_state import ChangedKeysByTable, ProvisioningSyncState
from workers.storage.row_caches import RowCacheInvalidator
from workers.system.clocks import wall_ms
from workers.system.wakeups import signal_eventfd

_MIN_TABLE_SCAN_INTERVAL_S: Final = 1.0  # minimum interval between table scans
# the interval is at least this multiple of the shorter of the last two scans, because one may have found an import
_SCAN_INTERVAL_TO_DURATION_RATIO: Final = 4
# A scan delays the writes that name their rows. While it finds only those, it is this many times longer apart.
_QUIET_SCAN_INTERVAL_FACTOR: Final = 5
_MAX_QUIET_SCAN_INTERVAL_S: Final = 8.0  # within the time for which a request waits for the peers
_DATA_HASH_BROADCAST_INTERVAL_S: Final = 2.0
_ADDED_GROUP_WAIT_S: Final = 2.5 * _DATA_HASH_BROADCAST_INTERVAL_S  # a peer announces no group that it lacks
_PEER_SYNC_RESPONSE_TIMEOUT_S: Final = 3.0  # time allowed for a sync response
# delay before querying a peer again that had nothing new
_BACKOFF_AFTER_EMPTY_SYNC_S: Final = 60.0
_RETRY_DELAY_AFTER_ERROR_S: Final = 5.0
MAX_QUEUED_PEER_MESSAGES: Final = 64  # further messages are dropped and requested again later
_DIFFERENT_TABLE_LIST_TEXT: Final = "has a different [cluster] provisioned"
BROADCAST_NODE_ID: Final = 0
# Every batch from a peer changes the database, so each scan would find the tables worth reading.
_SCAN_DELAY_WHILE_COPYING_S: Final = 10.0
# If no further route arrives for this long, the peer may be gone, and the routes are loaded as they are.
_MAX_ROUTE_COPY_PAUSE_S: Final = 120.0
_BULK_CHANGE_RECORDS: Final = 200
# While a peer copies a bulk change from this node, asking it for the same buckets would only slow both down.
_SYNC_DELAY_DURING_BULK_COPY_S: Final = 1.0


@dataclass
class _SyncPass:
    """One pass through the buckets in which a peer differs."""

    peer_hash: int  # at its start; what the peer changes later may be in a bucket that the pass has left behind
    bucket: int = 0  # the one last requested
    requested_at: float = 0.0


class ProvisioningReplicator:
    """Runs the replication of provisioned rows (users, gateways) within the storage process.

    It passes messages between the replication thread and the process's main loop.
    """

    def __init__(self, process_context: ChildProcessContext, readers: RowCacheInvalidator, wake_fd: int) -> None:
        config = process_context.config
        self._process_context = process_context
        self._cache_invalidator = readers
        self._wake_fd = wake_fd
        self._thread_output_queue: queue.SimpleQueue[tuple[int, bytes] | ChangedKeysByTable] = queue.SimpleQueue()
        groups = group_replicated_tables(config.cluster.provisioned if config.cluster.is_clustering_enabled else ())
        self._announced_prefixes = {b""}
        self._main_compared_at = inf
        load_lock = threading.Lock()
        self._thread_by_prefix = {
            prefix: ProvisioningSyncThread(
                process_context, tables, queue.SimpleQueue(), partial(self._post_to_main_loop, prefix), load_lock
            )
            for prefix, tables in zip(GROUP_PREFIXES, groups, strict=True)
            if tables
        }
        self._sync_threads = [*self._thread_by_prefix.values()]
        for sync_thread in self._sync_threads:
            threading.Thread(target=sync_thread.run, daemon=True).start()

    def describe_failure(self) -> str:
        """Return why this node may lack rows that its peers have, or "" if replication works."""
        return next((each.failure_reason for each in self._sync_threads if each.failure_reason), "")

    @property
    def is_table_list_different(self) -> bool:
        """True if the only failure is a peer with another `[cluster] provisioned`, as during a rolling restart."""
        failing = [each for each in self._sync_threads if each.failure_reason]
        return bool(failing) and all(each.is_table_list_different for each in failing)

    @property
    def has_compared_rows(self) -> bool:
        """False until this node has been seen to have all rows of a peer."""
        waiting = {prefix for prefix, each in self._thread_by_prefix.items() if not each.has_caught_up_with_peer}
        if not waiting or waiting & self._announced_prefixes:
            return not waiting
        self._main_compared_at = min(self._main_compared_at, time.monotonic())
        return time.monotonic() >= self._main_compared_at + _ADDED_GROUP_WAIT_S

    @property
    def is_copying_users(self) -> bool:
        """True from a peer's first announcement of other users until this node has copied them."""
        return any(each.is_in_first_copy for each in self._sync_threads[:1])

    @property
    def is_replicating(self) -> bool:
        """True if each node has its own database, whose rows the cluster replicates."""
        return bool(self._sync_threads)

    @property
    def is_in_sync_with_all_peers(self) -> bool:
        """True if every peer has announced the same users as this node has, or if nothing is replicated."""
        return all(each.is_in_sync_with_all_peers for each in self._sync_threads[:1])

    def send_to_peers(self, node: int, message: bytes) -> None:
        """Send a message to one peer, or with `BROADCAST_NODE_ID` to all. Any thread may call this."""
        self._post_to_main_loop(b"", (node, message))

    def is_copying_routes(self, now: float) -> bool:
        """Return True while the gateway tables hold only a part of a peer's change, so that they must not be loaded."""
        return any(now < each.copies_routes_until for each in self._sync_threads)

    def on_peer_message(self, query: StorageQuery) -> None:
        """Queue a peer's provisioning replication message for the replication thread of its tables.

        The message arrives as a storage query whose query ID holds the peer's node ID.
        """
        message = query.fields[0] or b""
        prefix = message[:1] if message[:1] in GROUP_PREFIXES else b""
        if query.query_id != LOCAL_CHANGE_NOTICE:
            self._announced_prefixes.add(prefix)
            threads = [self._thread_by_prefix[prefix]] if prefix in self._thread_by_prefix else []
        else:
            threads = self._sync_threads
        for each in threads:
            each.receive(query.query_id, message[len(prefix) :])

    def _post_to_main_loop(self, prefix: bytes, output: tuple[int, bytes] | ChangedKeysByTable) -> None:
        self._thread_output_queue.put(output if isinstance(output, dict) else (output[0], prefix + output[1]))
        signal_eventfd(self._wake_fd)

    def process_sync_thread_output(self) -> None:
        """Process what the replication thread has queued for the storage process's main loop.

        Messages for other nodes are passed to the process that holds the cluster links. For rows
        that have changed, the caches that depend on them are refreshed.
        """
        while not self._thread_output_queue.empty():
            output = self._thread_output_queue.get()
            if isinstance(output, dict):
                self._cache_invalidator.on_rows_changed(output)
            else:
                node, message = output
                data = node.to_bytes(2, "little") + message
                send_internal_message(
                    self._process_context, CLUSTERER_PSEUDO_WORKER_INDEX, InternalMessage.PROVISIONED_ROWS, data
                )


class ProvisioningSyncThread:
    """The thread that scans for local row changes and synchronizes them with peers."""

    def __init__(
        self,
        process_context: ChildProcessContext,
        tables: tuple[str, ...],
        inbound: queue.SimpleQueue[tuple[int, bytes]],
        post_to_loop: Any,
        load_lock: AbstractContextManager[Any] = nullcontext(),  # noqa: B008 - it has no state
    ) -> None:
        self._load_lock = load_lock  # only one thread may create the table of versions
        self._log = process_context.log
        self._peer_message_queue, self._post_to_main_loop = inbound, post_to_loop
        self._database_url_cycle = cycle(process_context.config.storage.sql_urls)
        self._replication_state_factory = partial(
            ProvisioningSyncState,
            node_id=process_context.config.node.id,
            provisioned_tables_by_name=tables,
            log=process_context.log,
            is_added_group=tables == group_replicated_tables(process_context.config.cluster.provisioned).added,
        )
        self._row_replication_state = self._replication_state_factory(next(self._database_url_cycle))
        self._table_names_hash = table_names_hash(tables)
        self._next_table_scan_at = self._next_data_hash_broadcast_at = 0.0
        self._has_named_writes = False  # since the last scan, here or on a peer
        self._sync_pass_by_peer: dict[int, _SyncPass] = {}
        self._last_scan_duration_s = self._next_sync_pass_at = self._earliest_scan_at = 0.0
        # By node: both root hashes when the peer had nothing new, and the time until which it is
        # not queried.
        self._sync_backoff_by_peer: dict[int, tuple[int, int, float]] = {}
        self._data_hash_by_peer: dict[int, int] = {}
        self._peers_with_different_table_list: set[int] = set()
        self.failure_reason = ""  # for the health check; the main loop reads it
        # with a peer, since the start or the creation of a table
        self.has_caught_up_with_peer = False
        self._peer_ids = set(process_context.config.cluster.peers)
        self.copies_routes_until = 0.0  # the main loop reads it
        self._last_error = ""  # what has interrupted replication since it last caught up

    @property
    def is_table_list_different(self) -> bool:
        """True if replication fails because a peer replicates other tables."""
        return self.failure_reason.endswith(_DIFFERENT_TABLE_LIST_TEXT)

    @property
    def is_in_sync_with_all_peers(self) -> bool:
        """True if the last hash of every peer is this node's. Another thread reads it."""
        hashes = dict.fromkeys(self._peer_ids, 0) | self._data_hash_by_peer
        return {*hashes.values()} == {self._row_replication_state.record_index.overall_checksum}

    @property
    def is_in_first_copy(self) -> bool:
        """True if a peer has announced its rows, and this node has not had them all yet. Another thread reads it."""
        return bool(self._data_hash_by_peer) and not self.has_caught_up_with_peer

    def receive(self, node: int, message: bytes) -> None:
        """Queue a message for the thread, unless too many are waiting."""
        if self._peer_message_queue.qsize() < MAX_QUEUED_PEER_MESSAGES:
            self._peer_message_queue.put((node, message))

    def run(self) -> None:
        """Run the replication loop for the lifetime of the process, whatever error occurs.

        It uses the first SQL database, and moves on to the next only if that is read-only.
        """
        is_loaded = False
        while True:
            try:
                database = self._row_replication_state.writable_database
                if database.is_standby():
                    raise DatabaseReadOnlyError(database.last_error)
                if not is_loaded:
                    with self._load_lock:
                        self._row_replication_state.load_replication_state(wall_ms())
                    is_loaded = True
                self._run_iteration()
                self.failure_reason = self._replication_failure_reason()
            except DatabaseReadOnlyError:
                self._row_replication_state.close()
                self._row_replication_state, is_loaded = (
                    self._replication_state_factory(next(self._database_url_cycle)),
                    False,
                )
                self._pause(_RETRY_DELAY_AFTER_ERROR_S)
            except DatabaseUnavailable as error:
                if not error.is_expected:
                    self.failure_reason = self._last_error = str(error)
                self._pause(_RETRY_DELAY_AFTER_ERROR_S)
            except SqlStatementRejected as error:
                self._log.error("table replication failed", reason=error)
                self.failure_reason = self._last_error = str(error)
                self._pause(_BACKOFF_AFTER_EMPTY_SYNC_S)
            except Exception as error:  # noqa: BLE001 - nothing would restart this thread
                self._log.error("table replication failed", reason=repr(error))
                self.failure_reason = self._last_error = repr(error)
                self._row_replication_state.writable_database.drop_connection()
                self._row_replication_state.read_only_database.drop_connection()
                self._pause(_RETRY_DELAY_AFTER_ERROR_S)

    def _replication_failure_reason(self) -> str:
        """Return why the replication of provisioned rows from other nodes is failing or incomplete.

        Return "" if this node is not known to lack any rows.
        """
        for reason in self._row_replication_state.replication_errors.values():
            return reason
        for node in self._peers_with_different_table_list:
            return f"node {node} {_DIFFERENT_TABLE_LIST_TEXT}"
        if all(
            root == self._row_replication_state.record_index.overall_checksum
            for root in self._data_hash_by_peer.values()
        ):
            return ""
        # A full disk fails only the writes, so the scans in between prove nothing.
        if self._last_error or self.has_caught_up_with_peer:
            return self._last_error
        # The records are spread evenly over the buckets.
        bucket = max((each.bucket for each in self._sync_pass_by_peer.values()), default=0)
        return f"they are still being copied ({10 * bucket // SYNC_BUCKET_COUNT * 10} % done)"

    def _pause(self, seconds: float) -> None:
        """Suspend the replication thread for `seconds`. Messages that peers send meanwhile are
        discarded, because the peers will resend them.
        """
        self._sync_pass_by_peer.clear()  # the failure may have lost a part of a pass
        deadline = time.monotonic() + seconds
        while (remaining_s := deadline - time.monotonic()) > 0:
            with suppress(queue.Empty):
                self._peer_message_queue.get(timeout=remaining_s)

    def _scan_due_at(self, now: float) -> float:
        is_copying = any(
            item.bucket and now < item.requested_at + _PEER_SYNC_RESPONSE_TIMEOUT_S
            for item in self._sync_pass_by_peer.values()
        )
        return self._next_table_scan_at + (_SCAN_DELAY_WHILE_COPYING_S if is_copying else 0.0)

    def _run_iteration(self) -> None:
        now = time.monotonic()
        if now >= self._scan_due_at(now):
            self._scan(now)
        if now >= self._next_data_hash_broadcast_at:
            self._next_data_hash_broadcast_at = now + _DATA_HASH_BROADCAST_INTERVAL_S
            self._post_to_main_loop(
                (
                    BROADCAST_NODE_ID,
                    encode_checksum_announcement(
                        self._table_names_hash, self._row_replication_state.record_index.overall_checksum
                    ),
                )
            )
        wait_s = min(self._scan_due_at(now), self._next_data_hash_broadcast_at) - time.monotonic()
        with suppress(queue.Empty):
            self._on_message(*self._peer_message_queue.get(timeout=max(wait_s, 0.0)))

    def _scan(self, now: float) -> None:
        """Find the changes that nothing has named, such as those by SQL, and schedule the next scan."""
        readable = set(self._row_replication_state.provisioned_tables_by_name)
        if changes := self._row_replication_state.scan_for_changes(wall_ms()):
            self._report_changes("local row changes detected", changes)
            if sum(map(len, changes.values())) >= _BULK_CHANGE_RECORDS:
                self._next_sync_pass_at = time.monotonic() + _SYNC_DELAY_DURING_BULK_COPY_S
            self._next_data_hash_broadcast_at = 0.0
        # `sipherd db create` has added a table
        if self._row_replication_state.provisioned_tables_by_name.keys() - readable:
            self._sync_backoff_by_peer.clear()
            self.has_caught_up_with_peer = False
        previous_duration_s, self._last_scan_duration_s = self._last_scan_duration_s, time.monotonic() - now
        scan_duration_s = min(previous_duration_s or self._last_scan_duration_s, self._last_scan_duration_s)
        self._earliest_scan_at = now + 2 * scan_duration_s
        interval_s = _SCAN_INTERVAL_TO_DURATION_RATIO * scan_duration_s
        if self._has_named_writes and not changes:
            interval_s = max(interval_s, min(_QUIET_SCAN_INTERVAL_FACTOR * interval_s, _MAX_QUIET_SCAN_INTERVAL_S))
        self._next_table_scan_at, self._has_named_writes = now + max(_MIN_TABLE_SCAN_INTERVAL_S, interval_s), False

    def _on_local_change(self, notice: bytes) -> None:
        """Send the records that a notice names to the peers. Scan soon if it names none, or one that is not found."""
        state = self._row_replication_state
        written = state.record_named_changes(list_record_keys(notice), wall_ms()) if notice else None
        if written is None or not written.is_complete:
            self._next_table_scan_at = min(self._next_table_scan_at, self._earliest_scan_at)
        for response in () if written is None else written.responses:
            self._has_named_writes = True
            message = encode_database_sync_response(self._table_names_hash, response, WRITTEN_ROWS)
            self._post_to_main_loop((BROADCAST_NODE_ID, message))

    def _on_message(self, node: int, message: bytes) -> None:
        if node == LOCAL_CHANGE_NOTICE:
            self._on_local_change(message)
            return
        try:
            kind, table_names_hash, content = decode_database_sync_message(message)
        except ValueError as error:
            self._log.debug("invalid table replication message", node=node, reason=error)
            return
        if table_names_hash != self._table_names_hash:
            if node not in self._peers_with_different_table_list:
                self._peers_with_different_table_list.add(node)
                self._log.error("node replicates different tables", node=node)
            return
        self._peers_with_different_table_list.discard(node)
        if kind == ALL_ROWS_HASH_ANNOUNCEMENT and isinstance(content, int):
            self._data_hash_by_peer[node] = content
            self._sync_if_different(node)
        elif kind == ROW_SYNC_REQUEST and isinstance(content, tuple):
            response = self._row_replication_state.build_sync_response(*content)
            self._post_to_main_loop((node, encode_database_sync_response(self._table_names_hash, response)))
            if self._next_sync_pass_at:
                self._next_sync_pass_at = (
                    time.monotonic() + _SYNC_DELAY_DURING_BULK_COPY_S if response.next_bucket_index else 0.0
                )
        elif kind == WRITTEN_ROWS and isinstance(content, DatabaseSyncResponse):
            self._has_named_writes = True
            if changes := self._row_replication_state.apply_sync_response(content):
                self._report_changes("rows received from node", changes, node=node)
        elif isinstance(content, DatabaseSyncResponse):
            self._on_sync_response(node, content)

    def _sync_if_different(self, node: int) -> None:
        """Request a peer's provisioned rows if its checksum over all rows differs from this node's.

        No request is sent if a recent sync with that peer brought no new rows.
        """
        now = time.monotonic()
        root_hashes = (self._data_hash_by_peer[node], self._row_replication_state.record_index.overall_checksum)
        if root_hashes[0] == root_hashes[1]:
            self._row_replication_state.clear_record_errors()
            self.has_caught_up_with_peer, self._last_error = True, ""
            self._sync_pass_by_peer.pop(node, None)
            self._sync_backoff_by_peer.pop(node, None)  # a restore may bring the same difference back
            self.copies_routes_until = 0.0
            self._next_sync_pass_at = 0.0
        elif (current := self._sync_pass_by_peer.get(node)) is not None:
            if now >= current.requested_at + _PEER_SYNC_RESPONSE_TIMEOUT_S:
                self._send_sync_request(node, current.bucket)
        elif now >= self._next_sync_pass_at and (
            self._sync_backoff_by_peer.get(node, ())[:2] != root_hashes or now >= self._sync_backoff_by_peer[node][2]
        ):
            self._sync_pass_by_peer[node] = _SyncPass(root_hashes[0])
            self._send_sync_request(node, 0)

    def _send_sync_request(self, node: int, first_bucket: int) -> None:
        current = self._sync_pass_by_peer[node]
        current.bucket, current.requested_at = first_bucket, time.monotonic()
        checksums: array[int] = self._row_replication_state.record_index.bucket_checksums
        self._post_to_main_loop((node, encode_sync_request(self._table_names_hash, first_bucket, checksums)))

    def _on_sync_response(self, node: int, response: DatabaseSyncResponse) -> None:
        current = self._sync_pass_by_peer.get(node)
        # The peer prepares the next batch meanwhile. A repeated response must not start a second series of requests.
        if current is not None and response.next_bucket_index > current.bucket:
            self._send_sync_request(node, response.next_bucket_index)
        has_routes = any(record.table.startswith(("dr_", RATE_DECKS_TABLE)) for record in response.records)
        if has_routes:
            self.copies_routes_until = time.monotonic() + _MAX_ROUTE_COPY_PAUSE_S
        if changes := self._row_replication_state.apply_sync_response(response):
            self._report_changes("rows received from node", changes, node=node)
        for tombstones in self._row_replication_state.restore_erased_keys(response.records):
            message = encode_database_sync_response(self._table_names_hash, tombstones, WRITTEN_ROWS)
            self._post_to_main_loop((node, message))
        if not response.next_bucket_index:
            self.copies_routes_until = 0.0
        if current is None or response.next_bucket_index:
            return
        del self._sync_pass_by_peer[node]
        self.has_caught_up_with_peer, self._last_error = True, ""
        # Any remaining difference is for the peer to fetch, or was rejected here.
        backoff_until = time.monotonic() + _BACKOFF_AFTER_EMPTY_SYNC_S
        self._sync_backoff_by_peer[node] = (
            current.peer_hash,
            self._row_replication_state.record_index.overall_checksum,
            backoff_until,
        )
        if changes:
            self._next_data_hash_broadcast_at = 0.0
        if self._data_hash_by_peer[node] != current.peer_hash:
            self._sync_if_different(node)

    def _report_changes(self, event: str, changes: ChangedKeysByTable, **fields: Any) -> None:
        counts = {table: len(keys) for table, keys in changes.items()}
        self._log.info(event, **fields, **counts)
        self._post_to_main_loop(changes)
