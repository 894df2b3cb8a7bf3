"""A worker's non-blocking client for database queries, which the storage process runs.

Each query has an ID and a future (`AsyncOperation`) that receives its result. The result arrives in
one or more messages in the worker's inbox.

A future can be completed twice. On a timeout it receives `TIMED_OUT`. If the real result arrives
later and is still of use, the future receives that too.
"""

from __future__ import annotations

import select
import time
from typing import Final, NamedTuple

import orjson

from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.limits.bounds import MAX_PENDING_POLICY_LOOKUPS
from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_STORAGE, LOCATION_TABLE_ID
from proxy.storage.queries import (
    FieldValues,
    QueryStatus,
    StorageQuery,
    decode_query_result_chunk,
    encode_storage_query,
)
from proxy.transaction.timers import TimerOwner
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, count_lost_message
from workers.runtime.mailbox import IpcMailbox, enqueue_message_and_wake_reader

QUERY_ID_MASK: Final = 0xFFFF_FFFF
_QUERY_RESEND_DELAY_S: Final = 0.1
# queries whose results are still accepted
MAX_IN_FLIGHT_QUERIES: Final = 2 * MAX_PENDING_POLICY_LOOKUPS
LATE_QUERY_RESULT_WAIT_S: Final = 60.0
_STORAGE_READY_TIMEOUT_S: Final = 10.0
_STORAGE_READY_POLL_INTERVAL_MS: Final = 20


class StorageResult(NamedTuple):
    """Result of a storage query: a `QueryStatus`, and the rows if the query succeeded."""

    status: int
    rows: list[FieldValues]


class InFlightStorageQuery:
    """A storage query that has been sent, with the result rows received so far."""

    def __init__(self, result_future: AsyncOperation, expires_at: float) -> None:
        self.result_future = result_future
        self.rows: list[FieldValues] = []
        self.expires_at = expires_at


STORAGE_UNAVAILABLE_RESULT: Final = StorageResult(int(QueryStatus.UNAVAILABLE), [])


def wait_for_storage_ready(process_context: ChildProcessContext, seconds: float = _STORAGE_READY_TIMEOUT_S) -> None:
    """Delay a worker's startup until the storage process is ready to answer queries.

    The first authentication could otherwise fail to find its user. If the node has no registrations
    in memory, also wait until they are loaded or can be loaded on demand. The wait lasts at most
    `seconds`, and ends early if all databases are down.

    A worker that replaces a crashed one does not wait, because it must continue that worker's
    calls.
    """
    if process_context.predecessor_last_heartbeat_at:
        return
    stop_poller = select.poll()
    for fd in (process_context.stop_fd, process_context.supervisor_liveness_fd):
        stop_poller.register(fd, select.POLLIN)
    deadline = time.monotonic() + seconds
    while (
        process_context.config.needs_storage_process
        and not _is_storage_ready(process_context)
        and time.monotonic() < deadline
    ):
        if stop_poller.poll(_STORAGE_READY_POLL_INTERVAL_MS):
            return


def _is_storage_ready(process_context: ChildProcessContext) -> bool:
    text = process_context.tables.storage_status.read()
    if not text or process_context.tables.location.count:
        return bool(text)
    status = orjson.loads(text)
    is_all_down = all(database["state"] == "down" for database in status["databases"])
    return is_all_down or status["loaded"] or status.get("loading") or LOCATION_TABLE_ID in status["tables"]


def mailbox_for_storage_queries(process_context: ChildProcessContext) -> IpcMailbox:
    """Return the mailbox in which the storage process receives queries."""
    return IpcMailbox(
        process_context.tables.storage_query_inbox,
        process_context.eventfds_of_change_readers[CHANGE_LOG_READER_ID_FOR_STORAGE],
    )


