"""Places on gateways: every node has a share of them, and fills it without asking anybody.

A gateway that takes 30 calls has 30 places. One node, the leader, divides them, and all others
follow it: they tell what they have and need, and change their shares only as the leader orders.

- **Nothing is given twice.** The leader gives a place away when the sum of what all nodes may hold
  leaves one free, and not while a node in reach follows nobody or another leader.
- **Who is out of reach keeps its share** for `Pace.lease`, and so does a node that lost its leader.
  So two halves never exceed the limit together as long as that lasts. After it each half takes the
  other for dead, and its places, but for those of calls that are known to go on.
- **A node begins with the places of its calls.** It gets more when the others were heard, or have
  been silent for `Pace.silence`. A node that was never heard keeps an even part until its lease is
  over.

The lowest-numbered node leads if there is no leader in reach. Of two who meet, the lower one goes
on. Their frames (`place_messages.py`) say what is, never what changed, so any may get lost or come
twice. An order holds in one session of the follower, who begins one each time that it follows
somebody.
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

FEW = 100  # gateways that are looked at more often: a call may be waiting for a place
SOON_MS = 50


class Places(Protocol):
    """The places of this node, where workers fill them."""

    def trunks(self, gone: frozenset[int]) -> Mapping[bytes, Trunk] | None:
        """All gateways with a limit; None while it is unknown which calls there are.

        `gone` are the nodes that bring no calls any more, but may have left some.
        """

    def allow(self, name: bytes, share: int) -> int:
        """From now on at most `share` calls get a place; how many have one."""


class Sharing:
    """One node's part in dividing the places."""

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
        self._epoch = 0  # of the leader
        self._session = 0
        self._began_at = -1
        self._all_at = -1  # when everything is told again
        self._seen: dict[int, int] = {}  # when a peer was in reach last
        self._stopped: set[int] = set()  # who has said that it takes no calls any more

    def tick(self, now: int) -> None:
        """Look who leads, what has changed here, and who should have which share."""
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
        """What has changed on this node's gateways; False while that is unknown."""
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
        """Another share for this node."""
        assert self.places is not None
        own.share = share
        own.trunk = own.trunk._replace(calls=self.places.allow(name, share), wanted=0)
        own.is_news = True

    # -- who leads ---------------------------------------------------------------------------------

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
        if link.following.epoch != self._epoch:  # it was started anew, and knows nothing of us
            return True
        told = self._peers.get(self.leader)  # nothing yet, when it was switched off and on
        return link.next_hop > 0 and told is not None and told.leader != self.leader

    def _has_looked(self, now: int) -> bool:
        """Whether every node was heard, or had the time to be."""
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
        self.wire.note("places on gateways", f"node {leader} divides them")

    def _is_gone(self, peer: int, now: int) -> bool:
        """Whether a node brings no calls to gateways any more, as far as can be known."""
        if peer in self._stopped:
            return True
        away = now - self._seen.get(peer, self._began_at)
        return not self.links[peer].next_hop and away >= self.settings.pace.lease

    def _lead(self, names: Iterable[bytes], now: int) -> None:
        """Divide the places on some gateways, if it is known who has which."""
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
        """Tell the leader what has changed, and everybody now and then who that is."""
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
        """What a peer has and needs, and whom it follows."""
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
        """The leader's orders."""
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
        """A peer was started anew: it has another share, and follows nobody yet."""
        self._peers.pop(peer, None)
        self._stopped.discard(peer)

    def stopped(self, peer: int) -> None:
        """A peer has said that it takes no calls any more."""
        self._stopped.add(peer)
