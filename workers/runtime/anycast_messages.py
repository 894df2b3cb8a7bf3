"""Anycast: passes a SIP message to the cluster node that has its transaction.

A worker hands the message to its node's clusterer, the process that communicates with other nodes.
The clusterer of the destination node puts the message into the inbox of the worker that owns the
call, as if it had arrived directly.

The format is: u16 node, u8 listener, u8 length of the sender's sockaddr, the sockaddr, the
datagram. The node number is omitted on the link between nodes.

A message of type `ANYCAST_BROADCAST_MESSAGE_TYPE` goes to all other nodes. On each of them, the
worker that owns the call receives the sending node's number (u16) and the datagram. A broadcast
INVITE is delivered to all workers of each node.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.errors import BadClusterFrame
from workers.runtime.internal_messages import InternalMessage

ANYCAST_DATAGRAM_MESSAGE_TYPE: Final = int(InternalMessage.ANYCAST_DATAGRAM)
ANYCAST_BROADCAST_MESSAGE_TYPE: Final = int(InternalMessage.ANYCAST_BROADCAST)
_SOCKADDR_BYTES: Final = (16, 28)  # of IPv4 and IPv6


class AnycastDatagram(NamedTuple):
    """A received datagram with its listener and source address, for passing to another node."""

    listener_index: int
    sockaddr: bytes
    data: bytes

    def encode(self) -> bytes:
        """Serialize the datagram for transfer to another node."""
        return bytes((self.listener_index, len(self.sockaddr))) + self.sockaddr + self.data

    @classmethod
    def decode(cls, body: bytes) -> AnycastDatagram:
        """Parse a datagram passed on by another node; raise `BadClusterFrame` if it is malformed."""
        if len(body) < 2 or body[1] not in _SOCKADDR_BYTES or len(body) <= 2 + body[1]:
            raise BadClusterFrame(f"invalid forwarded SIP message of {len(body)} bytes")
        end = 2 + body[1]
        return cls(body[0], body[2:end], body[end:])


def starts_transaction(data: bytes) -> bool:
    """Return True for a datagram that needs no existing transaction, so that any node can handle it."""
    return not data.startswith((b"SIP/2.0 ", b"ACK ", b"CANCEL "))
