"""The worker objects that depend on the configuration: built first, then swapped in."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.api.worker import apply_policy_traits
from proxy.core.local_names import Identity
from proxy.features.policy_tools.ratelimit import Ratelimit
from proxy.features.policy_tools.toolbox import Toolbox
from proxy.features.toll_fraud.protected import ProtectedAddresses
from proxy.limits.counters import FLOOD_DISPLACED, FLOOD_STOPPED
from proxy.shm.figures import Figures
from proxy.shm.flood_guard import FloodGuard
from workers.runtime.bans import Bans, bans_of
from workers.runtime.dialogs import dialog_rules_of
from workers.settings.registrar_rules import advertised_of, domains_of, hosts_of, rules_of
from workers.settings.routing_rules import emergency_names, pipes_of, tables_of, use_limits
from workers.udp.anycast import siblings_of
from workers.udp.authentication import use_rules
from workers.udp.overload import overload_rules
from workers.udp.routes import routes_of

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from workers.runtime.child import Child
    from workers.settings.policy_script import Script
    from workers.udp.event_loop import EventLoop


class Revision:
    """A worker's policy and the objects built from one configuration revision."""

    def __init__(self, child: Child, script: Script) -> None:
        self.child = child
        self.script = script
        self.identity = identity_of(child)
        self.rules = rules_of(child)
        counters = child.tables.slots.counters(child.slot)
        self.pipes = pipes_of(child.config, child.tables.pipes, counters)
        self.bans = bans_of(child)
        self.guard = flood_guard_of(child, self.bans)

    def hold(self, worker: WorkerContext, loop: EventLoop) -> None:
        """Install this revision's settings and policy hooks in a worker and its event loop."""
        child, config = self.child, self.child.config
        worker.identity, worker.registrar.rules = self.identity, self.rules
        worker.features[Ratelimit] = self.pipes
        apply_policy_traits(worker, self.script.on_reply, self.script.hides, self.script.transfers)
        worker.features[ProtectedAddresses].set_peers(peer_hosts(child))
        use_limits(config, worker)
        worker.shedder.use_rules(overload_rules(config))
        toolbox = worker.features[Toolbox]
        toolbox.find_password = self.script.find_password
        toolbox.owns = loop.dispatch.owns
        toolbox.bans = self.bans
        toolbox.figures = Figures(child.tables.figures, config.metrics.counters)
        toolbox.tables = tables_of(config, child.tables.scripts, worker)
        loop.use_guard(self.guard)
        siblings = siblings_of(child, worker, loop.sockets[0].siblings)
        for sock in loop.sockets:
            sock.siblings = siblings
        if worker.dialogs is not None:
            worker.dialogs.store.rules = dialog_rules_of(child)
        use_rules(child, worker)


def flood_guard_of(child: Child, bans: Bans | None) -> FloodGuard | None:
    """Create the flood guard, or return None if `[flood]` does not enable it."""
    sources = child.tables.sources
    if sources is None or bans is None:
        return None
    counters = child.tables.slots.counters(child.slot)
    urgent = emergency_names(child.config).are_in
    return FloodGuard(sources, counters, FLOOD_STOPPED, FLOOD_DISPLACED, bans.over, urgent)


def peer_hosts(child: Child) -> set[bytes]:
    """Return the hosts of the other cluster nodes, the virtual IPs and the homes.

    This node's own hosts are left out, because only its listeners are protected there.
    """
    hosts: set[str] = set()
    for cluster in child.config.cluster.clusters:
        hosts.update(peer.host for peer in cluster.peers.values())
        hosts.update(tag.address for tag in cluster.tags.values() if tag.address)
        hosts.update(home.rpartition(":")[0].strip("[]") for home in cluster.homes)
    return {host.encode() for host in hosts} - {each.host for each in child.listeners}


def identity_of(child: Child) -> Identity:
    """Build the server's `Identity` from its listeners, advertised addresses and domains."""
    streams = () if child.streams is None else child.streams.addresses
    ways = routes_of(child.listeners, streams)
    shown, hosts = advertised_of(child), hosts_of(child)
    node = child.config.node.id if child.config.cluster.anycast else 0
    return Identity(child.listeners, domains_of(child), streams, shown, ways, hosts, node)
