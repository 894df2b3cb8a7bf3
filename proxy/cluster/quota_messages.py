"""What nodes tell each other of the places on gateways.

PLACES (13), what a node has of the places on gateways, to the leader as soon as it has changed,
all of it and to everybody each second: `u16` leader, 0 nobody · `u64` epoch of the leader · `u32`
session · `u16` number of gateways that there are · `u16` number here (at most 1024), each `u32`
serial of the last order · `u32` limit · `u32` share · `u32` calls · `u32` wanted · `u32` calls left
by nodes that are gone · `u8` bytes of the name, name.

ALLOT (14), the leader's orders to one node: `u32` session of that node · `u16` number (at most
1024), each `u32` serial · `u32` share · `u8` bytes of the name, name. What comes of both is in
`places.py`.
"""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

from proxy.cluster.messages import cut, unpack
from proxy.cluster.quota_division import Need
from proxy.errors import BadFrame
from proxy.limits import bounds

_PLACES = Struct("<HQIHH")
_PLACES_ENTRY = Struct("<IIIIIIB")
_ALLOT = Struct("<IH")
_ALLOT_ENTRY = Struct("<IIB")


class ToldPlaces(NamedTuple):
    """What a node has of one gateway's places."""

    name: bytes
    serial: int  # of the last order that it has carried out
    limit: int  # of all calls, as it knows it
    need: Need
    left: int  # calls that go on here, of nodes that are gone


class PlacesTold(NamedTuple):
    """Whom I follow, and what I have of the gateways' places."""

    leader: int  # 0: nobody
    leader_epoch: int
    session: int  # rises each time that I follow somebody
    total: int  # gateways that I have places on
    places: tuple[ToldPlaces, ...]

    def encode(self) -> bytes:
        """The body."""
        pieces = [_PLACES.pack(*self[:4], len(self.places))]
        for name, serial, limit, need, left in self.places:
            pieces += [_PLACES_ENTRY.pack(serial, limit, *need, left, len(name)), name]
        return b"".join(pieces)

    @classmethod
    def decode(cls, body: bytes) -> PlacesTold:
        """What a body says."""
        leader, leader_epoch, session, total, number = unpack(_PLACES, body, 0)
        if number > bounds.COUNTS_PER_FRAME:
            raise BadFrame(f"a frame of the places on {number} gateways")
        at = _PLACES.size
        found = []
        for _ in range(number):
            serial, limit, share, calls, wanted, left, size = unpack(_PLACES_ENTRY, body, at)
            at += _PLACES_ENTRY.size
            need = Need(share, calls, wanted)
            found.append(ToldPlaces(cut(body, at, size), serial, limit, need, left))
            at += size
        return cls(leader, leader_epoch, session, total, tuple(found))


class Allotted(NamedTuple):
    """So many places on a gateway are yours from now on."""

    name: bytes
    serial: int
    share: int


class Allotting(NamedTuple):
    """The leader's orders, for the session that you are in."""

    session: int
    orders: tuple[Allotted, ...]

    def encode(self) -> bytes:
        """The body."""
        pieces = [_ALLOT.pack(self.session, len(self.orders))]
        for name, serial, share in self.orders:
            pieces += [_ALLOT_ENTRY.pack(serial, share, len(name)), name]
        return b"".join(pieces)

    @classmethod
    def decode(cls, body: bytes) -> Allotting:
        """What a body says."""
        session, number = unpack(_ALLOT, body, 0)
        if number > bounds.COUNTS_PER_FRAME:
            raise BadFrame(f"a frame of {number} orders")
        at = _ALLOT.size
        found = []
        for _ in range(number):
            serial, share, size = unpack(_ALLOT_ENTRY, body, at)
            at += _ALLOT_ENTRY.size
            found.append(Allotted(cut(body, at, size), serial, share))
            at += size
        return cls(session, tuple(found))
