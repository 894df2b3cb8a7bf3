"""One node's decisions about the lease of one sharing tag.

A node holds the lease only while it has the tag's virtual IP. While a node holds it, the others must not take the
address. While none does, keepalived or Pacemaker chooses among the nodes that may, and the chosen node asks for votes.

- A node gets the lease if each peer votes for it or is silent. Silence counts only if this node is fit, the virtual IP
  does not respond, and the witness, if there is one, agrees.
- It loses the lease if it loses the address, if it is cut off, if a peer is fitter, or if it meets an older holder.
  It hands the lease over in maintenance, and if its link loses packets while that of a peer does not.
- It must confirm the lease after a pause of `LEASE_MS`, in which a peer may have taken over.
"""

from __future__ import annotations

from typing import Final

from proxy.cluster.lease.messages import Claim, LeaseRole
from proxy.cluster.lease.probes import ProbeHistory
from proxy.cluster.lease.standby import StandbyRules
from proxy.cluster.lease.state import FORCE_MS, HANDOVER_TIMEOUT_MS, Obstacle
from proxy.cluster.lease.timing import (
    LEASE_MS,
    RENEWAL_INTERVAL_MS,
)
from proxy.cluster.lease.voters import WITNESS_KEY_TTL_MS, WitnessRequest

_SIMULTANEOUS_LOSS_MS: Final = 2_000  # a peer that fell silent earlier than the router has failed by itself
_HANDOVER_NOTICE_MS: Final = 300  # for the peer's keepalived to start listening
_HANDOVER_RETRY_DELAY_MS: Final = 60_000
_LOSSY_HANDOVER_INTERVAL_MS: Final = 600_000  # the loss may follow the traffic
_OLDEST_LEASE_MS: Final = 1 << 48


