"""Checks whether a STIR/SHAKEN certificate URL may be fetched (ATIS-1000074 §5.3.1).

The URL comes from the Identity header of an incoming request. The checks keep its sender from using
this server to send HTTP requests into the provider's own network.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple

_ALLOWED_PORTS: Final = (443, 8443)

# IANA's special-purpose address registries (RFC 6890), and multicast. `is_global` is not used,
# because its results differ between Python versions.
# fmt: off
_SPECIAL_PURPOSE_NETWORKS: Final = tuple(map(ip_network, (
    "0.0.0.0/8", "10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16", "172.16.0.0/12",
    "192.0.0.0/24", "192.0.2.0/24", "192.31.196.0/24", "192.52.193.0/24", "192.88.99.0/24",
    "192.168.0.0/16", "192.175.48.0/24", "198.18.0.0/15", "198.51.100.0/24", "203.0.113.0/24",
    "224.0.0.0/3",
    "::/3", "4000::/2", "8000::/1",  # everything outside global unicast, 2000::/3
    "2001::/23", "2001:db8::/32", "2002::/16", "2620:4f:8000::/48", "3fff::/20",
)))
# fmt: on
# A strict grammar instead of `urlsplit`, so that no other parser can see another host in the URL.
_URL_PATTERN: Final = re.compile(
    r"(https?)://([a-z0-9_.-]{1,253}|\[[0-9a-f:.]{2,45}\])(?::([0-9]{1,5}))?(/[!-~]*)?", re.IGNORECASE | re.ASCII
)


class FetchError(Exception):
    """A certificate cannot or must not be fetched; the argument says why."""


class CertificateUrl(NamedTuple):
    """The parsed URL of a STIR/SHAKEN certificate, which has passed the checks of `parse_certificate_url`."""

    scheme: str
    host: str  # an IPv6 address has no brackets
    port: int
    path: str
    host_header: str
    is_configured_repository: bool  # the host is listed in `[stir] repositories`


def parse_certificate_url(url: str, repositories: Collection[str]) -> CertificateUrl:
    """Parse a STIR/SHAKEN certificate URL and check that its form allows fetching it.

    Raise FetchError if it does not, for example because it has a query string. The host's IP
    addresses are checked later, after DNS resolution.
    """
    match = _URL_PATTERN.fullmatch(url)
    if match is None:
        raise FetchError("the URL is not of the form https://host/path")
    scheme, host, path = match[1].lower(), match[2].lower(), match[4] or "/"
    port = int(match[3] or (443 if scheme == "https" else 80))
    if any(character in path for character in "?#;\\"):
        raise FetchError("the URL has a query, a fragment or parameters")
    is_exempt = host in repositories or f"{host}:{port}" in repositories
    if scheme != "https" and not is_exempt:
        raise FetchError("the URL is not https")
    if not (0 < port < 65_536 if is_exempt else port in _ALLOWED_PORTS):
        raise FetchError("the URL has another port than 443 or 8443")
    host_header = f"{host}:{port}" if match[3] else host
    return CertificateUrl(scheme, host.strip("[]"), port, path, host_header, is_exempt)


def is_public_address(address: str) -> bool:
    """Return True if an IP address is globally routable and has no special purpose."""
    parsed = ip_address(address)
    return not any(parsed in network for network in _SPECIAL_PURPOSE_NETWORKS)
