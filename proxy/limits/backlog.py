"""Tells a sustained overload from a backlog that the worker will catch up on.

A 503 fails a call, whereas a late response goes unnoticed. So a backlog escalates in three stages:

1. Every request is served, however late.
2. The backlog persists, or a queue is about to overflow. The oldest new requests are dropped, and their senders
   retransmit them. That keeps room for the messages of accepted calls.
3. The worker still cannot keep up. It is overloaded, and `LoadShedder` rejects requests until that has ended.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from proxy.limits.overload import LoadShedder

_DROP_STALE_AFTER_S: Final = 0.5  # of backlog; retransmissions of stateless requests would multiply the work
_OVERLOAD_AFTER_S: Final = 1.5
_OVERLOAD_DELAY_S: Final = 0.4  # just below T1: from there on, senders retransmit (RFC 3261 §17.1.1.1)
_OVERLOAD_ENDS_AFTER_S: Final = 1.0  # without shedding
_RELAPSE_WINDOW_S: Final = 5.0  # a new backlog continues the last overload, or each lull would cost seconds of delay
_MAX_QUEUE_FILL: Final = 0.75
_MIN_PAUSE_S: Final = 0.1  # a CPU quota stops a process for less
# At half of its capacity, a worker needs the length of a pause to catch up, and more for the retransmissions.
_RECOVERY_PER_PAUSE: Final = 3.0
_MAX_RECOVERY_S: Final = 8.0  # per backlog, because a policy that blocks looks like a series of pauses


class BacklogMonitor:
    """Decides when a worker's `LoadShedder` may drop or reject requests.

    `read_queue_fill` returns the used fraction of the worker's fullest queue.
    """

    def __init__(self, shedder: LoadShedder, read_queue_fill: Callable[[], float]) -> None:
        self._shedder = shedder
        self._read_queue_fill = read_queue_fill
        self._backlog_since = inf
        self._paused_s = 0.0  # in the current backlog; a starved worker has many short pauses
        self._observed_at = self._recovering_until = self._overloaded_until = -inf

    def on_pause(self, pause_s: float, now: float) -> None:
        """Allow time to catch up on the traffic of a period in which the worker did not run."""
        self._recovering_until = max(self._recovering_until, now + min(_RECOVERY_PER_PAUSE * pause_s, _MAX_RECOVERY_S))

    def observe(self, delay_s: float, now: float, now_ns: int) -> bool:
        """Prepare the shedder for one loop iteration.

        `delay_s` is the age of the oldest message in the queues that the iteration could not empty, and `now_ns` the
        wall-clock time. Return False if no further call is needed until that delay exceeds the target.
        """
        shedder = self._shedder
        has_backlog = delay_s > shedder.target_queue_delay_s
        self._backlog_since = min(self._backlog_since, now) if has_backlog else inf
        if not has_backlog:
            self._paused_s = 0.0
        elif (pause_s := min(delay_s, now - self._observed_at)) > _MIN_PAUSE_S:
            self._paused_s += pause_s
            self.on_pause(self._paused_s, now)
        self._observed_at = now
        is_full = has_backlog and not shedder.shed_fraction and self._read_queue_fill() > _MAX_QUEUE_FILL
        is_behind = is_full or delay_s > min(_OVERLOAD_DELAY_S, shedder.max_message_age_s)
        if shedder.shed_fraction or (is_behind and self._is_sustained(now)):
            self._overloaded_until = now + _OVERLOAD_ENDS_AFTER_S
        is_overloaded = now < self._overloaded_until
        stale_age_s = delay_s if is_overloaded or now - self._backlog_since > _DROP_STALE_AFTER_S else 0.0
        standing_delay_s = delay_s if is_overloaded else 0.0
        shedder.observe_queue_delay(stale_age_s, standing_delay_s, now)
        shedder.update_max_queueing_age(stale_age_s, standing_delay_s, now_ns)
        if is_full:
            shedder.drop_queued_requests(now_ns)
        return has_backlog or is_overloaded

    def _is_sustained(self, now: float) -> bool:
        if now < self._overloaded_until + _RELAPSE_WINDOW_S:
            return True
        return now - self._backlog_since > (_MAX_RECOVERY_S if now < self._recovering_until else _OVERLOAD_AFTER_S)
