"""A limited wait for a dialog record that only an unreachable peer has.

A message that waits is dropped. Its retransmission may find the record here, or reach that peer.
"""

from __future__ import annotations

from typing import Final

from proxy.sip.message import Message

# UDP retransmissions arrive after 0.5, 1.5, 3.5 and 7.5 seconds (RFC 3261 §17.1.1.2, §17.2.1).
MAX_WAIT_S: Final = 7.0
MAX_MESSAGES: Final = 1_000  # further messages are not noted, and do not wait
TRANSACTION_TIMEOUT_S: Final = 32.0


class RecentMessages:
    """When each of a limited number of messages was first seen, for a transaction's lifetime."""

    def __init__(self) -> None:
        self._first_seen: dict[int, float] = {}  # by the hash of a message's key, oldest first

    def add(self, key: tuple[bytes, bytes], now: float) -> float | None:
        """Note a message, and return when it was first seen; None if there is no room for it."""
        if not self.contains(key, now) and len(self._first_seen) >= MAX_MESSAGES:
            return None
        return self._first_seen.setdefault(hash(key), now)

    def contains(self, key: tuple[bytes, bytes], now: float) -> bool:
        """Return True if a message has been noted and has not expired."""
        seen = self._first_seen
        while seen and now - seen[oldest := next(iter(seen))] > TRANSACTION_TIMEOUT_S:
            del seen[oldest]
        return hash(key) in seen


class RecordWait:
    """The messages that one worker delays until their dialog record has been replicated."""

    def __init__(self) -> None:
        self._waiting = RecentMessages()

    def must_wait(self, message: Message, now: float) -> bool:
        """Return True while a message, or a retransmission of it, must still be delayed."""
        first_seen = self._waiting.add((message.call_id, message.branch), now)
        return first_seen is not None and now - first_seen < MAX_WAIT_S
