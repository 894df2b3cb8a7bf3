"""Applies a configuration revision to a new worker."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from proxy.core.local_names import ServerIdentity
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.shm.policy_counters import PolicyCounters
from workers.runtime.bans import create_ban_manager, create_flood_guard
from workers.runtime.emergency import publish_country
from workers.settings.registrar_rules import (
    advertised_addresses,
    build_registrar_rules,
    configured_domains,
    local_host_names,
)
from workers.settings.routing_rules import build_emergency_matcher
from workers.udp.anycast import setup_anycast_router
from workers.udp.ip_routes import create_listener_selector
from workers.udp.overload import build_overload_rules

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from workers.policy.policy_script import RoutingScript
    from workers.runtime.child import ChildProcessContext
    from workers.udp.event_loop import WorkerEventLoop


class PreparedWorkerConfig:
    """The policy and the configuration-dependent objects of a worker.

    The worker's context is created with some of them, and `apply_to_worker` installs the rest.
    """

    def __init__(self, process_context: ChildProcessContext, policy_script: RoutingScript) -> None:
        self.process_context = process_context
        self.policy_script = policy_script
        self.server_identity = build_server_identity(process_context)
        self.registrar_rules = build_registrar_rules(process_context)
        self.ban_manager = create_ban_manager(process_context)
        self.emergency = build_emergency_matcher(process_context.config.routing.emergency, policy_script.country)
        self.flood_guard = create_flood_guard(process_context, self.ban_manager, self.emergency.matches_datagram)

    def apply_to_worker(self, worker: WorkerContext, loop: WorkerEventLoop) -> None:
        """Install the settings that involve the node or the event loop."""
        process_context, config = self.process_context, self.process_context.config
        worker.features[GatewayAndTrustedAddresses].set_cluster_hosts(_peer_hosts(process_context))
        worker.load_shedder.apply_settings(build_overload_rules(config))
        services = worker.features[PolicyServices]
        services.is_call_id_owned_by_worker = loop.call_dispatcher.owns_call_id
        services.bans = self.ban_manager
        services.custom_counters = PolicyCounters(process_context.tables.policy_counters, config.metrics.counters)
        loop.set_flood_guard(self.flood_guard)
        loop.once_per_second_tasks.append(partial(publish_country, process_context, self.policy_script.country))
        anycast_router = setup_anycast_router(process_context, worker)
        for sock in loop.sockets:
            sock.anycast_router = anycast_router


def _peer_hosts(process_context: ChildProcessContext) -> set[bytes]:
    """Return the IP addresses of the rest of the cluster, which a request is not allowed to target.

    These are the other nodes, the virtual IPs and the addresses in `[cluster] homes`. This node's
    own listening addresses are left out, because only their listening ports are blocked as
    destinations, not the whole host.
    """
    hosts: set[str] = set()
    for cluster in process_context.config.cluster.clusters:
        hosts.update(peer.host for peer in cluster.peers.values())
        hosts.update(tag.address for tag in cluster.tags.values() if tag.address)
        hosts.update(home.rpartition(":")[0].strip("[]") for home in cluster.homes)
    return {host.encode() for host in hosts} - {listener.host for listener in process_context.listeners}


def build_server_identity(process_context: ChildProcessContext) -> ServerIdentity:
    """Build the `ServerIdentity`, which holds the addresses and names by which this server
    identifies itself in SIP: its listening and advertised addresses, domains and host names.
    """
    streams = () if process_context.stream_tables is None else process_context.stream_tables.listen_addresses
    listener_selector = create_listener_selector(process_context.listeners, streams)
    advertised, hosts = advertised_addresses(process_context), local_host_names(process_context)
    node = process_context.config.node.id if process_context.config.cluster.anycast else 0
    return ServerIdentity(
        process_context.listeners,
        configured_domains(process_context),
        streams,
        advertised,
        listener_selector,
        hosts,
        node,
    )
