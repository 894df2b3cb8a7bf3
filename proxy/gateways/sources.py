"""Which gateway a request comes from: by its address, whatever port it uses."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from proxy.gateways.gateway import Gateway
from proxy.sip.address import Address

ANY: Final = None  # of our listeners, or of their ports
Place = tuple[bytes | None, int | None]


class GatewaySources:
    """The addresses of all gateways."""

    def __init__(self) -> None:
        # by host, then by our listener and their port: who is there, in the order of the sets
        self._places: dict[bytes, dict[Place, dict[Gateway, None]]] = {}
        self._known: dict[Gateway, tuple[Address, ...]] = {}
        self.hosts = self._places.keys()  # a live view: the IP addresses of all gateways

    def add(self, gateway: Gateway, addresses: Iterable[Address]) -> None:
        """A gateway is at these addresses, and at no others any more."""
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
        """Where each gateway is."""
        return {gateway.name: addresses for gateway, addresses in self._known.items()}

    def at(self, host: bytes) -> set[Gateway]:
        """Return the gateways at an IP address."""
        return set(self._places.get(host, {}).get((ANY, ANY), ()))

    def find(self, source: Address, socket: bytes) -> Gateway | None:
        """The gateway at an address, for a request that came to our listener `socket`.

        Of several at one address the one that has this listener; then the one with the port.
        """
        places = self._places.get(source.host)
        if places is None:
            return None
        for place in ((socket, source.port), (socket, ANY), (ANY, source.port), (ANY, ANY)):
            if found := places.get(place):
                return next(iter(found))
        return None


def places_of(gateway: Gateway, address: Address) -> tuple[Place, ...]:
    """All by which a gateway is found at an address."""
    own, port = gateway.socket, address.port
    return (own, port), (own, ANY), (ANY, port), (ANY, ANY)
