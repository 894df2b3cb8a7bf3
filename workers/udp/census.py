"""Counts a worker's transactions and lists their calls.

Requests wait meanwhile, and a busy worker has 100,000 transactions that are not in the CPU cache. So this is one typed
pass with prefetching.
"""

from __future__ import annotations

from typing import Any

import cython

from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.sip.scanner import datagram_call_id_hash
from proxy.transaction.layer import TransactionLayer
from proxy.transaction.matching import TransactionTable
from proxy.transaction.states import TransactionState

if not cython.compiled:
    from proxy.transaction.timers import prefetch_item

_STATE_COMPLETED = int(TransactionState.COMPLETED)
_PREFETCH_DISTANCE = 64  # in buckets, of which most are empty


class TransactionCensus:
    """A snapshot of a transaction layer. `calls` receives the Call-ID hash of each transaction.

    That excludes our own completed OPTIONS, because pings would keep a call in a draining worker for ever.
    """

    def __init__(self, layer: TransactionLayer, calls: CallIdsOfDrainingWorker | None = None) -> None:
        self.pending_count = self.pending_invite_count = 0  # without a final response; the latter only as server
        self._scan(layer.server_transactions, True, calls)
        self._scan(layer.client_transactions, False, calls)

    def _scan(self, table: TransactionTable, is_server: bool, calls: CallIdsOfDrainingWorker | None) -> None:
        buckets: list[Any] = table.buckets
        for index in range(len(buckets) if table.transaction_count else 0):
            prefetch_item(buckets, (index + _PREFETCH_DISTANCE) & table.bucket_mask)
            transaction = buckets[index]
            while transaction is not None:
                is_pending = transaction.state < _STATE_COMPLETED
                if is_pending:
                    self.pending_count += 1
                    if is_server and transaction.method == "INVITE":
                        self.pending_invite_count += 1
                is_completed_ping = not is_server and not is_pending and transaction.method == "OPTIONS"
                if calls is not None and not is_completed_ping:
                    calls.add(transaction.call_id_hash or datagram_call_id_hash(transaction.datagram))
                transaction = transaction.next_in_bucket
