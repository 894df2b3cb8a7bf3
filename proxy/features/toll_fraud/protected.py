"""The addresses that toll fraud protection guards: destinations, such as gateways, that may accept
any request from this server without authentication.

These are the gateways, the entries of the `address` table, the users' source addresses, this node's listeners and the
other nodes of its cluster. Every port and transport of such a host is protected, except on this node's
own host, where only the listeners are.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from proxy.core.forwarding import ForwardingState
from proxy.core.local_names import ServerIdentity
from proxy.core.registry import FeatureRegistry
from proxy.errors import BadMessage
from proxy.features.auth.address_groups import ANY_GROUP, AddressGroups
from proxy.features.auth.trunk_accounts import TrunkAccounts
from proxy.gateways.sources import GatewaysBySourceAddress
from proxy.registrar.domains import normalize_domain
from proxy.sip.address import Address, parse_address
from proxy.sip.browsers import is_browser
from proxy.sip.uri import parse_uri

# IPv6 prefixes whose last 32 bits are an IPv4 address: mapped (RFC 4291) and NAT64 (RFC 6052).
_IPV4_IN_IPV6_PREFIXES = (bytes(10) + b"\xff\xff", b"\x00\x64\xff\x9b" + bytes(8))


class GatewayAndTrustedAddresses:
    """One worker's set of the destinations that a user agent must not reach with a URI of its own
    choice, because that would allow toll fraud.

    They are the gateways, the entries of the `address` table and the cluster's own nodes, all of
    which may trust a request because it comes from this server.
    """

    def __init__(self, address_groups: AddressGroups) -> None:
        self.address_groups = address_groups
        self.set_gateways(None)
        self.cluster_hosts: frozenset[bytes] = frozenset()
        self.trunk_accounts: Any = None  # `TrunkAccounts`, while it is installed

    def attach_hooks(self, features: FeatureRegistry) -> None:
        """Forget the known gateways when the worker's features are set up again, as on a configuration reload.

        If gateways are still configured, `Gateways.attach_hooks` sets them afterwards.
        """
        self.set_gateways(None)
        self.trunk_accounts = features.get(TrunkAccounts)

    def set_gateways(self, gateways: Any) -> None:
        """Set the gateways whose addresses toll fraud protection guards. `gateways` is the worker's
        `Gateways` object, or None if there are no gateways. It is typed `Any` because its module
        imports this one.
        """
        self.gateways = gateways
        self._gateway_sources: GatewaysBySourceAddress | None = gateways and gateways.index_by_source_address
        self._has_recorders = gateways is not None and gateways.roles.has_recorders

    def set_cluster_hosts(self, hosts: Iterable[bytes]) -> None:
        """Replace the hosts of the other cluster nodes and of the virtual IPs."""
        self.cluster_hosts = frozenset([canonical_host(host) for host in hosts])

    def contains(self, server_identity: ServerIdentity, address: Address) -> bool:
        """Return True if `address` is a gateway, a trusted address, this node or a cluster peer.
        `server_identity` supplies this node's own listening addresses.
        """
        host, sources = normalize_host_of_address(address), self._gateway_sources
        if sources is not None and host in sources.hosts:
            return True
        if address.port in server_identity.listening_ports and (host, address.port) in server_identity.local_host_ports:
            return True
        if len(self.cluster_hosts) > 0 and host in self.cluster_hosts:
            return True
        if self.trunk_accounts is not None and self.trunk_accounts.list_address_owners(host):
            return True
        if host is not address.host:  # embedded in IPv6
            return self.address_group_id(host) >= 0
        return len(self.address_groups.entries) > 0 and len(self.address_groups.entries_for_host(address)) > 0

    def address_group_id(self, host: bytes) -> int:
        """Return the group of a host in the `address` table, on any port; -1 if it has none."""
        row = self.address_groups.find_matching_entry(ANY_GROUP, host.decode("ascii", "replace"))
        return -1 if row is None else row.group

    def has_trusted_source(self, forwarding: ForwardingState) -> bool:
        """Return `is_trusted_source` for the source of a request, which stores the result."""
        if not forwarding.is_source_checked:
            forwarding.is_source_trusted = self.is_trusted_source(forwarding.source)
            forwarding.is_source_checked = True
        return forwarding.is_source_trusted

    def is_trusted_source(self, source: Address) -> bool:
        """Return True if a request from `source` comes from a trusted address, or a gateway other than a recorder.

        A gateway that is configured by name is also recognised by its verified TLS certificate.
        """
        gateways = self.gateways
        if gateways is not None and not (self._has_recorders and gateways.is_recorder(source)):
            if source.host in gateways.index_by_source_address.hosts and not is_browser(source):
                return True
            if source.tls_server_name and not gateways.configured_host_names.isdisjoint(
                source.tls_server_name.split(b",")
            ):
                return True
        return len(self.address_groups.entries) > 0 and self.address_groups.group_id_for_address(source) >= 0


def normalize_host_of_address(address: Address) -> bytes:
    """Return the host of an address, as IPv4 if it is an IPv4 address embedded in IPv6."""
    if address.is_v6 and address.sockaddr[8:20] in _IPV4_IN_IPV6_PREFIXES:
        return b"%d.%d.%d.%d" % tuple(address.sockaddr[20:24])
    return address.host


def canonical_host(host: bytes) -> bytes:
    """Return the normalized form of an IP address or host name, for comparisons."""
    try:
        return normalize_host_of_address(parse_address(host, 0))
    except ValueError:
        return normalize_domain(host)


def canonical_uri_host(uri: bytes) -> bytes:
    """Return the canonical host that a URI leads to, honouring maddr; empty if it is malformed."""
    try:
        parsed = parse_uri(uri)
    except BadMessage:
        return b""
    return canonical_host(parsed.maddr or parsed.host)
