"""Copies the internal counts of a worker's components into its shared counters.

Counting locally costs nothing on the packet path, and one update a second is enough for readers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from proxy.limits import counters as counter_ids
from proxy.registrar.binding import LocationErrorCounts
from proxy.shm.process_table import Counters
from proxy.transaction.layer import TransactionLayer
from proxy.transaction.states import TransactionCounterId
from workers.udp.resolver import DnsResolver

if TYPE_CHECKING:
    from workers.udp.datagrams import DatagramSocket

# A column of TransactionLayer.tallies and the counter it goes into.
TRANSACTION_COUNTERS: Final = (
    *(
        (TransactionCounterId.FINAL_RESPONSES_BY_CLASS + digit, counter_ids.BASE_COLUMN_OF_NXX_TRANSACTIONS + digit)
        for digit in range(2, 7)
    ),
    (TransactionCounterId.FIRST_REQUEST_RETRANSMISSIONS, counter_ids.REQUESTS_RETRANSMITTED_1ST_TIME),
    (TransactionCounterId.FIRST_REQUEST_RETRANSMISSIONS + 1, counter_ids.REQUESTS_RETRANSMITTED_2ND_TIME),
    (TransactionCounterId.FIRST_REQUEST_RETRANSMISSIONS + 2, counter_ids.REQUESTS_RETRANSMITTED_3RD_TIME),
    (TransactionCounterId.LATER_REQUEST_RETRANSMISSIONS, counter_ids.REQUESTS_RETRANSMITTED_AFTER_3RD_TIME),
    (TransactionCounterId.RESPONSE_RESENT, counter_ids.RESPONSE_RETRANSMISSIONS),
    (TransactionCounterId.CLIENT_TIMEOUTS, counter_ids.CLIENT_TRANSACTION_TIMEOUTS),
)
_DNS_AND_LOCATION_TABLE_COUNTER_IDS: Final = (
    counter_ids.DNS_QUERIES,
    counter_ids.DNS_SLOW_QUERIES,
    counter_ids.DNS_FAILURES,
    counter_ids.LOCATION_TABLE_FULL_ERRORS,
    counter_ids.LOCK_TIMEOUTS,
    counter_ids.CORRUPT_SHM_RECORDS,
    counter_ids.SHM_WRITE_CONFLICTS,
)
PUBLISHED_COUNTERS: Final = (*(counter for _, counter in TRANSACTION_COUNTERS), *_DNS_AND_LOCATION_TABLE_COUNTER_IDS)
_KERNEL_DROP_COUNTER_MODULUS: Final = 1 << 32  # the kernel's per-socket drop counter wraps here


class WorkerCounterPublisher:
    """Copies one worker's transaction, DNS, location and socket statistics to the counters in shared memory."""

    def __init__(
        self,
        counters: Counters,
        transactions: TransactionLayer,
        resolver: DnsResolver,
        location_errors: LocationErrorCounts,
        sockets: Sequence[DatagramSocket],
    ) -> None:
        self._counters = counters
        self._transaction_layer = transactions
        self._resolver = resolver
        self._location_table_error_counts = location_errors
        self._sockets = sockets
        self._published_counts = [0] * len(PUBLISHED_COUNTERS)
        # None while this worker does not own the sockets
        self._kernel_drop_count_baseline: int | None = None

    def copy_counters_to_shared_memory(self) -> None:
        """Copy this worker's transaction, DNS, location and socket statistics to shared memory.

        Each counter is increased by the amount that has accumulated since the previous copy. Gauges
        are set to their current values.
        """
        counters, transactions = self._counters, self._transaction_layer
        counts = self._current_counts()
        for counter, count, published in zip(PUBLISHED_COUNTERS, counts, self._published_counts, strict=True):
            if count != published:
                counters.add(counter, count - published)
        self._published_counts = counts
        counters.set(
            counter_ids.TRANSACTIONS_IN_MEMORY,
            len(transactions.server_transactions) + len(transactions.client_transactions),
        )
        if self._kernel_drop_count_baseline is not None:
            shed_unread = counters.get(counter_ids.SHED_BY_KERNEL_FILTER)  # dropped on purpose by the overload filter
            columns = (
                self._kernel_drop_total()
                - self._kernel_drop_count_baseline
                - shed_unread
                - counters.get(counter_ids.DATAGRAMS_DROPPED_BY_KERNEL)
            )
            counters.add(
                counter_ids.DATAGRAMS_DROPPED_BY_KERNEL,
                (columns + _KERNEL_DROP_COUNTER_MODULUS // 2) % _KERNEL_DROP_COUNTER_MODULUS
                - _KERNEL_DROP_COUNTER_MODULUS // 2,
            )

    def start_counting_kernel_drops(self, drop_baseline: int | None) -> int:
        """Start counting the datagrams that the kernel drops on this worker's sockets.

        The kernel counts drops per socket, and sockets outlive workers. The worker therefore
        subtracts a baseline from the kernel's total.

        `drop_baseline` is the baseline of the previous worker with the same index. If it is None, a
        new baseline is computed. Return the baseline that is used.
        """
        if drop_baseline is None:
            counted_drops = self._counters.get(counter_ids.DATAGRAMS_DROPPED_BY_KERNEL) + self._counters.get(
                counter_ids.SHED_BY_KERNEL_FILTER
            )
            drop_baseline = self._kernel_drop_total() - counted_drops
        self._kernel_drop_count_baseline = drop_baseline
        return drop_baseline

    def stop_counting_kernel_drops(self) -> None:
        """Stop counting the datagrams that the kernel drops on this worker's sockets.

        Call this when the worker has handed its sockets to its replacement, which counts the drops
        from then on.
        """
        self.copy_counters_to_shared_memory()
        self._kernel_drop_count_baseline = None

    def _kernel_drop_total(self) -> int:
        return sum(socket.kernel_drop_count() for socket in self._sockets)

    def _current_counts(self) -> list[int]:
        stats = self._transaction_layer.get_stats()
        location_errors = self._location_table_error_counts
        return [
            *(stats[column] for column, _ in TRANSACTION_COUNTERS),
            self._resolver.query_count,
            self._resolver.slow_query_count,
            self._resolver.failure_count,
            location_errors.table_full_errors,
            location_errors.lock_timeouts,
            location_errors.corrupt_records,
            location_errors.commit_conflicts,
        ]
