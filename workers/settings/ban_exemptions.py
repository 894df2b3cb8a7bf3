"""The networks that the flood guard and the policy never ban."""

from __future__ import annotations

from collections.abc import Iterable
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
    return networks + parse_networks(hosts)


def parse_networks(texts: Iterable[str]) -> list[Network]:
    """Return the addresses and networks among some texts, without the host names."""
    networks = []
    for text in texts:
        with suppress(ValueError):
            networks.append(ip_network(text.strip("[]")))
    return networks
