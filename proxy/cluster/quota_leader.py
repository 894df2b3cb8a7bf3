"""Leader side of gateway channel quotas: track each peer's usage and send assignments.

An assignment is a quota with a serial number. The leader counts a node as holding the larger of its
last report and any later assignment, so an assignment that is in flight or lost can never push the
cluster over the gateway's limit.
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
    """One node's usage of a gateway that has a concurrent call limit."""

    limit: int
    calls: int  # active calls that this node routed to the gateway
    wanted: int = 0  # calls that found no free channel since the last poll
    left: int = 0  # calls still active that were routed by nodes that are gone


@dataclass(slots=True)
class Own:
    """This node's quota and usage for one gateway."""

    trunk: Trunk
    share: int = 0
    serial: int = 0  # serial number of the last assignment applied
    is_news: bool = True

    def told(self, name: bytes) -> ToldPlaces:
        """Return this node's quota and usage in the format that peers report to the leader."""
        limit, calls, wanted, left = self.trunk
        return ToldPlaces(name, self.serial, limit, Need(self.share, calls, wanted), left)


@dataclass(slots=True)
class PeerState:
    """A peer's quota reports and the assignments sent to it in its current session."""

    session: int
    leader: int = NOBODY
    leader_epoch: int = 0
    total: int = 0
    told: dict[bytes, ToldPlaces] = field(default_factory=dict)
    orders: dict[bytes, Allotted] = field(default_factory=dict)

    def hear(self, told: PlacesTold) -> None:
        """Store a quota report from the peer, ignoring entries with an older serial number."""
        self.leader, self.leader_epoch = told.leader, told.leader_epoch
        self.total = max(self.total, told.total)
        for each in told.places:
            known = self.told.get(each.name)
            if known is None and len(self.told) >= bounds.GATEWAYS:
                continue
            if known is None or known.serial <= each.serial:
                self.told[each.name] = each

    def follows(self, leader: int, epoch: int) -> bool:
        """Return True if the peer follows this leader and has reported all its gateways."""
        is_led = (self.leader, self.leader_epoch) == (leader, epoch)
        return is_led and len(self.told) >= min(self.total, bounds.GATEWAYS)

    def is_open(self, name: bytes) -> bool:
        """Return True if the peer has not yet confirmed its last assignment for a gateway."""
        order = self.orders.get(name)
        return order is not None and self.told[name].serial < order.serial

    def held(self, name: bytes) -> int:
        """Return the number of a gateway's channels that the peer uses or is allowed to use."""
        told = self.told.get(name)
        if told is None:
            return 0
        return max(told.need.held, self.orders[name].share if self.is_open(name) else 0)


class Standing(NamedTuple):
    """Peers grouped by whether the leader can change their quotas."""

    near: list[int]  # reachable and following this leader
    away: list[int]  # unreachable followers whose lease has not expired
    strangers: list[int]  # not seen since this node started


class Allotment:
    """The leader's allocator, which divides gateway channels among the nodes."""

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
        """Recompute the quotas for the named gateways and send the changes to the peers.

        `take` is called to apply a new quota on this node.
        """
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
        """Return the new quota of each peer whose quota for one gateway must change."""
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
        """Return the quota that `peer` gets if `limit` is split evenly among all nodes."""
        nodes = sorted([self.node, *self.links])
        return len(range(nodes.index(peer), limit, len(nodes)))

    def repeat(self) -> None:
        """Resend the assignments that peers have not confirmed."""
        for number, peer in self.peers.items():
            if number in self.links and (waiting := [*filter(peer.is_open, peer.orders)]):
                self._send(number, [peer.orders[name] for name in waiting])

    def _send(self, peer: int, orders: list[Allotted]) -> None:
        session = self.peers[peer].session
        for start in range(0, len(orders), bounds.COUNTS_PER_FRAME):
            body = Allotting(session, tuple(orders[start : start + bounds.COUNTS_PER_FRAME]))
            self.wire.send(self.links[peer], FrameKind.ALLOT, 0, body.encode())
