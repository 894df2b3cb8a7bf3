"""What one node has observed about one lease: its peers, the witness, the virtual IP and its own connection."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from proxy.cluster.lease.comparison import has_recently_missed_probe, is_own_link_lossy, is_peer_better_connected
from proxy.cluster.lease.connectivity import Connectivity
from proxy.cluster.lease.messages import AddressProbe, Claim, LeaseRole
from proxy.cluster.lease.probes import ProbeHistory
from proxy.cluster.lease.timing import CANDIDATE_SILENCE_MS, NEVER, OVERDUE_MS
from proxy.cluster.lease.voters import PeerVoter, WitnessVoter

_MISSED_ADDRESS_PROBES: Final = 3


class Observations:
    """The inputs of a `Lease`. The caller keeps them current.

    Args:
        peers: The tag's other nodes.
        can_probe_address: False if the virtual IP has no UDP listener, or if the nodes share a machine.
    """

    def __init__(
        self, tag: str, node: int, peers: Collection[PeerVoter], connectivity: Connectivity, can_probe_address: bool
    ) -> None:
        self.tag = tag
        self.node = node
        self.peers = peers
        self.connectivity = connectivity
        self.can_probe_address = can_probe_address
        self.address_probes = ProbeHistory()
        self.witness = WitnessVoter()
        self.has_address = False
        self.is_in_maintenance = False

    # -- The peers ---------------------------------------------------------------------------------

    def get_claim(self, peer: PeerVoter) -> Claim:
        """Return a peer's latest claim for this lease."""
        return peer.get_claim(self.tag)

    def list_contacts(self, now: int) -> list[PeerVoter]:
        """Return the peers with which messages pass in both directions."""
        return [peer for peer in self.peers if peer.is_in_contact(now)]

    def list_successors(self, now: int) -> list[PeerVoter]:
        """Return the peers that could take over now."""
        contacts = self.list_contacts(now)
        return [
            x for x in contacts if x.message is not None and x.message.is_available and self.tag in x.message.claims
        ]

    def is_alone(self, now: int) -> bool:
        """Return True if this node has peers, and all are silent."""
        return bool(self.peers) and not self.list_contacts(now)

    def are_peers_overdue(self, now: int) -> bool:
        """Return True if this node is alone, or is about to be."""
        return bool(self.peers) and all(now - peer.received_at >= OVERDUE_MS for peer in self.list_contacts(now))

    def is_holder_unconnected(self, now: int) -> bool:
        """Return True if a peer holds the lease without any response to its probes, and its virtual IP is silent."""
        claims = map(self.get_claim, self.list_contacts(now))
        has_no_response = any(x.role == LeaseRole.HOLDING and x.link.reach < x.link.expected for x in claims)
        return has_no_response and self.can_probe_address and self.is_address_silent

    def find_last_claim_time(self) -> int:
        """Return when a peer last said that it holds or requests the lease."""
        claimants = (peer for peer in self.peers if self.get_claim(peer).role >= LeaseRole.REQUESTING)
        return max((peer.received_at for peer in claimants), default=NEVER)

    def has_better_peer(self, now: int) -> bool:
        """Return True if a peer that could take over gets responses that this node does not."""
        reports = ((self.get_claim(peer).link, peer.received_at) for peer in self.list_successors(now))
        return any(is_peer_better_connected(self.connectivity, link, received_at, now) for link, received_at in reports)

    def has_peer_with_less_loss(self, now: int) -> bool:
        """Return True if this node's link loses packets, and that of a peer that could take over does not."""
        return any(is_own_link_lossy(self.connectivity, self.get_claim(x).link, now) for x in self.list_successors(now))

    # -- Another holder ----------------------------------------------------------------------------

    def find_last_sign_of_holder(self) -> int:
        """Return when a peer last claimed the lease, or the virtual IP last responded."""
        return max(self.find_last_claim_time(), self.address_probes.confirmed_at)

    def is_address_responding(self, now: int) -> bool:
        """Return True if another node's workers read the virtual IP."""
        return now - self.address_probes.confirmed_at < CANDIDATE_SILENCE_MS

    @property
    def is_address_silent(self) -> bool:
        """True if several probes of the virtual IP have had no response, or if it cannot be probed."""
        return not self.can_probe_address or self.address_probes.pending_count > _MISSED_ADDRESS_PROBES

    def is_peer_renewing_key(self, now: int) -> bool:
        """Return True if the witness shows that another node holds the lease."""
        return self.witness.find_renewing_owner(now) not in (0, self.node)

    # -- This node's connection --------------------------------------------------------------------

    def is_cut_off(self, now: int) -> bool:
        """Return True if the peers are silent, and so is everything else that this node expects to respond."""
        return self.connectivity.is_lost and self.is_alone(now)

    def check_connection_in_doubt(self, now: int, is_active: bool) -> None:
        """Ask for probes if a peer or the virtual IP has just fallen silent, because the fault may be on this node."""
        if is_active:
            times = [peer.confirmed_at + OVERDUE_MS for peer in self.peers]
            times += (x.received_at for x in self.peers if self.get_claim(x).link.address & AddressProbe.MISSED)
        else:
            times = [self.find_last_sign_of_holder() + OVERDUE_MS]
            if has_recently_missed_probe(self.address_probes, now):
                times.append(self.address_probes.sent_at)
        self.connectivity.check_after(max((time for time in times if time <= now), default=NEVER))

    def accept_shared_silence(self, now: int, is_active: bool) -> None:
        """Stop expecting a response from a target whose silence, by comparison with a peer, is its own.

        A holder with a better peer hands over before that takes effect.
        """
        links = [self.get_claim(peer).link for peer in self.list_contacts(now)]
        is_no_worse = all(link.reach <= self.connectivity.reach for link in links)
        if self.is_address_responding(now) or (links and (is_active or is_no_worse)):
            self.connectivity.accept_silence(now)
