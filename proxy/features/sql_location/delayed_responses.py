"""Write-through registration: the 200 to a REGISTER waits until the bindings are stored.

No other response is delayed. Binding changes reach the storage process through a ring buffer, the
change ring. A 200 is sent once that process has stored all changes up to and including the
REGISTER's change. The responses leave in order of arrival.

After a timeout the response is 503. If the database rejects the row, a retry would fail too, so the
response is 500 (RFC 3261 §10.3).
"""

from __future__ import annotations

from collections import deque
from typing import Protocol

from proxy.constants import reason_phrase
from proxy.core.hooks import Feature
from proxy.core.request import ServerRequest
from proxy.dialog.billing.rejection_sources import REJECTED_DATABASE_FAILURE
from proxy.limits.counters import DATABASE_WAIT_QUEUE_OVERFLOWS, DATABASE_WAIT_TIMEOUTS, RESPONSES_DELAYED_FOR_DATABASE
from proxy.registrar.binding import decode_bindings
from proxy.registrar.record import binding_count
from proxy.registrar.save import RegisterResult
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.process_table import Counters
from proxy.storage.rejected_writes import RejectedWritesCache, hash_aor_and_version
from proxy.versions.hlc import HybridClock


class LocationTableInterface(Protocol):
    """The part of the location table's interface that is needed to check whether a REGISTER's
    change has reached the database.
    """

    ring_position_of_last_write: int

    def read_with_cas_token(self, key: bytes) -> tuple[bytes | None, int]:
        """Return an AoR's record and its CAS token, a number that changes with every write of the record."""


class DelayedRegisterResponses(Feature):
    """One worker's queue of REGISTER responses that wait until the database has the bindings.

    Both the length of the queue and the waiting time are limited.
    """

    def __init__(
        self,
        table_change_ring: ChangeLogRingBuffer,
        storage_process_reader_index: int,
        max_wait_s: float,
        max_queue_length: int,
        retry_after_header: bytes,
        counters: Counters,
        version_clock: HybridClock,
        rejected_writes: RejectedWritesCache,
    ) -> None:
        self.table_change_ring = table_change_ring
        self.storage_process_reader_index = storage_process_reader_index
        self.max_wait_s = max_wait_s
        self.max_queue_length = max_queue_length
        self.retry_after_header = retry_after_header
        self.counters = counters
        self.version_clock = version_clock  # its last value is the version of the change just made
        self.rejected_writes = rejected_writes
        # Entries: ring position, deadline, request, result to send, version of the change.
        self.queue: deque[tuple[int, float, ServerRequest, RegisterResult, int]] = deque()

    def delay_register_response(self, request: ServerRequest, result: RegisterResult) -> bool:
        """Delay the 200 to a REGISTER until the database has stored the bindings.

        Return True if this feature will send the response, or False if the 200 can be sent at once.
        """
        worker = request.worker
        return self.queue_until_bindings_stored(request, result, worker.registrar.location_table, worker.now)

    def queue_until_bindings_stored(
        self, request: ServerRequest, result: RegisterResult, table: LocationTableInterface, now: float
    ) -> bool:
        """Queue the 200 to a REGISTER until the database has stored the bindings.

        Return True if this queue now takes care of the response, or False if the 200 can be sent at
        once.

        A REGISTER that changed nothing waits until all earlier changes are stored, because it may
        repeat a REGISTER whose change has not been written yet.
        """
        if result.is_record_changed:
            position, version = table.ring_position_of_last_write, self.version_clock.last_version
        else:
            position = self.table_change_ring.head_position
            version = _newest_binding_version(request, result, table)
        if self.table_change_ring.position_processed_by_reader(self.storage_process_reader_index) >= position:
            return self.rejected_writes.reload_if_changed() and self._reject_if_not_stored(
                request, result, position, version
            )
        if len(self.queue) >= self.max_queue_length:
            self.counters.add(DATABASE_WAIT_QUEUE_OVERFLOWS, 1)
            self._reply_503(request)
            return True
        self.counters.add(RESPONSES_DELAYED_FOR_DATABASE, 1)
        request.is_response_deferred = True
        self.queue.append((position, now + self.max_wait_s, request, result, version))
        return True

    def send_responses_for_stored_bindings(self, data: bytes = b"") -> None:
        """Send the delayed responses to all REGISTERs whose binding changes have now reached the
        database. `data` is ignored; it exists only so that this method can be used as a callback.
        """
        stored_position = self.table_change_ring.position_processed_by_reader(self.storage_process_reader_index)
        # read after `stored_position`, so it has all rejections up to there
        has_new_rejections = self.rejected_writes.reload_if_changed()
        queue = self.queue
        while queue and queue[0][0] <= stored_position:
            position, _, request, result, version = queue.popleft()
            if not has_new_rejections or not self._reject_if_not_stored(request, result, position, version):
                request.send_response(result.status, result.reason, result.headers, b"")

    def reject_timed_out_registers(self, now: float) -> None:
        """Reply 503 to the REGISTERs that have waited too long; the phones will retry."""
        queue = self.queue
        if not queue or queue[0][1] > now:
            return
        self.send_responses_for_stored_bindings()
        while queue and queue[0][1] <= now:
            self.counters.add(DATABASE_WAIT_TIMEOUTS, 1)
            self._reply_503(queue.popleft()[2])

    def _reject_if_not_stored(
        self, request: ServerRequest, result: RegisterResult, position: int, version: int
    ) -> bool:
        """Reject a waiting REGISTER if its binding change did not reach the database, and return
        True if it was rejected.

        The response is 500 if the database rejected the change, and 503 if the outcome is unknown.
        `position` is the change's position in the shared log of table writes, and `version` is its
        record version.
        """
        if position <= self.rejected_writes.complete_from_ring_position:
            self._reply_503(request)
        elif hash_aor_and_version(result.aor, version) in self.rejected_writes.rejected_change_hashes:
            request.rejected_by = REJECTED_DATABASE_FAILURE
            request.send_response(500, reason_phrase(500), b"", b"")
        else:
            return False
        return True

    def _reply_503(self, request: ServerRequest) -> None:
        request.rejected_by = REJECTED_DATABASE_FAILURE
        request.send_response(503, reason_phrase(503), self.retry_after_header, b"")


def _newest_binding_version(request: ServerRequest, result: RegisterResult, table: LocationTableInterface) -> int:
    """Return the newest version among the bindings with this REGISTER's Call-ID, or 0."""
    record = table.read_with_cas_token(result.aor)[0]
    if record is None or binding_count(record) < 0:
        return 0
    versions = [
        binding.replication_version for binding in decode_bindings(record) if binding.call_id == request.message.call_id
    ]
    return max(versions, default=0)
