"""The results of probes, from which a node judges whether a target responds."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from typing import Final

from proxy.cluster.lease.timing import NEVER, PROBE_TIMEOUT_MS

_MISSED_PROBES_FOR_LOSS: Final = 4
_MAX_HISTORY: Final = 32  # of pending probes, and of gaps


class ProbeHistory:
    """The probes of one target, or of several of which one response is enough. Each is identified by its time.

    Only probes that were sent count as missed, so a pause of this process proves nothing about the target.
    """

    def __init__(self) -> None:
        self.sent_at = NEVER  # the latest probe
        self.confirmed_at = NEVER  # the latest probe that has had a response
        self._pending: list[int] = []  # the first and the latest probes since then
        self._gap_times: deque[int] = deque(maxlen=_MAX_HISTORY)

    @property
    def pending_count(self) -> int:
        """The number of probes since the last response, up to a limit. The latest may still get its response."""
        return len(self._pending)

    @property
    def silent_since(self) -> int:
        """The time of the first probe since the last response; of the latest probe if there is none."""
        return self._pending[0] if self._pending else self.sent_at

    @property
    def is_lost(self) -> bool:
        """True if so many probes in a row have had no response that packet loss does not explain it."""
        return self.pending_count > _MISSED_PROBES_FOR_LOSS and self.sent_at - self.silent_since >= PROBE_TIMEOUT_MS

    def on_sent(self, now: int) -> None:
        """Record that a probe has been sent."""
        self.sent_at = now
        self._pending.append(now)
        del self._pending[1:-_MAX_HISTORY]

    def on_response(self, sent_at: int) -> None:
        """Record the response to a request that was sent at `sent_at`."""
        count = bisect_right(self._pending, sent_at)
        if count > 1:
            self._gap_times.append(sent_at)
        del self._pending[:count]
        self.confirmed_at = max(self.confirmed_at, sent_at)

    def list_gap_times(self, since: int) -> list[int]:
        """Return when a response has followed missed probes, from a time on."""
        return [time for time in self._gap_times if time >= since]
