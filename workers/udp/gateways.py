"""The gateways of one worker, as the configuration and a database's tables have them now."""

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
    """Takes over what a reload, or the tables of a database, say of gateways and media engines."""

    def __init__(self, child: Child, worker: WorkerContext, engines: EngineFollower | None) -> None:
        tables = child.tables
        self._child = child
        self._worker = worker
        self._engines = engines
        self._config: Config | None = None  # by which it looked last
        self._source = GatewaySource(child.config.node.runtime_dir, tables.gateways)
        self._known = Destinations(tables.destinations, child.config.node.id, worker.clock)
        self._addresses = GatewayAddresses(worker)
        worker.internal_messages[int(InternalMessage.PROBE)] = Prober(worker).ask
        worker.internal_messages[int(InternalMessage.REGISTER)] = self._register
        self.look()

    @property
    def is_complete(self) -> bool:
        """Whether the tables have come in, if only as they were last, or cannot be read."""
        wanted = {name for name, each in self._child.config.gateways.items() if each.table}
        read = self._source.read  # an old book lacks what is new
        has_engines = PUBLISHED in read or not self._child.config.media.table
        is_there = has_engines and wanted <= read.get("groups", {}).keys()
        return is_there or self._child.tables.gateways.loads > 0

    def look(self) -> None:
        """Once a second, and after a reload."""
        self.refresh()
        self._addresses.look()

    def refresh(self) -> None:
        """Take over what has been published."""
        table, config = self._child.tables.gateways, self._child.config
        is_new = self._source.look(config.gateways)
        if is_new:
            self._worker.features[Gateways] = gateways = gateways_from(self._source, table)
            gateways.take_patience(config.gateways)
            switch(self._source, table, self._known)
            self._addresses.look()  # their addresses are protected from the first request on
        if is_new or config is not self._config:  # after a reload the worker's names are new
            self._config = config
            take_names(self._worker, self._source.groups)
            if self._engines is not None:
                self._engines.use(engine_sets(config.media, self._source.read), config.media.music)

    def _register(self, data: bytes) -> None:
        """Register at a carrier, as the timekeeper wants it."""
        Registering(self._worker, GatewayRegistration.read(data)).begin()
