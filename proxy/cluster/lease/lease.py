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

from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from proxy.cluster.lease.fitness import Fitness
from proxy.cluster.lease.messages import Claim, LeaseRole
from proxy.cluster.lease.probes import ProbeHistory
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
from proxy.cluster.lease.voters import WITNESS_KEY_TTL_MS, PeerVoter, WitnessRequest, WitnessVoter

_MISSED_ADDRESS_PROBES: Final = 3
_SIMULTANEOUS_LOSS_MS: Final = 2_000  # a peer that fell silent earlier than the router has failed by itself
_HANDOVER_NOTICE_MS: Final = 300  # for the peer's keepalived to start listening
_HANDOVER_TIMEOUT_MS: Final = 10_000
_HANDOVER_RETRY_DELAY_MS: Final = 60_000
_LOSSY_HANDOVER_INTERVAL_MS: Final = 600_000  # the loss may follow the traffic
_FORCE_MS: Final = 10_000
_OLDEST_LEASE_MS: Final = 1 << 48


class Obstacle(StrEnum):
    """Why a node has no lease, in words for the operator. All but the last two also deny it the virtual IP."""

    STARTING = "this node is looking for its peers"
    HELD_BY_PEER = "a peer holds the lease"
    MAINTENANCE = "this node is in maintenance"
    HANDING_OVER = "this node is handing over to a peer"
    REPLACED = "a peer has taken over"
    PEER_PREFERRED = "a peer that is better placed is about to take over"
    UNFIT = "this node gets no response from its router"
    ADDRESS_RESPONDS = "the peer is silent, but the virtual IP responds"
    SILENCE_TOO_SHORT = "the peer has not been silent for long enough"
    WITNESS_DENIES = "the witness votes for a peer"
    WITNESS_UNREACHABLE = "this node reaches neither its peer nor the witness"
    NO_ADDRESS = "this node does not have the virtual IP"
    NO_VOTES = "this node is waiting for votes"


@dataclass(slots=True)
class NodeState:
    """What all leases of a node have in common."""

    node: int
    fitness: Fitness
    is_in_maintenance: bool = False


