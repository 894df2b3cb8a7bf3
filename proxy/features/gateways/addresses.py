"""Resolution of gateway addresses, to identify gateways by a request's source address."""

from __future__ import annotations

from collections import deque
from functools import partial

from proxy.constants import TRANSPORT_NAMES
from proxy.core.context import WorkerContext
from proxy.core.next_hop.dns_cache import TEMPORARY_DNS_FAILURES
from proxy.core.next_hop.locate import NextHop, NextHopResult, hop_address_if_ip_literal, next_hop
from proxy.errors import BadMessage, NextHopUnreachable
from proxy.features.gateways.gateway_sets import Gateways
from proxy.gateways.gateway import Gateway
from proxy.sip.uri import parse_uri

_DNS_REFRESH_S = 30.0
_MAX_LOOKUPS_PER_S = 100  # DNS lookups per second


class GatewayAddresses:
    """Keeps the source addresses of all gateways up to date through periodic DNS lookups."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._gateways: Gateways | None = None
        # gateways with host names, each with the time of its next DNS lookup
        self._lookup_queue: deque[tuple[float, Gateway, NextHop]] = deque()

    def refresh_addresses(self) -> None:
        """Keep the gateways' IP addresses up to date; this runs every second.

        Newly loaded gateways are picked up, and host names whose last DNS lookup is old are
        resolved again.
        """
        gateways: Gateways | None = self._worker.features.get(Gateways)
        if gateways is None:
            return
        if gateways is not self._gateways:
            self._load_gateways(gateways)
        now = self._worker.now
        for _ in range(_MAX_LOOKUPS_PER_S):
            if not self._lookup_queue or self._lookup_queue[0][0] > now:
                return
            _, gateway, hop = self._lookup_queue.popleft()
            self._lookup_queue.append((now + _DNS_REFRESH_S, gateway, hop))
            on_resolved = partial(self._on_resolved, gateways, gateway)
            self._worker.next_hop_resolver(hop.host, hop.port, hop.transport, on_resolved)

    def _load_gateways(self, gateways: Gateways) -> None:
        """Switch to a new gateway table; host names keep their old addresses until resolved."""
        old_addresses = (
            {} if self._gateways is None else self._gateways.index_by_source_address.addresses_by_gateway_name()
        )
        self._gateways = gateways
        self._lookup_queue.clear()
        for members in gateways.sets.values():
            for gateway in members.members:
                try:
                    # A gateway may send over UDP although its URI names a transport that we lack.
                    hop = next_hop(parse_uri(gateway.uri), TRANSPORT_NAMES)
                except (BadMessage, NextHopUnreachable):
                    continue
                address = hop_address_if_ip_literal(hop)
                if address is None:
                    if hop.transport not in (b"", *self._worker.server_identity.transports):
                        continue
                    self._lookup_queue.append((self._worker.now, gateway, hop))
                    addresses = old_addresses.get(gateway.name, ())
                else:
                    addresses = (address,)
                gateways.index_by_source_address.set_addresses(gateway, addresses)

    def _on_resolved(self, gateways: Gateways, gateway: Gateway, dns_result: NextHopResult) -> None:
        """Store a gateway's resolved addresses; keep the old ones if DNS did not respond."""
        if dns_result.failure_reason not in TEMPORARY_DNS_FAILURES:
            gateways.index_by_source_address.set_addresses(gateway, dns_result.targets)
