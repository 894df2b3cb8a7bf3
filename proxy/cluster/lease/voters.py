"""What a node knows about the other voters of a lease: its peers, and the witness."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

from proxy.cluster.lease.messages import Claim, LeaseMessage
from proxy.cluster.lease.timing import (
    CANDIDATE_SILENCE_MS,
    LEASE_MS,
    NEVER,
    RENEWAL_INTERVAL_MS,
    RETRY_INTERVAL_MS,
    TAKEOVER_SILENCE_MS,
)

WITNESS_KEY_TTL_MS: Final = LEASE_MS + 100
_WITNESS_LOST_AFTER_MS: Final = 1_000
_NO_CLAIM: Final = Claim()


@dataclass(slots=True)
class PeerVoter:
    """A peer's latest LEASE message."""

    node: int
    message: LeaseMessage | None = None
    received_at: int = NEVER
    confirmed_at: int = NEVER  # when we sent the latest message that the peer is known to have received

    def on_message(self, message: LeaseMessage, now: int) -> None:
        """Store a message from the peer."""
        self.message, self.received_at = message, now
        if 0 < message.echoed_sent_at <= now:  # a later time is from before a reboot
            self.confirmed_at = message.echoed_sent_at

    def is_in_contact(self, now: int) -> bool:
        """Return True if messages have recently passed in both directions."""
        return now - self.confirmed_at < LEASE_MS

    def is_late(self, now: int) -> bool:
        """Return True if the peer's next message is overdue."""
        return now - self.received_at >= RENEWAL_INTERVAL_MS + RETRY_INTERVAL_MS or not self.is_in_contact(now)

    def get_claim(self, tag: str) -> Claim:
        """Return the peer's latest claim for a lease; that of a standby if it has made none."""
        return _NO_CLAIM if self.message is None else self.message.claims.get(tag, _NO_CLAIM)

    def has_voted_for(self, node: int, tag: str, since: int) -> bool:
        """Return True if the peer votes for `node`, in response to a message sent at `since` or later.

        A peer that does not have the tag agrees to anything.
        """
        if self.message is None or self.confirmed_at < since:
            return False
        return tag not in self.message.claims or self.message.claims[tag].vote == node


class WitnessRequest(StrEnum):
    """What a node asks the witness to do with a lease's key."""

    READ = "read"
    HOLD = "hold"  # set or renew the key, unless it is another node's
    CHALLENGE = "challenge"  # tell the key's owner that a fit node cannot reach it
    RELEASE = "release"


class WitnessResponse(NamedTuple):
    """The state of a lease's key after the request that was sent at `sent_at`."""

    sent_at: int = NEVER
    owner: int = 0  # a node ID, or 0 if the key has expired
    ttl_ms: int = 0
    is_challenged: bool = False


class WitnessVoter:
    """The witness's latest response for one lease."""

    def __init__(self) -> None:
        self.response = WitnessResponse()
        self.is_refusing = False  # its machine responds, but the service is of no use to any node
        self._responsive_since = NEVER

    def on_response(self, response: WitnessResponse, now: int) -> None:
        """Store a response."""
        if not self.is_in_contact(now):
            self._responsive_since = now
        self.response, self.is_refusing = response, False

    def is_in_contact(self, now: int) -> bool:
        """Return True if the witness has responded to a recent request."""
        return now - self.response.sent_at < LEASE_MS

    def is_lost(self, now: int) -> bool:
        """Return True if the witness has not responded for a second."""
        return now - self.response.sent_at >= _WITNESS_LOST_AFTER_MS

    def is_key_free_for(self, node: int, now: int) -> bool:
        """Return True if no other node renews the key.

        A witness that has just returned may have lost the key, so its owner first gets time to set it again.
        """
        if not self.is_in_contact(now) or now - self._responsive_since < TAKEOVER_SILENCE_MS:
            return False
        return self.response.owner in (0, node) or self.response.ttl_ms <= WITNESS_KEY_TTL_MS - CANDIDATE_SILENCE_MS
