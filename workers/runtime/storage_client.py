"""What a worker asks the storage process, without ever waiting for it.

Each question has a number and a Pending; the answer comes in one or more messages by the worker's
inbox and finishes the Pending. What is not answered in time finishes as LATE; a Pending that can
do something with the answer all the same is finished once more when it comes.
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
KEPT: Final = 2 * PENDINGS  # questions whose answers are still listened for
KEPT_SECONDS: Final = 60.0
READY_SECONDS: Final = 10.0
LOOK_MS: Final = 5


class StorageResult(NamedTuple):
    """What a question came to: a Status, and the rows of an ANSWERED one."""

    status: int
    rows: list[Fields]


class Open(NamedTuple):
    """A question that has been asked, and what has come of the answer."""

    pending: Pending
    rows: list[Fields]
    kept_until: float


UNAVAILABLE: Final = StorageResult(int(Status.UNAVAILABLE), [])


def await_storage(child: Child, seconds: float = READY_SECONDS) -> None:
    """Wait until the storage process answers, so that the first login finds its user.

    A node that knows no phone yet waits for the rows, too: a call would get 404. Not for ever, and
    not for a database that is away. Who takes a dead worker's place has calls that wait.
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
    """Where the storage process takes questions."""
    return Mailbox(child.tables.questions, child.reader_eventfds[READER_STORAGE])


class Again(Timed):
    """A question that could not be handed over: it is tried again until its time is over."""

    def __init__(self, questions: StorageClient, message: bytes, pending: Pending) -> None:
        self.questions = questions
        self.message = message
        self.pending = pending

    def fire(self, timer: int, now: float) -> None:
        """Once more."""
        if not self.pending.done:
            self.questions.send(self.message, self.pending)


class StorageClient:
    """The questions of one worker. `first` is a number that none of its predecessors has come to.

    Their answers may still be on their way, and say something of other users.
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
        """Ask; `pending` finishes with an Answer, or LATE after so many seconds (0: the usual).

        It is UNAVAILABLE if none can come.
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
        """Hand a question over; again a little later if the way is full, or its lock is busy."""
        if not storage_mailbox(self.child).put(message):
            again = Again(self, message, pending)
            self.worker.layer.timers.start(self.worker.now, AGAIN_SECONDS, again, 0)

    def receive(self, data: bytes) -> None:
        """A part of an answer has come."""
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
        """The oldest come first. A late answer may still be of use, but not for ever."""
        while self.open:
            number = next(iter(self.open))
            asked = self.open[number]
            is_kept = self.worker.now < asked.kept_until and len(self.open) <= KEPT
            if is_kept or not asked.pending.done:
                return
            del self.open[number]
