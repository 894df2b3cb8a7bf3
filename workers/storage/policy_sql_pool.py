"""The threads of the storage process that run the SQL statements of policies.

Each thread has its own connections and sends its results to the workers. The database aborts
statements that take too long.

Under load, waiting executions of the same query are run as one batch, which saves round trips and
context switches. While a batch runs, new executions are collected for the following batch. A query
is batched only while it is known to be fast, because the executions in a batch wait for each other.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import ceil
from typing import Final, NamedTuple

from proxy.features.lookups.sql_query import SqlParameterValue, decode_sql_query
from proxy.storage.queries import QueryKind, QueryStatus, StorageQuery
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import DatabaseReadOnlyError, DatabaseUnavailable
from workers.storage.database import (
    Database,
    SqlStatementRejected,
    StatementTimeout,
    UnsupportedCharacters,
    add_statement_to_statistics,
)
from workers.storage.policy_sql import PolicySqlSession, StatusAndRows
from workers.storage.query_handlers import StorageQueryHandler
from workers.system.priority import use_batch_scheduling
from workers.system.wakeups import signal_eventfd

MAX_QUERY_THREADS: Final = 4
MAX_QUEUED_QUERIES: Final = 1_000
MAX_JOBS_PER_BATCH: Final = 32
MAX_BATCH_WAIT_S: Final = 0.005  # how long a batch may wait for the previous one of its query
# a query that takes longer, alone or as a batch, is not batched
MAX_BATCHABLE_QUERY_DURATION_S: Final = 0.1
_NO_BATCHING_AFTER_SLOW_QUERY_S: Final = 10.0  # for this long
_MAX_STATEMENTS_TRACKED_FOR_BATCHING: Final = 1_000
_FAILED_DATABASE_PROBE_INTERVAL_S: Final = 0.25
# The time limit is rounded up to this, so that it seldom has to be sent to the database again.
_QUERY_TIMEOUT_GRANULARITY_S: Final = 0.1


class PolicySqlJob(NamedTuple):
    """A policy's SQL statement that is waiting for a thread."""

    query: StorageQuery
    statement: str
    parameters: dict[str, SqlParameterValue]
    monotonic_deadline_s: float


PolicySqlBatch = list[PolicySqlJob]  # executions of one statement with one time limit


@dataclass(slots=True)
class StatementBatchingState:
    """Tracks whether executions of one SQL query may be batched, and whether a batch of them is running."""

    batching_allowed_at: float
    # held while a batch runs
    batch_execution_lock: threading.Lock = field(default_factory=threading.Lock)


