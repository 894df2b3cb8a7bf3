"""Whether a node without the lease may have the virtual IP, for whom it votes, and when it acquires the lease."""

from __future__ import annotations

from typing import Final

from proxy.cluster.lease.messages import LeaseRole
from proxy.cluster.lease.state import FORCE_MS, HANDOVER_TIMEOUT_MS, LeaseState, Obstacle
from proxy.cluster.lease.timing import (
    CANDIDATE_SILENCE_MS,
    LAST_HOLDER_WAIT_MS,
    LEASE_MS,
    NEVER,
    PREFERENCE_MS,
    RENEWAL_INTERVAL_MS,
    STANDBY_WAIT_MS,
    TAKEOVER_SILENCE_MS,
)

_MISSED_ADDRESS_PROBES: Final = 3


class StandbyRules(LeaseState):
    """The decisions of a node that does not hold the lease."""

    def _update_standby(self, now: int, has_address: bool) -> None:
        if not has_address:
            self._replaced_at, self.is_unconfirmed = NEVER, False
        if self._last_peer_claim_at() > max(self._released_at, now - LEASE_MS) or not self.has_successor(now):
            self._free_since = now
        if self.find_holder(now) or self._is_address_responding(now):
            self.is_last_holder, self._handover_at = False, NEVER
        is_forced = now < self._forced_at + FORCE_MS
        self._vote = 0 if is_forced else self._choose_peer_to_vote_for(now)
        self.obstacle = None if is_forced else self._find_obstacle(now)
        if self.is_unconfirmed and self._is_obstacle_temporary(now):
            self.obstacle = None  # it keeps the address meanwhile
        if self.obstacle or not has_address:
            is_resuming = self.is_last_holder and (self.role == LeaseRole.RESUMING or self.is_unconfirmed)
            self.role, self.is_unconfirmed = LeaseRole.RESUMING if is_resuming else LeaseRole.STANDBY, False
            self.obstacle = self.obstacle or Obstacle.NO_ADDRESS
            return
        if self.role != LeaseRole.REQUESTING:
            self.role, self._requested_at = LeaseRole.REQUESTING, now
        if is_forced or self._has_all_votes(now):
            self._acquire(now)
        else:
            self.obstacle = Obstacle.NO_VOTES

    def _is_obstacle_temporary(self, now: int) -> bool:
        """Return True if the last holder will overcome its obstacle by waiting."""
        if self.obstacle == Obstacle.UNFIT:
            return self._state.fitness.reaches_sip_peer and not self._list_peers_in_contact(now)
        return self.obstacle in (Obstacle.STARTING, Obstacle.SILENCE_TOO_SHORT, Obstacle.WITNESS_UNREACHABLE)

    def _acquire(self, now: int) -> None:
        if not self.is_unconfirmed or self._fit_holder_since == NEVER:
            self._fit_holder_since = now
        self.role, self.is_unconfirmed, self.is_last_holder = LeaseRole.HOLDING, False, True
        self._acquired_at, self._vote = now, 0

    def _choose_peer_to_vote_for(self, now: int) -> int:
        """Return the peer that asks for the lease, or 0. If this node asks too, the lower node ID wins."""
        nodes = [x.node for x in self._list_peers_in_contact(now) if self._role_of(x) >= LeaseRole.REQUESTING]
        if self._vote in nodes:
            return self._vote
        is_rival = self.role == LeaseRole.REQUESTING
        return min((node for node in nodes if not is_rival or node < self._state.node), default=0)

    def _find_obstacle(self, now: int) -> Obstacle | None:
        """Return why this node must not have the virtual IP, or None."""
        holders = [x for x in self.peers if self._role_of(x) == LeaseRole.HOLDING]
        if self._state.is_in_maintenance and not self.is_last_holder:
            return Obstacle.MAINTENANCE
        if any(now - x.received_at < CANDIDATE_SILENCE_MS for x in holders) or self._is_peer_requesting():
            return Obstacle.HELD_BY_PEER
        if now < self._replaced_at + PREFERENCE_MS:
            return Obstacle.REPLACED  # its keepalived may have displaced the new holder
        if self._is_leaving_lossy_link and now < self._released_at + PREFERENCE_MS:
            return Obstacle.HANDING_OVER
        if now < self._free_since + PREFERENCE_MS and (obstacle := self._find_preferred_peer(now)):
            return obstacle
        if holders or len(self._list_peers_in_contact(now)) < len(self.peers):
            return self._find_takeover_obstacle(now, CANDIDATE_SILENCE_MS)
        return None

    def _is_peer_requesting(self) -> bool:
        return any(x.node == self._vote and self._role_of(x) == LeaseRole.REQUESTING for x in self.peers)

    def _find_preferred_peer(self, now: int) -> Obstacle | None:
        """Return why a free lease is left to a peer for now, or None."""
        if not self.has_successor(now):
            return None
        if self._has_fitter_peer(now):
            return Obstacle.UNFIT
        if self._handover_at != NEVER and self._released_at < self._handover_at + HANDOVER_TIMEOUT_MS:
            return Obstacle.HANDING_OVER
        peers = filter(self._is_available, self._list_peers_in_contact(now))
        is_peer_resuming = any(self._role_of(peer) == LeaseRole.RESUMING for peer in peers)
        return Obstacle.PEER_PREFERRED if is_peer_resuming and self.role < LeaseRole.RESUMING else None

    def _has_all_votes(self, now: int) -> bool:
        missing = [x for x in self.peers if not x.has_voted_for(self._state.node, self.tag, self._requested_at)]
        if any(self._role_of(x) == LeaseRole.HANDING_OVER and x.is_in_contact(now) for x in self.peers):
            return False
        if not missing:
            return True
        if any(x.is_in_contact(now) for x in missing) or self._find_takeover_obstacle(now, TAKEOVER_SILENCE_MS):
            return False
        witness = self.witness
        return witness is None or self._is_witness_down(now) or witness.response.owner == self._state.node

    def _find_takeover_obstacle(self, now: int, silence_ms: int) -> Obstacle | None:
        """Return why the peers' silence does not allow a takeover yet, or None."""
        fitness, probes = self._state.fitness, self.address_probes
        if fitness.is_unfit(now):
            return Obstacle.UNFIT
        if self._is_address_responding(now):
            return Obstacle.ADDRESS_RESPONDS
        if not fitness.is_fit(now) or now < self._listening_since + LAST_HOLDER_WAIT_MS:
            return Obstacle.STARTING
        last_sign_at = max(self._last_peer_claim_at(), NEVER if probes is None else probes.confirmed_at)
        is_probed = probes is None or self.is_last_holder or probes.pending_count >= _MISSED_ADDRESS_PROBES
        if now < last_sign_at + silence_ms or not is_probed or not self._was_fit_during_silence(now, last_sign_at):
            return Obstacle.SILENCE_TOO_SHORT
        if self.witness is None or self._is_witness_down(now) or self.witness.is_key_free_for(self._state.node, now):
            return None
        return Obstacle.WITNESS_UNREACHABLE if self.witness.is_lost(now) else Obstacle.WITNESS_DENIES

    def _was_fit_during_silence(self, now: int, silent_since: int) -> bool:
        """Return True if the router has responded to every probe since the peer's last sign, or else for long."""
        fitness = self._state.fitness
        history, since = fitness.history, max(silent_since, self._listening_since + RENEWAL_INTERVAL_MS)
        if not fitness.method:
            return True
        if history.pending_count > 1:
            return False
        wait_ms = LAST_HOLDER_WAIT_MS if self.is_last_holder else STANDBY_WAIT_MS
        return history.lossless_since <= since or now >= history.reachable_since + wait_ms

    def _is_witness_down(self, now: int) -> bool:
        """Return True if the witness is of no use to any node, so that the lease must do without it.

        A witness that has vanished together with the peer may still vote for that peer.
        """
        assert self.witness is not None
        if self.witness.is_refusing:
            return True
        if not self.witness.is_lost(now):
            return False
        messages = [peer.message for peer in self.peers if peer.message is not None]
        if self.is_last_holder or not messages:
            return now >= self._listening_since + STANDBY_WAIT_MS
        return all(message.has_lost_witness for message in messages)

    def _is_address_responding(self, now: int) -> bool:
        return self.address_probes is not None and now - self.address_probes.confirmed_at < CANDIDATE_SILENCE_MS
