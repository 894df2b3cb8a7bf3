"""Publishes a draining worker's calls, so that their datagrams are passed back to it."""

from __future__ import annotations

from proxy.shm.draining_calls import MAX_DRAINING_CALLS, CallIdsOfDrainingWorker
from proxy.sip.scanner import datagram_call_id_hash
from proxy.transaction.layer import QueuedOutgoingDatagram, TransactionLayer
from workers.udp.census import TransactionCensus


class DrainingCallRegistry:
    """Publishes the Call-IDs that an old worker is still handling after being replaced.

    The new workers, which now read the sockets, pass datagrams of these calls back to it. If the shared set is
    full, the remaining calls are recognized by their Via branches instead (rule R4 in ARCHITECTURE.md).
    """

    def __init__(self, published: CallIdsOfDrainingWorker, transaction_layer: TransactionLayer) -> None:
        self.shared_call_id_hash_set = published
        self.transaction_layer = transaction_layer
        # Requests wait during each census, and a Python set would make it several times slower.
        self._live_calls = CallIdsOfDrainingWorker.create()
        self.census = TransactionCensus(transaction_layer, published)

    def publish_call_ids_of_outgoing_messages(self, outbox: list[QueuedOutgoingDatagram]) -> None:
        """Register the Call-IDs of a draining worker's outgoing messages in shared memory.

        This is done before sending, so that the new workers, which receive the responses, pass them
        back to this worker.
        """
        for data, _, _, transaction in outbox:
            if transaction is not None:
                self.shared_call_id_hash_set.add(transaction.call_id_hash or datagram_call_id_hash(data))

    def remove_finished_calls(self) -> None:
        """Remove the calls with no transactions left from a draining worker's shared call set.

        The new workers then stop passing messages of those calls to this worker.
        """
        self._live_calls.clear()
        self.census = TransactionCensus(self.transaction_layer, self._live_calls)
        if self._live_calls.used_slot_count < MAX_DRAINING_CALLS:  # otherwise some are missing
            self.shared_call_id_hash_set.remove_all_except(self._live_calls)
