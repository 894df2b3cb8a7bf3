"""Creates a worker's `WorkerContext`, the state shared by all its requests, with the features that
are always enabled.
"""

from __future__ import annotations

from proxy.api.branch_hook import BranchHandler, BranchHook
from proxy.api.request import Request
from proxy.core.context import EventLog, NextHopResolver, ReplyHandler, WorkerContext
from proxy.core.local_names import ServerIdentity
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.features.auth.address_groups import AddressGroups
from proxy.features.dialog_tracking.call_tracker import CallTracker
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
        Request,
    )
    worker.features[PolicyServices] = PolicyServices()
    groups = worker.features[AddressGroups] = AddressGroups()
    protected = worker.features[GatewayAndTrustedAddresses] = GatewayAndTrustedAddresses(groups)
    worker.features[TollFraudGuard] = TollFraudGuard(protected)
    worker.features[TopologyHiding] = TopologyHiding(worker)
    worker.features[EdgeProxy] = EdgeProxy()
    return worker


def configure_worker_for_policy(
    worker: WorkerContext,
    on_reply: ReplyHandler | None,
    on_branch: BranchHandler | None,
    hides_topology: bool,
    performs_transfers: bool,
) -> None:
    """Install a newly loaded policy's `on_reply` and `on_branch` handlers in a worker, and tell the
    features whether it uses topology hiding and call transfers.
    """
    worker.policy_reply_handler = on_reply
    worker.features[BranchHook] = None if on_branch is None else BranchHook(on_branch)
    worker.features[TopologyHiding].policy_uses_topology_hiding = hides_topology
    calls = worker.features.get(CallTracker)
    if calls is not None:
        calls.stores_sdp = performs_transfers
