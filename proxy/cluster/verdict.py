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
        self.sole_since = now  # the start of the current or the latest `Verdict.SOLE`
        self._evidence_at = NEVER
        self._peer_reached_at = now

    def on_evidence(self, now: int) -> None:
        """Record a sign that the traffic comes here: a SIP message, a response to the virtual IP, or the witness."""
        self._evidence_at = now

    def update(self, now: int, situation: Situation) -> Verdict:
        """Return the verdict."""
        if situation.reaches_peer or not situation.is_waiting_for_peer or self.verdict is Verdict.STANDBY:
            self._peer_reached_at = now  # a node that has just become active gets the same benefit of the doubt
        verdict = self._decide(now, situation)
        if verdict is Verdict.SOLE and self.verdict is not Verdict.SOLE:
            self.sole_since = now
        self.verdict = verdict
        return verdict

    def _decide(self, now: int, situation: Situation) -> Verdict:
        if not situation.is_active:
            return Verdict.STANDBY
        if not situation.is_connected:
            return Verdict.ISOLATED
        is_evidence_fresh = now - max(self._evidence_at, self._peer_reached_at) < _EVIDENCE_TTL_MS
        if not is_evidence_fresh and self._evidence_at < self._peer_reached_at + _EVIDENCE_TTL_MS:
            return Verdict.ISOLATED  # nothing has arrived since a peer could have taken over
        if situation.is_waiting_for_peer and (situation.shares_address or not is_evidence_fresh):
            return Verdict.CONTESTED
        return Verdict.SOLE
