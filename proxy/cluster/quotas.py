"""Cluster-wide gateway call limits: each node holds a quota of channels and uses it locally.

A gateway that accepts 30 calls has 30 channels. One node, the leader, divides them. The others
report their usage and demand, and change their quotas only when the leader assigns new ones.

- **No channel is assigned twice.** The leader assigns a channel only if the sum of what all nodes
  may hold leaves one free, and not while a reachable node follows no leader or a different one.
- **An unreachable node keeps its quota** for `Pace.lease`, and so does a node that has lost its
  leader. Until then, the two halves of a split cluster never exceed the limit together. Afterwards
  each half considers the other dead and reclaims its channels, except those of calls known to be
  active.
- **A node starts with only the channels of its active calls.** It gets more once all peers have
  responded or `Pace.silence` has passed. An even quota is reserved for a node that was never seen,
  until its lease expires.

If no leader is reachable, the node with the lowest ID leads. If two leaders meet, the lower ID
stays. Messages carry state, never increments, so any of them may be lost or duplicated. An
assignment is valid for one session of the follower, which starts a new session whenever it chooses
a leader.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol

from proxy.cluster.frames import Frame
from proxy.cluster.link import Link
from proxy.cluster.messages import FrameKind
from proxy.cluster.quota_leader import NOBODY, Allotment, Own, PeerState, Standing, Trunk
from proxy.cluster.quota_messages import Allotting, PlacesTold
from proxy.cluster.settings import Settings
from proxy.cluster.wire import Wire
from proxy.limits import bounds

FEW = 100  # up to this many gateways, poll faster: a call may be waiting for a channel
SOON_MS = 50


class Places(Protocol):
    """Interface to this node's gateway channel counters, which the workers update."""

    def trunks(self, gone: frozenset[int]) -> Mapping[bytes, Trunk] | None:
        """Return the usage of each gateway with a call limit, or None while it is unknown.

        `gone` are the nodes that route no more calls but may have left active ones.
        """

    def allow(self, name: bytes, share: int) -> int:
        """Set this node's quota for a gateway and return the number of channels in use."""


