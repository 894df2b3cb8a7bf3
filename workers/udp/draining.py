"""Publishes a draining worker's calls, so that their datagrams are passed back to it."""

from __future__ import annotations

from proxy.shm.draining_calls import DrainingCalls
from proxy.sip.scanner import datagram_call_id_hash
from proxy.transaction.layer import Outgoing, TransactionLayer


class DrainingPublisher:
    """Publishes a draining worker's calls, so the new workers pass their datagrams back."""

    def __init__(self, published: DrainingCalls, layer: TransactionLayer) -> None:
        self.published = published
        self.layer = layer
        self.calls: set[int] = set()
        for call in layer.call_id_hashes():
            self.add(call)

    def add(self, call: int) -> None:
        """Publish a Call-ID hash; a call that does not fit is recognized by its branches (R4)."""
        if call not in self.calls and self.published.add(call):
            self.calls.add(call)

    def publish_outgoing(self, outbox: list[Outgoing]) -> None:
        """Publish the calls of outgoing messages before sending, so that responses come back
        here.
        """
        for data, _, _, transaction in outbox:
            if transaction is not None:
                self.add(transaction.call_id_hash or datagram_call_id_hash(data))

    def sweep(self) -> None:
        """Unpublish the calls that have no transactions left."""
        ended = self.calls - self.layer.call_id_hashes()
        for call in ended:
            self.published.remove(call)
        self.calls -= ended
