"""What a node knows about the other voters of a lease: its peers, and the witness."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

from proxy.cluster.lease.messages import Claim, LeaseMessage
from proxy.cluster.lease.timing import CANDIDATE_SILENCE_MS, LEASE_MS, NEVER, RENEWAL_INTERVAL_MS

WITNESS_KEY_TTL_MS: Final = LEASE_MS + 100
_WITNESS_ABSENT_AFTER_MS: Final = 800
# Between these delays, a witness stays fast or slow. If it changed with each response, a node that reaches nothing else
# would count as cut off again and again.
_FAST_WITNESS_MS: Final = RENEWAL_INTERVAL_MS + RENEWAL_INTERVAL_MS // 4
_SLOW_WITNESS_MS: Final = CANDIDATE_SILENCE_MS - RENEWAL_INTERVAL_MS // 2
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
    RELEASE = "release"


class WitnessResponse(NamedTuple):
    """The state of a lease's key after the request that was sent at `sent_at`."""

    sent_at: int = NEVER
    owner: int = 0  # a node ID, or 0 if the key has expired
    ttl_ms: int = 0


class WitnessVoter:
    """The witness's latest response for one lease. A witness that is silent, or not configured, names no holder."""

    def __init__(self) -> None:
        self.response = WitnessResponse()
        self.is_fast = False  # its responses are there when the next request is due, which is when they are collected
        self._received_at = NEVER

    def on_response(self, response: WitnessResponse, now: int) -> None:
        """Store a response."""
        self.response = response
        self.is_fast = now - response.sent_at < (_SLOW_WITNESS_MS if self.is_fast else _FAST_WITNESS_MS)
        self._received_at = now

    def is_responding(self, now: int) -> bool:
        """Return True if a response has arrived recently."""
        return now - self._received_at < _WITNESS_ABSENT_AFTER_MS

    def find_owner(self, now: int) -> int:
        """Return the node whose key has not expired, or 0."""
        return self.response.owner if self.is_responding(now) else 0

    def find_renewing_owner(self, now: int) -> int:
        """Return the node that keeps renewing the key, or 0. A slow witness hides the age of the last renewal."""
        renewal_age_ms = WITNESS_KEY_TTL_MS - self.response.ttl_ms + now - self._received_at
        return 0 if self.is_fast and renewal_age_ms >= CANDIDATE_SILENCE_MS else self.find_owner(now)
