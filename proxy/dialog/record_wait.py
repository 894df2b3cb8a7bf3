"""A limited wait for a dialog record that only an unreachable peer has.

A message that waits is dropped. Its retransmission may find the record here, or reach that peer.
"""

from __future__ import annotations

from typing import Final

from proxy.sip.message import Message

# UDP retransmissions arrive after 0.5, 1.5, 3.5 and 7.5 seconds (RFC 3261 §17.1.1.2, §17.2.1).
MAX_WAIT_S: Final = 7.0
MAX_WAITING: Final = 1_000  # further messages do not wait
TRANSACTION_TIMEOUT_S: Final = 32.0


class RecordWait:
    """The messages that one worker has made to wait."""

    def __init__(self) -> None:
        self._first_seen: dict[int, float] = {}  # by a hash of Call-ID and Via branch, oldest first

    def must_wait(self, message: Message, now: float) -> bool:
        """Return True for a message and its retransmissions until the wait is over."""
        seen, key = self._first_seen, hash((message.call_id, message.branch))
        while seen and now - seen[oldest := next(iter(seen))] > TRANSACTION_TIMEOUT_S:
            del seen[oldest]
        if key not in seen and len(seen) >= MAX_WAITING:
            return False
        return now - seen.setdefault(key, now) < MAX_WAIT_S
