"""The steps in which assembly.py and its services install the policy and the configured features in a worker."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from proxy.api.branch_hook import BranchHook
from proxy.api.public.accounts import SettingsReader
from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.core.default_checks import DefaultChecks
from proxy.core.emergency import EmergencyMatcher
from proxy.core.proxy_core import ProxyCore
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.directory import UserDirectory
from proxy.features.auth.known_transferor import UdpReferUsers
from proxy.features.auth.user_lookup import UserLookup
from proxy.features.caller_id.claims import InDialogScreening
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.in_dialog.leg_guard import LegGuard
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.bypass import configure_media_bypass
from proxy.features.media.hooks import install_media_anchoring
from proxy.features.media.relays import MediaRelayClient
from proxy.features.policy_tools.ratelimit import Ratelimit
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.push.wake_up import PushNotifier
from proxy.features.recording.recordings import Recordings
from proxy.features.redirect.unhandled_redirect import follow_unhandled_redirect
from proxy.features.stir_shaken.feature import drop_certificate
from proxy.features.stored_requests.request_store import RequestStore
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.features.toll_fraud.protected_mode import ProtectedMode
from proxy.features.topology_hiding.dialog_references import DialogReferenceTranslator
from proxy.features.topology_hiding.filter import TopologyHiding
from proxy.numbers.home import Home
from proxy.shm.location_table import LocationTable
from proxy.shm.rate_limit_table import RateLimitTable
from proxy.shm.script_records import SharedKeyValueStore
from workers.policy.policy_script import RoutingScript
from workers.runtime.internal_messages import InternalMessage
from workers.settings.media import MediaSettings
from workers.settings.routing_rules import apply_worker_limits, build_rate_limiter, build_script_tables
from workers.settings.sections import Config
from workers.settings.stir_rules import apply_stir_settings


@dataclass(frozen=True)
class FeatureResources:
    """The tables and services that the reloadable features use."""

    secret: bytes
    rate_limits: RateLimitTable
    script_tables: Mapping[str, SharedKeyValueStore]
    emergency_matcher: EmergencyMatcher
    download_certificate: Callable[[str], AsyncOperation] | None = None
    """Starts the download of a STIR/SHAKEN certificate; None leaves it to the `lookups` process."""


def install_fixed_features(worker: WorkerContext, config: Config, stored_requests: LocationTable, pid: int) -> None:
    """Install the features that last as long as the worker with this PID."""
    worker.internal_message_handlers[int(InternalMessage.DROP_STIR_CERTIFICATE)] = partial(drop_certificate, worker)
    store = worker.features[RequestStore] = RequestStore(worker, stored_requests, pid)
    if config.push.supported_providers:
        worker.features[PushNotifier] = PushNotifier(worker, store)


def install_media_features(
    worker: WorkerContext, relay_client: MediaRelayClient, settings: MediaSettings
) -> MediaAnchor:
    """Install media anchoring with the relays that `relay_client` reaches, and return the feature."""
    anchor = MediaAnchor(worker, relay_client)
    install_media_anchoring(worker, anchor)
    anchor.allows_handover = settings.handover
    anchor.has_strict_source = settings.strict_source
    anchor.link_addresses.links_relays_locally = settings.private_links
    return anchor


def install_reloadable_features(worker: WorkerContext, config: Config, resources: FeatureResources) -> None:
    """Install, replace or remove the features whose settings a reload can change."""
    worker.features[Ratelimit] = build_rate_limiter(config, resources.rate_limits, worker.counters)
    apply_stir_settings(config.stir, worker, resources.secret, resources.download_certificate)
    is_protected = config.node.protected_mode and not config.auth.enabled
    worker.features[ProtectedMode] = ProtectedMode() if is_protected else None
    worker.features[UdpReferUsers] = UdpReferUsers(config.auth.udp_refer_users)
    apply_worker_limits(config, worker)
    worker.emergency_call_matcher = resources.emergency_matcher
    worker.features[PolicyServices].tables = build_script_tables(config, resources.script_tables, worker)
    if LegGuard in worker.features:
        worker.features[LegGuard].mode = config.dialog.unknown_senders
    if MediaAnchor in worker.features:
        configure_media_bypass(worker, config.media.when_unavailable)


def install_policy(worker: WorkerContext, core: ProxyCore, script: RoutingScript) -> None:
    """Install a policy's handlers, and tell the core and the features what the policy uses."""
    worker.policy_reply_handler = script.on_reply
    worker.features[BranchHook] = None if script.on_branch is None else BranchHook(script.on_branch)
    worker.features[TopologyHiding].policy_uses_topology_hiding = script.uses_topology_hiding
    checks = DefaultChecks(script.recorder_sets, follow_unhandled_redirect)
    worker.features[DefaultChecks] = checks if script.has_default_checks else None
    may_hide = script.uses_topology_hiding or script.has_default_checks  # which hide a withheld caller's topology
    worker.features[DialogReferenceTranslator] = DialogReferenceTranslator() if may_hide else None
    if (calls := worker.features.get(CallTracker)) is not None:
        calls.forks.stores_sdp = script.uses_transfers
    if script.records_calls and Recordings in worker.features:
        worker.features[Recordings].follow_forwarded_requests()
    worker.features[PolicyServices].find_password = script.find_password
    if script.find_password is not None and (lookup := worker.features.get(UserLookup)) is not None:
        lookup.directory = None
    # The default checks need it for the caller ID and for voicemail.
    has_stored_users = Authentication in worker.features and script.find_password is None
    if not (script.uses_user_directory or (script.has_default_checks and has_stored_users)):
        worker.features[UserDirectory] = None
    if (directory := worker.features.get(UserDirectory)) is not None:
        directory.is_read_by_policy = script.uses_user_directory
    worker.features[Home] = Home(script.country)
    schema = script.settings_schema
    worker.features[SettingsReader] = None if schema is None else SettingsReader(worker, schema)
    trusted = worker.features[GatewayAndTrustedAddresses]
    is_screened = script.screens_caller_id or script.has_default_checks
    worker.features[InDialogScreening] = InDialogScreening(trusted) if is_screened else None
    core.policy = script.on_request
    core.policy_rewrites_caller_id = script.may_rewrite_from_header
    core.set_pass_unmatched_acks_to_policy(script.handles_acks)
