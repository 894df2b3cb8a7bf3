"""The body of a LEASE frame, with which a node asks for leases, renews them and votes.

    u64  the sender's monotonic clock
    u64  that field of the last LEASE frame that the sender has received from the recipient; 0 if there is none
    u8   flags: 1 this frame responds to one, 2 available, 4 the witness is unreachable, 8 the router misses no probes
    u8   the method with which the sender probes its router
    u32  age of the router's last response, and u32 age of the first one since an outage; both all ones if it is silent
    u8   number of claims; each: u64 tag epoch, u64 milliseconds held, u16 vote, u8 role, u8 name length, name

Later versions may append fields.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct, error
from typing import Final, NamedTuple

from proxy.errors import BadClusterFrame

NO_ROUTER_RESPONSE: Final = 0xFFFF_FFFF
_HEADER: Final = Struct("<QQBBIIB")
_CLAIM: Final = Struct("<QQHBB")
_IS_RESPONSE, _IS_AVAILABLE, _HAS_LOST_WITNESS, _IS_LOSSLESS = 1, 2, 4, 8


class LeaseRole(IntEnum):
    """A node's relation to one lease. The numbers are sent to peers."""

    STANDBY = 0
    RESUMING = 1  # a standby that has lost the lease to an outage, and that no peer has replaced
    REQUESTING = 2  # it has the virtual IP, and waits for votes
    HOLDING = 3
    HANDING_OVER = 4  # it still holds the lease, but a peer may prepare to take the virtual IP


class Claim(NamedTuple):
    """What a node says about one lease. `vote` is the node for which it votes, or 0."""

    role: int = LeaseRole.STANDBY
    vote: int = 0
    held_ms: int = 0
    epoch: int = 0  # of the sharing tag


class LeaseMessage(NamedTuple):
    """A node's claims by tag name, and what its peer needs in order to weigh them."""

    sent_at: int
    echoed_sent_at: int
    claims: dict[str, Claim]
    is_response: bool = False
    is_available: bool = True  # False in maintenance, and while the server stops
    has_lost_witness: bool = False
    is_lossless: bool = False
    probe_method: int = 0
    router_response_age_ms: int = NO_ROUTER_RESPONSE
    router_reachable_ms: int = NO_ROUTER_RESPONSE

    def encode(self) -> bytes:
        """Serialize the message into the body of a frame."""
        flags = (
            _IS_RESPONSE * self.is_response
            | _IS_AVAILABLE * self.is_available
            | _HAS_LOST_WITNESS * self.has_lost_witness
            | _IS_LOSSLESS * self.is_lossless
        )
        router = self.probe_method, self.router_response_age_ms, self.router_reachable_ms
        parts = [_HEADER.pack(self.sent_at, self.echoed_sent_at, flags, *router, len(self.claims))]
        for name, claim in self.claims.items():
            parts += _CLAIM.pack(claim.epoch, claim.held_ms, claim.vote, claim.role, len(name)), name.encode()
        return b"".join(parts)

    @classmethod
    def decode(cls, body: bytes) -> LeaseMessage:
        """Parse the body of a frame; raise `BadClusterFrame` if it is truncated."""
        claims, offset = {}, _HEADER.size
        try:
            sent_at, echoed_sent_at, flags, *router, count = _HEADER.unpack_from(body)
            for _ in range(count):
                epoch, held_ms, vote, role, length = _CLAIM.unpack_from(body, offset)
                offset += _CLAIM.size + length
                claims[body[offset - length : offset].decode("ascii", "replace")] = Claim(role, vote, held_ms, epoch)
        except error:
            offset = len(body) + 1
        if offset > len(body):
            raise BadClusterFrame("truncated lease message")
        booleans = [bool(flags & bit) for bit in (_IS_RESPONSE, _IS_AVAILABLE, _HAS_LOST_WITNESS, _IS_LOSSLESS)]
        return cls(sent_at, echoed_sent_at, claims, *booleans, *router)
