"""Connects one lease to its sharing tag, its peers' messages and the probe of its virtual IP."""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import ip_address
from typing import Final

from proxy.cluster.cluster import Cluster
from proxy.cluster.lease.comparison import has_just_missed_probe
from proxy.cluster.lease.lease import Lease
from proxy.cluster.lease.messages import AddressProbe
from proxy.cluster.lease.observations import Observations
from proxy.cluster.lease.table import Condition, State, Transition
from proxy.cluster.lease.timing import (
    NEVER,
    OVERDUE_MS,
    RENEWAL_INTERVAL_MS,
    RETRY_INTERVAL_MS,
    STANDBY_LISTENING_MS,
    TAKEOVER_SILENCE_MS,
)
from proxy.cluster.lease.voters import PeerVoter
from proxy.cluster.verdict import VerdictTracker
from workers.clusterer.lease.network_watch import NetworkWatch
from workers.clusterer.lease.sockets import StunProbe
from workers.runtime.child import ChildProcessContext
from workers.runtime.health_problems import LeaseRank
from workers.settings.sections import Config
from workers.system.kernel_addresses import IpAddress
from workers.system.kernel_routes import is_local_by_route

_OUTAGE_AFTER_MS: Final = 5_000  # longer than a failover with Pacemaker
# A script that starts a pair may wait for the health status 0 before it starts keepalived or assigns the address.
_FIRST_OUTAGE_AFTER_MS: Final = 60_000
_SLOW_PROBE_INTERVAL_MS: Final = 1_000  # of a virtual IP that does not respond, although its holder is in contact


def _open_address_probe(config: Config, address: IpAddress) -> StunProbe | None:
    """Return a probe for the UDP listener on a virtual IP; None if there is none, or all nodes share this machine."""
    ports = [each.port for each in config.listen.udp if ip_address(each.host) == address]
    is_local_cluster = config.cluster.bind is None or ip_address(config.cluster.bind.host).is_loopback
    return StunProbe(address, ports[0]) if ports and not (is_local_cluster or address.is_loopback) else None