class _StorageQueryRetryTimer(TimerOwner):
    """Timer that resends a database query which the storage process's mailbox could not accept,
    until the query times out.
    """

    def __init__(self, client: StorageClient, message: bytes, result_future: AsyncOperation) -> None:
        self.client = client
        self.message = message
        self.result_future = result_future

    def on_timer(self, timer: int, now: float) -> None:
        """Resend the query if it is still awaited, or else count it as lost."""
        if self.result_future.is_done:
            count_lost_message(self.client.process_context)
        else:
            self.client.enqueue_query(self.message, self.result_future)


class StorageClient:
    """The client that sends one worker's database queries to the storage process.

    Results are matched to queries by ID, and the IDs count up from `first`. If this worker replaces
    another, `first` must be above the IDs that the old worker used. Results for the old worker may
    still arrive, and a reused ID could match one user's data to the query for another user.
    """

    def __init__(self, process_context: ChildProcessContext, worker: WorkerContext, first: int = 0) -> None:
        self.process_context = process_context
        self.worker = worker
        self.query_timeout_s = process_context.config.storage.wait_seconds
        self.has_storage_process = process_context.config.needs_storage_process
        self.last_query_id = first & QUERY_ID_MASK
        self.in_flight_queries: dict[int, InFlightStorageQuery] = {}
        worker.internal_message_handlers[int(InternalMessage.STORAGE_RESULT)] = self.on_result_part

    def query(self, kind: int, fields: FieldValues, result_future: AsyncOperation, timeout_s: float = 0.0) -> None:
        """Send a database query to the storage process. `result_future` receives a `StorageResult`, or `TIMED_OUT`.

        `timeout_s` is the time limit; 0 means the configured timeout. The result is
        `STORAGE_UNAVAILABLE_RESULT` if storage is not in use.
        """
        if not self.has_storage_process:
            result_future.finish(STORAGE_UNAVAILABLE_RESULT)
            return
        if not self.worker.pending_policy_operations.try_add_with_timeout(
            result_future, timeout_s or self.query_timeout_s, self.worker.now
        ):
            return
        self.last_query_id = self.last_query_id + 1 & QUERY_ID_MASK
        message = encode_storage_query(StorageQuery(kind, self.process_context.index, self.last_query_id, fields))
        self._drop_expired_queries()
        self.in_flight_queries[self.last_query_id] = InFlightStorageQuery(
            result_future, self.worker.now + LATE_QUERY_RESULT_WAIT_S
        )
        self.enqueue_query(message, result_future)

    def enqueue_query(self, message: bytes, result_future: AsyncOperation) -> None:
        """Send the encoded query `message` to the storage process. If that process's queue is full,
        start a timer to try again. `result_future` is the future that awaits the result.
        """
        wake_fd = self.process_context.eventfds_of_change_readers[CHANGE_LOG_READER_ID_FOR_STORAGE]
        if not enqueue_message_and_wake_reader(self.process_context.tables.storage_query_inbox, wake_fd, message):
            retry_timer = _StorageQueryRetryTimer(self, message, result_future)
            self.worker.transaction_layer.timers.start(self.worker.now, _QUERY_RESEND_DELAY_S, retry_timer, 0)

    def on_result_part(self, data: bytes) -> None:
        """Handle one message of a database query's result, which may span several messages. After
        the last one, complete the query's future with all rows.
        """
        try:
            query_id, status, has_more, rows = decode_query_result_chunk(data)
        except ValueError:
            return
        in_flight = self.in_flight_queries.get(query_id)
        if in_flight is None:
            return
        in_flight.rows.extend(rows)
        if not has_more:
            del self.in_flight_queries[query_id]
            in_flight.result_future.finish(StorageResult(status, in_flight.rows))

    def _drop_expired_queries(self) -> None:
        """Discard the queries that timed out so long ago that a late result is of no use.

        The oldest are discarded first.
        """
        while self.in_flight_queries:
            query_id = next(iter(self.in_flight_queries))
            in_flight = self.in_flight_queries[query_id]
            is_still_useful = (
                self.worker.now < in_flight.expires_at and len(self.in_flight_queries) <= MAX_IN_FLIGHT_QUERIES
            )
            if is_still_useful or not in_flight.result_future.is_done:
                return
            del self.in_flight_queries[query_id]
