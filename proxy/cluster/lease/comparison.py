"""Compares this node's connection with a peer's, while the two are in contact.

The holder decides on a handover. The standby contributes what its probes of the virtual IP show.
"""

from __future__ import annotations

from typing import Final

from proxy.cluster.lease.connectivity import Connectivity, Reach
from proxy.cluster.lease.messages import AddressProbe, LinkReport
from proxy.cluster.lease.probes import ProbeHistory
from proxy.cluster.lease.timing import CANDIDATE_SILENCE_MS, RENEWAL_INTERVAL_MS, STANDBY_LISTENING_MS

_DOUBT_MS: Final = 1_000  # for how long a silent virtual IP is probed quickly, and makes both nodes check their links
# A link is lossy if probes were missed so many separate times within the period, and for longer than a burst.
_GAPS_FOR_PACKET_LOSS: Final = 4
_PACKET_LOSS_PERIOD_MS: Final = 6_000
_BURST_MS: Final = 3_500


def has_just_missed_probe(address_probes: ProbeHistory) -> bool:
    """Return True in the first second after a probe of the virtual IP got no response."""
    return address_probes.pending_count > 1 and address_probes.sent_at - address_probes.silent_since < _DOUBT_MS


def has_recently_missed_probe(address_probes: ProbeHistory, now: int) -> bool:
    """Return True while both nodes should check their links, because a probe of the virtual IP was missed."""
    return has_just_missed_probe(address_probes) or bool(address_probes.list_gap_times(now - _DOUBT_MS))


def make_link_report(connectivity: Connectivity, address_probes: ProbeHistory, now: int) -> LinkReport:
    """Return what this node tells its peers about its connection."""
    address = AddressProbe.NOTHING
    if now - address_probes.confirmed_at < CANDIDATE_SILENCE_MS:
        address |= AddressProbe.RESPONDS
    if has_recently_missed_probe(address_probes, now):
        address |= AddressProbe.MISSED
    if _is_lossy(address_probes, now) and connectivity.has_link(now) and not _count_own_gaps(connectivity, now):
        address |= AddressProbe.LOSSY
    if not connectivity.reach:
        return LinkReport(expected=connectivity.expected, address=address)
    response_age_ms = now - connectivity.probes[connectivity.reach].confirmed_at
    reach_age_ms = now - connectivity.reach_since
    connected_ms = now - connectivity.unconnected_at
    return LinkReport(connectivity.reach, connectivity.expected, response_age_ms, reach_age_ms, address, connected_ms)


def is_peer_better_connected(connectivity: Connectivity, peer: LinkReport, received_at: int, now: int) -> bool:
    """Return True if a peer gets a kind of response that this node does not, and the virtual IP seems dead.

    A router that has just returned may respond to one node a second before the other, which does not count. While this
    node's link works, a brief silence of the virtual IP does not count either, because the peer may be losing packets.
    """
    signs_of_life = AddressProbe.RESPONDS | AddressProbe.MISSED if connectivity.reach else AddressProbe.RESPONDS
    if peer.reach <= connectivity.reach or peer.address & signs_of_life or connectivity.has_traffic(now):
        return False
    missing = (history for kind, history in connectivity.probes.items() if connectivity.reach < kind <= peer.reach)
    history = max(missing, key=lambda each: each.silent_since)
    is_current = received_at - peer.response_age_ms >= history.silent_since + RENEWAL_INTERVAL_MS
    better_for_ms = peer.reach_age_ms if connectivity.reach else peer.connected_ms
    is_settled = better_for_ms >= min(received_at - history.silent_since, STANDBY_LISTENING_MS)
    return history.is_lost and is_current and is_settled


def is_own_link_lossy(connectivity: Connectivity, peer: LinkReport, now: int) -> bool:
    """Return True if packets between the nodes get lost, and so do this node's other probes, but not the peer's."""
    return bool(peer.address & AddressProbe.LOSSY) and _count_own_gaps(connectivity, now) >= _GAPS_FOR_PACKET_LOSS


def _is_lossy(history: ProbeHistory, now: int) -> bool:
    times = history.list_gap_times(now - _PACKET_LOSS_PERIOD_MS)
    return len(times) >= _GAPS_FOR_PACKET_LOSS and times[-1] - times[0] > _BURST_MS


def _count_own_gaps(connectivity: Connectivity, now: int) -> int:
    """Return the recent gaps in the router's ARP responses. It may limit the rate of its other responses."""
    return len(connectivity.probes[Reach.LINK].list_gap_times(now - _PACKET_LOSS_PERIOD_MS))
