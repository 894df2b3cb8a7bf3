"""Repeats `history_erase`, because a call reaches the history only after its end, and queued events arrive late."""

from __future__ import annotations

import heapq
from typing import Final

from workers.runtime.child import ChildProcessContext
from workers.runtime.history_erasure import erase_account

_REPEAT_DELAYS_S: Final = (0, 3, 20, 60, 600, 3_600, 10_800, 28_800)  # each after the one before; 12 hours in all
_MAX_PENDING_ERASURES: Final = 10_000


class PendingErasures:
    """The accounts that were erased recently. A restart of the timekeeper forgets them."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._now = 0.0
        self._due: list[tuple[float, int, bytes, int]] = []  # a heap of time, repeats so far, account and `before_ms`

    def add(self, account: bytes, before_ms: int) -> None:
        """Schedule the repeats of an erasure."""
        if len(self._due) < _MAX_PENDING_ERASURES:
            heapq.heappush(self._due, (self._now + _REPEAT_DELAYS_S[0], 1, account, before_ms))
        else:
            self._process_context.log.warning("too many erasures", remedy="Run history_erase again in a day.")

    def tick(self, now: float) -> None:
        """Run at most one repeat, so that the timekeeper's other work does not wait."""
        self._now = now
        if self._due and self._due[0][0] <= now:
            _, repeats, account, before_ms = heapq.heappop(self._due)
            erase_account(self._process_context, account, before_ms)
            if repeats < len(_REPEAT_DELAYS_S):
                heapq.heappush(self._due, (now + _REPEAT_DELAYS_S[repeats], repeats + 1, account, before_ms))
