"""Schedules a worker's work on the dialogs whose timers have expired.

A sweep reports the pings and ended calls of a whole second at once. They are spread over the next second, in slices
between which the worker reads its sockets, so that a new call never waits for all of them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from math import ceil
from typing import TYPE_CHECKING, Final

from proxy.transaction.timers import TimerOwner
from workers.runtime.internal_messages import decode_keys

if TYPE_CHECKING:
    from proxy.shm.table import SharedHashTable
    from workers.udp.event_loop import WorkerEventLoop

_BURST_INTERVAL_S: Final = 0.05
_BURSTS_PER_SWEEP: Final = 16  # the last one must precede the next sweep
_MIN_DIALOGS_PER_BURST: Final = 32  # smaller bursts would cost more wake-ups than they save delay
_MIN_DIALOGS_PER_SLICE: Final = 16
_MAX_DIALOGS_PER_SLICE: Final = 256


class DueDialogs(TimerOwner):
    """The keys of the dialogs that wait for `handler`.

    Each is queued once, so the table's capacity limits the queues. The next sweep repeats any that a crash has lost.
    """

    def __init__(self, loop: WorkerEventLoop, table: SharedHashTable, handler: Callable[[bytes], None]) -> None:
        self._loop, self._table, self._handler = loop, table, handler
        self._urgent: OrderedDict[bytes, None] = OrderedDict()
        self._routine: OrderedDict[bytes, None] = OrderedDict()
        self._released_count = 0  # of the routine dialogs, which may be handled now
        self._remaining_bursts = 0
        self._has_timer = False
        self._next_burst_at = 0.0
        self._slice_size = _MIN_DIALOGS_PER_SLICE

    def add_urgent(self, key: bytes) -> None:
        """Queue a dialog before all routine work."""
        self._urgent[key] = None
        self._loop.background_steps[self] = self._run_slice

    def add_routine(self, encoded_keys: bytes) -> None:
        """Queue dialogs that may wait for up to a second."""
        for key in decode_keys(encoded_keys):
            self._routine[key] = None
        self._remaining_bursts = _BURSTS_PER_SWEEP
        now = self._loop.worker.now
        if not self._has_timer and now >= self._next_burst_at:
            self._release_burst(now)
        elif not self._has_timer:  # a sweep reports in many small messages
            self._start_timer(now)

    def on_timer(self, timer: int, now: float) -> None:
        """Release the next burst. The slices grow while a busy worker does not finish its bursts in time."""
        size = 2 * self._slice_size if self._released_count else self._slice_size // 2
        self._slice_size = min(max(size, _MIN_DIALOGS_PER_SLICE), _MAX_DIALOGS_PER_SLICE)
        self._release_burst(now)

    def _release_burst(self, now: float) -> None:
        waiting_count = len(self._routine) - self._released_count
        share = max(ceil(waiting_count / max(self._remaining_bursts, 1)), _MIN_DIALOGS_PER_BURST)
        self._released_count += min(share, waiting_count)
        self._remaining_bursts -= 1
        self._has_timer, self._next_burst_at = False, now + _BURST_INTERVAL_S
        if share <= waiting_count:
            self._start_timer(now)
        self._loop.background_steps[self] = self._run_slice

    def _start_timer(self, now: float) -> None:
        self._has_timer = True
        self._loop.transaction_layer.timers.start(now, _BURST_INTERVAL_S, self, 0)

    def _run_slice(self) -> bool:
        keys: list[bytes] = []
        while self._urgent and len(keys) < self._slice_size:
            keys.append(self._urgent.popitem(False)[0])
        while self._released_count and len(keys) < self._slice_size:
            keys.append(self._routine.popitem(False)[0])
            self._released_count -= 1
        self._table.prefetch(keys)
        for key in keys:
            try:
                self._handler(key)
            except Exception as error:  # noqa: BLE001 - one call must not delay the others
                self._loop.proxy_core.log_internal_error(error)
        return bool(self._urgent or self._released_count)
