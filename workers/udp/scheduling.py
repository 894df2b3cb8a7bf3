"""Chooses a worker's kernel scheduling policy by its load.

With normal scheduling, a woken worker preempts whatever runs on its CPU and handles the message at
once. Near full load that wastes CPU time on context switches and small batches, so the worker then
uses SCHED_BATCH and waits for its turn.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.limits.counters import DATAGRAMS_FROM_OTHER_WORKERS, EVENT_LOOP_ITERATIONS, NAT_PINGS, RECEIVED_DATAGRAMS
from proxy.shm.process_table import Counters

# Average messages per loop iteration. The second is lower, so that the policy does not flap.
_HIGH_LOAD_MESSAGES_PER_ITERATION: Final = 6
_LOW_LOAD_MESSAGES_PER_ITERATION: Final = 5


class CpuSchedulerTuner:
    """Switches a worker to the kernel's SCHED_BATCH policy while its load is high. It calls
    `sched_batch_setter` with True when the load becomes high, and with False when it is low again.
    """

    def __init__(self, counters: Counters, sched_batch_setter: Callable[[bool], None]) -> None:
        self._counters = counters
        self._sched_batch_setter = sched_batch_setter
        self._uses_sched_batch = False
        self._ping_counts = (counters.get(NAT_PINGS),) * 2  # at the last two calls
        self._previous_message_count, self._previous_loop_iteration_count = self._read_counters()

    def adapt_to_load(self) -> None:
        """Compute the average number of messages per event loop iteration since the previous call,
        and switch to or from batch scheduling if the load has become high or low. Called on each
        heartbeat.
        """
        messages, iterations = self._read_counters()
        limit = _LOW_LOAD_MESSAGES_PER_ITERATION if self._uses_sched_batch else _HIGH_LOAD_MESSAGES_PER_ITERATION
        # The responses to NAT keepalives arrive in batches even on an idle server.
        ping_count = self._counters.get(NAT_PINGS)
        new_messages = messages - self._previous_message_count - (ping_count - self._ping_counts[0])
        self._ping_counts = (self._ping_counts[1], ping_count)
        is_high = new_messages > limit * (iterations - self._previous_loop_iteration_count)
        self._previous_message_count, self._previous_loop_iteration_count = messages, iterations
        if is_high != self._uses_sched_batch:
            self._uses_sched_batch = is_high
            self._sched_batch_setter(is_high)

    def _read_counters(self) -> tuple[int, int]:
        get = self._counters.get
        return get(RECEIVED_DATAGRAMS) + get(DATAGRAMS_FROM_OTHER_WORKERS), get(EVENT_LOOP_ITERATIONS)
