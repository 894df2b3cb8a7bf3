"""Where a simulated party is: its transport, its network, and the address at which it sees the server."""

from __future__ import annotations

from typing import Final, NamedTuple

PRIVATE_IP, PUBLIC_IP, PUBLIC_IPV6 = "10.0.0.5", "203.0.113.5", "[2001:db8::5]"
OUR_NAME: Final = "sbc.example.org"
DEAD_IP: Final = "192.0.2.254"
TRANSPORTS: Final = ("udp", "tcp", "tls")
PHONE_NETWORKS: Final = ("public", "nat", "ipv6")
# "dns": its name also has a dead address. "cloud": it record-routes and insists on `our_name`, like Teams.
TRUNK_NETWORKS: Final = ("public", "private", "ipv6", "dns", "cloud")


class Site(NamedTuple):
    """A transport and a kind of network."""

    transport: str
    network: str

    @property
    def port(self) -> int:
        """The port on which the party listens."""
        return 5061 if self.transport == "tls" else 5060

    @property
    def uri_parameter(self) -> str:
        return "" if self.transport == "udp" else f";transport={self.transport}"

    @property
    def server_port(self) -> int:
        return self.port + 20 * (self.network == "private")

    @property
    def listener(self) -> str:
        """The server's local address that faces this site."""
        return f"{PUBLIC_IPV6 if self.network == 'ipv6' else PRIVATE_IP}:{self.server_port}"

    @property
    def server(self) -> str:
        """The only address at which this site reaches the server."""
        host = {"private": PRIVATE_IP, "ipv6": PUBLIC_IPV6, "cloud": OUR_NAME}.get(self.network, PUBLIC_IP)
        return f"{host}:{self.server_port}"

    def host(self, number: int) -> str:
        """Return the IP address of a party, as the server sees it."""
        return {"private": f"10.0.0.{number}", "ipv6": f"[2001:db8::{number}]"}.get(self.network, f"192.0.2.{number}")


def format_listeners(transport: str) -> str:
    """Return the line of `[listen]` for a transport: one listener behind 1:1 NAT, one private and one for IPv6."""
    public, private, ipv6 = (Site(transport, network) for network in ("public", "private", "ipv6"))
    return f'{transport} = ["{public.listener}={public.server}", "{private.listener}", "{ipv6.listener}"]\n'
