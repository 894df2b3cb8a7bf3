"""The networks that the flood guard and the policy never ban."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_network

from proxy.limits.source_keys import Network
from proxy.sip.uri import parse_uri
from workers.settings.sections import Config


def list_ban_exemptions(config: Config) -> list[Network]:
    """Return `[flood] trusted`, and the addresses of the configuration's gateways and cluster nodes."""
    gateways = [gateway for gateway_set in config.gateways.values() for gateway in gateway_set.members.values()]
    networks = [*config.flood.trusted, *(network for gateway in gateways for network in gateway.sources)]
    hosts = [parse_uri(gateway.next_hop_uri.encode()).host.decode() for gateway in gateways]
    for cluster in config.cluster.clusters:
        hosts += [peer.host for peer in cluster.peers.values()]
        hosts += [tag.address for tag in cluster.tags.values() if tag.address]
    for host in hosts:
        with suppress(ValueError):  # a host name
            networks.append(ip_network(host.strip("[]")))
    return networks
