"""Deferral of SIP messages whose dialog record has not been replicated to this node.

This applies for a few seconds, and only while a cluster peer is unreachable. A deferred message is
not queued but dropped, so its sender retransmits it. By then the record may have arrived, or the
retransmission may reach the peer that has the record.
"""

from __future__ import annotations

from typing import Final

from proxy.sip.message import Message

# UDP retransmissions arrive after 0.5, 1.5, 3.5 and 7.5 seconds (RFC 3261 §17.1.1.2, §17.2.1).
_MAX_REPLICATION_WAIT_S: Final = 7.0
_MAX_WAITING_MESSAGES: Final = 1_000  # further messages are processed without waiting
TRANSACTION_TIMEOUT_S: Final = 32.0


class RecentlySeenMessages:
    """A bounded map of the times at which recent SIP messages were first seen. An entry expires
    after the transaction timeout of 32 seconds.
    """

    def __init__(self) -> None:
        # by the hash of a message's key, oldest first
        self._first_seen_at_by_key_hash: dict[int, float] = {}

    def add(self, key: tuple[bytes, bytes], now: float) -> float | None:
        """Remember a message, and return the time at which it was first seen; None if the map is full."""
        if not self.contains(key, now) and len(self._first_seen_at_by_key_hash) >= _MAX_WAITING_MESSAGES:
            return None
        return self._first_seen_at_by_key_hash.setdefault(hash(key), now)

    def contains(self, key: tuple[bytes, bytes], now: float) -> bool:
        """Return True if a message was added within the last 32 seconds."""
        first_seen = self._first_seen_at_by_key_hash
        while first_seen and now - first_seen[oldest := next(iter(first_seen))] > TRANSACTION_TIMEOUT_S:
            del first_seen[oldest]
        return hash(key) in first_seen


class MessagesAwaitingDialogReplication:
    """Decides whether a worker must put off a SIP message because its dialog record may still
    arrive from another node. It remembers when each such message was first seen.
    """

    def __init__(self) -> None:
        self._waiting_messages = RecentlySeenMessages()

    def must_wait_for_record(self, message: Message, now: float) -> bool:
        """Return True if a message must still wait for its dialog record to be replicated here."""
        first_seen = self._waiting_messages.add((message.call_id, message.branch), now)
        return first_seen is not None and now - first_seen < _MAX_REPLICATION_WAIT_S
