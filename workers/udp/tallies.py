"""Copies the internal counts of a worker's components into its shared counters.

Counting locally costs nothing on the packet path, and one update a second is enough for readers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from proxy.limits import counters as ids
from proxy.registrar.binding import LocationErrorCounts
from proxy.shm.process_table import Counters
from proxy.transaction.layer import TransactionLayer
from proxy.transaction.states import TransactionStat
from workers.udp.resolver import DnsResolver

if TYPE_CHECKING:
    from workers.udp.datagrams import DatagramSocket

# A column of TransactionLayer.tallies and the counter it goes into.
TRANSACTION_COUNTERS: Final = (
    *((TransactionStat.ENDED + digit, ids.TM_CLASS_TRANSACTIONS + digit) for digit in range(2, 7)),
    (TransactionStat.RESENT_T1, ids.TM_RETRANSMISSION_REQ_T1_1),
    (TransactionStat.RESENT_T1 + 1, ids.TM_RETRANSMISSION_REQ_T1_2),
    (TransactionStat.RESENT_T1 + 2, ids.TM_RETRANSMISSION_REQ_T1_3),
    (TransactionStat.RESENT_T2, ids.TM_RETRANSMISSION_REQ_T2),
    (TransactionStat.REPEATED, ids.TM_RETRANSMISSION_RPL_T2),
    (TransactionStat.UNANSWERED, ids.TM_TIMEOUT_FINALRESPONSE),
)
OTHER_COUNTERS: Final = (
    ids.DNS_QUERIES,
    ids.DNS_SLOW_QUERIES,
    ids.DNS_FAILURES,
    ids.TABLE_FULL,
    ids.LOCK_TIMEOUTS,
    ids.CORRUPT_RECORDS,
    ids.COMMIT_CONFLICTS,
)
COUNTERS: Final = (*(counter for _, counter in TRANSACTION_COUNTERS), *OTHER_COUNTERS)
WRAP: Final = 1 << 32  # the kernel's per-socket drop counter wraps here


class WorkerCounterPublisher:
    """Copies one worker's internal counts into its row of the shared counters."""

    def __init__(
        self,
        counters: Counters,
        transactions: TransactionLayer,
        resolver: DnsResolver,
        faults: LocationErrorCounts,
        sockets: Sequence[DatagramSocket],
    ) -> None:
        self._counters = counters
        self._transactions = transactions
        self._resolver = resolver
        self._faults = faults
        self._sockets = sockets
        self._taken = [0] * len(COUNTERS)
        self._drops_before: int | None = None  # None while this worker does not own the sockets

    def publish_counts(self) -> None:
        """Copy this worker's transaction, DNS, location and socket statistics to shared memory.

        Each counter is increased by the amount that has accumulated since the previous copy. Gauges
        are set to their current values.
        """
        counters, transactions = self._counters, self._transactions
        counted = self._counted()
        for counter, now, before in zip(COUNTERS, counted, self._taken, strict=True):
            if now != before:
                counters.add(counter, now - before)
        self._taken = counted
        counters.set(
            ids.TM_INUSE_TRANSACTIONS, len(transactions.servers) + len(transactions.clients)
        )
        if self._drops_before is not None:
            unread = counters.get(ids.SHED_UNREAD)  # dropped on purpose by the overload filter
            more = self._drops() - self._drops_before - unread - counters.get(ids.RECEIVE_DROPS)
            counters.add(ids.RECEIVE_DROPS, (more + WRAP // 2) % WRAP - WRAP // 2)

    def start_counting_drops(self, drops_before: int | None) -> int:
        """Start counting the datagrams that the kernel drops on this worker's sockets.

        The kernel's counters are per socket, and sockets outlive workers, so drops are counted from
        a baseline, which is returned. `drops_before` is the baseline of the previous worker at this
        index, or None if there was none.
        """
        if drops_before is None:
            counted = self._counters.get(ids.RECEIVE_DROPS) + self._counters.get(ids.SHED_UNREAD)
            drops_before = self._drops() - counted
        self._drops_before = drops_before
        return drops_before

    def stop_counting_drops(self) -> None:
        """Stop counting the sockets' drops, because another worker reads them now."""
        self.publish_counts()
        self._drops_before = None

    def _drops(self) -> int:
        return sum(each.kernel_drop_count() for each in self._sockets)

    def _counted(self) -> list[int]:
        tallies, faults = self._transactions.get_stats(), self._faults
        return [
            *(tallies[column] for column, _ in TRANSACTION_COUNTERS),
            self._resolver.queries,
            self._resolver.slow,
            self._resolver.failures,
            faults.full,
            faults.lock_timeouts,
            faults.corrupt,
            faults.conflicts,
        ]
