"""Publishes a draining worker's calls, so that their datagrams are passed back to it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.shm.draining_calls import MAX_DRAINING_CALLS, CallIdsOfDrainingWorker
from proxy.sip.scanner import datagram_call_id_hash
from proxy.transaction.layer import QueuedOutgoingDatagram, TransactionLayer
from workers.udp.census import TransactionCensus

if TYPE_CHECKING:
    from workers.udp.job_handover import JobHandover

# Not a second, because each sweep could then meet the pending request of a job that pings every second.
_SWEEP_INTERVAL_S: Final = 0.75


class DrainingCallRegistry:
    """Publishes the Call-IDs that an old worker is still handling after being replaced.

    The new workers, which now read the sockets, pass datagrams of these calls back to it. If the shared set is
    full, the remaining calls are recognized by their Via branches instead (rule R4 in ARCHITECTURE.md).
    """

    def __init__(
        self, published: CallIdsOfDrainingWorker, transaction_layer: TransactionLayer, jobs: JobHandover | None = None
    ) -> None:
        self._jobs = jobs
        self._next_sweep_at = 0.0
        self.shared_call_id_hash_set = published
        self.transaction_layer = transaction_layer
        # Requests wait during each census, and a Python set would make it several times slower.
        self._live_calls = CallIdsOfDrainingWorker.create()
        self.census = TransactionCensus(transaction_layer, published)
        if jobs is not None:
            jobs.publish_retained_calls(published, published)

    def publish_call_ids_of_outgoing_messages(self, outbox: list[QueuedOutgoingDatagram]) -> None:
        """Register the Call-IDs of a draining worker's outgoing messages in shared memory.

        This is done before sending, so that the new workers, which receive the responses, pass them
        back to this worker.
        """
        for data, _, _, transaction in outbox:
            if transaction is not None:
                self.shared_call_id_hash_set.add(transaction.call_id_hash or datagram_call_id_hash(data))

    def tick(self, now: float) -> None:
        """Remove the finished calls if that is due."""
        if now >= self._next_sweep_at:
            self._next_sweep_at = now + _SWEEP_INTERVAL_S
            self.remove_finished_calls()

    def remove_finished_calls(self) -> None:
        """Remove the calls with no transactions left from a draining worker's shared call set.

        The new workers then stop passing messages of those calls to this worker, and take over their jobs.
        """
        self._live_calls.clear()
        self.census = TransactionCensus(self.transaction_layer, self._live_calls)
        if self._jobs is not None:
            self._jobs.publish_retained_calls(self._live_calls, self.shared_call_id_hash_set)
        if self._live_calls.used_slot_count < MAX_DRAINING_CALLS:  # otherwise some are missing
            self.shared_call_id_hash_set.remove_all_except(self._live_calls)
        if self._jobs is not None:
            self._jobs.hand_over_released_calls()
