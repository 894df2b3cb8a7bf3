"""Describes the leases for `cluster_status`, the console and the health check."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from proxy.cluster.lease.connectivity import Reach
from proxy.cluster.lease.messages import AddressProbe
from proxy.cluster.lease.table import Reason, State
from workers.clusterer.lease.keeper import LeaseKeeper
from workers.clusterer.lease.tag_lease import TagLease
from workers.clusterer.node_report import MAINTENANCE_FAULT
from workers.runtime.readiness_problems import NodeFault, ProblemKind
from workers.system.kernel_addresses import IpAddress

_SILENT_ADDRESS_MS: Final = 3_000  # longer than any failover
_GUARANTEE_TEXTS: Final = {
    "witness": "The witness decides if the nodes cannot reach each other.",
    "router": "A node that is cut off does not serve. Two that reach their router, but not each other, both do.",
    "peer": "Nothing responds to a node's probes, so one that is cut off may take over: set [cluster] probe_hosts.",
}
_ARP_ONLY_TEXT: Final = (
    " Only ARP gets a response, so a node does not notice if its own firewall cuts it off: set [cluster] probe_hosts."
)
_UNPROBED_ADDRESS_TEXT: Final = (
    " The standby gets no response from the virtual IP over UDP, so it takes over if VRRP and the cluster link fail."
)


def describe_leases(keeper: LeaseKeeper, now: int) -> list[dict[str, Any]]:
    """Return the state of each lease."""
    return [
        {
            "tag": each.name,
            "address": str(each.address),
            "lease_state": each.lease.state,
            "verdict": each.verdict.verdict.name.lower(),
            "holder": each.lease.find_holder(now),
            "is_held": each.lease.is_held,
            "is_served": not describe_outage(each, now),
            "may_have_address": each.lease.may_have_address,
            "reason": describe_reason(each, now),
            "responses": each.seen.connectivity.reach.name.lower().replace("_", " "),
            "guarantee": (guarantee := _find_guarantee(each, now)),
            "guarantee_text": _GUARANTEE_TEXTS[guarantee] + _describe_gaps(each, guarantee, now),
        }
        for each in keeper.leases.values()
    ]


def describe_reason(tag_lease: TagLease, now: int) -> str:
    """Return why this node does not hold a lease, or is giving it up; otherwise ""."""
    lease = tag_lease.lease
    if lease.is_held:
        return "" if lease.may_have_address else "this node is handing over to a peer"
    if lease.reason is not None:
        return lease.reason.value
    if tag_lease.seen.is_cut_off(now):
        return "this node gets no response from any other machine"
    return "this node is waiting for votes" if tag_lease.seen.has_address else "this node does not have the virtual IP"


def describe_outage(tag_lease: TagLease, now: int) -> str:
    """Return why no node seems to serve a virtual IP, and what to do; "" if one does, or did a moment ago."""
    if now < tag_lease.outage_at or tag_lease.lease.reason is Reason.HELD_BY_PEER:
        return ""
    if tag_lease.lease.reason is Reason.MAINTENANCE:
        remedy = "run `sipherd cluster maintenance off`"
    elif tag_lease.lease.state is State.CANDIDATE and not tag_lease.seen.has_address:
        remedy = "run `systemctl restart keepalived sipherd-health`, or see `crm status`"
    else:
        remedy = f"if the other node is down, run `sipherd ctl clusterer_shtag_set_active {tag_lease.name}`"
    return f"no node serves {tag_lease.address}: {describe_reason(tag_lease, now)}; {remedy}"


def find_lease_faults(keeper: LeaseKeeper, now: int) -> Iterator[NodeFault]:
    """Yield the reasons why this node could not take over, or would do so without a safeguard."""
    leases = keeper.leases.values()
    if keeper.is_in_maintenance:
        yield MAINTENANCE_FAULT
    if any(each.seen.connectivity.is_lost for each in leases):
        yield NodeFault(ProblemKind.LEASE, "the router does not respond")
    if keeper.witness is not None and not all(each.seen.witness.is_responding(now) for each in leases):
        yield NodeFault(ProblemKind.WITNESS, f"the witness does not respond: {keeper.witness.error or 'timeout'}")
    for each in leases:
        if each.seen.has_address and each.lease.find_holder(now) not in (0, each.seen.node):
            advice = "if keepalived has assigned it, check sipherd-health.service; otherwise remove it"
            text = f"the virtual IP {each.address} is assigned without the lease: {advice}"
            yield NodeFault(ProblemKind.LEASE, text)
        if _has_address_fallen_silent(each, now):
            holder = each.lease.find_holder(now)
            text = f"the virtual IP {each.address} has stopped responding: check that node {holder} admits SIP over UDP"
            yield NodeFault(ProblemKind.SERVICE, text)


def _has_address_fallen_silent(tag_lease: TagLease, now: int) -> bool:
    """Return True if a peer holds the lease, and its virtual IP has responded to probes before but does no longer.

    That moves no address, because a firewall between the nodes looks the same as one in front of the phones.
    """
    probes = tag_lease.seen.address_probes
    is_held_by_peer = tag_lease.lease.find_holder(now) not in (0, tag_lease.seen.node)
    has_fallen_silent = tag_lease.has_address_responded and probes.sent_at - probes.silent_since >= _SILENT_ADDRESS_MS
    return is_held_by_peer and has_fallen_silent


def list_addresses_of_silent_holders(keeper: LeaseKeeper, now: int) -> set[IpAddress]:
    """Return the virtual IPs that an unreachable peer is known to serve."""
    leases = keeper.leases.values()
    return {x.address for x in leases if x.seen.is_address_responding(now) or x.seen.is_peer_renewing_key(now)}


def list_ineligible_peers(keeper: LeaseKeeper) -> set[int]:
    """Return the peers that could not take over, because they are in maintenance or their probes get no response."""
    messages = {x.node: x.message for each in keeper.exchanges.values() for x in each.peers.values() if x.message}
    return {
        node
        for node, message in messages.items()
        if not message.is_available or any(x.link.reach < x.link.expected for x in message.claims.values())
    }


def _find_guarantee(tag_lease: TagLease, now: int) -> str:
    messages = [peer.message for peer in tag_lease.seen.list_contacts(now) if peer.message is not None]
    if tag_lease.seen.witness.is_responding(now) and not any(message.has_lost_witness for message in messages):
        return "witness"
    return "router" if _find_least_reach(tag_lease, now) else "peer"


def _find_least_reach(tag_lease: TagLease, now: int) -> int:
    seen = tag_lease.seen
    return min([seen.connectivity.reach, *(seen.get_claim(peer).link.reach for peer in seen.list_contacts(now))])


def _describe_gaps(tag_lease: TagLease, guarantee: str, now: int) -> str:
    """Return the exceptions to a guarantee that follow from probes without a response."""
    seen = tag_lease.seen
    has_only_arp = _find_least_reach(tag_lease, now) == Reach.LINK and not tag_lease.network.has_last_resort
    text = _ARP_ONLY_TEXT if has_only_arp else ""
    contacts = seen.list_contacts(now)
    if tag_lease.lease.is_held:
        is_probed = any(seen.get_claim(peer).link.address & AddressProbe.RESPONDS for peer in contacts)
    else:
        is_probed = seen.is_address_responding(now)
    is_gap = guarantee in ("router", "peer") and contacts and tag_lease.lease.find_holder(now) and not is_probed
    return text + (_UNPROBED_ADDRESS_TEXT if is_gap else "")
