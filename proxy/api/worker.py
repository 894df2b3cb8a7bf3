"""Creates a worker's `WorkerContext`, the state shared by all its requests, with the features that
are always enabled.
"""

from __future__ import annotations

from proxy.core.context import EventLog, NextHopResolver, WorkerContext
from proxy.core.local_names import ServerIdentity
from proxy.core.privacy import ClusterHosts
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.features.access.guard import AccessGuard
from proxy.features.auth.address_groups import AddressGroups
from proxy.features.path.edge_proxy import EdgeProxy
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.toll_fraud.guard import TollFraudGuard
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.features.topology_hiding.filter import TopologyHiding
from proxy.registrar.rules import RegistrarRules
from proxy.shm.location_table import LocationTable
from proxy.shm.process_table import Counters
from proxy.transaction.layer import TransactionLayer


def create_worker_context(
    transaction_layer: TransactionLayer,
    signer: BranchAndRouteSigner,
    server_identity: ServerIdentity,
    location: LocationTable,
    registrar_settings: RegistrarRules,
    counters: Counters,
    log: EventLog,
    resolve: NextHopResolver,
    timer_c: float,
) -> WorkerContext:
    """Create a worker's `WorkerContext` with only the features that are always enabled.

    The calling code then adds the configured features. `timer_c` is Timer C (RFC 3261 §16.6).
    """
    worker = WorkerContext(
        transaction_layer,
        signer,
        server_identity,
        location,
        registrar_settings,
        counters,
        log,
        resolve,
        timer_c,
    )
    worker.features[PolicyServices] = PolicyServices()
    groups = worker.features[AddressGroups] = AddressGroups()
    protected = worker.features[GatewayAndTrustedAddresses] = GatewayAndTrustedAddresses(groups)
    worker.features[ClusterHosts] = protected
    worker.features[TollFraudGuard] = TollFraudGuard(protected)
    worker.features[AccessGuard] = AccessGuard()
    worker.features[TopologyHiding] = TopologyHiding(worker)
    worker.features[EdgeProxy] = EdgeProxy()
    return worker
