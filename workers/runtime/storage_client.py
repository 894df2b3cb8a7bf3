"""A worker's non-blocking client for queries to the storage process.

Each query has a number and a `Pending`. The result arrives in one or more messages in the worker's
inbox and finishes the `Pending`. A query that times out finishes as `LATE`; a `Pending` that can
still use the result is finished again when it arrives.
"""

from __future__ import annotations

import select
import time
from typing import Final, NamedTuple

import orjson

from proxy.core.context import WorkerContext
from proxy.core.pending import Pending
from proxy.limits.bounds import PENDINGS
from proxy.shm.table_ids import LOCATION, READER_STORAGE
from proxy.storage.queries import Fields, Status, StorageQuery, decode_part, encode_question
from proxy.transaction.timers import Timed
from workers.runtime.child import Child
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.mailbox import Mailbox

NUMBERS: Final = 0xFFFF_FFFF
AGAIN_SECONDS: Final = 0.1
KEPT: Final = 2 * PENDINGS  # queries whose results are still accepted
KEPT_SECONDS: Final = 60.0
READY_SECONDS: Final = 10.0
LOOK_MS: Final = 5


class StorageResult(NamedTuple):
    """Result of a storage query: a `Status`, and the rows if the query succeeded."""

    status: int
    rows: list[Fields]


class Open(NamedTuple):
    """A storage query that has been sent, with the result rows received so far."""

    pending: Pending
    rows: list[Fields]
    kept_until: float


UNAVAILABLE: Final = StorageResult(int(Status.UNAVAILABLE), [])


def await_storage(child: Child, seconds: float = READY_SECONDS) -> None:
    """Wait until the storage process is ready, so that the first authentication finds its user.

    A node without bindings also waits for them to load, because calls would get 404. The wait is
    limited to `seconds` and ends if all databases are down. A restarted worker does not wait,
    because it has calls pending.
    """
    if child.beaten_at:
        return
    ended = select.poll()
    for fd in (child.stop_fd, child.parent_fd):
        ended.register(fd, select.POLLIN)
    until = time.monotonic() + seconds
    while child.config.uses_storage and not _is_ready(child) and time.monotonic() < until:
        if ended.poll(LOOK_MS):
            return


def _is_ready(child: Child) -> bool:
    text = child.tables.storage.read()
    if not text or child.tables.location.count:
        return bool(text)
    status = orjson.loads(text)
    is_away = all(database["state"] == "down" for database in status["databases"])
    return is_away or status["loaded"] or LOCATION in status["tables"]


def storage_mailbox(child: Child) -> Mailbox:
    """Return the mailbox in which the storage process receives queries."""
    return Mailbox(child.tables.questions, child.reader_eventfds[READER_STORAGE])


class Again(Timed):
    """Timer that retries a query the storage mailbox did not accept, until it times out."""

    def __init__(self, questions: StorageClient, message: bytes, pending: Pending) -> None:
        self.questions = questions
        self.message = message
        self.pending = pending

    def fire(self, timer: int, now: float) -> None:
        """Resend the query unless it has already finished."""
        if not self.pending.done:
            self.questions.send(self.message, self.pending)


class StorageClient:
    """Sends one worker's queries to the storage process and collects the results.

    `first` must be a query number that earlier workers in this slot have not reached: their
    results, which concern other users, may still arrive.
    """

    def __init__(self, child: Child, worker: WorkerContext, first: int = 0) -> None:
        self.child = child
        self.worker = worker
        self.wait_s = child.config.storage.wait_seconds
        self.is_answered = child.config.uses_storage
        self.number = first & NUMBERS
        self.open: dict[int, Open] = {}
        worker.internal_messages[int(InternalMessage.ANSWER)] = self.receive

    def ask(self, kind: int, fields: Fields, pending: Pending, seconds: float = 0.0) -> None:
        """Send a query; `pending` finishes with a `StorageResult`, or as `LATE` after `seconds`.

        0 seconds means the configured timeout. The result is `UNAVAILABLE` if storage is not in
        use.
        """
        if not self.is_answered:
            pending.finish(UNAVAILABLE)
            return
        if not self.worker.pendings.begin(pending, seconds or self.wait_s, self.worker.now):
            return
        self.number = self.number + 1 & NUMBERS
        message = encode_question(StorageQuery(kind, self.child.index, self.number, fields))
        self._forget_the_late()
        self.open[self.number] = Open(pending, [], self.worker.now + KEPT_SECONDS)
        self.send(message, pending)

    def send(self, message: bytes, pending: Pending) -> None:
        """Put a query into the storage mailbox; retry shortly if it is full or locked."""
        if not storage_mailbox(self.child).put(message):
            again = Again(self, message, pending)
            self.worker.layer.timers.start(self.worker.now, AGAIN_SECONDS, again, 0)

    def receive(self, data: bytes) -> None:
        """Handle one part of a query result, and finish the query on the last part."""
        try:
            part = decode_part(data)
        except ValueError:
            return
        if part.number not in self.open:
            return
        asked = self.open[part.number]
        asked.rows.extend(part.rows)
        if not part.more:
            del self.open[part.number]
            asked.pending.finish(StorageResult(part.status, asked.rows))

    def _forget_the_late(self) -> None:
        """Drop timed-out queries, oldest first, once a late result is no longer worth waiting
        for.
        """
        while self.open:
            number = next(iter(self.open))
            asked = self.open[number]
            is_kept = self.worker.now < asked.kept_until and len(self.open) <= KEPT
            if is_kept or not asked.pending.done:
                return
            del self.open[number]