class Sharing:
    """One node's part in the gateway quota protocol, as leader or follower."""

    def __init__(
        self, settings: Settings, wire: Wire, links: dict[int, Link], places: Places | None
    ) -> None:
        self.settings = settings
        self.wire = wire
        self.links = links
        self.places = places
        self.leader = NOBODY
        self.own: dict[bytes, Own] = {}
        self.due = -1
        self.allotment = Allotment(settings.node, wire, links)
        self._peers = self.allotment.peers
        self._epoch = 0  # the leader's epoch
        self._session = 0
        self._began_at = -1
        self._all_at = -1  # when the next full report is due
        self._seen: dict[int, int] = {}  # when each peer was last reachable
        self._stopped: set[int] = set()  # peers that announced that they accept no more calls

    def tick(self, now: int) -> None:
        """Elect a leader, poll the local usage, assign quotas if leading, and send reports."""
        self.due = now + (SOON_MS if len(self.own) <= FEW else self.settings.pace.counts)
        if self.places is None:
            return
        if self._began_at < 0:
            self._began_at = now
        self._seen.update((peer, now) for peer, link in self.links.items() if link.next_hop)
        self._choose(now)
        if not self._look(self.places, now):
            return
        everything = now >= self._all_at
        if everything:
            self._all_at = now + self.settings.pace.places_refresh
        if self.leader == self.settings.node:
            self._lead({*self.own, *(name for p in self._peers.values() for name in p.told)}, now)
            if everything:
                self.allotment.repeat()
        self._tell(everything)

    def _look(self, places: Places, now: int) -> bool:
        """Poll this node's gateway usage; return False while it is unknown."""
        known = {*self._seen, *self.links}
        gone = (peer for peer in known if peer not in self.links or self._is_gone(peer, now))
        trunks = places.trunks(frozenset(gone))
        if trunks is None:
            return False
        for name, trunk in trunks.items():
            own = self.own.get(name)
            if own is None:
                self.own[name] = own = Own(trunk)
                self._take(name, own, 0)
            elif own.trunk != trunk:
                own.trunk = trunk
                own.is_news = True
        return True

    def _take(self, name: bytes, own: Own, share: int) -> None:
        """Apply a new quota for one gateway on this node."""
        assert self.places is not None
        own.share = share
        own.trunk = own.trunk._replace(calls=self.places.allow(name, share), wanted=0)
        own.is_news = True

    # -- leader election ---------------------------------------------------------------------------

    def _choose(self, now: int) -> None:
        me = self.settings.node
        there = {peer: link for peer, link in self.links.items() if peer not in self._stopped}
        near = [peer for peer, link in there.items() if link.next_hop and link.has_places]
        leaders = [p for p in near if p in self._peers and self._peers[p].leader == p]
        leading = min(leaders, default=NOBODY)
        if self.leader not in (NOBODY, me) and self._has_lost_leader(now):
            self.leader = NOBODY
        if leading and (self.leader == NOBODY or leading < self.leader == me):
            self._follow(leading)
        elif self.leader == NOBODY and me < min(near, default=me + 1) and self._has_looked(now):
            self._follow(me)

    def _has_lost_leader(self, now: int) -> bool:
        link = self.links.get(self.leader)
        if link is None or self._is_gone(self.leader, now):
            return True
        if link.following.epoch != self._epoch:  # the leader has restarted and lost our state
            return True
        told = self._peers.get(self.leader)  # None if it was disabled and enabled again
        return link.next_hop > 0 and told is not None and told.leader != self.leader

    def _has_looked(self, now: int) -> bool:
        """Return True if every peer has sent HELLO or has had enough time to do so."""
        links = self.links.values()
        is_complete = all(link.next_hop and link.has_places is not None for link in links)
        return is_complete or now - self._began_at >= self.settings.pace.silence

    def _follow(self, leader: int) -> None:
        is_me = leader == self.settings.node
        self.leader = leader
        self._epoch = self.wire.epoch if is_me else self.links[leader].following.epoch
        self._session += 1
        self._all_at = -1
        for own in self.own.values():
            own.serial = 0
        self.wire.note("gateway quota leader changed", f"node {leader} assigns the quotas")

    def _is_gone(self, peer: int, now: int) -> bool:
        """Return True if a peer has stopped accepting calls or its lease has expired."""
        if peer in self._stopped:
            return True
        away = now - self._seen.get(peer, self._began_at)
        return not self.links[peer].next_hop and away >= self.settings.pace.lease

    def _lead(self, names: Iterable[bytes], now: int) -> None:
        """Assign quotas for the named gateways, provided that every node's quota is known."""
        standing = Standing([], [], [])
        for number, link in self.links.items():
            peer = self._peers.get(number)
            if link.has_places is False or self._is_gone(number, now):
                continue
            if peer is not None and peer.follows(self.leader, self._epoch):
                (standing.near if link.next_hop else standing.away).append(number)
            elif link.next_hop or number in self._seen:
                return
            else:
                standing.strangers.append(number)
        self.allotment.divide(names, standing, self.own, self._take)

    # -- frames ------------------------------------------------------------------------------------

    def _tell(self, everything: bool) -> None:
        """Report changed usage to the leader.

        If `everything` is set, report all gateways and announce the leader to all other peers.
        """
        news = [name for name, own in self.own.items() if own.is_news or everything]
        for peer, link in self.links.items():
            if peer == self.leader and (news or everything):
                for start in range(0, max(1, len(news)), bounds.COUNTS_PER_FRAME):
                    self._say(link, news[start : start + bounds.COUNTS_PER_FRAME])
            elif everything:
                self._say(link, [])
        for name in news:
            self.own[name].is_news = False

    def _say(self, link: Link, names: list[bytes]) -> None:
        entries = tuple(self.own[name].told(name) for name in names)
        total = len(self.own) if link.peer == self.leader else 0
        told = PlacesTold(self.leader, self._epoch, self._session, total, entries)
        self.wire.send(link, FrameKind.PLACES, 0, told.encode())

    def on_places(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        """Handle a PLACES frame: store the peer's leader, quotas and demand."""
        told = PlacesTold.decode(frame.body)
        known = self._peers.get(link.peer)
        if known is not None and told.session < known.session:
            return
        if known is None or told.session > known.session:
            known = self._peers[link.peer] = PeerState(told.session)
        known.hear(told)
        if self.leader == told.leader == self.settings.node:
            self._lead([each.name for each in told.places], now)

    def on_allot(self, link: Link, frame: Frame, now: int, wall: int) -> None:
        """Handle an ALLOT frame: apply the leader's quota assignments."""
        allotting = Allotting.decode(frame.body)
        is_leader = (link.peer, frame.epoch) == (self.leader, self._epoch)
        if not is_leader or allotting.session != self._session:
            return
        for order in allotting.orders:
            own = self.own.get(order.name)
            if own is not None and order.serial > own.serial:
                own.serial = order.serial
                self._take(order.name, own, order.share)
        self._tell(False)

    def forget(self, peer: int) -> None:
        """Discard the quota state of a peer that has restarted."""
        self._peers.pop(peer, None)
        self._stopped.discard(peer)

    def stopped(self, peer: int) -> None:
        """Record that a peer has announced that it accepts no more calls."""
        self._stopped.add(peer)
