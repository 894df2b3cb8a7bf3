"""A worker's jobs for the dialogs whose timers have expired.

A sweep reports the pings and ended calls of a whole second at once. They are spread over the next second, so that a new
call never waits for all of them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from math import ceil
from typing import TYPE_CHECKING, Final

from proxy.core.call_jobs import CallJob
from proxy.core.job_priority import Priority
from workers.runtime.internal_messages import decode_keys

if TYPE_CHECKING:
    from proxy.core.proxy_core import ProxyCore
    from proxy.shm.table import SharedHashTable

_BURST_INTERVAL_S: Final = 0.05
_BURSTS_PER_SWEEP: Final = 16  # the last one must precede the next sweep
_MIN_DIALOGS_PER_BURST: Final = 32  # smaller bursts would cost more wake-ups than they save delay
_DIALOGS_PER_STEP: Final = 16


class UrgentDialogs(CallJob):
    """The keys of the dialogs that wait for `handler`, which gets them as soon as possible.

    Each is queued once, so the table's capacity limits the queue. The next sweep repeats any that a crash has lost.
    """

    def __init__(self, core: ProxyCore, table: SharedHashTable, handler: Callable[[bytes], None]) -> None:
        super().__init__(core.worker)
        self._core = core
        self._table = table
        self._handler = handler
        self._keys: OrderedDict[bytes, None] = OrderedDict()

    def add(self, key: bytes) -> None:
        """Queue a dialog."""
        self._keys[key] = None
        if not self.is_running:
            self.start()

    def priority(self) -> Priority:
        """Return the highest priority."""
        return Priority.IMMEDIATE

    async def run(self) -> None:
        """Empty the queue."""
        await self._handle_dialogs(len(self._keys))
        while self._keys:
            await self.sleep(0)
            await self._handle_dialogs(len(self._keys))

    async def _handle_dialogs(self, count: int) -> None:
        for start in range(0, count, _DIALOGS_PER_STEP):
            if start:
                await self.sleep(0)
            self._handle_step([self._keys.popitem(False)[0] for _ in range(min(_DIALOGS_PER_STEP, count - start))])

    def _handle_step(self, keys: list[bytes]) -> None:
        self._table.prefetch(keys)
        for key in keys:
            try:
                self._handler(key)
            except Exception as error:  # noqa: BLE001 - one call must not delay the others
                self._core.log_internal_error(error)


class RoutineDialogs(UrgentDialogs):
    """The dialogs that may wait for up to a second, which `handler` gets in bursts."""

    _remaining_bursts = 0
    _idle_from = 0.0

    def add_encoded(self, encoded_keys: bytes) -> None:
        """Queue the dialogs of one of a sweep's messages. A few are handled at once, which costs less than the job."""
        keys = decode_keys(encoded_keys)
        is_first_message = self.worker.now >= self._idle_from
        self._idle_from = self.worker.now + _BURST_INTERVAL_S
        if is_first_message and len(keys) <= _DIALOGS_PER_STEP and not self._keys:
            self._handle_step(keys)
            return
        for key in keys:
            self._keys[key] = None
        self._remaining_bursts = _BURSTS_PER_SWEEP
        if not self.is_running:
            self.start()

    def priority(self) -> Priority:
        """Return a priority that moves cannot starve."""
        return Priority.LOCAL

    async def run(self) -> None:
        """Empty the queue in equal bursts. A busy worker does not pause between them."""
        next_burst_at = self.worker.now
        while self._keys:
            share = max(ceil(len(self._keys) / max(self._remaining_bursts, 1)), _MIN_DIALOGS_PER_BURST)
            self._remaining_bursts -= 1
            is_full = share <= len(self._keys)
            await self._handle_dialogs(min(share, len(self._keys)))
            next_burst_at += _BURST_INTERVAL_S
            if is_full or self._keys:  # a sweep reports in many small messages
                await self.sleep(next_burst_at - self.worker.now)
