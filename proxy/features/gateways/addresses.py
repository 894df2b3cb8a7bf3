"""Resolution of gateway addresses, to identify gateways by a request's source address."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from functools import partial
from typing import Protocol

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
_STORE_INTERVAL_S = 10  # for unchanged addresses


class SourceStore(Protocol):
    """Keeps the gateways' addresses for the worker's successor, with the Unix times until which they are accepted."""

    def store_sources(self, name: bytes, accepted_until: Mapping[Address, float]) -> None:
        """Replace the addresses stored under a name."""

    def load_sources(self, name: bytes) -> dict[Address, float]:
        """Return the addresses stored under a name."""


class _AddressHistory:
    """The current addresses of a gateway's host name, and those that it has had within the grace period."""

    def __init__(self, name: bytes, store: SourceStore | None, wall: int) -> None:
        self.current: frozenset[Address] = frozenset()
        self._name, self._store, self._stored_at = name, store, 0
        stored = {} if store is None else store.load_sources(name)
        self._accepted_until = {address: until for address, until in stored.items() if until > wall}

    @property
    def accepted(self) -> list[Address]:
        """The addresses from which requests are accepted."""
        return sorted([*self.current, *self._accepted_until], key=lambda address: address.hostport)

    def update(self, addresses: frozenset[Address], wall: int, grace_s: float) -> None:
        """Record the current addresses."""
        former = self._accepted_until | dict.fromkeys(self.current, wall + grace_s)
        accepted = [(address, until) for address, until in former.items() if until > wall and address not in addresses]
        self._accepted_until = dict(accepted[-_MAX_FORMER_ADDRESSES:])
        if self._store is not None and (addresses != self.current or abs(wall - self._stored_at) >= _STORE_INTERVAL_S):
            self._stored_at = wall
            self._store.store_sources(self._name, self._accepted_until | dict.fromkeys(addresses, wall + grace_s))
        self.current = addresses


class GatewayAddresses:
    """Keeps the source addresses of all gateways up to date through periodic DNS lookups."""

    def __init__(self, worker: WorkerContext, store: SourceStore | None = None) -> None:
        self._store = store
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
                    history = old_histories.get((gateway.name, hop)) or self._load_history(hop)
                    self._histories[gateway, hop] = history
                    addresses = old_addresses.get(gateway.name) or history.accepted
                else:
                    addresses = (address,)
                gateways.index_by_source_address.set_addresses(gateway, addresses)

    def _load_history(self, hop: NextHop) -> _AddressHistory:
        return _AddressHistory(b"%b:%d;%b" % (hop.host, hop.port, hop.transport), self._store, self._worker.wall)

    def _on_resolved(
        self, gateways: Gateways, gateway: Gateway, history: _AddressHistory, dns_result: NextHopResult
    ) -> None:
        """Store a gateway's resolved addresses; keep the old ones if DNS did not respond."""
        if dns_result.failure_reason in TEMPORARY_DNS_FAILURES:
            return
        addresses = frozenset((*dns_result.targets, *dns_result.spare_targets))
        register_s = gateway.definition.register
        if register_s and addresses and addresses != history.current:
            register_again_if_moved(
                gateways.state_table, gateway.state_table_row, addresses, not history.current <= addresses
            )
        grace_s = min(max(register_s, MIN_GRACE_PERIOD_S), _MAX_GRACE_PERIOD_S)
        history.update(addresses, self._worker.wall, grace_s)
        gateways.index_by_source_address.set_addresses(gateway, history.accepted)
