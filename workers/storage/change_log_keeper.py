"""The thread that looks after the change log (workers/provisioning/change_log.py).

It stores the entries of management commands, exchanges entries with the peers, deletes old ones, and completes
erasures. Without `[cluster] provisioned`, it uses the database only when it gets a notice, and once an hour.
"""

from __future__ import annotations

import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from math import inf
from typing import Any, Final

import orjson

from proxy.storage.provisioned import MAX_BIGINT
from proxy.storage.row_messages import CHANGE_LOG_PREFIX, LOCAL_CHANGE_NOTICE
from workers.provisioning import change_log
from workers.provisioning.edits import Edit, PlainAuthor
from workers.runtime.child import ChildProcessContext
from workers.storage import change_log_batches as batches
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, SqlSchemaMismatch
from workers.storage.erased_rows import blank_erased_tombstones, empty_write_ahead_log
from workers.storage.provisioning import BROADCAST_NODE_ID, ProvisioningReplicator
from workers.storage.setup import describe_missing_sqlite_file

_MAX_QUEUED_MESSAGES: Final = 1_000
_MAX_UNSTORED_ENTRIES: Final = 10_000  # of commands, while no database accepts them
_ANNOUNCEMENT_INTERVAL_S: Final = 1.0
_MIN_BATCH_INTERVAL_S: Final = 0.1  # a batch for each of many changes would double their transactions
_RESPONSE_TIMEOUT_S: Final = 3.0
_RETRY_DELAY_S: Final = 2.0
_FIRST_UPKEEP_DELAY_S: Final = 60.0
_UPKEEP_INTERVAL_S: Final = 3_600.0
_ERASURE_INTERVAL_S: Final = 1.0
_ERASURE_PERIOD_S: Final = 60.0  # the user's rows in other tables and on other nodes are deleted a little later
_ENTRIES_COUNTED_PER_QUERY: Final = 100_000  # well within the time limit of a statement
_NS_PER_DAY: Final = 86_400 * 10**9


