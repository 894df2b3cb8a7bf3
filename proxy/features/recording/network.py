"""The choice of the relay's interface and address family from which a recorder gets the audio."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address

from proxy.dialog.legs.nat import is_private_address


@lru_cache(maxsize=256)  # each step asks about the same few relays and recorders
def _parse_address(host: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(host.strip("[]"))
    except ValueError:
        return None


def find_family(host: str) -> str:
    """Return "IP4" or "IP6" for an IP address; empty for a host name."""
    address = _parse_address(host)
    return "" if address is None else f"IP{address.version}"


def select_network(recorder_host: str, address_by_network: Mapping[str, str]) -> str:
    """Return the one of a call's networks that a recorder is on; empty if none fits.

    A private address fits only a private one, and a public address a public one. Of two that fit, the one with the
    longer common prefix wins (RFC 6724 §5, rule 8).
    """
    recorder = _parse_address(recorder_host)
    distances = {}
    for name, host in address_by_network.items():
        address = _parse_address(host)
        if recorder is None or address is None or address.version != recorder.version:
            continue
        if is_private_address(host.encode()) == is_private_address(recorder_host.encode()):
            distances[name] = int(address) ^ int(recorder)
    return min(distances, key=distances.__getitem__, default="")
