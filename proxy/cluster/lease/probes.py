"""The results of probes, from which a node judges whether a target responds."""

from __future__ import annotations

from collections import deque
from typing import Final

from proxy.cluster.lease.timing import NEVER, PROBE_TIMEOUT_MS, RETRY_INTERVAL_MS

_MISSED_PROBES_FOR_LOSS: Final = 6
_MAX_PENDING_PROBES: Final = 32
_FAST_RETRY_PERIOD_MS: Final = 1_000
# A link is lossy if probes were missed so many separate times within this period, and for longer than it.
_GAPS_FOR_PACKET_LOSS: Final = 4
_PACKET_LOSS_PERIOD_MS: Final = 4_000


class ProbeHistory:
    """The probes of one target. A probe is identified by the time at which it was sent.

    Only probes that were sent count as missed, so a pause of this process proves nothing about the target.
    """

    def __init__(self) -> None:
        self.sent_at = NEVER  # the latest probe
        self.confirmed_at = NEVER  # the latest probe that has had a response
        self.reachable_since = NEVER  # the first such probe since the target was lost
        self.lossless_since = NEVER  # the first such probe since any was missed
        self._pending: list[int] = []
        self._gap_times = deque([NEVER] * _GAPS_FOR_PACKET_LOSS, _GAPS_FOR_PACKET_LOSS)
        self._lossy_since = NEVER

    @property
    def pending_count(self) -> int:
        """The number of probes since the last response, up to a limit."""
        return len(self._pending)

    @property
    def silent_since(self) -> int:
        """The time of the first probe since the last response; of the latest probe if there is none."""
        return self._pending[0] if self._pending else self.sent_at

    @property
    def is_retrying(self) -> bool:
        """True while a probe has no response, but only for the first second."""
        return bool(self._pending) and self.sent_at - self._pending[0] < _FAST_RETRY_PERIOD_MS

    def on_sent(self, now: int) -> None:
        """Record that a probe has been sent."""
        self.sent_at = now
        self._pending.append(now)
        del self._pending[1:-_MAX_PENDING_PROBES]

    def on_response(self, sent_at: int) -> None:
        """Record the response to the probe that was sent at `sent_at`."""
        if sent_at not in self._pending:
            return
        missed_count = self._pending.index(sent_at)
        if self.confirmed_at == NEVER or self._is_loss(missed_count, sent_at):
            self.reachable_since = self.lossless_since = sent_at
        elif missed_count:
            self.lossless_since = sent_at
            if sent_at - self._gap_times[-1] >= _PACKET_LOSS_PERIOD_MS:
                self._lossy_since = sent_at
            self._gap_times.append(sent_at)
        self.confirmed_at = sent_at
        del self._pending[: missed_count + 1]

    def is_lost(self, now: int) -> bool:
        """Return True if so many probes in a row have had no response that packet loss does not explain it."""
        return self._is_loss(len(self._pending), now)

    def is_lossy(self, now: int) -> bool:
        """Return True if the target responds, but has kept missing probes for longer than a burst."""
        is_lasting = self._gap_times[-1] - self._lossy_since >= _PACKET_LOSS_PERIOD_MS
        return is_lasting and now - self._gap_times[0] < _PACKET_LOSS_PERIOD_MS

    def is_reachable(self, now: int) -> bool:
        """Return True if the target has responded, and has not been lost since."""
        return self.confirmed_at != NEVER and not self.is_lost(now)

    def next_probe_at(self, interval_ms: int) -> int:
        """Return when the next probe is due, which is sooner than `interval_ms` while retrying."""
        return self.sent_at + (RETRY_INTERVAL_MS if self.is_retrying else interval_ms)

    def _is_loss(self, missed_count: int, now: int) -> bool:
        return missed_count >= _MISSED_PROBES_FOR_LOSS and now - self._pending[0] >= PROBE_TIMEOUT_MS
