"""Keeps a worker's gateways in sync with the configuration and the database tables."""

from __future__ import annotations

from proxy.cluster.gateway_states import GatewayStateStore
from proxy.core.context import WorkerContext
from proxy.features.gateways.addresses import GatewayAddresses
from proxy.features.gateways.gateway_sets import Gateways
from proxy.features.gateways.health_check import GatewayProber
from proxy.features.gateways.registration import GatewayRegistration, TrunkRegistration
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateways import (
    GatewayDefinitionSource,
    build_gateways,
    sync_gateway_disabled_flags,
    treat_advertised_hosts_as_local,
)
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.media_relays import TABLE_DATA_KEY_FOR_RTPENGINE_ROWS, build_media_relay_sets
from workers.runtime.rate_tables import TABLE_DATA_KEY_FOR_DECKS, may_have_rate_decks
from workers.runtime.worker_sync import acknowledge_cache_refresh
from workers.system.clocks import wall_ms
from workers.udp.announced_homes import AnnouncedHomes
from workers.udp.configured_names import ConfiguredNames
from workers.udp.dns_store import LastKnownDnsResults
from workers.udp.media import MediaRelayListUpdater


class GatewayConfigUpdater:
    """Applies gateway and media relay changes from the database to a worker."""

    def __init__(
        self,
        process_context: ChildProcessContext,
        worker: WorkerContext,
        media_relay_updater: MediaRelayListUpdater | None,
    ) -> None:
        tables = process_context.tables
        self._process_context = process_context
        self._worker = worker
        self._configured_names = ConfiguredNames(process_context, worker)
        self._announced_homes = AnnouncedHomes(process_context, worker)
        self._media_relay_updater = media_relay_updater
        self._gateway_definitions = GatewayDefinitionSource(process_context.config.node.runtime_dir, tables.gateways)
        self._gateway_state_store = GatewayStateStore(
            tables.gateway_states, process_context.config.node.id, worker.record_version_clock
        )
        self._gateway_ip_addresses = GatewayAddresses(worker, LastKnownDnsResults(tables.dns_results, wall_ms))
        worker.internal_message_handlers[int(InternalMessage.PROBE_GATEWAY)] = GatewayProber(worker).send_options_ping
        worker.internal_message_handlers[int(InternalMessage.REGISTER_TRUNK)] = self._start_outbound_registration
        worker.internal_message_handlers[int(InternalMessage.APPLY_AND_CONFIRM_GATEWAYS)] = (
            self._on_gateway_reload_request
        )
        self.tick()

    @property
    def is_initial_load_done(self) -> bool:
        """True once a starting worker need not wait any longer for the gateways in the database.

        That is the case when they are loaded, possibly from a file that holds an earlier copy of
        the tables, or when an attempt to read the database has failed.
        """
        table_sets = {name for name, item in self._process_context.config.gateways.items() if item.table}
        # an old snapshot lacks newly configured sets
        table_data = self._gateway_definitions.data_from_database
        has_relays = TABLE_DATA_KEY_FOR_RTPENGINE_ROWS in table_data or not self._process_context.config.media.table
        is_successor = bool(self._process_context.listener_ids_by_draining_worker)  # it has its predecessor's decks
        needs_decks = may_have_rate_decks(self._process_context.config) and not is_successor
        has_decks = TABLE_DATA_KEY_FOR_DECKS in table_data or not needs_decks
        is_loaded = has_relays and has_decks and table_sets <= table_data.get("groups", {}).keys()
        return is_loaded or self._process_context.tables.gateways.db_load_attempts > 0

    def tick(self) -> None:
        """Apply any changed gateway definitions to this worker, and refresh the gateways' resolved
        IP addresses. Called once a second.
        """
        self._configured_names.tick()
        self._announced_homes.tick()
        self.apply_updates_from_shared_memory()
        self._gateway_ip_addresses.refresh_addresses()

    def apply_updates_from_shared_memory(self) -> None:
        """Rebuild the worker's gateways and media relays if their definitions have changed."""
        table, config = self._process_context.tables.gateways, self._process_context.config
        if not self._gateway_definitions.reload_if_changed(config.gateways):
            return
        gateways = build_gateways(self._gateway_definitions, table)
        gateways.configure_sets(config.gateways)
        self._worker.features[Gateways] = gateways
        self._gateway_ip_addresses.refresh_addresses()  # they are protected from the first request on
        treat_advertised_hosts_as_local(self._worker, self._gateway_definitions.gateway_sets)
        if self._media_relay_updater is not None:
            self._media_relay_updater.configure_media_relays(
                build_media_relay_sets(config.media, self._gateway_definitions.data_from_database), config.media.music
            )
        if self._process_context.has_committed_revision:
            self.publish_disabled_flags()

    def publish_disabled_flags(self) -> None:
        """Store in shared memory which gateways and media relays are disabled."""
        table = self._process_context.tables.gateways
        sync_gateway_disabled_flags(self._gateway_definitions, table, self._gateway_state_store)
        if self._media_relay_updater is not None:
            self._media_relay_updater.tick()

    def _on_gateway_reload_request(self, reply_address: bytes) -> None:
        """Load the latest gateway definitions now, and confirm this to the process that asked."""
        self.apply_updates_from_shared_memory()
        acknowledge_cache_refresh(self._process_context, reply_address)

    def _start_outbound_registration(self, data: bytes) -> None:
        """Start an outbound registration with a carrier, as requested by the timekeeper."""
        TrunkRegistration(self._worker, GatewayRegistration.decode(data)).send_register()
