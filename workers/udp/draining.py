"""Publishes a draining worker's calls, so that their datagrams are passed back to it."""

from __future__ import annotations

from proxy.shm.draining_calls import DrainingCalls
from proxy.sip.scanner import call_id_hash
from proxy.transaction.layer import Outgoing, TransactionLayer


class DrainingPublisher:
    """Publishes a draining worker's calls, so the new workers pass their datagrams back."""

    def __init__(self, kept: DrainingCalls, layer: TransactionLayer) -> None:
        self.kept = kept
        self.layer = layer
        self.calls: set[int] = set()
        for call in layer.calls():
            self.add(call)

    def add(self, call: int) -> None:
        """Publish a Call-ID hash; a call that does not fit is recognized by its branches (R4)."""
        if call not in self.calls and self.kept.add(call):
            self.calls.add(call)

    def note(self, outbox: list[Outgoing]) -> None:
        """Publish the calls of outgoing messages before sending, so that responses come back
        here.
        """
        for data, _, _, transaction in outbox:
            if transaction is not None:
                self.add(transaction.call or call_id_hash(data))

    def sweep(self) -> None:
        """Unpublish the calls that have no transactions left."""
        ended = self.calls - self.layer.calls()
        for call in ended:
            self.kept.remove(call)
        self.calls -= ended
