"""Messages for a request that is under way at another node with the same address.

A worker leaves one with its clusterer, which sends it to that node, whose clusterer puts it into
the inbox of the worker that has the call, as if it had come there: u16 node · u8 listener · u8
bytes of the sender's sockaddr · the sockaddr · the datagram. Between nodes it has no number.

Of a COPY all other nodes hear. The worker that has the call gets u16 node · the datagram; that of
an INVITE all workers get.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.errors import BadFrame

STRAY: Final = 23  # among the numbers of `InternalMessage`
COPY: Final = 24
SOCKADDR_BYTES: Final = (16, 28)  # of IPv4 and IPv6


class Stray(NamedTuple):
    """A datagram as a worker has received it."""

    listener: int
    sockaddr: bytes
    data: bytes

    def encode(self) -> bytes:
        """What travels between nodes."""
        return bytes((self.listener, len(self.sockaddr))) + self.sockaddr + self.data

    @classmethod
    def decode(cls, body: bytes) -> Stray:
        """What another node says; BadFrame when it is none."""
        if len(body) < 2 or body[1] not in SOCKADDR_BYTES or len(body) <= 2 + body[1]:
            raise BadFrame(f"a message of {len(body)} bytes that no phone has sent")
        end = 2 + body[1]
        return cls(body[0], body[2:end], body[end:])