class Lease(StandbyRules):
    """Adds the holder's decisions. Call `update` after each event, and at least every `RENEWAL_INTERVAL_MS`."""

    def make_claim(self, now: int, epoch: int) -> Claim:
        """Return the claim to send to the peers. `epoch` is the tag's latest epoch."""
        return Claim(self.role, self._vote, self._held_ms(now) if self.is_held else 0, epoch)

    def is_urgent(self, now: int) -> bool:
        """Return True if the next update should follow after `RETRY_INTERVAL_MS`."""
        if self.role in (LeaseRole.REQUESTING, LeaseRole.HANDING_OVER):
            return True
        has_doubt = self.is_held or any(peer.is_late(now) for peer in self.peers)
        return has_doubt and self._state.fitness.history.is_retrying

    def hand_over(self, now: int) -> None:
        """Let a peer prepare, and then give up the virtual IP. The lease ends when the address has left."""
        if self.role == LeaseRole.HOLDING:
            self.role, self._handover_at = LeaseRole.HANDING_OVER, now

    def force(self, now: int) -> None:
        """Take the lease without any vote, if this node has the virtual IP or gets it within ten seconds."""
        self._forced_at = now

    def update(self, now: int, has_address: bool) -> None:
        """Acquire, keep or give up the lease."""
        if now - self._updated_at >= LEASE_MS:
            self._on_pause(now)
        self._updated_at = now
        if self.is_held:
            self._update_holder(now, has_address)
        elif self.is_unconfirmed and any(x.get_claim(self.tag).epoch > self.epoch for x in self.peers):
            self._give_way(now)
        if not self.is_held:
            self._update_standby(now, has_address)

    def choose_witness_request(self) -> WitnessRequest:
        """Return what to ask the witness now."""
        if self.role >= LeaseRole.REQUESTING:
            return WitnessRequest.HOLD
        if self.witness is not None and self.witness.response.owner == self._state.node:
            return WitnessRequest.RELEASE
        return WitnessRequest.CHALLENGE if self.obstacle == Obstacle.WITNESS_DENIES else WitnessRequest.READ

    def _on_pause(self, now: int) -> None:
        """Distrust what was known before this process stopped running, unless no peer was left to take over."""
        if self.is_held and not self._list_peers_in_contact(self._updated_at - _SIMULTANEOUS_LOSS_MS):
            return
        self._listening_since = self._requested_at = now
        if self.is_held:
            self.role, self.is_unconfirmed = LeaseRole.REQUESTING, True

    def _update_holder(self, now: int, has_address: bool) -> None:
        may_hand_over = now >= self._handover_at + _HANDOVER_RETRY_DELAY_MS
        if not self._state.fitness.is_fit(now):
            self._fit_holder_since = now
        if not has_address:
            self._release(now, LeaseRole.STANDBY)
        elif self._has_stronger_rival(now):
            self._give_way(now)
        elif self._is_cut_off(now):
            self._release(now, LeaseRole.RESUMING)
        elif self._has_fitter_peer(now) and may_hand_over:
            self._handover_at = now
            self._release(now, LeaseRole.STANDBY)
        elif self.role == LeaseRole.HANDING_OVER:
            self._continue_handover(now)
        elif self._state.is_in_maintenance and may_hand_over and self.has_successor(now):
            self.hand_over(now)
        elif now >= self._left_lossy_link_at + _LOSSY_HANDOVER_INTERVAL_MS and self._has_peer_with_better_link(now):
            self._handover_at = self._left_lossy_link_at = now
            self.role = LeaseRole.HANDING_OVER

    def _continue_handover(self, now: int) -> None:
        is_successor_gone = not (self.has_successor(now) or self._is_leaving_lossy_link)
        if now >= self._handover_at + HANDOVER_TIMEOUT_MS or is_successor_gone:
            self.role, self.obstacle = LeaseRole.HOLDING, None  # nothing moves the address
        elif now >= self._handover_at + _HANDOVER_NOTICE_MS:
            self.obstacle = Obstacle.HANDING_OVER

    def _held_ms(self, now: int) -> int:
        """Return for how long this node has held the lease and been fit. Of two holders, the longer one wins."""
        return _OLDEST_LEASE_MS if now < self._forced_at + FORCE_MS else now - self._fit_holder_since

    def _has_stronger_rival(self, now: int) -> bool:
        """Return True if a peer or the witness names another holder that takes precedence."""
        for peer in self.peers:
            if self._role_of(peer) >= LeaseRole.HOLDING and peer.received_at > self._acquired_at:
                # Each node overestimates its own lead by the delay of the other's message.
                lead_ms = self._held_ms(peer.received_at) - peer.get_claim(self.tag).held_ms
                is_tie = abs(lead_ms) < RENEWAL_INTERVAL_MS
                if now - peer.received_at < LEASE_MS and (peer.node < self._state.node if is_tie else lead_ms < 0):
                    return True
        if self.witness is None or self._list_peers_in_contact(now) or now < self._forced_at + FORCE_MS:
            return False
        response = self.witness.response
        is_renewed = response.sent_at > self._acquired_at + WITNESS_KEY_TTL_MS + RENEWAL_INTERVAL_MS
        return is_renewed and self.witness.is_in_contact(now) and response.owner not in (0, self._state.node)

    def _is_cut_off(self, now: int) -> bool:
        """Return True if this node has lost its router together with a peer, which may be taking over.

        A node whose peers were gone before, or that still reaches other machines, keeps serving.
        """
        fitness = self._state.fitness
        if not fitness.is_unfit(now) or self._list_peers_in_contact(now):
            return False
        if self.witness is not None and self.witness.is_in_contact(now):
            return self.witness.response.is_challenged
        was_alone = not self._list_peers_in_contact(fitness.history.silent_since - _SIMULTANEOUS_LOSS_MS)
        return not (was_alone or fitness.reaches_sip_peer)

    def _release(self, now: int, role: LeaseRole) -> None:
        self.role, self.is_unconfirmed, self._free_since, self._released_at = role, False, now, now
        if self.address_probes is not None:
            self.address_probes = ProbeHistory()

    def _give_way(self, now: int) -> None:
        self._release(now, LeaseRole.STANDBY)
        self._replaced_at, self.is_last_holder = now, False
