"""The ways to write a host in an address setting, besides an IP address: `env:NAME`, an interface or a DNS name."""

from __future__ import annotations

import ipaddress
import re
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

from workers.settings.secret_values import resolve_secret
from workers.system.kernel_addresses import read_local_addresses

VARIABLE_REFERENCE: Final = re.compile(r"(?<![\w.-])env:[A-Za-z_]\w*")
# The last label starts with a letter, so that a mistyped IP address is not taken for a name.
_HOST_NAME: Final = re.compile(r"(?:\w[\w-]{0,62}\.)*[A-Za-z][\w-]{0,62}\.?", re.ASCII)
# Documentation addresses, which only the default route covers. Nothing is sent to them.
_REMOTE_HOST_BY_WILDCARD: Final = {"0.0.0.0": "203.0.113.255", "::": "2001:db8:ffff::1"}


class AddressUnavailable(ValueError):
    """A name or an interface has no address now, but may have one at the next attempt."""


def expand_variables(value: object) -> object:
    """Replace each `env:NAME` in an address. An IPv6 address gets its brackets."""

    def read(match: re.Match[str]) -> str:
        text = resolve_secret(match[0], Path())
        with suppress(ValueError):
            return f"[{ipaddress.IPv6Address(text)}]"
        return text

    return VARIABLE_REFERENCE.sub(read, value) if isinstance(value, str) else value


def is_host_name(host: str) -> bool:
    """Return True for a DNS name, and False for an IP address or invalid text."""
    return _HOST_NAME.fullmatch(host) is not None


def look_up_host(name: str, family: int = socket.AF_UNSPEC) -> list[str]:
    """Return a name's addresses in a stable order, IPv4 first; none if the lookup fails. This blocks."""
    try:
        found = {str(entry[4][0]) for entry in socket.getaddrinfo(name, None, family, socket.SOCK_DGRAM)}
    except OSError:
        return []
    return sorted(found, key=lambda address: (":" in address, address))


def family_of(address: str) -> int:
    """Return the socket family of an IP address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def resolve_local_host(host: str, family: int = socket.AF_UNSPEC) -> str:
    """Return the current address of an interface, a host name or "auto". Any other text is returned unchanged."""
    if host == "auto":
        return resolve_wildcard("0.0.0.0")
    if not host[:1].isalpha() or ":" in host:
        return host
    try:
        addresses = read_local_addresses().list_addresses(socket.if_nametoindex(host))
    except OSError:
        if not is_host_name(host):
            return host
        found = look_up_host(host, family)
    else:
        found = [str(each) for each in sorted(addresses, key=lambda each: each.version) if not each.is_link_local]
    if not found:
        raise AddressUnavailable(
            f"needs {host}, which is neither an interface with an address nor a name that resolves"
        )
    return found[0]


def resolve_wildcard(host: str) -> str:
    """Return the source address of the default route for "0.0.0.0" or "::". Any other host is returned unchanged."""
    if host not in _REMOTE_HOST_BY_WILDCARD:
        return host
    try:
        with socket.socket(family_of(host), socket.SOCK_DGRAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            probe.connect((_REMOTE_HOST_BY_WILDCARD[host], 9))
            return str(probe.getsockname()[0])
    except OSError:
        raise AddressUnavailable("needs a default route: name the interface instead") from None
