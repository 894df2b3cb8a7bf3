"""Identification of the gateway that sent a request, by its source address."""

from __future__ import annotations

import ipaddress
from collections.abc import Container, Iterable
from typing import Final

from proxy.gateways.gateway import Gateway
from proxy.limits.source_keys import Network
from proxy.sip.address import Address
from proxy.sip.browsers import is_browser

_ANY_LISTENER_OR_PORT: Final = None  # wildcard for our listener or the gateway's port
# the key under which all gateways of a host are indexed
_WILDCARD_LISTENER_AND_PORT: Final = (_ANY_LISTENER_OR_PORT, _ANY_LISTENER_OR_PORT)
_MAX_CACHED_HOSTS: Final = 65_536
ListenerAndPort = tuple[bytes | None, int | None]


class _GatewayNetworkIndex:
    """The IP networks from which gateways send requests, according to their `sources` setting.

    Use the `in` operator to test whether a host is in one of the networks. The gateways' own
    addresses, which are passed as `hosts`, match too.
    """

    def __init__(self, gateways: Iterable[Gateway], hosts: Container[bytes]) -> None:
        self.network_gateway_pairs: list[tuple[Network, Gateway]] = [
            (ipaddress.ip_network(text), item) for item in gateways for text in item.definition.sources
        ]
        self.network_gateway_pairs.sort(key=lambda item: -item[0].prefixlen)
        self._gateway_hosts = hosts
        self._gateways_by_host_cache: dict[bytes, tuple[Gateway, ...]] = {}

    def __contains__(self, host: object) -> bool:
        return isinstance(host, bytes) and (host in self._gateway_hosts or bool(self.find_gateways_matching_host(host)))

    def find_gateways_matching_host(self, host: bytes) -> tuple[Gateway, ...]:
        """Return the gateways whose networks contain a host, the smallest network first."""
        if not self.network_gateway_pairs:
            return ()
        gateways = self._gateways_by_host_cache.get(host)
        if gateways is None:
            try:
                address = ipaddress.ip_address(host.strip(b"[]").decode())
            except ValueError:  # a host name
                return ()
            if len(self._gateways_by_host_cache) >= _MAX_CACHED_HOSTS:
                self._gateways_by_host_cache.clear()
            gateways = tuple(gateway for network, gateway in self.network_gateway_pairs if address in network)
            self._gateways_by_host_cache[host] = gateways
        return gateways

    def find_gateway(self, host: bytes, socket: bytes) -> Gateway | None:
        """Return the gateway whose networks contain a host; one with this listener is preferred."""
        matches = self.find_gateways_matching_host(host)
        on_socket = [match for match in matches if match.socket == socket != b""]
        return (on_socket or matches)[0] if matches else None


class GatewaysBySourceAddress:
    """An index that identifies the gateway that sent a request by its source address.

    It covers each gateway's resolved addresses and the networks in its `sources` setting.
    """

    def __init__(self, gateways: Iterable[Gateway] = ()) -> None:
        # host -> (our listener, the gateway's port) -> gateways, in the order of the sets
        self._gateways_by_host: dict[bytes, dict[ListenerAndPort, dict[Gateway, None]]] = {}
        self._addresses_by_gateway: dict[Gateway, tuple[Address, ...]] = {}
        self._networks = _GatewayNetworkIndex(gateways, self._gateways_by_host.keys())
        self._has_networks = len(self._networks.network_gateway_pairs) > 0
        # a live view of the IP addresses of all gateways; without networks, a plain dict lookup
        self.hosts: Container[bytes] = (
            self._networks if self._networks.network_gateway_pairs else self._gateways_by_host.keys()
        )

    def set_addresses(self, gateway: Gateway, addresses: Iterable[Address]) -> None:
        """Set a gateway's addresses, replacing any earlier ones."""
        new_addresses = tuple(addresses)
        old_addresses = self._addresses_by_gateway.get(gateway, ())
        if new_addresses == old_addresses:
            return
        for address in old_addresses:
            gateways_by_key = self._gateways_by_host.get(address.host, {})
            for key in _source_keys(gateway, address):
                gateways_by_key.get(key, {}).pop(gateway, None)
            if not gateways_by_key.get(_WILDCARD_LISTENER_AND_PORT):
                self._gateways_by_host.pop(address.host, None)
        self._addresses_by_gateway[gateway] = new_addresses
        for address in new_addresses:
            gateways_by_key = self._gateways_by_host.setdefault(address.host, {})
            for key in _source_keys(gateway, address):
                gateways_by_key.setdefault(key, {})[gateway] = None

    def addresses_by_gateway_name(self) -> dict[str, tuple[Address, ...]]:
        """Return the addresses of each gateway, by gateway name."""
        return {gateway.name: addresses for gateway, addresses in self._addresses_by_gateway.items()}

    def gateways_at_host(self, host: bytes) -> set[Gateway]:
        """Return the gateways at an IP address."""
        return {
            *self._gateways_by_host.get(host, {}).get(_WILDCARD_LISTENER_AND_PORT, ()),
            *self._networks.find_gateways_matching_host(host),
        }

    def has_host_and_port(self, gateway: Gateway, host: bytes, port: int) -> bool:
        """Return True if one of a gateway's resolved addresses has this host and port."""
        return gateway in self._gateways_by_host.get(host, {}).get((_ANY_LISTENER_OR_PORT, port), ())

    def find_gateway(self, source: Address, socket: bytes) -> Gateway | None:
        """Return the gateway that sent a request from the address `source`, or None.

        `socket` is the listener that received the request. If several gateways share the host, one
        with a matching listener is preferred, and then one with a matching port. The networks in
        the gateways' `sources` settings are searched only if no gateway has the host as its own
        address.
        """
        if source.flow and is_browser(source):
            return None
        gateways_by_key = self._gateways_by_host.get(source.host)
        if gateways_by_key is None:
            return self._networks.find_gateway(source.host, socket) if self._has_networks else None
        candidates = gateways_by_key.get(_WILDCARD_LISTENER_AND_PORT, {})
        if len(candidates) > 1:
            for key in ((socket, source.port), (socket, _ANY_LISTENER_OR_PORT), (_ANY_LISTENER_OR_PORT, source.port)):
                if gateways_by_key.get(key):
                    candidates = gateways_by_key[key]
                    break
        for gateway in candidates:
            return gateway
        return None


def _source_keys(gateway: Gateway, address: Address) -> tuple[ListenerAndPort, ...]:
    """Return the (listener, port) keys, with wildcards, under which a gateway's address is indexed."""
    socket, port = gateway.socket, address.port
    return (
        (socket, port),
        (socket, _ANY_LISTENER_OR_PORT),
        (_ANY_LISTENER_OR_PORT, port),
        (_ANY_LISTENER_OR_PORT, _ANY_LISTENER_OR_PORT),
    )
