"""The part of a gateway's configuration that a call keeps, so that it survives a reload and moves with a failover.

It is stored only if the gateway's address is not enough: for TCP, TLS, a host name or `our_name`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from proxy.sip.address import Address

_MAX_PORT = 65_535


class Trunk(NamedTuple):
    """How to connect to a gateway, and how it knows this server."""

    name: bytes = b""  # its host name, which its certificate must have; empty if it has only an IP address
    port: int = 0  # where it accepts connections; 0 if unknown
    our_name: bytes = b""  # our host and port in Via and Contact, which also selects our certificate

    def encode(self) -> bytes:
        """Return the stored form, which `decode` reads."""
        return b"%b %d %b" % self

    @classmethod
    def decode(cls, text: bytes) -> Trunk:
        """Return the stored trunk; missing parts are empty."""
        name, port, our_name = [*text.split(b" "), b"", b""][:3]
        return cls(name, min(int(port[:5]), _MAX_PORT) if port.isdigit() else 0, b"".join(our_name.split()))


def find_trunk(features: Iterable[Any], address: Address, socket: bytes) -> Trunk | None:
    """Return the trunk that a feature has at an address, preferably one with the listener `socket`, or None."""
    for feature in features:
        trunk: Trunk | None = feature.find_trunk(address, socket)
        if trunk is not None:
            return trunk
    return None
