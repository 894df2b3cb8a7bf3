"""Keeps a worker's gateways in sync with the configuration and the database tables."""

from __future__ import annotations

from proxy.cluster.destinations import Destinations
from proxy.core.context import WorkerContext
from proxy.features.gateways.addresses import GatewayAddresses
from proxy.features.gateways.failover import Gateways
from proxy.features.gateways.health_check import Prober
from proxy.features.gateways.registration import GatewayRegistration, Registering
from workers.runtime.child import Child
from workers.runtime.gateways import GatewaySource, gateways_from, switch, take_names
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.media_relays import PUBLISHED, engine_sets
from workers.settings.sections import Config
from workers.udp.media import EngineFollower


class GatewayFollower:
    """Applies gateway and media relay changes from a reload or the database to a worker."""

    def __init__(self, child: Child, worker: WorkerContext, engines: EngineFollower | None) -> None:
        tables = child.tables
        self._child = child
        self._worker = worker
        self._engines = engines
        self._config: Config | None = None  # configuration at the last refresh
        self._source = GatewaySource(child.config.node.runtime_dir, tables.gateways)
        self._known = Destinations(tables.destinations, child.config.node.id, worker.clock)
        self._addresses = GatewayAddresses(worker)
        worker.internal_messages[int(InternalMessage.PROBE)] = Prober(worker).ask
        worker.internal_messages[int(InternalMessage.REGISTER)] = self._register
        self.look()

    @property
    def is_complete(self) -> bool:
        """True once the gateway tables are loaded, possibly from an old snapshot, or unreadable."""
        wanted = {name for name, each in self._child.config.gateways.items() if each.table}
        read = self._source.read  # an old snapshot lacks newly configured sets
        has_engines = PUBLISHED in read or not self._child.config.media.table
        is_there = has_engines and wanted <= read.get("groups", {}).keys()
        return is_there or self._child.tables.gateways.loads > 0

    def look(self) -> None:
        """Refresh the gateways and their addresses; called once a second and after a reload."""
        self.refresh()
        self._addresses.look()

    def refresh(self) -> None:
        """Rebuild the worker's gateways and media relays if their definitions have changed."""
        table, config = self._child.tables.gateways, self._child.config
        is_new = self._source.look(config.gateways)
        if is_new:
            self._worker.features[Gateways] = gateways = gateways_from(self._source, table)
            gateways.take_patience(config.gateways)
            switch(self._source, table, self._known)
            self._addresses.look()  # their addresses are protected from the first request on
        if is_new or config is not self._config:  # a reload resets the worker's local host names
            self._config = config
            take_names(self._worker, self._source.groups)
            if self._engines is not None:
                self._engines.use(engine_sets(config.media, self._source.read), config.media.music)

    def _register(self, data: bytes) -> None:
        """Start an outbound registration with a carrier, as requested by the timekeeper."""
        Registering(self._worker, GatewayRegistration.read(data)).begin()
