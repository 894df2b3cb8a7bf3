"""Connects one lease to its sharing tag, its peers' messages and the probe of its virtual IP."""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import ip_address
from typing import Final

from proxy.cluster.cluster import Cluster
from proxy.cluster.lease.lease import Lease
from proxy.cluster.lease.state import NodeState
from proxy.cluster.lease.timing import NEVER, RENEWAL_INTERVAL_MS, TAKEOVER_SILENCE_MS
from proxy.cluster.lease.voters import PeerVoter
from workers.clusterer.lease.sockets import StunProbe
from workers.runtime.child import ChildProcessContext
from workers.settings.sections import Config
from workers.system.kernel_addresses import IpAddress

_IDLE_PROBE_INTERVAL_MS: Final = 1_000  # keeps the ARP entry of the virtual IP ready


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
        address: IpAddress,
        state: NodeState,
        peers: Collection[PeerVoter],
        now: int,
    ) -> None:
        self.cluster, self.name, self.address, self._log = cluster, name, address, context.log
        tags = cluster.sharing_tags
        self.lease = Lease(name, state, peers, now, tags.get(name).activation_epoch * tags.is_active(name))
        self.witness_key = f"sipherd:lease:{cluster.settings.secret_fingerprint[:6].hex()}:{name}:{address}"
        self.has_address = False
        self._probe = _open_address_probe(context.config, address)
        if self._probe is None:
            self.lease.address_probes = None
        self._contested_since = NEVER

    def update(self, now: int, wall_ms: int, has_address: bool) -> bool:
        """Update the lease and the tag. Return True if the tag or the right to its address has changed."""
        lease, history = self.lease, self.lease.address_probes
        before = self.cluster.sharing_tags.get(self.name), lease.may_have_address
        if self._probe is not None and history is not None:
            for sent_at in self._probe.collect():
                history.on_response(sent_at)
        if has_address != self.has_address:
            self.has_address = has_address
            log = self._log.notice if has_address else self._log.warning
            log("virtual IP acquired" if has_address else "virtual IP lost", address=self.address, tag=self.name)
        was_held = lease.is_held
        lease.update(now, has_address)
        if lease.is_held:
            if not (self.cluster.sharing_tags.is_active(self.name) or (was_held and self._awaits_rival_claim(now))):
                self._log.notice("lease acquired", tag=self.name)
                lease.epoch, self._contested_since = self.cluster.activate_sharing_tag(self.name, now, wall_ms), NEVER
        elif not lease.is_unconfirmed and self.cluster.sharing_tags.is_active(self.name):
            self._log.warning("lease lost", tag=self.name, reason=lease.obstacle)
            self.cluster.deactivate_sharing_tag(self.name, now, wall_ms)
        return before != (self.cluster.sharing_tags.get(self.name), lease.may_have_address)

    def send_probe(self, now: int) -> int:
        """Probe the virtual IP if that is due. Return when this must be called again."""
        history = self.lease.address_probes
        if self._probe is None or history is None or self.lease.is_held:
            return now + _IDLE_PROBE_INTERVAL_MS
        if not any(peer.is_late(now) for peer in self.lease.peers):
            if now >= history.sent_at + _IDLE_PROBE_INTERVAL_MS and self.lease.find_holder(now):
                self._send_probe(now)
            return now + _IDLE_PROBE_INTERVAL_MS
        if now >= history.next_probe_at(RENEWAL_INTERVAL_MS):
            self._send_probe(now)
        return history.next_probe_at(RENEWAL_INTERVAL_MS)

    def _send_probe(self, now: int) -> None:
        assert self._probe is not None
        assert self.lease.address_probes is not None
        self.lease.address_probes.on_sent(now)
        if not self.has_address:  # it would not leave this machine
            self._probe.send(now)

    def _awaits_rival_claim(self, now: int) -> bool:
        """Return True while a peer's heartbeat shows that it has activated the tag, but its claim has yet to arrive."""
        tag = self.cluster.sharing_tags.get(self.name)
        if not tag.active_node or any(x.get_claim(self.name).epoch >= tag.activation_epoch for x in self.lease.peers):
            return False
        if self._contested_since == NEVER:
            self._contested_since = now
        return now < self._contested_since + TAKEOVER_SILENCE_MS
