"""Applies the SIP addresses that the peers have announced (workers/clusterer/homes.py) to a worker."""

from __future__ import annotations

import orjson

from proxy.core.context import WorkerContext
from proxy.features.b2bua.other_sites import OPERATIONS
from proxy.features.home_nodes.announced import AnnouncedHomeRouter
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from workers.runtime.child import ChildProcessContext
from workers.runtime.health_problems import STATUS_KEY_FOR_HOMES


class AnnouncedHomes:
    """Installs the router once a peer has another SIP address, so that a pair with one address does not pay for it."""

    def __init__(self, context: ChildProcessContext, worker: WorkerContext) -> None:
        self._context, self._worker = context, worker
        self._router: AnnouncedHomeRouter | None = None
        # A failed peer's host stays, because the requests of its calls may still come from there.
        self._host_by_node: dict[int, bytes] = {}
        self._added_hosts: set[bytes] = set()  # to the protected addresses

    def tick(self) -> None:
        """Read the clusterer's status, and update the router and the protected addresses."""
        page = self._context.tables.cluster_status
        homes = None if page is None else orjson.loads(page.read() or b"{}").get(STATUS_KEY_FOR_HOMES)
        if not homes or any(cluster.homes for cluster in self._context.config.cluster.clusters):
            return
        if self._router is None and not homes["peers"]:
            return
        if self._router is None or self._router.own_address != homes["own"].encode():
            self._router = AnnouncedHomeRouter(self._worker.branch_and_route_signer, homes["own"].encode(), {})
            if self._context.config.dialog.enabled:
                self._router.operations.update(OPERATIONS)
            self._worker.features[RegistrarNodeRouter] = self._router
            self._worker.log.info("routing through home nodes", own_address=homes["own"])
        self._router.peer_addresses.clear()
        for node, address in homes["peers"].items():
            self._router.peer_addresses[int(node)] = address.encode()
            self._host_by_node[int(node)] = address.rpartition(":")[0].encode()
        self._protect_hosts()

    def _protect_hosts(self) -> None:
        protected = self._worker.features[GatewayAndTrustedAddresses]
        other_hosts = protected.cluster_hosts - self._added_hosts
        hosts = {*self._host_by_node.values()} - {listener.host for listener in self._context.listeners}
        protected.set_cluster_hosts(other_hosts | hosts)
        self._added_hosts = {*protected.cluster_hosts - other_hosts}
