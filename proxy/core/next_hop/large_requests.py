"""Switching to TCP for requests that may exceed the MTU (RFC 3261 §18.1.1).

Fragmented UDP packets may be lost. However, many carriers listen on UDP only, so the request falls
back to UDP if TCP fails. TCP is then not tried for that next hop for ten minutes.

Requests to phones registered over UDP and in-dialog requests always stay on UDP.
"""

from __future__ import annotations

from typing import Final

from proxy.constants import TCP, UDP
from proxy.registrar.lookup import Target
from proxy.sip.address import Address, address_with_transport
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

_TCP_UNAVAILABLE_TTL_S: Final = 600.0
TCP_UNAVAILABLE_CACHE_SIZE: Final = 4_096


class TcpFallbackForLargeRequests:
    """Decides whether a request larger than `max_udp_bytes` bytes is sent over TCP instead of UDP."""

    def __init__(self, max_udp_bytes: int) -> None:
        self.max_udp_bytes = max_udp_bytes
        # next hops without TCP, and when that entry expires
        self._tcp_unavailable_until: dict[Address, float] = {}

    def tcp_address_if_large(self, message: Message, target: Target, address: Address, now: float) -> Address | None:
        """Return the TCP address to try first for a large request, or None to use UDP."""
        if address.transport != UDP or message.to_tag or target.methods:
            return None
        hop = target.next_hop or (b"sip:" + target.received if target.received else target.uri)
        if parse_uri(hop).transport or self._tcp_unavailable_until.get(address, 0.0) > now:
            return None
        return address_with_transport(address, TCP)

    def mark_tcp_unavailable(self, address: Address, now: float) -> None:
        """Remember that a next hop did not respond over TCP."""
        if len(self._tcp_unavailable_until) >= TCP_UNAVAILABLE_CACHE_SIZE:
            self._tcp_unavailable_until.clear()
        self._tcp_unavailable_until[address] = now + _TCP_UNAVAILABLE_TTL_S
