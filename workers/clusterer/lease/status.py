"""Describes the leases for `cluster_status`, the status page and the health check."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from proxy.cluster.lease.lease import Lease
from proxy.cluster.lease.messages import NO_ROUTER_RESPONSE
from workers.clusterer.lease.keeper import LeaseKeeper
from workers.clusterer.lease.tag_lease import TagLease

_GUARANTEE_TEXTS: Final = {
    "witness": "The witness decides if the nodes cannot reach each other.",
    "router": "A node that is cut off does not serve. Two that reach their router, but not each other, both do.",
    "peer": "The router does not respond to probes, so a node that is cut off may take over.",
    "none": "A peer runs a version without leases, and serves whenever it has the virtual IP.",
}


def describe_leases(keeper: LeaseKeeper, now: int) -> list[dict[str, Any]]:
    """Return the state of each lease."""
    return [
        {
            "tag": each.name,
            "holder": each.lease.find_holder(now),
            "is_held": each.lease.is_held,
            "may_have_address": each.lease.may_have_address,
            "reason": each.lease.obstacle or "",
            "guarantee": (guarantee := _find_guarantee(keeper, each, now)),
            "guarantee_text": _GUARANTEE_TEXTS[guarantee],
        }
        for each in keeper.leases.values()
    ]


def find_lease_faults(keeper: LeaseKeeper, now: int) -> Iterator[str]:
    """Yield the reasons why this node could not take over, or would do so without a safeguard."""
    if keeper.state.is_in_maintenance:
        yield "maintenance is on"
    if keeper.state.fitness.is_unfit(now):
        yield "the router does not respond"
    if keeper.witness is not None and any(_has_lost_witness(x.lease, now) for x in keeper.leases.values()):
        yield f"the witness does not respond: {keeper.witness.error or 'timeout'}"
    for each in keeper.leases.values():
        if each.has_address and each.lease.find_holder(now) not in (0, keeper.state.node):
            yield f"the virtual IP {each.address} is assigned without the lease: check sipherd-health.service"


def list_ineligible_peers(keeper: LeaseKeeper) -> set[int]:
    """Return the peers that could not take over, because they are in maintenance or get no response from the router."""
    messages = {x.node: x.message for each in keeper.exchanges.values() for x in each.peers.values() if x.message}
    return {
        node
        for node, message in messages.items()
        if not message.is_available or (message.probe_method and message.router_reachable_ms == NO_ROUTER_RESPONSE)
    }


def _has_lost_witness(lease: Lease, now: int) -> bool:
    return lease.witness is None or lease.witness.is_lost(now)


def _find_guarantee(keeper: LeaseKeeper, tag_lease: TagLease, now: int) -> str:
    if keeper.exchanges[tag_lease.cluster.settings.cluster].old_peers:
        return "none"
    if not _has_lost_witness(tag_lease.lease, now):
        return "witness"
    methods = [peer.message.probe_method for peer in tag_lease.lease.peers if peer.message is not None]
    return "router" if keeper.state.fitness.method and all(methods) else "peer"
