"""What one node knows about one lease, on which the decisions of the holder and of the standby rest."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from proxy.cluster.lease.fitness import Fitness
from proxy.cluster.lease.messages import LeaseRole
from proxy.cluster.lease.probes import ProbeHistory
from proxy.cluster.lease.timing import (
    NEVER,
)
from proxy.cluster.lease.voters import PeerVoter, WitnessVoter

HANDOVER_TIMEOUT_MS: Final = 10_000
FORCE_MS: Final = 10_000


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


class LeaseState:
    """This node's state for one lease.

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

    def find_holder(self, now: int) -> int:
        """Return the ID of the node that is known to hold the lease, or 0."""
        holders = (x.node for x in self.peers if x.is_in_contact(now) and self._role_of(x) >= LeaseRole.HOLDING)
        return self._state.node if self.is_held else next(holders, 0)

    def has_successor(self, now: int) -> bool:
        """Return True if a peer could take over now."""
        return any(map(self._is_available, self._list_peers_in_contact(now)))

    @property
    def _is_leaving_lossy_link(self) -> bool:
        """True during a handover in which the successor's silence means nothing, because the loss causes it."""
        return self._handover_at == self._left_lossy_link_at != NEVER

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
