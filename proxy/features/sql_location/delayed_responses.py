"""REGISTERs that are committed here and wait for their database: the 200 is sent when it has them.

Nothing waits but these answers. They leave in the order in which they came, all up to the place in
the change ring that the storage process has made durable; what takes too long is answered 503.
Who comes again for the same row would be refused for ever: that is 500 (RFC 3261 §10.3).
"""

from __future__ import annotations

from collections import deque
from typing import Any, Protocol

from proxy.constants import reason_phrase
from proxy.core.hooks import Feature
from proxy.core.request import ServerRequest
from proxy.limits.counters import STORAGE_PARKED, STORAGE_PARKED_LATE, STORAGE_PARKED_REFUSED
from proxy.registrar.binding import decode
from proxy.registrar.record import binding_count
from proxy.registrar.save import RegisterResult
from proxy.shm.changes import ChangeRing
from proxy.shm.process_table import Counters
from proxy.storage.rejected_writes import Refusals, mark_of
from proxy.versions.hlc import HybridClock


class Committed(Protocol):
    """The table that was committed to."""

    changed_at: int

    def snapshot(self, key: bytes) -> tuple[bytes | None, int]:
        """The record of an AoR."""


class DelayedAnswers(Feature):
    """The waiting answers of one worker, bounded in number and in time."""

    def __init__(
        self,
        ring: ChangeRing,
        reader: int,
        wait_s: float,
        limit: int,
        retry_after: bytes,
        counters: Counters,
        clock: HybridClock,
        refusals: Refusals,
    ) -> None:
        self.ring = ring
        self.reader = reader
        self.wait_s = wait_s
        self.limit = limit
        self.retry_after = retry_after
        self.counters = counters
        self.clock = clock  # it has just given the change its version
        self.refusals = refusals
        # Behind which place in the ring, until when, who, what to answer, and the change's version.
        self.queue: deque[tuple[int, float, ServerRequest, RegisterResult, int]] = deque()

    def delay_register_response(self, request: Any, result: RegisterResult) -> bool:
        """Hold the 200 OK back until the database has stored the bindings."""
        worker = request.worker
        return self.hold(request, result, worker.registrar.table, worker.now)

    def hold(
        self, request: ServerRequest, result: RegisterResult, table: Committed, now: float
    ) -> bool:
        """Whether the answer has to wait; then it is sent, or refused, without its policy.

        What changed nothing may repeat what has not been written yet, so it waits for everything.
        """
        if result.changed:
            position, version = table.changed_at, self.clock.last
        else:
            position, version = self.ring.head, last_version(request, result, table)
        if self.ring.done(self.reader) >= position:
            return self.refusals.look() and self._is_refused(request, result, position, version)
        if len(self.queue) >= self.limit:
            self.counters.add(STORAGE_PARKED_REFUSED, 1)
            self._send_back(request)
            return True
        self.counters.add(STORAGE_PARKED, 1)
        request.waiting = True
        self.queue.append((position, now + self.wait_s, request, result, version))
        return True

    def release(self, data: bytes = b"") -> None:
        """Send what the database has by now."""
        done = self.ring.done(self.reader)
        is_doubtful = self.refusals.look()  # after `done`: what was refused until then stands there
        queue = self.queue
        while queue and queue[0][0] <= done:
            position, _, request, result, version = queue.popleft()
            if not is_doubtful or not self._is_refused(request, result, position, version):
                request.answer(result.status, result.reason, result.headers, b"")

    def expire(self, now: float) -> None:
        """Refuse what has waited for too long; the phone will come again."""
        queue = self.queue
        if not queue or queue[0][1] > now:
            return
        self.release()
        while queue and queue[0][1] <= now:
            self.counters.add(STORAGE_PARKED_LATE, 1)
            self._send_back(queue.popleft()[2])

    def _is_refused(
        self, request: ServerRequest, result: RegisterResult, position: int, version: int
    ) -> bool:
        """Whether the database has all up to there but this; then the phone is told."""
        if position <= self.refusals.doubtful:
            self._send_back(request)
        elif mark_of(result.aor, version) in self.refusals.marks:
            request.answer(500, reason_phrase(500), b"", b"")
        else:
            return False
        return True

    def _send_back(self, request: ServerRequest) -> None:
        request.answer(503, reason_phrase(503), self.retry_after, b"")


def last_version(request: ServerRequest, result: RegisterResult, table: Committed) -> int:
    """The version of what an earlier REGISTER of the same phone has left; 0 for nothing."""
    record = table.snapshot(result.aor)[0]
    if record is None or binding_count(record) < 0:
        return 0
    same = [each.version for each in decode(record) if each.call_id == request.message.call_id]
    return max(same, default=0)
