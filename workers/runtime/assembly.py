"""Assembles a worker's proxy core with its features, for the UDP workers and the policy test kit alike.

A policy is thus tested with the features that it will run with, in the same order. The callers differ only in the
tables that they pass in, and in the services that they connect.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from proxy.api.policy_tasks import PolicyEventHandlers
from proxy.api.worker import create_worker_context
from proxy.core.async_operations import AsyncOperation
from proxy.core.context import EventLog, NextHopResolver
from proxy.core.local_names import ServerIdentity
from proxy.core.proxy_core import ProxyCore
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.features.dialog_tracking.call_tracker import set_dialog_tracker
from proxy.registrar.rules import RegistrarRules
from proxy.shm.location_table import LocationTable
from proxy.shm.process_table import Counters
from proxy.shm.rate_limit_table import RateLimitTable
from proxy.shm.script_records import SharedKeyValueStore
from proxy.transaction.layer import TransactionLayer
from proxy.transaction.timers import TimerConfig
from workers.policy.policy_script import RoutingScript
from workers.runtime.dialogs import WorkerDialogTables, install_dialog_features
from workers.runtime.features import (
    FeatureResources,
    install_fixed_features,
    install_policy,
    install_reloadable_features,
)
from workers.runtime.internal_messages import InternalMessage
from workers.settings.routing_rules import build_emergency_matcher
from workers.settings.sections import Config


@dataclass(frozen=True)
class WorkerResources:
    """What a worker gets from its node."""

    secret: bytes
    pid: int
    server_identity: ServerIdentity
    registrar_rules: RegistrarRules
    counters: Counters
    log: EventLog
    resolve: NextHopResolver
    location: LocationTable
    dialog_tables: WorkerDialogTables | None  # None: dialog tracking is off
    stored_requests: LocationTable | None  # None: no request is stored
    rate_limits: RateLimitTable
    script_tables: Mapping[str, SharedKeyValueStore]
    download_certificate: Callable[[str], AsyncOperation] | None = None  # None: the `lookups` process does it


class WorkerServices:
    """The steps of the assembly that reach other processes and servers, in their order. Here, each does nothing."""

    def connect_relays(self) -> None:
        """Install the features that use media relays and other nodes."""

    def connect_phones(self) -> None:
        """Connect the push notifications and the TCP, TLS and WebSocket connections."""

    def connect_storage(self) -> None:
        """Install the features that use a database, such as the user directory and authentication."""

    def connect_policy_services(self) -> None:
        """Connect the bans, the custom counters and the periodic tasks."""

    def connect_gateways(self) -> None:
        """Install the gateways."""


class WorkerAssembly:
    """A proxy core with dialog tracking. The caller may build its event loop before it calls `install_features`."""

    def __init__(self, config: Config, script: RoutingScript, resources: WorkerResources) -> None:
        self._config, self._script, self._resources = config, script, resources
        timers = TimerConfig(timer_c=float(config.limits.timer_c_seconds))
        self.worker = create_worker_context(
            TransactionLayer(timers, config.limits.transactions),
            BranchAndRouteSigner(resources.secret),
            resources.server_identity,
            resources.location,
            resources.registrar_rules,
            resources.counters,
            resources.log,
            resources.resolve,
            timers.timer_c,
        )
        if resources.dialog_tables is None:
            set_dialog_tracker(self.worker, None)
        else:
            install_dialog_features(self.worker, config, resources.dialog_tables)
        self.core = ProxyCore(self.worker, script.on_request)
        self.policy_events = PolicyEventHandlers(self.worker)

    def install_features(self, services: WorkerServices) -> None:
        """Install the remaining features and the policy. Their hooks run in the order of installation."""
        worker, config, script, resources = self.worker, self._config, self._script, self._resources
        services.connect_relays()
        if resources.stored_requests is not None:
            install_fixed_features(worker, config, resources.stored_requests, resources.pid)
        services.connect_phones()
        services.connect_storage()
        emergency = build_emergency_matcher(config.routing.emergency, script.country)
        tables = resources.rate_limits, resources.script_tables
        install_reloadable_features(
            worker, config, FeatureResources(resources.secret, *tables, emergency, resources.download_certificate)
        )
        install_policy(worker, self.core, script)
        self.policy_events.set_handlers(script.on_start, script.on_event)
        worker.internal_message_handlers[InternalMessage.POLICY_EVENT] = self.policy_events.on_event
        services.connect_policy_services()
        services.connect_gateways()
