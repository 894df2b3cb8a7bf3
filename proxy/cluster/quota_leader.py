"""The leader's part in dividing the places on gateways: what the others have, and its orders.

An order is a share, with a number. What a node may hold is its last word or what it was ordered
since, whichever is more; so an order that is under way, or lost, can never lead to too many.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from proxy.cluster.link import Link
from proxy.cluster.messages import FrameKind
from proxy.cluster.quota_division import Need, allot
from proxy.cluster.quota_messages import Allotted, Allotting, PlacesTold, ToldPlaces
from proxy.cluster.wire import Wire
from proxy.limits import bounds

NOBODY = 0


class Trunk(NamedTuple):
    """What a node knows of a gateway whose calls are limited."""

    limit: int
    calls: int  # that this node has brought there
    wanted: int = 0  # calls that found no place here since this was asked last
    left: int = 0  # calls that go on, of nodes that are gone


@dataclass(slots=True)
class Own:
    """This node's part in one gateway."""

    trunk: Trunk
    share: int = 0
    serial: int = 0  # of the last order
    is_news: bool = True

    def told(self, name: bytes) -> ToldPlaces:
        """As the leader has it of every node."""
        limit, calls, wanted, left = self.trunk
        return ToldPlaces(name, self.serial, limit, Need(self.share, calls, wanted), left)


@dataclass(slots=True)
class PeerState:
    """What a peer has told in its present session, and what it was ordered in it."""

    session: int
    leader: int = NOBODY
    leader_epoch: int = 0
    total: int = 0
    told: dict[bytes, ToldPlaces] = field(default_factory=dict)
    orders: dict[bytes, Allotted] = field(default_factory=dict)

    def hear(self, told: PlacesTold) -> None:
        """What it says now."""
        self.leader, self.leader_epoch = told.leader, told.leader_epoch
        self.total = max(self.total, told.total)
        for each in told.places:
            known = self.told.get(each.name)
            if known is None and len(self.told) >= bounds.GATEWAYS:
                continue
            if known is None or known.serial <= each.serial:
                self.told[each.name] = each

    def follows(self, leader: int, epoch: int) -> bool:
        """Whether all that it has can be changed by orders of this leader only, and is known."""
        is_led = (self.leader, self.leader_epoch) == (leader, epoch)
        return is_led and len(self.told) >= min(self.total, bounds.GATEWAYS)

    def is_open(self, name: bytes) -> bool:
        """Whether it has yet to confirm an order."""
        order = self.orders.get(name)
        return order is not None and self.told[name].serial < order.serial

    def held(self, name: bytes) -> int:
        """Places that it may fill, or has filled."""
        told = self.told.get(name)
        if told is None:
            return 0
        return max(told.need.held, self.orders[name].share if self.is_open(name) else 0)


class Standing(NamedTuple):
    """The nodes whose places the leader has to leave alone, or may change."""

    near: list[int]  # they follow the leader
    away: list[int]  # they did when they were heard last, and their lease is not over
    strangers: list[int]  # nobody has heard of them yet


class Allotment:
    """The leader's book."""

    def __init__(self, node: int, wire: Wire, links: dict[int, Link]) -> None:
        self.node = node
        self.wire = wire
        self.links = links
        self.peers: dict[int, PeerState] = {}

    def divide(
        self,
        names: Iterable[bytes],
        standing: Standing,
        own: dict[bytes, Own],
        take: Callable[[bytes, Own, int], None],
    ) -> None:
        """Divide the places on some gateways; `take` gives this node another share."""
        orders: dict[int, list[Allotted]] = {}
        for name in sorted(names):
            for peer, share in self._shares(name, standing, own.get(name), take).items():
                serial = self.peers[peer].told[name].serial + 1
                order = self.peers[peer].orders[name] = Allotted(name, serial, share)
                orders.setdefault(peer, []).append(order)
        for peer, allotted in orders.items():
            self._send(peer, allotted)

    def _shares(
        self,
        name: bytes,
        standing: Standing,
        own: Own | None,
        take: Callable[[bytes, Own, int], None],
    ) -> dict[int, int]:
        """Who is to have another share of one gateway's places than now."""
        near = {p: self.peers[p].told[name] for p in standing.near if name in self.peers[p].told}
        if any(self.peers[peer].is_open(name) for peer in near):
            return {}
        told = near if own is None else {**near, self.node: own.told(name)}
        if not told:
            return {}
        limit = min(each.limit for each in told.values())
        places = limit - max(each.left for each in told.values())
        places -= sum(self.peers[peer].held(name) for peer in standing.away)
        places -= sum(self._even_part(limit, peer) for peer in standing.strangers)
        given = allot(max(0, places), [each.need for each in told.values()])
        shares = dict(zip(told, given, strict=True))
        changed = {peer: share for peer, share in shares.items() if share != told[peer].need.share}
        mine = changed.pop(self.node, None)
        if own is None or mine is None:
            return changed
        gives = mine < own.share
        take(name, own, mine)
        return self._shares(name, standing, own, take) if gives else changed

    def _even_part(self, limit: int, peer: int) -> int:
        """The places of a node if all have as many, each place one node's."""
        nodes = sorted([self.node, *self.links])
        return len(range(nodes.index(peer), limit, len(nodes)))

    def repeat(self) -> None:
        """Orders that have not been confirmed."""
        for number, peer in self.peers.items():
            if number in self.links and (waiting := [*filter(peer.is_open, peer.orders)]):
                self._send(number, [peer.orders[name] for name in waiting])

    def _send(self, peer: int, orders: list[Allotted]) -> None:
        session = self.peers[peer].session
        for start in range(0, len(orders), bounds.COUNTS_PER_FRAME):
            body = Allotting(session, tuple(orders[start : start + bounds.COUNTS_PER_FRAME]))
            self.wire.send(self.links[peer], FrameKind.ALLOT, 0, body.encode())
