"""Decides when the clusterer sleeps, so that changes are replicated in batches."""

from __future__ import annotations

from typing import Final

MIN_TICK_INTERVAL_MS: Final = 1  # minimum average interval between ticks
# ticks that can be saved up, so that a change after an idle period is sent at once
MAX_TICK_CREDIT_FROM_IDLE_TIME_MS: Final = 4
# Under load the loop sleeps between iterations to batch changes. It sleeps this many times the CPU
# time of the last iteration, which caps its CPU share, but never longer than a peer may lag.
SLEEP_MS_PER_MS_OF_CPU_TIME: Final = 10
MAX_SLEEP_BETWEEN_BATCHES_MS: Final = 25
MIN_SLEEP_BETWEEN_BATCHES_MS: Final = 5
MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES: Final = 8  # records per iteration that count as load
# A short burst is not load. This many records, earned at one per 4 ms, are replicated without any sleep.
MAX_BURST_RECORDS: Final = 500
_BURST_RECORDS_PER_MS: Final = 0.25
# A wake-up costs as much as dozens of records, so a steady trickle of changes is collected too. This many iterations
# with records, earned at one per 25 ms, run without that sleep.
MAX_BURST_ITERATIONS: Final = 100
_BURST_ITERATIONS_PER_MS: Final = 0.04
TRICKLE_SLEEP_MS: Final = 20


class ReplicationThrottle:
    """Pacing for the clusterer's main loop, so that record changes are replicated in batches.

    It limits how often a replication step (tick) runs and computes how long to sleep under load.
    Batching spreads the fixed cost of a step over more changes. Times are in ms.

    With `relays_datagrams`, as with anycast, SIP messages wait for the loop, so it sleeps only under heavy load.
    The loop never yields the CPU: on a busy machine each yield costs a scheduling round, and replication lags.
    """

    def __init__(self, relays_datagrams: bool = False) -> None:
        self._trickle_sleep_ms = 0 if relays_datagrams else TRICKLE_SLEEP_MS
        self._iteration_credit = float(MAX_BURST_ITERATIONS)
        self.next_tick_at = 0  # earliest time of the next tick
        self._sent_record_count = 0  # records sent up to the last iteration
        self._applied_record_count = 0
        self._last_cpu_time_ns = self._last_tick_at = 0
        self._burst_credit = 0.0  # in records

    def on_tick(self, now: int) -> None:
        """Record that a replication step starts now, and compute when the next one may start.

        On average, steps are at least `MIN_TICK_INTERVAL_MS` apart. After an idle period, a few
        steps may run back to back, so that a new change is sent at once.
        """
        elapsed_ms, self._last_tick_at = now - self._last_tick_at, now
        self._burst_credit = min(self._burst_credit + elapsed_ms * _BURST_RECORDS_PER_MS, MAX_BURST_RECORDS)
        earned = elapsed_ms * _BURST_ITERATIONS_PER_MS
        self._iteration_credit = min(self._iteration_credit + earned, MAX_BURST_ITERATIONS)
        self.next_tick_at = (
            min(max(self.next_tick_at, now - MAX_TICK_CREDIT_FROM_IDLE_TIME_MS), now) + MIN_TICK_INTERVAL_MS
        )

    def sleep_ms_before_next_batch(self, sent_records: int, applied_records: int, cpu_time_ns: int) -> int:
        """Return how many ms the clusterer should sleep so that changes accumulate into a batch.

        The result is 0 unless the last loop iteration was busy. The arguments are running totals of
        records sent, records applied and CPU time.
        """
        iteration_ns, self._last_cpu_time_ns = cpu_time_ns - self._last_cpu_time_ns, cpu_time_ns
        new_records, self._sent_record_count = sent_records - self._sent_record_count, sent_records
        newly_applied = applied_records - self._applied_record_count
        self._applied_record_count = applied_records
        self._burst_credit = max(self._burst_credit - new_records - newly_applied, 0)
        if new_records or newly_applied:
            self._iteration_credit = max(self._iteration_credit - 1, 0)
            if not self._iteration_credit and self._trickle_sleep_ms:
                return self._trickle_sleep_ms
        if self._burst_credit:
            return 0
        if new_records >= MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES:
            sleep_ms = SLEEP_MS_PER_MS_OF_CPU_TIME * iteration_ns // 1_000_000
            return min(max(sleep_ms, MIN_SLEEP_BETWEEN_BATCHES_MS), MAX_SLEEP_BETWEEN_BATCHES_MS)
        return MIN_SLEEP_BETWEEN_BATCHES_MS if newly_applied >= MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES else 0