class ChangeLogKeeper:
    """Owns the thread. Only `start` and `receive` are for the storage process's main loop."""

    def __init__(self, process_context: ChildProcessContext, replicator: ProvisioningReplicator) -> None:
        self._context = process_context
        self._replicator = replicator
        self._inbox: queue.SimpleQueue[tuple[int, bytes]] = queue.SimpleQueue()
        self._unstored: deque[change_log.EntryRow] = deque(maxlen=_MAX_UNSTORED_ENTRIES)
        self._requested_at_by_peer: dict[int, float] = {}
        self._batched_at = self._erasure_period_end = -inf
        self._last_error = ""
        self._due_at_by_task: dict[Callable[[float], float], float] = {
            self._store_commands: inf,
            self._announce: 0.0 if replicator.is_replicating else inf,
            self._expire: time.monotonic() + _FIRST_UPKEEP_DELAY_S,
            self._complete_erasures: inf,
        }

    def start(self) -> None:
        """Start the thread."""
        threading.Thread(target=self._run, daemon=True).start()

    def receive(self, node: int, message: bytes) -> None:
        """Queue a peer's message or a local notice. A peer repeats a message that is dropped."""
        if self._inbox.qsize() < _MAX_QUEUED_MESSAGES:
            self._inbox.put((node, message))
        elif node == LOCAL_CHANGE_NOTICE:
            self._context.log.warning("change log entry lost", reason="too many are waiting for the database")

    def _run(self) -> None:
        while True:
            try:
                self.run_step(time.monotonic())
            except (DatabaseUnavailable, SqlSchemaMismatch):
                pass  # the storage process reports an outage, and `_expire` a missing table
            except Exception as error:  # noqa: BLE001 - nothing would restart this thread
                if self._last_error != (reason := type(error).__name__):  # its text may quote an entry
                    self._context.log.error("change log not maintained", reason=reason)
                self._last_error = reason

    def run_step(self, now: float) -> None:
        """Handle a message, waiting for one until a task is due, or run that task, which returns its next time."""
        task, due_at = min(self._due_at_by_task.items(), key=lambda item: item[1])
        if due_at > now or not self._inbox.empty():
            if not self._replicator.is_replicating and due_at > now + _RETRY_DELAY_S and self._inbox.empty():
                for database in self._databases:
                    database.drop_connection()
            with suppress(queue.Empty):
                node, message = self._inbox.get(timeout=max(due_at - now, 0))
                self._on_message(node, orjson.loads(message), time.monotonic())
            return
        self._due_at_by_task[task] = inf
        try:
            self._schedule(task, task(now))
        except Exception:
            self._schedule(task, time.monotonic() + _RETRY_DELAY_S)
            raise

    def _schedule(self, task: Callable[[float], float], due_at: float) -> None:
        self._due_at_by_task[task] = min(self._due_at_by_task[task], due_at)

    @cached_property
    def _databases(self) -> list[Database]:
        return [Database(url, self._context.log) for url in self._context.config.storage.sql_urls]

    def _iter_writable_databases(self) -> Iterator[Database]:
        for url, database in zip(self._context.config.storage.sql_urls, self._databases, strict=True):
            # Connecting would create a missing SQLite file.
            if not describe_missing_sqlite_file(url, remedy="") and database.is_writable():
                yield database

    def _run_on_first_database(self, operation: Callable[..., Any], **arguments: Any) -> Any:
        if (database := next(self._iter_writable_databases(), None)) is None:
            raise DatabaseUnavailable("no database accepts writes")
        return database.run_in_transaction(partial(operation, **arguments))

    def _on_message(self, node: int, message: dict[str, Any], now: float) -> None:
        if node == LOCAL_CHANGE_NOTICE:
            self._on_notice(message, now)
        elif not self._replicator.is_replicating:
            return
        elif "rows" in message:
            self._requested_at_by_peer.pop(node, None)
            entries = self._run_on_first_database(
                batches.store_batch, node=node, response=message, now_ns=time.time_ns()
            )
            if any(each["kind"] == change_log.ERASURE_KIND for each in entries):
                self._begin_erasure(now)
            self._request_batch(node, message["last"], now)
        elif "after" in message:
            self._send(node, self._run_on_first_database(batches.read_batch, after=message["after"]))
        elif "last" in message:
            self._request_batch(node, message["last"], now)

    def _on_notice(self, notice: dict[str, Any], now: float) -> None:
        if "edits" in notice:
            edits = [Edit(*each) for each in notice["edits"]]
            self._unstored += change_log.build_entries(PlainAuthor(*notice["author"]), edits, notice["at_ns"])
            self._schedule(self._store_commands, now)
        if notice.get("erased"):
            self._begin_erasure(now)
        if self._replicator.is_replicating:
            self._schedule(self._announce, max(now, self._batched_at + _MIN_BATCH_INTERVAL_S))

    def _store_commands(self, _now: float) -> float:
        databases = [*self._iter_writable_databases()]
        if not databases:
            raise DatabaseUnavailable("no database accepts writes")
        for database in databases:
            database.run_in_transaction(partial(change_log.record_entries, rows=[*self._unstored]))
        self._unstored.clear()
        return inf

    # -- Peers -------------------------------------------------------------------------------------

    def _announce(self, now: float) -> float:
        has_batch, is_full = self._run_on_first_database(batches.create_batch, now_ns=time.time_ns())
        self._send(BROADCAST_NODE_ID, {"last": self._run_on_first_database(batches.read_last_batch)})
        if has_batch:
            self._batched_at = now
        # An import's entries take turns with the peers' requests, and with the other writers of the database.
        end = time.monotonic()
        return end + (end - now if is_full else _ANNOUNCEMENT_INTERVAL_S)

    def _request_batch(self, node: int, last_batch: int, now: float) -> None:
        if now >= self._requested_at_by_peer.get(node, -inf) + _RESPONSE_TIMEOUT_S:
            cursor = self._run_on_first_database(batches.read_cursor, node=node)
            if cursor < last_batch:
                self._requested_at_by_peer[node] = now
                self._send(node, {"after": cursor})

    def _send(self, node: int, message: dict[str, Any]) -> None:
        self._replicator.send_to_peers(node, CHANGE_LOG_PREFIX + orjson.dumps(message))

    # -- Retention and erasure ---------------------------------------------------------------------

    def _expire(self, now: float) -> float:
        settings = self._context.config.storage
        oldest_ns = time.time_ns() - settings.change_log_days * _NS_PER_DAY
        for database in self._iter_writable_databases():
            if not database.run_in_transaction(change_log.has_change_log):
                self._context.log.notice(
                    "changes are not recorded", database=database.name, remedy="sipherd db upgrade"
                )
                continue
            first_id = max(oldest_ns, _find_oldest_within_limit(database, settings.change_log_entries))
            while database.run_in_transaction(partial(change_log.delete_some_entries, first_kept_id=first_id)):
                pass
        self._schedule(self._complete_erasures, now)  # the process may have been stopped during one
        return now + _UPKEEP_INTERVAL_S

    def _begin_erasure(self, now: float) -> None:
        self._erasure_period_end = now + _ERASURE_PERIOD_S
        self._schedule(self._complete_erasures, now)

    def _complete_erasures(self, now: float) -> float:
        """Remove the names of erased users from the tombstones, once no peer needs them to learn of the deletion."""
        is_in_sync, is_recent = self._replicator.is_in_sync_with_all_peers, now < self._erasure_period_end
        for database in self._iter_writable_databases():
            count = database.run_in_transaction(blank_erased_tombstones) if is_in_sync else 0
            if count or is_recent:
                empty_write_ahead_log(database)
        return time.monotonic() + _ERASURE_INTERVAL_S if is_recent or not is_in_sync else inf


def _find_oldest_within_limit(database: Database, limit: int) -> int:
    """Return the ID of the oldest of the newest `limit` entries; 0 if there are fewer."""
    entry_id = MAX_BIGINT
    while limit and entry_id:
        count = min(limit, _ENTRIES_COUNTED_PER_QUERY)
        entry_id = database.run_in_transaction(partial(change_log.skip_entries, below_id=entry_id, count=count))
        limit -= count
    return entry_id
