"""The body of a LEASE frame, with which a node asks for leases, renews them and votes.

    u64  the sender's monotonic clock
    u64  that field of the last LEASE frame that the sender has received from the recipient; 0 if there is none
    u8   flags: 1 this frame responds to one, 2 available, 4 the witness is unreachable, 8 unused
    9 bytes  unused
    u8   number of claims; each: u64 tag epoch, u64 milliseconds held, u16 vote, u8 role, u8 name length, name
    for each claim: u8 reach, u8 expected reach, u32 response age, u32 reach age, u8 address flags, u32 time connected
    for each claim: u16 successor

Later versions may append fields.
"""

from __future__ import annotations

from enum import IntEnum, IntFlag
from struct import Struct, error
from typing import Final, NamedTuple

from proxy.errors import BadClusterFrame, UnsupportedPeerVersion

_NO_RESPONSE: Final = 0xFFFF_FFFF
_BEST_KNOWN_REACH: Final = 2
_HEADER: Final = Struct("<QQB9xB")
_CLAIM: Final = Struct("<QQHBB")
_LINK_REPORT: Final = Struct("<BBIIBI")
_SUCCESSOR: Final = Struct("<H")
_IS_RESPONSE: Final = 1
_IS_AVAILABLE: Final = 2
_HAS_LOST_WITNESS: Final = 4


class LeaseRole(IntEnum):
    """What peers need to know of a node's `State`. The numbers are sent."""

    STANDBY = 0
    RESUMING = 1  # a standby that has lost the lease to an outage, and that no peer has replaced
    REQUESTING = 2  # it has the virtual IP, and waits for votes
    HOLDING = 3
    HANDING_OVER = 4  # it still holds the lease, but a peer may prepare to take the virtual IP


class AddressProbe(IntFlag):
    """What a standby's probes of the virtual IP show. The numbers are sent."""

    NOTHING = 0
    RESPONDS = 1
    MISSED = 2  # a probe has just gone without a response
    LOSSY = 4  # that keeps happening, although the standby's other probes get their responses


class LinkReport(NamedTuple):
    """A node's connection through the interface of one virtual IP. The first two fields are `Reach` numbers."""

    reach: int = 0
    expected: int = 0
    response_age_ms: int = 0
    reach_age_ms: int = 0  # for how long `reach` has been the same
    address: int = AddressProbe.NOTHING
    connected_ms: int = 0  # for how long it has had responses of any kind


class Claim(NamedTuple):
    """What a node says about one lease. `vote` is the node for which it votes, or 0."""

    role: int = LeaseRole.STANDBY
    vote: int = 0
    held_ms: int = 0
    epoch: int = 0  # of the sharing tag
    link: LinkReport = LinkReport()
    successor: int = 0  # the only node that may prepare to take over during a handover; 0 for any

    def is_held_against(self, node: int) -> bool:
        """Return True if the sender holds the lease, and does not offer it to `node`."""
        is_offered_to_other = self.role == LeaseRole.HANDING_OVER and self.successor not in (0, node)
        return self.role == LeaseRole.HOLDING or is_offered_to_other


class LeaseMessage(NamedTuple):
    """A node's claims by tag name."""

    sent_at: int
    echoed_sent_at: int
    claims: dict[str, Claim]
    is_response: bool = False
    is_available: bool = True  # False in maintenance, and while the server stops
    has_lost_witness: bool = False

    def encode(self) -> bytes:
        """Serialize the message into the body of a frame."""
        is_set = {
            _IS_RESPONSE: self.is_response,
            _IS_AVAILABLE: self.is_available,
            _HAS_LOST_WITNESS: self.has_lost_witness,
        }
        flags = sum(bit for bit in is_set if is_set[bit])
        links = [_limit_ages(claim.link) for claim in self.claims.values()]
        parts = [_HEADER.pack(self.sent_at, self.echoed_sent_at, flags, len(self.claims))]
        for name, claim in self.claims.items():
            parts += _CLAIM.pack(claim.epoch, claim.held_ms, claim.vote, claim.role, len(name)), name.encode()
        parts += (_LINK_REPORT.pack(*link) for link in links)
        parts += (_SUCCESSOR.pack(claim.successor) for claim in self.claims.values())
        return b"".join(parts)

    @classmethod
    def decode(cls, body: bytes) -> LeaseMessage:
        """Parse the body of a frame; raise `BadClusterFrame` if it is truncated."""
        try:
            sent_at, echoed_sent_at, flags, count = _HEADER.unpack_from(body)
            claims = _decode_claims(body, count)
        except error:
            raise BadClusterFrame("truncated lease message") from None
        booleans = [bool(flags & bit) for bit in (_IS_RESPONSE, _IS_AVAILABLE, _HAS_LOST_WITNESS)]
        return cls(sent_at, echoed_sent_at, claims, *booleans)


def _decode_claims(body: bytes, count: int) -> dict[str, Claim]:
    claims = {}
    offset = _HEADER.size
    for _ in range(count):
        epoch, held_ms, vote, role, length = _CLAIM.unpack_from(body, offset)
        offset += _CLAIM.size + length
        claims[body[offset - length : offset].decode("ascii", "replace")] = Claim(role, vote, held_ms, epoch)
    if offset > len(body):
        raise error("truncated name")
    if claims and offset == len(body):
        raise UnsupportedPeerVersion("1.2")
    for name in claims:
        link = LinkReport(*_LINK_REPORT.unpack_from(body, offset))
        claims[name] = claims[name]._replace(link=link._replace(reach=min(link.reach, _BEST_KNOWN_REACH)))
        offset += _LINK_REPORT.size
    if claims and offset == len(body):
        raise UnsupportedPeerVersion("1.3")
    for name in claims:
        claims[name] = claims[name]._replace(successor=_SUCCESSOR.unpack_from(body, offset)[0])
        offset += _SUCCESSOR.size
    return claims


def _limit_ages(link: LinkReport) -> LinkReport:
    return link._replace(
        response_age_ms=min(link.response_age_ms, _NO_RESPONSE - 1),
        reach_age_ms=min(link.reach_age_ms, _NO_RESPONSE - 1),
        connected_ms=min(link.connected_ms, _NO_RESPONSE - 1),
    )
