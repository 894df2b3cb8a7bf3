"""Decides what call logic may conclude on this node, for one sharing tag or for the calls that have none."""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.cluster.lease.timing import NEVER
from proxy.shm.verdicts import Verdict

_EVIDENCE_TTL_MS: Final = 2_500  # two probes may be lost


class Situation(NamedTuple):
    """The inputs of a verdict."""

    is_active: bool  # for the sharing tag
    is_connected: bool  # False if the probes show that this node is cut off from the phones
    reaches_peer: bool
    is_waiting_for_peer: bool  # one may have changes that have not arrived
    shares_address: bool  # anycast: the peers receive a part of the traffic as well


class VerdictTracker:
    """Follows the evidence that the phones' packets arrive at this node, rather than at a peer that it cannot reach."""

    def __init__(self, now: int) -> None:
        self.verdict = Verdict.STANDBY
        self.serving_since = now  # since when the traffic has come here, with no gap in the evidence beyond its TTL
        self.evidence_at = NEVER
        self._peer_reached_at = now

    def on_evidence(self, now: int) -> None:
        """Record a sign that the traffic comes here: a SIP message, a response to the virtual IP, or the witness."""
        self.evidence_at = max(self.evidence_at, now)

    def has_fresh_evidence(self, now: int) -> bool:
        """Return True if the traffic has come here within the last seconds, or no peer could have taken it."""
        return now - max(self.evidence_at, self._peer_reached_at) < _EVIDENCE_TTL_MS

    def update(self, now: int, situation: Situation) -> Verdict:
        """Return the verdict."""
        is_alone = situation.is_waiting_for_peer and not situation.reaches_peer
        if not is_alone or self.verdict is Verdict.STANDBY:
            self._peer_reached_at = now  # for a node that has just become active, only later evidence counts
        is_shared = situation.is_waiting_for_peer and situation.shares_address
        was_active = self.verdict is not Verdict.STANDBY
        if is_shared or not (was_active and situation.is_connected and self.has_fresh_evidence(now)):
            self.serving_since = now
        if not situation.is_active:
            self.verdict = Verdict.STANDBY
        elif not situation.is_connected or (is_alone and self._has_lost_traffic(now)):
            self.verdict = Verdict.ISOLATED
        else:
            self.verdict = Verdict.SOLE if self.has_fresh_evidence(now) and not is_shared else Verdict.CONTESTED
        return self.verdict

    def _has_lost_traffic(self, now: int) -> bool:
        """Return True if nothing has arrived since the peers fell silent, or only until one could have taken over."""
        takeover_ms = 0 if self.has_fresh_evidence(now) else _EVIDENCE_TTL_MS
        return self.evidence_at <= self._peer_reached_at + takeover_ms
