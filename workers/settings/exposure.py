"""Warnings about who can reach the listeners, and about the addresses that they advertise."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, Final

from proxy.sip.uri import parse_uri
from workers.system.kernel_addresses import is_assigned_address

if TYPE_CHECKING:
    from workers.settings.gateways import GatewaySettings
    from workers.settings.node import ListenSettings
    from workers.settings.sections import Config
    from workers.settings.value_types import Endpoint

# `is_private` of the standard library includes the documentation networks, which stand for public ones.
_PRIVATE_NETWORKS: Final = tuple(
    map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "169.254.0.0/16", "fc00::/7"))
)
_PRIVATE_NAME_SUFFIXES: Final = (".internal", ".local", ".localdomain", ".lan", ".corp", ".home.arpa", ".svc")


def open_server_warnings(config: Config) -> Iterator[str]:
    """Yield a warning if protected mode rejects the phones for which a listener seems to be meant."""
    exposed = [host for host in config.listen.hosts if not ip_address(host).is_loopback]
    if exposed and config.node.protected_mode and not config.auth.enabled:
        yield (
            f"protected mode rejects phones on other hosts that send to {exposed[0]}, because authentication is off: "
            "set [auth] enabled = true, or [node] protected_mode = false if a firewall or the policy restricts access"
        )


def private_address_warnings(config: Config) -> Iterator[str]:
    """Yield a warning for each gateway that would find an address in our Record-Route that it may not reach."""
    members = {name: gateway for section in config.gateways.values() for name, gateway in section.members.items()}
    for name, gateway in members.items():
        yield from _public_gateway_warnings(name, _listeners_towards_gateway(config.listen, gateway, is_public=True))
        yield from _private_gateway_warnings(name, _listeners_towards_gateway(config.listen, gateway, is_public=False))


def _public_gateway_warnings(name: str, listeners: list[Endpoint]) -> Iterator[str]:
    private = [each for each in listeners if _is_private_address((each.advertised or each).host)]
    if private and private == listeners:
        yield (
            f"the gateway {name} is public, but would get the private address {private[0]}, so its BYEs are lost: "
            f'advertise the public one in [listen], as in "{private[0]}=PUBLIC_IP:{private[0].port}"'
        )
    # The routing table cannot choose between two ports of one address.
    elif any(each.host == other.host for each in private for other in listeners if other not in private):
        yield (
            f"the gateway {name} is public, but may get the private address {private[0]}: "
            "set its `listener` to the one that advertises the public address"
        )


def _private_gateway_warnings(name: str, listeners: list[Endpoint]) -> Iterator[str]:
    mapped = [each for each in listeners if each.advertised and not _is_private_address(each.advertised.host)]
    if mapped and mapped == listeners:
        yield (
            f"the gateway {name} is private, but would get the public address {mapped[0].advertised}, so its ACKs "
            "and BYEs are lost: add a port without an advertised address to [listen] and make it the gateway's "
            f"`listener`, or ignore this warning if {name} reaches the public address by hairpinning"
        )
    elif any(each.host == other.host for each in mapped for other in listeners if other not in mapped):
        yield (
            f"the gateway {name} is private, but may get the public address {mapped[0].advertised}: "
            "set its `listener` to the one that advertises no address"
        )


def _listeners_towards_gateway(listen: ListenSettings, gateway: GatewaySettings, is_public: bool) -> list[Endpoint]:
    """Return the listeners whose address a public or a private gateway may get.

    There are none for a gateway of the other kind, on a loopback address, or with `our_name`.
    """
    uri = parse_uri(gateway.next_hop_uri.encode())
    host = uri.host.decode().strip("[]").removesuffix(".")
    transport = "tls" if uri.scheme == b"sips" else uri.transport.decode().lower() or "udp"
    listeners = [*(listen.by_transport.get(transport) or listen.udp)]
    try:
        is_local, is_private = ip_address(host).is_loopback, _is_private_address(host)
        listeners = [each for each in listeners if (":" in each.host) == (":" in host)]
    except ValueError:
        is_local, is_private = host == "localhost", "." not in host or host.endswith(_PRIVATE_NAME_SUFFIXES)
    if gateway.our_name or is_local or is_private == is_public:
        return []
    if gateway.listener is not None:
        on_same_host = [each for each in listeners if each.host == gateway.listener.host]
        return [each for each in listeners if each == gateway.listener] or on_same_host[:1]
    return [each for each in listeners if not ip_address(each.host).is_loopback]


def _is_private_address(host: str) -> bool:
    return any(ip_address(host) in network for network in _PRIVATE_NETWORKS)


def management_warnings(config: Config) -> Iterator[str]:
    """Yield a warning if the HTTP management interface is less protected than its credentials suggest."""
    control = config.control
    if control.is_remote and control.certificate is None:
        yield "[control] http receives passwords in clear text: set certificate and key"


def foreign_address_warnings(config: Config) -> Iterator[str]:
    """Yield a warning for each HTTP address that is another node's, as in a file that all nodes share."""
    cluster = config.cluster
    for setting, endpoint in (("[control] http", config.control.http), ("[metrics] listen", config.metrics.listen)):
        if endpoint is None or cluster.bind is None or ip_address(endpoint.host).is_unspecified:
            continue
        is_virtual = endpoint.host in (*config.listen.hosts, *(tag.address for tag in cluster.tags.values()))
        if not is_virtual and endpoint.host != cluster.bind.host and not is_assigned_address(endpoint.host):
            remedy = f'name the interface, as in "eth0:{endpoint.port}"'
            yield f"{setting} is not served on this node, which lacks the address {endpoint.host}: {remedy}"
