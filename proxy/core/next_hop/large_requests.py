"""Requests that may not fit into one packet go by TCP, where the next hop takes that.

RFC 3261 §18.1.1: a network that cuts packets may lose them. Many carriers listen on UDP only, so
the request follows by UDP when TCP leads nowhere, and that is remembered for a while. Phones that
have registered by UDP, and what belongs to a call, go on by UDP.
"""

from __future__ import annotations

from typing import Final

from proxy.constants import TCP, UDP
from proxy.registrar.lookup import Target
from proxy.sip.address import Address, address_by
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

REMEMBERED_S: Final = 600.0
HOPS: Final = 4_096


class LargeRequests:
    """What one worker knows of next hops; `limit` bytes still go by UDP."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._deaf: dict[Address, float] = {}  # to TCP, until when

    def way(self, message: Message, target: Target, address: Address, now: float) -> Address | None:
        """The address to try first; None: UDP it is."""
        if address.transport != UDP or message.to_tag or target.methods:
            return None
        if parse_uri(target.next_hop or target.uri).transport or self._deaf.get(address, 0.0) > now:
            return None
        return address_by(address, TCP)

    def give_up_on(self, address: Address, now: float) -> None:
        """It has not answered by TCP."""
        if len(self._deaf) >= HOPS:
            self._deaf.clear()
        self._deaf[address] = now + REMEMBERED_S
