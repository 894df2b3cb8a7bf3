"""Resolution of gateway addresses, to identify gateways by a request's source address."""

from __future__ import annotations

from collections import deque
from functools import partial

from proxy.core.context import WorkerContext
from proxy.core.next_hop.dns_cache import UNKNOWN
from proxy.core.next_hop.locate import Located, NextHop, known_hop, next_hop
from proxy.errors import BadMessage, LocateError
from proxy.features.gateways.failover import Gateways
from proxy.gateways.gateway import Gateway
from proxy.sip.uri import parse_uri

LOCATED_AGAIN_S = 30.0
NAMES_AT_ONCE = 100  # DNS lookups per second


class GatewayAddresses:
    """Keeps the source addresses of all gateways up to date through periodic DNS lookups."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._known: Gateways | None = None
        # gateways with host names, each with the time of its next DNS lookup
        self._names: deque[tuple[float, Gateway, NextHop]] = deque()

    def look(self) -> None:
        """Adopt a new gateway table and resolve the host names that are due; runs every second."""
        gateways: Gateways | None = self._worker.features.get(Gateways)
        if gateways is None:
            return
        if gateways is not self._known:
            self._begin(gateways)
        now = self._worker.now
        for _ in range(NAMES_AT_ONCE):
            if not self._names or self._names[0][0] > now:
                return
            _, gateway, hop = self._names.popleft()
            self._names.append((now + LOCATED_AGAIN_S, gateway, hop))
            found = partial(self._located, gateways, gateway)
            self._worker.resolve(hop.host, hop.port, hop.transport, found)

    def _begin(self, gateways: Gateways) -> None:
        """Switch to a new gateway table; host names keep their old addresses until resolved."""
        before = {} if self._known is None else self._known.sources.by_name()
        self._known = gateways
        self._names.clear()
        for members in gateways.sets.values():
            for gateway in members.members:
                try:
                    hop = next_hop(parse_uri(gateway.uri), self._worker.identity.transports)
                except (BadMessage, LocateError):
                    continue
                address = known_hop(hop)
                if address is None:
                    self._names.append((self._worker.now, gateway, hop))
                    found = before.get(gateway.name, ())
                else:
                    found = (address,)
                gateways.sources.add(gateway, found)

    def _located(self, gateways: Gateways, gateway: Gateway, located: Located) -> None:
        """Store a gateway's resolved addresses; keep the old ones if DNS did not respond."""
        if located.failure not in UNKNOWN:
            gateways.sources.add(gateway, located.targets)