class PolicySqlPool:
    """A thread pool for the SQL statements of policies."""

    def __init__(
        self, process_context: ChildProcessContext, databases: Sequence[Database], query_handler: StorageQueryHandler
    ) -> None:
        self.process_context = process_context
        # owned by the main loop; used only to check whether they are allowed
        self.databases = databases
        self.query_handler = query_handler
        self.batch_queue: queue.SimpleQueue[PolicySqlBatch] = queue.SimpleQueue()
        self.threads: list[threading.Thread] = []
        self.wake_fd = -1  # wakes the main loop
        self._lock = threading.Lock()  # for the next two attributes
        self._queued_query_count = 0
        # Queued batches that can take more jobs, by kind, time limit and statement.
        self._batches_accepting_jobs: dict[tuple[int, float, str], PolicySqlBatch] = {}
        # those that have run at least once
        self._batching_state_by_statement: dict[str, StatementBatchingState] = {}

    def submit(self, query: StorageQuery) -> None:
        """Queue a policy's statement; fail it at once if it is malformed or the queue is full."""
        try:
            seconds, statement, values = decode_sql_query(query.fields)
        except ValueError:
            self.query_handler.send_result(query, QueryStatus.FAILED, [])
            return
        if self._queued_query_count >= MAX_QUEUED_QUERIES:
            self.query_handler.send_result(query, QueryStatus.TOO_MANY_QUERIES, [])
            return
        now = time.monotonic()
        job = PolicySqlJob(query, statement, values, now + seconds)
        key = (query.kind, seconds, statement)
        with self._lock:
            self._queued_query_count += 1
            batch = self._batches_accepting_jobs.get(key)
            if batch is not None and len(batch) < MAX_JOBS_PER_BATCH:
                batch.append(job)
                return
            batch = [job]
            if query.kind != QueryKind.POLICY_SQL_WRITE and self._batching_state(statement, now):
                self._batches_accepting_jobs[key] = batch
        self.batch_queue.put(batch)
        if len(self.threads) < MAX_QUERY_THREADS:
            thread = threading.Thread(target=self.run_thread, daemon=True)
            self.threads.append(thread)
            thread.start()

    def _batching_state(self, statement: str, now: float) -> StatementBatchingState | None:
        """Return the object that tracks the batching of an SQL query, or None if it must run alone.

        A query runs alone if it has not run before, or if it was recently slow.
        """
        state = self._batching_state_by_statement.get(statement)
        return state if state is not None and now >= state.batching_allowed_at else None

    def run_thread(self) -> None:
        """Run queued statements forever, on this thread's own connections."""
        use_batch_scheduling()  # otherwise each result of a batch would preempt the database
        log = self.process_context.log
        urls = [item.url.render_as_string(hide_password=False) for item in self.databases]
        count = partial(
            add_statement_to_statistics,
            self.process_context.tables.process_table.counters(self.process_context.process_table_row),
        )
        readers = [PolicySqlSession(url, log, is_read_only=True, count=count) for url in urls]
        writers = [PolicySqlSession(url, log, is_read_only=False) for url in urls]
        thread_databases = [item.database for item in readers + writers]
        databases = list(zip(thread_databases, 2 * list(self.databases), strict=True))
        while True:
            batch = self.wait_for_next_batch(databases)
            previous = self._batching_state(batch[0].statement, time.monotonic())
            wait_s = MAX_BATCH_WAIT_S if len(batch) < MAX_JOBS_PER_BATCH else 0
            is_locked = previous is not None and previous.batch_execution_lock.acquire(timeout=wait_s)
            self.stop_adding_to_batch(batch)
            self._run_batch(readers, writers, batch)
            if previous is not None and is_locked:
                previous.batch_execution_lock.release()

    def _run_batch(
        self, readers: list[PolicySqlSession], writers: list[PolicySqlSession], batch: PolicySqlBatch
    ) -> None:
        """Execute a batch of a policy's SQL statements, skipping those that have timed out, and
        send the results to the workers.
        """
        started_at = time.monotonic()
        jobs = [job for job in batch if job.monotonic_deadline_s > started_at]
        if not jobs:
            return
        if jobs[0].query.kind == QueryKind.POLICY_SQL_WRITE:
            results = [self.run_write(writers, jobs[0], jobs[0].monotonic_deadline_s - started_at)]
        else:
            seconds = (
                ceil((jobs[-1].monotonic_deadline_s - started_at) / _QUERY_TIMEOUT_GRANULARITY_S)
                * _QUERY_TIMEOUT_GRANULARITY_S
            )
            results = self.run_queries(readers, jobs, seconds)
            self._record_duration(jobs[0].statement, started_at)
        for job, (status, rows) in zip(jobs, results, strict=True):
            self.query_handler.send_result(job.query, status, rows)
        if self.query_handler.result_sender.pending_messages:  # the main loop retries them
            signal_eventfd(self.wake_fd)

    def wait_for_next_batch(self, databases: list[tuple[Database, Database]]) -> PolicySqlBatch:
        """Wait for the next batch of a policy's SQL statements and return it.

        While waiting, the thread tries to reconnect to databases that have failed. Otherwise the
        first query after an outage would fail, even if it came much later.

        Args:
            databases: Two `Database` objects for each database. The first is this thread's
                connection. The second belongs to the main loop and shows whether the operator has
                disabled the database.
        """
        while True:
            failed = [
                (thread_database, database)
                for thread_database, database in databases
                if thread_database.breaker.consecutive_failure_count
            ]
            for thread_database, database in failed:
                if database.breaker.is_enabled:
                    thread_database.is_available()
            with suppress(queue.Empty):
                return self.batch_queue.get(timeout=_FAILED_DATABASE_PROBE_INTERVAL_S if failed else None)

    def stop_adding_to_batch(self, batch: PolicySqlBatch) -> None:
        """Close a batch of SQL queries to further additions, before a thread executes it.

        Its queries then no longer count as queued.
        """
        with self._lock:
            self._queued_query_count -= len(batch)
            self._batches_accepting_jobs = {
                key: open_batch for key, open_batch in self._batches_accepting_jobs.items() if open_batch is not batch
            }

    def _record_duration(self, statement: str, started_at: float) -> None:
        """Decide from an SQL query's run time whether its executions may be batched.

        A slow run suspends batching of that statement for a while. A statement that has not run
        before becomes eligible for batching if its first run is fast.
        """
        now = time.monotonic()
        if len(self._batching_state_by_statement) >= _MAX_STATEMENTS_TRACKED_FOR_BATCHING:
            self._batching_state_by_statement.clear()
        if now - started_at > MAX_BATCHABLE_QUERY_DURATION_S:
            self._batching_state_by_statement[statement] = StatementBatchingState(now + _NO_BATCHING_AFTER_SLOW_QUERY_S)
        elif statement not in self._batching_state_by_statement:
            self._batching_state_by_statement[statement] = StatementBatchingState(now)

    def run_queries(
        self, database_sessions: list[PolicySqlSession], jobs: PolicySqlBatch, timeout_s: float
    ) -> list[StatusAndRows]:
        """Run a batch of SQL queries on the first database that responds; return their results.

        `database_sessions` holds this thread's session for each database. Read-only servers are
        tried last, because they may not have the policy's latest writes yet.
        """
        statement, is_typed = (jobs[0].statement, jobs[0].query.kind == QueryKind.POLICY_SQL_QUERY_WITH_TYPES)
        parameters = [job.parameters for job in jobs]
        results: list[StatusAndRows] = []
        deadline = time.monotonic() + timeout_s
        pairs = zip(database_sessions, self.databases, strict=True)
        for reader, database in sorted(pairs, key=lambda pair: pair[1].is_read_only):
            while database.breaker.is_enabled and len(results) < len(jobs):
                try:
                    reader.query(statement, parameters, timeout_s, is_typed, results)
                except DatabaseUnavailable:
                    break
                except UnsupportedCharacters:  # no row can contain these characters
                    results.append((QueryStatus.ANSWERED, []))
                except SqlStatementRejected as error:
                    results.append(self._log_rejected_statement(error))
                if time.monotonic() > deadline:
                    return _pad_results(results, len(jobs), QueryStatus.TIMED_OUT)
        return _pad_results(results, len(jobs), QueryStatus.UNAVAILABLE)

    def run_write(self, writers: list[PolicySqlSession], job: PolicySqlJob, timeout_s: float) -> StatusAndRows:
        """Run a write on the first writable database, and return its status and row count.

        A write whose outcome is unknown is not repeated on another database.
        """
        pairs = zip(writers, self.databases, strict=True)
        for writer, database in sorted(pairs, key=lambda pair: pair[0].database.is_read_only):
            if not database.breaker.is_enabled or not writer.database.is_writable():
                continue
            try:
                count = writer.write(job.statement, job.parameters, timeout_s)
            except DatabaseReadOnlyError:
                continue
            except DatabaseUnavailable:
                break
            except SqlStatementRejected as error:
                return self._log_rejected_statement(error)
            return QueryStatus.ANSWERED, [[b"count"], [b"%d" % count]]
        return QueryStatus.UNAVAILABLE, []

    def _log_rejected_statement(self, error: SqlStatementRejected) -> StatusAndRows:
        """Log that the database rejected or aborted a policy's SQL statement, and return the error
        result for the worker.
        """
        self.process_context.log.error("query refused", kind="policy", error=error)
        is_late = isinstance(error, StatementTimeout)
        return QueryStatus.TIMED_OUT if is_late else QueryStatus.FAILED, []


def _pad_results(results: list[StatusAndRows], count: int, status: int) -> list[StatusAndRows]:
    """Return exactly `count` SQL results, one for each job of a batch. Extra results are dropped,
    and each missing one is filled in with `status` and no rows.
    """
    return results[:count] + [(status, [])] * (count - len(results))
