"""Resolves the host names in a worker's configuration that no request waits for."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from proxy.constants import SIP_PORT
from proxy.core.context import WorkerContext
from proxy.core.next_hop.locate import NextHopResult
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.sip.uri import parse_uri
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateway_pools import list_pool_uris, read_pool_addresses, write_pool_addresses
from workers.settings.host_values import is_host_name


class ConfiguredNames:
    """Follows the names of cluster peers, which are protected addresses, and of gateways with `each_address`."""

    def __init__(self, context: ChildProcessContext, worker: WorkerContext) -> None:
        self._context, self._worker = context, worker
        peers = (url for cluster in context.config.cluster.clusters for url in cluster.peers.values())
        self._peer_hosts: dict[str, set[bytes]] = {url.host: set() for url in peers if is_host_name(url.host)}
        self._pool_uris = list_pool_uris(context.config.gateways)

    def tick(self) -> None:
        """Look the names up. The resolver's cache responds until a TTL has passed."""
        context, resolve = self._context, self._worker.next_hop_resolver
        for name in self._peer_hosts:
            resolve(name.encode(), SIP_PORT, b"udp", partial(self._on_peer_resolved, name))
        # Only one worker publishes, because the caches of two would disagree for up to a TTL.
        if self._pool_uris and context.tables.worker_table.serving_slots()[:1] == [context.index]:
            for text in self._pool_uris:
                uri = parse_uri(text.encode())
                resolve(uri.host, uri.port, uri.transport or b"udp", partial(self._on_pool_resolved, text))

    def _on_peer_resolved(self, name: str, result: NextHopResult) -> None:
        if result.targets:
            hosts = {target.host for target in result.targets} - {each.host for each in self._context.listeners}
            former, self._peer_hosts[name] = self._peer_hosts[name], hosts
            protected = self._worker.features[GatewayAndTrustedAddresses]
            protected.set_cluster_hosts((protected.cluster_hosts - former).union(*self._peer_hosts.values()))

    def _on_pool_resolved(self, uri: str, result: NextHopResult) -> None:
        directory = self._context.config.node.runtime_dir
        addresses = sorted({target.hostport.decode() for target in (*result.targets, *result.spare_targets)})
        pools = {key: value for key, value in read_pool_addresses(directory).items() if key in self._pool_uris}
        if addresses and addresses != pools.get(uri):
            with suppress(OSError):  # the next tick tries again
                write_pool_addresses(directory, pools | {uri: addresses})
