"""Translates a node's health and leases into its part in keepalived's election."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from workers.runtime.health_problems import STATUS_KEY_FOR_ADDRESS_OBSTACLES, STATUS_KEY_FOR_LEASE_RANKS, LeaseRank

# What is added to the VRRP priority. keepalived treats the last two as a fault.
PRIORITY_OF_SOLE_HOLDER: Final = 20
PRIORITY_IF_SYNCED: Final = 10
PRIORITY_IF_NOT_SYNCED: Final = 0
PRIORITY_DURING_TRIAL: Final = -50
PRIORITY_IF_NOT_SERVING: Final = -254
PRIORITY_WITHOUT_LEASE: Final = -255


class Standing(NamedTuple):
    """A node's rank for the virtual IPs that move together, and why it is below `LeaseRank.ELIGIBLE`."""

    rank: LeaseRank = LeaseRank.ELIGIBLE
    reason: str = ""


def find_standing(cluster_status: Mapping[str, Any] | None, tag: str | None) -> Standing:
    """Return the standing for one sharing tag, or for all. `cluster_status` is None if there is no cluster."""
    if cluster_status is None:
        return Standing()
    if not cluster_status:
        return Standing(LeaseRank.DENIED, "the clusterer is starting")
    ranks = cluster_status.get(STATUS_KEY_FOR_LEASE_RANKS, {})
    standings = {
        name: Standing(LeaseRank(ranks.get(name, LeaseRank.DENIED if reason else LeaseRank.ELIGIBLE)), reason)
        for name, reason in cluster_status.get(STATUS_KEY_FOR_ADDRESS_OBSTACLES, {}).items()
    }
    if tag is not None:
        return standings.get(tag, Standing(LeaseRank.DENIED, f"there is no sharing tag {tag} with an address"))
    leaving = (each for each in standings.values() if each.rank is LeaseRank.LEAVING)
    return next(leaving, max(standings.values(), default=Standing()))


def choose_priority(rank: LeaseRank, is_synced: bool) -> int:
    """Return what to add to the VRRP priority of a node that is able to serve."""
    if rank is LeaseRank.ELIGIBLE:
        return PRIORITY_IF_SYNCED if is_synced else PRIORITY_IF_NOT_SYNCED
    priorities = {LeaseRank.SOLE: PRIORITY_OF_SOLE_HOLDER, LeaseRank.TRYING: PRIORITY_DURING_TRIAL}
    return priorities.get(rank, PRIORITY_WITHOUT_LEASE)
