"""Identification of the gateway that sent a request, by its source address."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from proxy.gateways.gateway import Gateway
from proxy.sip.address import Address

ANY: Final = None  # wildcard for our listener or the gateway's port
Place = tuple[bytes | None, int | None]


class GatewaySources:
    """Index from source addresses to gateways."""

    def __init__(self) -> None:
        # host -> (our listener, the gateway's port) -> gateways, in the order of the sets
        self._places: dict[bytes, dict[Place, dict[Gateway, None]]] = {}
        self._known: dict[Gateway, tuple[Address, ...]] = {}
        self.hosts = self._places.keys()  # a live view: the IP addresses of all gateways

    def add(self, gateway: Gateway, addresses: Iterable[Address]) -> None:
        """Set a gateway's addresses, replacing any earlier ones."""
        found = tuple(addresses)
        before = self._known.get(gateway, ())
        if found == before:
            return
        for address in before:
            places = self._places.get(address.host, {})
            for place in places_of(gateway, address):
                places.get(place, {}).pop(gateway, None)
            if not places.get((ANY, ANY)):
                self._places.pop(address.host, None)
        self._known[gateway] = found
        for address in found:
            places = self._places.setdefault(address.host, {})
            for place in places_of(gateway, address):
                places.setdefault(place, {})[gateway] = None

    def by_name(self) -> dict[str, tuple[Address, ...]]:
        """Return the addresses of each gateway, by gateway name."""
        return {gateway.name: addresses for gateway, addresses in self._known.items()}

    def at(self, host: bytes) -> set[Gateway]:
        """Return the gateways at an IP address."""
        return set(self._places.get(host, {}).get((ANY, ANY), ()))

    def find(self, source: Address, socket: bytes) -> Gateway | None:
        """Return the gateway at `source` for a request received on listener `socket`, or None.

        If several gateways share the host, a matching listener is preferred, then a matching port.
        """
        places = self._places.get(source.host)
        if places is None:
            return None
        for place in ((socket, source.port), (socket, ANY), (ANY, source.port), (ANY, ANY)):
            if found := places.get(place):
                return next(iter(found))
        return None


def places_of(gateway: Gateway, address: Address) -> tuple[Place, ...]:
    """Return all (listener, port) keys under which a gateway's address is indexed."""
    own, port = gateway.socket, address.port
    return (own, port), (own, ANY), (ANY, port), (ANY, ANY)
