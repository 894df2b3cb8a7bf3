"""Retrying over TCP a request that may have been lost because it exceeds the MTU.

RFC 3261 §18.1.1 would use TCP at once. But many carriers listen on UDP only, and a call that rings over TCP does not
survive a failover. So TCP is tried only if UDP gets no response, as happens where IP fragments are dropped.

Requests to phones registered over UDP and in-dialog requests always stay on UDP.
"""

from __future__ import annotations

from proxy.constants import TCP, UDP
from proxy.registrar.lookup import Target
from proxy.sip.address import Address, address_with_transport
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri


class TcpFallbackForLargeRequests:
    """Decides whether a request larger than `max_udp_bytes` bytes is retried over TCP."""

    def __init__(self, max_udp_bytes: int) -> None:
        self.max_udp_bytes = max_udp_bytes

    def find_tcp_address(self, message: Message, target: Target, address: Address) -> Address | None:
        """Return the TCP address at which a large request to `address` may be retried, or None."""
        if address.transport != UDP or message.to_tag or target.methods:
            return None
        hop = target.next_hop or (b"sip:" + target.received if target.received else target.uri)
        return None if parse_uri(hop).transport else address_with_transport(address, TCP)