class Lease:
    """This node's state for one lease. Call `update` after each event, and at least every `RENEWAL_INTERVAL_MS`.

    Args:
        peers: The tag's other nodes. The caller keeps this collection current.
        epoch: The tag's epoch if it is active on this node, because only the clusterer has restarted; otherwise 0.
    """

    def __init__(self, tag: str, state: NodeState, peers: Collection[PeerVoter], now: int, epoch: int = 0) -> None:
        self.tag, self.peers, self._state = tag, peers, state
        self.witness: WitnessVoter | None = None
        self.role = LeaseRole.REQUESTING if epoch else LeaseRole.STANDBY
        self.obstacle: Obstacle | None = Obstacle.NO_VOTES if epoch else Obstacle.STARTING
        self.is_unconfirmed = bool(epoch)  # the tag is still active here, but a peer may have taken over
        self.epoch = epoch  # of this node's last activation; set by the caller
        self.address_probes: ProbeHistory | None = ProbeHistory()  # None if the virtual IP cannot be probed
        self.is_last_holder = bool(epoch)
        self._vote = 0
        self._updated_at = self._listening_since = self._requested_at = self._free_since = now
        self._acquired_at = self._fit_holder_since = self._released_at = NEVER
        self._handover_at = self._left_lossy_link_at = self._replaced_at = self._forced_at = NEVER

    @property
    def is_held(self) -> bool:
        """True if this node may act for the tag."""
        return self.role >= LeaseRole.HOLDING

    @property
    def may_have_address(self) -> bool:
        """True if keepalived or Pacemaker may give this node the virtual IP."""
        return self.obstacle in (None, Obstacle.NO_ADDRESS, Obstacle.NO_VOTES)

    def make_claim(self, now: int, epoch: int) -> Claim:
        """Return the claim to send to the peers. `epoch` is the tag's latest epoch."""
        return Claim(self.role, self._vote, self._held_ms(now) if self.is_held else 0, epoch)

    def find_holder(self, now: int) -> int:
        """Return the ID of the node that is known to hold the lease, or 0."""
        holders = (x.node for x in self.peers if x.is_in_contact(now) and self._role_of(x) >= LeaseRole.HOLDING)
        return self._state.node if self.is_held else next(holders, 0)

    def has_successor(self, now: int) -> bool:
        """Return True if a peer could take over now."""
        return any(map(self._is_available, self._list_peers_in_contact(now)))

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

    # -- The holder --------------------------------------------------------------------------------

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
        if now >= self._handover_at + _HANDOVER_TIMEOUT_MS or is_successor_gone:
            self.role, self.obstacle = LeaseRole.HOLDING, None  # nothing moves the address
        elif now >= self._handover_at + _HANDOVER_NOTICE_MS:
            self.obstacle = Obstacle.HANDING_OVER

    @property
    def _is_leaving_lossy_link(self) -> bool:
        """True during a handover in which the successor's silence means nothing, because the loss causes it."""
        return self._handover_at == self._left_lossy_link_at != NEVER

    def _held_ms(self, now: int) -> int:
        """Return for how long this node has held the lease and been fit. Of two holders, the longer one wins."""
        return _OLDEST_LEASE_MS if now < self._forced_at + _FORCE_MS else now - self._fit_holder_since

    def _has_stronger_rival(self, now: int) -> bool:
        """Return True if a peer or the witness names another holder that takes precedence."""
        for peer in self.peers:
            if self._role_of(peer) >= LeaseRole.HOLDING and peer.received_at > self._acquired_at:
                # Each node overestimates its own lead by the delay of the other's message.
                lead_ms = self._held_ms(peer.received_at) - peer.get_claim(self.tag).held_ms
                is_tie = abs(lead_ms) < RENEWAL_INTERVAL_MS
                if now - peer.received_at < LEASE_MS and (peer.node < self._state.node if is_tie else lead_ms < 0):
                    return True
        if self.witness is None or self._list_peers_in_contact(now) or now < self._forced_at + _FORCE_MS:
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

    # -- The standby -------------------------------------------------------------------------------

    def _update_standby(self, now: int, has_address: bool) -> None:
        if not has_address:
            self._replaced_at, self.is_unconfirmed = NEVER, False
        if self._last_peer_claim_at() > max(self._released_at, now - LEASE_MS) or not self.has_successor(now):
            self._free_since = now
        if self.find_holder(now) or self._is_address_responding(now):
            self.is_last_holder, self._handover_at = False, NEVER
        is_forced = now < self._forced_at + _FORCE_MS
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
        if self._handover_at != NEVER and self._released_at < self._handover_at + _HANDOVER_TIMEOUT_MS:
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

    # -- The peers ---------------------------------------------------------------------------------

    def _role_of(self, peer: PeerVoter) -> int:
        return peer.get_claim(self.tag).role

    def _last_peer_claim_at(self) -> int:
        """Return when a peer last said that it holds or requests the lease."""
        return max((x.received_at for x in self.peers if self._role_of(x) >= LeaseRole.REQUESTING), default=NEVER)

    def _list_peers_in_contact(self, now: int) -> list[PeerVoter]:
        return [peer for peer in self.peers if peer.is_in_contact(now)]

    def _is_available(self, peer: PeerVoter) -> bool:
        return peer.message is not None and peer.message.is_available and self.tag in peer.message.claims

    def _has_fitter_peer(self, now: int) -> bool:
        is_fitter = self._state.fitness.is_peer_fitter
        peers = filter(self._is_available, self._list_peers_in_contact(now))
        return any(peer.message is not None and is_fitter(peer.message, peer.received_at, now) for peer in peers)

    def _has_peer_with_better_link(self, now: int) -> bool:
        messages = (peer.message for peer in self._list_peers_in_contact(now) if self._is_available(peer))
        return any(message and self._state.fitness.has_worse_link_than(message, now) for message in messages)
