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
from proxy.features.gateways.registration import register_again_if_moved
from proxy.gateways.gateway import Gateway
from proxy.sip.address import Address
from proxy.sip.uri import parse_uri

_DNS_REFRESH_S = 2.0  # the resolver's cache responds until the TTL has passed
# A former address may still send calls while it holds our registration. Later it may be reassigned.
MIN_GRACE_PERIOD_S = 300
_MAX_GRACE_PERIOD_S = 3_600
_MAX_FORMER_ADDRESSES = 64  # per gateway
_MAX_LOOKUPS_PER_S = 100  # DNS lookups per second


class _AddressHistory:
    """The current addresses of a gateway's host name, and those that it has had within the grace period."""

    def __init__(self) -> None:
        self.current: frozenset[Address] = frozenset()
        self._accepted_until: dict[Address, float] = {}

    def update(self, addresses: frozenset[Address], now: float, grace_s: float) -> list[Address]:
        """Store the current addresses, and return all from which requests are accepted."""
        former = self._accepted_until | dict.fromkeys(self.current, now + grace_s)
        accepted = [(address, until) for address, until in former.items() if until > now and address not in addresses]
        self._accepted_until = dict(accepted[-_MAX_FORMER_ADDRESSES:])
        self.current = addresses
        return sorted([*addresses, *self._accepted_until], key=lambda address: address.hostport)


class GatewayAddresses:
    """Keeps the source addresses of all gateways up to date through periodic DNS lookups."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._gateways: Gateways | None = None
        # gateways with host names, each with the time of its next DNS lookup
        self._lookup_queue: deque[tuple[float, Gateway, NextHop]] = deque()
        self._histories: dict[tuple[Gateway, NextHop], _AddressHistory] = {}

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
            on_resolved = partial(self._on_resolved, gateways, gateway, self._histories[gateway, hop])
            self._worker.next_hop_resolver(hop.host, hop.port, hop.transport, on_resolved)

    def _load_gateways(self, gateways: Gateways) -> None:
        """Switch to a new gateway table; host names keep their old addresses until resolved."""
        old_addresses = (
            {} if self._gateways is None else self._gateways.index_by_source_address.addresses_by_gateway_name()
        )
        self._gateways = gateways
        self._lookup_queue.clear()
        old_histories = {(gateway.name, hop): history for (gateway, hop), history in self._histories.items()}
        self._histories = {}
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
                    self._histories[gateway, hop] = old_histories.get((gateway.name, hop)) or _AddressHistory()
                    addresses = old_addresses.get(gateway.name, ())
                else:
                    addresses = (address,)
                gateways.index_by_source_address.set_addresses(gateway, addresses)

    def _on_resolved(
        self, gateways: Gateways, gateway: Gateway, history: _AddressHistory, dns_result: NextHopResult
    ) -> None:
        """Store a gateway's resolved addresses; keep the old ones if DNS did not respond."""
        if dns_result.failure_reason in TEMPORARY_DNS_FAILURES:
            return
        addresses, register_s = frozenset(dns_result.targets), gateway.definition.register
        if register_s and addresses and addresses != history.current:
            register_again_if_moved(
                gateways.state_table, gateway.state_table_row, addresses, not history.current <= addresses
            )
        grace_s = min(max(register_s, MIN_GRACE_PERIOD_S), _MAX_GRACE_PERIOD_S)
        gateways.index_by_source_address.set_addresses(gateway, history.update(addresses, self._worker.now, grace_s))