class TagLease:
    """The lease of one sharing tag. The tag is active on this node while the node holds the lease."""

    def __init__(
        self,
        context: ChildProcessContext,
        cluster: Cluster,
        name: str,
        network: NetworkWatch,
        peers: Collection[PeerVoter],
        now: int,
    ) -> None:
        self.cluster = cluster
        self.name = name
        self.address = context.config.cluster.virtual_ips[name]
        self.network = network
        self.witness_key = f"sipherd:lease:{cluster.settings.secret_fingerprint[:6].hex()}:{name}:{self.address}"
        self._log = context.log
        self._probe = _open_address_probe(context.config, self.address)
        self.seen = Observations(name, context.config.node.id, peers, network.connectivity, self._probe is not None)
        tags = cluster.sharing_tags
        self.lease = Lease(self.seen, now, tags.get(name).activation_epoch if tags.is_active(name) else 0)
        self.verdict = VerdictTracker(now)
        self.rank = LeaseRank.ELIGIBLE if self.lease.is_active else LeaseRank.DENIED
        self.outage_at = now + _FIRST_OUTAGE_AFTER_MS  # from when it counts as an outage if no node serves the address
        self.has_address_responded = False  # to the probes of this node or of a peer, at any time
        self._has_been_served = False
        self._is_served_without_lease = is_local_by_route(self.address)  # it is never assigned, and has no fence
        self._alone_at = NEVER
        self._contested_since = NEVER
        self._taken_over_at = NEVER  # from a peer, while nothing has arrived since

    def update(self, now: int, wall_ms: int, has_address: bool) -> bool:
        """Update the lease and the tag. Return True if the tag or the right to its address has changed."""
        lease, seen = self.lease, self.seen
        before = self.cluster.sharing_tags.get(self.name), self.rank
        for sent_at in self._probe.collect() if self._probe is not None else ():
            seen.address_probes.on_response(sent_at)
        if has_address != seen.has_address:
            seen.has_address = has_address
            log = self._log.notice if has_address else self._log.warning
            log("virtual IP acquired" if has_address else "virtual IP lost", address=self.address, tag=self.name)
        is_probed = any(seen.get_claim(peer).link.address & AddressProbe.RESPONDS for peer in seen.peers)
        self.has_address_responded |= is_probed or seen.is_address_responding(now)
        was_held = lease.is_held
        self._weigh_evidence(now)
        for transition in lease.update(now):
            self._on_transition(transition, now)
        is_tag_active = self.cluster.sharing_tags.is_active(self.name)
        if lease.is_held and not is_tag_active and not (was_held and self._awaits_rival_claim(now)):
            self._log.notice("lease acquired", tag=self.name)
            lease.epoch = self.cluster.activate_sharing_tag(self.name, now, wall_ms)
            self._contested_since = NEVER
            has_predecessor = seen.find_last_sign_of_holder() != NEVER
            if seen.can_probe_address and has_predecessor:
                self._taken_over_at = now
            # After a stall of the link, the peer's vote can arrive before its last changes.
            if seen.is_alone(now) or (has_predecessor and now < self._alone_at + STANDBY_LISTENING_MS):
                self.cluster.lone_takeover_at = now
        self._postpone_outage(now)
        self.rank = self._find_rank(now)
        return before != (self.cluster.sharing_tags.get(self.name), self.rank)

    def on_arrival(self) -> None:
        """Record that a SIP message, a keepalive or a response to a probe from the virtual IP has arrived."""
        self._taken_over_at = NEVER

    def awaits_traffic(self, now: int) -> bool:
        """Return True after a takeover, while the network may not have moved the virtual IP here yet.

        A cloud's API needs seconds for that, and neither the peer's vote nor the witness shows it.
        """
        return self.lease.is_held and now < self._taken_over_at + _FIRST_OUTAGE_AFTER_MS

    def _postpone_outage(self, now: int) -> None:
        seen = self.seen
        has_holder = self.lease.find_holder(now) or seen.is_address_responding(now) or seen.is_peer_renewing_key(now)
        if has_holder or self._is_served_without_lease:
            self._has_been_served = True
            self.outage_at = now + _OUTAGE_AFTER_MS
        elif not self._has_been_served and seen.list_contacts(now) and not self.cluster.anti_entropy.is_synced():
            self.outage_at = now + _FIRST_OUTAGE_AFTER_MS
        else:  # a node that was paused has missed the holder's messages
            self.outage_at = max(self.outage_at, self.lease.running_since + _OUTAGE_AFTER_MS)

    def _weigh_evidence(self, now: int) -> None:
        """Note what shows that the phones' traffic comes to this node, other than that traffic itself."""
        seen = self.seen
        if self.network.address_confirmed_at == now:
            self.on_arrival()
        is_key_owner = seen.witness.find_owner(now) == seen.node and seen.connectivity.has_link(now)
        if is_key_owner or self.network.address_confirmed_at == now:
            self.verdict.on_evidence(now)
        if self.lease.is_held and not self._has_traffic(now):
            self.lease.serving_since = now

    def _has_traffic(self, now: int) -> bool:
        return self.verdict.has_fresh_evidence(now) and not self.seen.connectivity.is_lost

    def _on_transition(self, transition: Transition, now: int) -> None:
        reason = self.lease.reason if transition.condition is Condition.MUST_WAIT else None
        self._log.info(
            "lease state changed", tag=self.name, state=transition.target, reason=reason or transition.condition
        )
        if transition.target is State.TRYING:
            self._log.warning("trying the virtual IP", tag=self.name, reason="no node seems to serve it")
        elif transition.target is State.STANDBY and self.cluster.sharing_tags.is_active(self.name):
            self._log.warning("lease lost", tag=self.name, reason=transition.condition)
            # The lowest new epoch, so that it cannot undo a takeover of which this node has yet to learn.
            self.cluster.deactivate_sharing_tag(self.name, now, 0)

    def _find_rank(self, now: int) -> LeaseRank:
        """Return this node's standing in keepalived's election.

        A holder that has replaced a silent peer must outrank the last priority of that peer, which may only be paused.
        """
        if self.seen.is_alone(now):
            self._alone_at = now
        if not self.lease.may_have_address:
            return LeaseRank.LEAVING if self.lease.is_held else LeaseRank.DENIED
        if self.lease.state is State.TRYING:
            return LeaseRank.TRYING
        has_traffic = self.lease.state is State.HOLDER and self._has_traffic(now)
        return LeaseRank.SOLE if has_traffic and now < self._alone_at + STANDBY_LISTENING_MS else LeaseRank.ELIGIBLE

    def send_probe(self, now: int) -> int:
        """Probe the virtual IP if that is due. Return when the lease must be updated next."""
        seen, history = self.seen, self.seen.address_probes
        if self.lease.is_active:
            is_urgent = self.lease.state is not State.HOLDER
            deadlines = [peer.confirmed_at + OVERDUE_MS for peer in seen.peers]
        else:
            is_urgent = (self.lease.state is not State.STANDBY and seen.has_address) or has_just_missed_probe(history)
            deadlines = [seen.find_last_sign_of_holder() + OVERDUE_MS]
            is_urgent = is_urgent or deadlines[0] <= now < deadlines[0] + TAKEOVER_SILENCE_MS
        if self._probe is not None and not self.lease.is_active and now >= history.sent_at + self._probe_interval(now):
            history.on_sent(now)
            if not seen.has_address:  # it would not leave this machine
                self._probe.send(now)
            is_urgent = is_urgent or has_just_missed_probe(history)
        return min([now + (RETRY_INTERVAL_MS if is_urgent else OVERDUE_MS), *(x for x in deadlines if x > now)])

    def _probe_interval(self, now: int) -> int:
        history = self.seen.address_probes
        if history.pending_count == 1 or has_just_missed_probe(history):
            return RETRY_INTERVAL_MS
        is_blocked = history.pending_count > 0 and self.lease.find_holder(now) != 0
        return _SLOW_PROBE_INTERVAL_MS if is_blocked else RENEWAL_INTERVAL_MS - RETRY_INTERVAL_MS

    def _awaits_rival_claim(self, now: int) -> bool:
        """Return True while a peer's heartbeat shows that it has activated the tag, but its claim has yet to arrive."""
        tag = self.cluster.sharing_tags.get(self.name)
        if not tag.active_node or any(x.get_claim(self.name).epoch >= tag.activation_epoch for x in self.seen.peers):
            return False
        if self._contested_since == NEVER:
            self._contested_since = now
        return now < self._contested_since + TAKEOVER_SILENCE_MS
