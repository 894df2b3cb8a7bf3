"""Identification of the gateway that sent a request, by its source address."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from proxy.gateways.gateway import Gateway
from proxy.sip.address import Address

ANY: Final = None  # wildcard for our listener or the gateway's port
SourceKey = tuple[bytes | None, int | None]


class GatewaySources:
    """Index from source addresses to gateways."""

    def __init__(self) -> None:
        # host -> (our listener, the gateway's port) -> gateways, in the order of the sets
        self._by_host: dict[bytes, dict[SourceKey, dict[Gateway, None]]] = {}
        self._addresses: dict[Gateway, tuple[Address, ...]] = {}
        self.hosts = self._by_host.keys()  # a live view: the IP addresses of all gateways

    def set_addresses(self, gateway: Gateway, addresses: Iterable[Address]) -> None:
        """Set a gateway's addresses, replacing any earlier ones."""
        found = tuple(addresses)
        before = self._addresses.get(gateway, ())
        if found == before:
            return
        for address in before:
            places = self._by_host.get(address.host, {})
            for place in _source_keys(gateway, address):
                places.get(place, {}).pop(gateway, None)
            if not places.get((ANY, ANY)):
                self._by_host.pop(address.host, None)
        self._addresses[gateway] = found
        for address in found:
            places = self._by_host.setdefault(address.host, {})
            for place in _source_keys(gateway, address):
                places.setdefault(place, {})[gateway] = None

    def addresses_by_name(self) -> dict[str, tuple[Address, ...]]:
        """Return the addresses of each gateway, by gateway name."""
        return {gateway.name: addresses for gateway, addresses in self._addresses.items()}

    def at(self, host: bytes) -> set[Gateway]:
        """Return the gateways at an IP address."""
        return set(self._by_host.get(host, {}).get((ANY, ANY), ()))

    def find_gateway(self, source: Address, socket: bytes) -> Gateway | None:
        """Return the gateway at `source` for a request received on listener `socket`, or None.

        If several gateways share the host, a matching listener is preferred, then a matching port.
        """
        places = self._by_host.get(source.host)
        if places is None:
            return None
        for place in ((socket, source.port), (socket, ANY), (ANY, source.port), (ANY, ANY)):
            if found := places.get(place):
                return next(iter(found))
        return None


def _source_keys(gateway: Gateway, address: Address) -> tuple[SourceKey, ...]:
    """Return all (listener, port) keys under which a gateway's address is indexed."""
    own, port = gateway.socket, address.port
    return (own, port), (own, ANY), (ANY, port), (ANY, ANY)
