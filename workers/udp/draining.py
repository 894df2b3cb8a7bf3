"""Publishes a draining worker's calls, so that their datagrams are passed back to it."""

from __future__ import annotations

from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.sip.scanner import datagram_call_id_hash
from proxy.transaction.census import TransactionCensus
from proxy.transaction.layer import QueuedOutgoingDatagram, TransactionLayer


class DrainingCallRegistry:
    """Publishes the Call-IDs that an old worker is still handling after being replaced.

    The new workers, which now read the sockets, pass datagrams of these calls back to it.
    """

    def __init__(self, published: CallIdsOfDrainingWorker, transaction_layer: TransactionLayer) -> None:
        self.shared_call_id_hash_set = published
        self.transaction_layer = transaction_layer
        calls = TransactionCensus(transaction_layer, lists_calls=True).call_id_hashes
        self.published_call_id_hashes = set(filter(published.add, calls))

    def announce_call_to_new_workers(self, call_id_hash: int) -> None:
        """Tell the new workers that this draining worker still handles a call.

        The hash of the Call-ID is added to a set in shared memory, so that the new workers pass the
        call's messages back. If the set is full, those messages are recognized by their Via
        branches instead (rule R4 in ARCHITECTURE.md).
        """
        if call_id_hash not in self.published_call_id_hashes and self.shared_call_id_hash_set.add(call_id_hash):
            self.published_call_id_hashes.add(call_id_hash)

    def publish_call_ids_of_outgoing_messages(self, outbox: list[QueuedOutgoingDatagram]) -> None:
        """Register the Call-IDs of a draining worker's outgoing messages in shared memory.

        This is done before sending, so that the new workers, which receive the responses, pass them
        back to this worker.
        """
        for data, _, _, transaction in outbox:
            if transaction is not None:
                self.announce_call_to_new_workers(transaction.call_id_hash or datagram_call_id_hash(data))

    def remove_finished_calls(self) -> None:
        """Remove the calls with no transactions left from a draining worker's shared call set.

        The new workers then stop passing messages of those calls to this worker.
        """
        calls = TransactionCensus(self.transaction_layer, lists_calls=True).call_id_hashes
        ended = self.published_call_id_hashes - calls
        for call_id_hash in ended:
            self.shared_call_id_hash_set.remove(call_id_hash)
        self.published_call_id_hashes -= ended
