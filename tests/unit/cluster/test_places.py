"""Dividing gateway channels into per-node quotas: every channel is assigned exactly once.

This must hold when nodes run out of channels, become unreachable or join.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from proxy.cluster.frames import Frame, decode, encode
from proxy.cluster.messages import FrameKind
from proxy.cluster.quota_division import Need, allot, divide
from proxy.cluster.quota_leader import PeerState
from proxy.cluster.quota_messages import Allotted, Allotting, PlacesTold, ToldPlaces
from proxy.cluster.settings import Pace
from proxy.limits.bounds import COUNTS_PER_FRAME, GATEWAYS
from tests.simulation.trunk import LIMITS, SimulatedPlaces
from tests.unit.cluster.trio import Trio, everything

MARK = b"of one secret..."
NORTH = b"north"
PLACES = LIMITS[NORTH]
SOON = 1_000
LEASE = Pace().lease


class Nodes(Trio):
    """A simulated cluster in which every node has gateways with channel limits."""

    def __init__(self, nodes: int = 2) -> None:
        super().__init__(nodes, mark=MARK)
        self.places = {number: SimulatedPlaces() for number in self.numbers}
        for number in self.numbers:
            self.boot(number)

    def shares(self) -> list[int]:
        return [self.places[number].shares.get(NORTH, 0) for number in self.clusters]

    def restart(self, number: int) -> None:
        self.places[number].shares.clear()
        self.boot(number, keep_tables=True)


def lose(*kinds: FrameKind) -> Callable[[int, int, Frame], bool]:
    return lambda source, target, frame: frame.kind not in kinds


def nothing(source: int, target: int, frame: Frame) -> bool:
    return False


def test_lost_quota_assignments_are_retransmitted():
    cluster = Nodes()
    cluster.keep = lose(FrameKind.ALLOT)
    cluster.run(SOON)
    assert cluster.shares()[1] == 0
    assert cluster.shares()[0] <= PLACES - PLACES // 2
    cluster.keep = everything
    cluster.run(2 * SOON)
    assert sum(cluster.shares()) == PLACES


@pytest.mark.parametrize("in_a_frame", [1, COUNTS_PER_FRAME])
def test_all_pending_assignments_are_retransmitted_within_a_second(in_a_frame, monkeypatch):
    monkeypatch.setattr("proxy.limits.bounds.COUNTS_PER_FRAME", in_a_frame)
    cluster = Nodes(3)
    for places in cluster.places.values():
        places.limits = {NORTH: 3, b"south": 6}
    cluster.keep = lose(FrameKind.ALLOT)
    cluster.run(SOON, 50)
    cluster.keep = everything
    cluster.run(Pace().places_refresh, 50)
    assert [each.shares for each in cluster.places.values()] == [{NORTH: 1, b"south": 2}] * 3


def test_leader_assigns_quotas_for_all_reported_gateways_at_once():
    cluster = Nodes()
    cluster.run(SOON, 50)
    entries = tuple(ToldPlaces(name, 0, 4, Need(0, 0), 0) for name in (b"new", b"newer"))
    session = cluster.clusters[2].sharing._session
    told = PlacesTold(1, cluster.epochs[1], session, len(LIMITS) + 2, entries)
    cluster.say(FrameKind.PLACES, 2, 1, told.encode())
    (said,) = (Allotting.decode(decode(data).body) for _, _, data in cluster.clusters[1].ready())
    assert said == Allotting(session, (Allotted(b"new", 1, 4), Allotted(b"newer", 1, 4)))


def test_bye_frame_of_a_later_version_also_frees_the_quota():
    cluster = Nodes()
    cluster.run(SOON, 50)
    del cluster.clusters[2]
    cluster.say(FrameKind.BYE, 2, 1, b"\1and later fields")
    cluster.run(100, 50)
    assert cluster.shares() == [PLACES]


def test_stale_quota_assignments_are_ignored():
    cluster = Nodes()
    cluster.run(SOON)
    for number in (2, 1):
        cluster.places[number].calls.clear()
        for _ in range(20):
            cluster.places[number].call(NORTH)
            cluster.run(100)
        cluster.places[number].calls.clear()
    shares = cluster.shares()
    orders = cluster.sent(FrameKind.ALLOT, 1)
    said = [order.share for each in orders for order in Allotting.decode(each.body).orders]
    assert len({*said}) > 1
    for frame in orders:
        cluster.clusters[2].step(encode(frame), cluster.now, cluster.wall(2))
        assert cluster.shares() == shares


def test_split_brain_halves_keep_their_quotas_until_the_lease_expires():
    cluster = Nodes()
    cluster.run(LEASE, 100)
    cluster.keep = nothing
    cluster.run(LEASE - SOON, 100)
    assert sum(cluster.shares()) == PLACES
    cluster.run(3 * SOON, 100)
    assert cluster.shares() == [PLACES, PLACES]
    former = cluster.sent(FrameKind.ALLOT, 1)
    cluster.keep = everything
    cluster.run(3 * SOON)
    shares = cluster.shares()
    assert sum(shares) == PLACES
    for frame in former:
        allotting = Allotting.decode(frame.body)
        orders = tuple(each._replace(serial=99, share=PLACES) for each in allotting.orders)
        frame.body = allotting._replace(orders=orders).encode()
        cluster.clusters[2].step(encode(frame), cluster.now, cluster.wall(2))
        assert cluster.shares() == shares, "they are of before"


def test_nodes_follow_one_leader_after_a_partition_heals():
    cluster = Nodes(3)
    cluster.run(SOON)
    cluster.keep = lambda source, target, frame: 1 not in (source, target)
    cluster.run(LEASE + 3 * SOON, 100)
    assert cluster.shares()[0] == sum(cluster.shares()[1:]) == PLACES
    cluster.keep = everything
    cluster.run(3 * SOON)
    assert sum(cluster.shares()) == PLACES


def test_lowest_of_three_leaders_is_followed_at_once():
    cluster = Nodes(3)
    cluster.keep = nothing
    cluster.run(2 * SOON, 100)
    cluster.keep = lose(FrameKind.PLACES)
    cluster.run(SOON, 50)
    third = cluster.clusters[3]
    for number in (2, 1):
        told = PlacesTold(number, cluster.epochs[number], 1, 0, ())
        cluster.say(FrameKind.PLACES, number, 3, told.encode())
    cluster.run(100, 50)
    followed = [what for event, what in third.events() if event == "gateway quota leader changed"]
    assert followed == ["node 3 assigns the quotas", "node 1 assigns the quotas"]


def test_quota_of_an_unreachable_node_is_reserved_until_its_lease_expires():
    """This holds even if the node's leader is gone too."""
    cluster = Nodes(3)
    cluster.run(SOON)
    before = cluster.shares()[1]
    for gone in ({1}, {1, 3}):
        cluster.keep = lambda source, target, frame, gone=gone: not gone & {source, target}
        cluster.run(LEASE // 2 + 2 * SOON, 100)
    assert cluster.shares()[1] == before
    cluster.run(LEASE // 2, 100)
    assert cluster.shares()[1] == PLACES


def test_quotas_of_several_unreachable_nodes_add_up():
    cluster = Nodes(3)
    cluster.run(SOON, 50)
    cluster.keep = nothing
    cluster.run(3 * SOON, 100)
    assert sum(cluster.shares()) == PLACES
    assert ("gateway quota leader changed", "node 1 assigns the quotas") in cluster.clusters[
        3
    ].events()


def test_calls_of_a_removed_leader_keep_their_channels():
    cluster = Nodes()
    cluster.run(SOON, 50)
    cluster.places[2].left[NORTH] = 2
    cluster.clusters[2].set_peers((), {})
    cluster.run(SOON, 50)
    assert cluster.shares()[1] == PLACES - 2


def test_calls_of_a_node_never_seen_keep_their_channels():
    cluster = Nodes()
    del cluster.clusters[2]
    cluster.places[1].left[NORTH] = 2
    cluster.run(LEASE + SOON, 500)
    assert cluster.shares() == [PLACES - 2]


def test_channel_taken_during_a_quota_reduction_is_not_reassigned():
    cluster = Nodes()
    cluster.run(SOON, 50)
    session, places = cluster.clusters[2].sharing._session, cluster.places[2]
    assert places.call(NORTH)
    cluster.say(FrameKind.ALLOT, 1, 2, Allotting(session, (Allotted(NORTH, 99, 0),)).encode())
    (told,) = (PlacesTold.decode(decode(data).body) for _, _, data in cluster.clusters[2].ready())
    assert [each.need for each in told.places] == [Need(0, 1)]


def test_report_of_the_latest_session_wins():
    cluster = Nodes()
    cluster.run(SOON, 50)
    for session, calls in ((9, 5), (8, 0)):
        entry = ToldPlaces(NORTH, 90 - 10 * session, PLACES, Need(calls, calls), 0)
        told = PlacesTold(1, cluster.epochs[1], session, 1, (entry,))
        cluster.say(FrameKind.PLACES, 2, 1, told.encode())
        assert cluster.shares()[0] <= PLACES - 5
    assert cluster.clusters[1].sharing.allotment.peers[2].held(NORTH) >= 5


def test_only_the_leader_assigns_quotas_and_only_for_this_session():
    cluster = Nodes(3)
    cluster.run(SOON)
    shares = cluster.shares()
    session = cluster.clusters[2].sharing._session
    orders = Allotted(b"unknown", 99, 1), Allotted(NORTH, 99, PLACES)
    for sender, ago, is_taken in ((3, 0, False), (1, 1, False), (1, 0, True)):
        body = Allotting(session - ago, orders).encode()
        frame = Frame(FrameKind.ALLOT, 1, sender, 2, cluster.epochs[sender], 0, body)
        cluster.clusters[2].step(encode(frame), cluster.now, cluster.wall(2))
        assert (cluster.shares() != shares) == is_taken


def test_calls_left_by_a_dead_node_keep_their_channels():
    cluster = Nodes(3)
    cluster.run(SOON)
    del cluster.clusters[1]
    for number, left in ((2, 1), (3, 2)):  # one node does not know yet that a call has ended
        cluster.places[number].left[NORTH] = left
    cluster.run(LEASE + 3 * SOON, 100)
    assert sum(cluster.shares()) == PLACES - 2


@pytest.mark.parametrize("number", [1, 2])
def test_stopped_node_releases_its_quota_until_it_restarts(number):
    cluster = Nodes()
    cluster.run(SOON)
    cluster.leave(number, idle=True)
    cluster.run(SOON)
    assert cluster.shares() == [PLACES]
    cluster.restart(number)
    cluster.run(2 * SOON)
    assert sum(cluster.shares()) == PLACES
    assert min(cluster.shares()) > 0


def test_leaving_node_with_running_workers_keeps_its_quota():
    cluster = Nodes()
    cluster.run(SOON)
    shares = cluster.shares()
    cluster.leave(1, idle=False)
    cluster.run(5 * SOON)
    assert cluster.shares() == shares[1:]


@pytest.mark.parametrize("number", [1, 2])
def test_restarted_node_keeps_the_channels_of_its_calls(number):
    cluster = Nodes()
    cluster.run(SOON)
    for _ in range(3):
        assert cluster.places[number].call(NORTH)
    cluster.restart(number)
    assert not cluster.places[number].call(NORTH), "it does not know yet what others have"
    cluster.run(2 * SOON)
    assert sum(cluster.shares()) == PLACES
    assert cluster.places[number].call(NORTH)


def test_clusterer_restart_never_oversubscribes_the_gateway():
    """Workers keep using the previous quota until the new clusterer sets another."""
    cluster = Nodes()
    cluster.run(SOON)
    for number in (2, 1):
        for _ in range(20):
            cluster.places[number].call(NORTH)
            cluster.run(100)
        cluster.places[number].calls.clear()
        cluster.boot(number, keep_tables=True)
        for _ in range(200):
            cluster.run(10)
            assert sum(cluster.shares()) <= PLACES
    assert sum(cluster.shares()) == PLACES


def test_node_gets_no_quota_until_its_calls_are_known():
    cluster = Nodes()
    known = cluster.places[2].trunks
    cluster.places[2].trunks = lambda gone: None  # type: ignore[method-assign,assignment,return-value]
    cluster.run(SOON)
    assert cluster.shares()[1] == 0
    cluster.places[2].trunks = known  # type: ignore[method-assign]
    cluster.run(2 * SOON)
    assert sum(cluster.shares()) == PLACES


def test_quota_of_a_removed_node_is_redistributed():
    cluster = Nodes(3)
    cluster.keep = lose(FrameKind.ALLOT)
    cluster.run(SOON)
    del cluster.clusters[3]
    for number in (1, 2):
        cluster.clusters[number].set_peers((3 - number,), {})
    cluster.keep = everything
    cluster.run(2 * SOON)
    assert sum(cluster.shares()) == PLACES


def test_leader_removed_and_readded_at_once_is_followed_again():
    cluster = Nodes()
    cluster.run(SOON)
    follower = cluster.clusters[2]
    follower.set_peers((), {})
    follower.set_peers((1,), {})
    follower.step(encode(cluster.sent(FrameKind.BEAT, 1)[-1]), cluster.now, cluster.wall(2))
    cluster.keep = lose(FrameKind.PLACES)
    cluster.run(100)
    cluster.keep = everything
    cluster.run(3 * SOON)
    assert (follower.sharing.leader, sum(cluster.shares())) == (1, PLACES)


@pytest.mark.parametrize("number", [1, 2])
def test_node_without_limited_gateways_does_not_block_the_others(number):
    cluster = Nodes()
    cluster.places[number].limits = {}
    cluster.run(SOON)
    assert cluster.shares() == [PLACES * (number == 2), PLACES * (number == 1)]


@pytest.mark.parametrize(("alone", "part"), [(1, 3), (3, 2)])
def test_isolated_node_starts_with_an_equal_share(alone, part):
    cluster = Nodes(3)
    cluster.clusters = {alone: cluster.clusters[alone]}
    cluster.now = 10 * LEASE
    silence = Pace().silence
    for ms, share in ((silence, 0), (100, part), (LEASE - silence - 100, part), (100, PLACES)):
        cluster.run(ms, 100)  # its first tick comes after 100 ms
        assert cluster.shares() == [share]


def test_peer_is_not_a_follower_until_it_has_reported_all_gateways():
    peer, one = PeerState(1), ToldPlaces(NORTH, 3, 30, Need(5, 4, 0), 0)
    assert peer.held(NORTH) == 0
    peer.hear(PlacesTold(1, 7, 1, 2, (one,)))
    peer.hear(PlacesTold(1, 7, 1, 1, (one,)))  # stale report
    assert not peer.follows(1, 7)
    peer.hear(PlacesTold(1, 7, 1, 1, (one._replace(name=b"south"),)))
    assert [peer.follows(*who) for who in ((1, 7), (1, 8), (2, 7))] == [True, False, False]
    peer.orders[NORTH] = Allotted(NORTH, 4, 9)
    assert (peer.is_open(NORTH), peer.held(NORTH)) == (True, 9)
    peer.hear(PlacesTold(1, 7, 1, 1, (one._replace(serial=2),)))  # stale report
    assert peer.told[NORTH].serial == 3
    peer.hear(PlacesTold(1, 7, 1, 1, (one._replace(serial=4, need=Need(9, 4, 0)),)))
    assert (peer.is_open(NORTH), peer.held(NORTH)) == (False, 9)
    peer.hear(PlacesTold(1, 7, 1, 1, (one._replace(serial=5, need=Need(2, 4, 0)),)))
    assert peer.held(NORTH) == 4, "its calls, and no order that is done"


def test_gateways_per_peer_are_limited():
    peer, one = PeerState(1), ToldPlaces(b"0", 3, 30, Need(5, 4, 0), 0)
    many = [one._replace(name=b"%d" % number) for number in range(GATEWAYS + 1)]
    peer.hear(PlacesTold(1, 7, 1, len(many), (*many, one._replace(need=Need(6, 4, 0)))))
    assert (len(peer.told), peer.held(b"0"), peer.follows(1, 7)) == (GATEWAYS, 6, True)


def test_quotas_are_assigned_for_more_gateways_than_fit_in_a_frame():
    cluster, limits = Nodes(), {b"%d" % number: 2 for number in range(COUNTS_PER_FRAME + 1)}
    for places in cluster.places.values():
        places.limits = limits
    cluster.run(900, 100)
    assert [each.shares for each in cluster.places.values()] == [dict.fromkeys(limits, 1)] * 2
    assert not any(each.wire.tallies["bad_frames"] for each in cluster.clusters.values())


def test_lowest_configured_limit_applies():
    cluster = Nodes()
    cluster.run(SOON)
    cluster.places[2].limits = {**LIMITS, NORTH: 4}
    cluster.run(SOON)
    assert sum(cluster.shares()) == 4


@pytest.mark.parametrize("number", [1, 2])
def test_node_without_gateways_takes_no_part(number):
    cluster = Nodes()
    unused = cluster.places.pop(number)
    cluster.boot(number)
    cluster.run(SOON)
    assert cluster.places[3 - number].shares[NORTH] == PLACES
    assert not unused.shares
    assert not cluster.clusters[number].wire.tallies["unknown_frames"]


# -- Quota calculation: calls in progress keep their channels, and few channels move --------------


@pytest.mark.parametrize(
    ("places", "needs", "shares"),
    [
        (30, [Need(0, 0), Need(0, 0)], [15, 15]),
        (31, [Need(0, 0), Need(16, 0), Need(0, 0)], [10, 11, 10]),
        (30, [Need(15, 12), Need(15, 9)], [15, 15]),  # good enough: 16 and 14 would be even
        (30, [Need(15, 15), Need(15, 1)], [22, 8]),
        (30, [Need(15, 13), Need(15, 9)], [15, 15]),  # twice as many free channels is tolerated
        (30, [Need(15, 11, 1), Need(15, 9)], [15, 15]),  # it has channels for the calls it rejected
        (30, [Need(15, 14, 5), Need(15, 13, 5)], [15, 15]),  # moving channels would gain nothing
        (30, [Need(10, 15), Need(15, 15)], [10, 15]),  # no additional call would get a channel
        (9, [Need(5, 5), Need(5, 5)], [4, 4]),
        (30, [Need(15, 15, 9), Need(15, 11)], [19, 11]),  # a node that rejected calls has priority
        # it rejected more calls than it has free channels
        (30, [Need(15, 10, 9), Need(15, 9)], [20, 10]),
        (30, [Need(29, 29), Need(1, 0)], [29, 1]),
        (30, [Need(29, 29, 3), Need(1, 0)], [30, 0]),
        (30, [Need(15, 15, 50), Need(15, 15, 50)], [15, 15]),
        (10, [Need(15, 15), Need(15, 5)], [7, 2]),  # the limit was lowered
        (0, [Need(0, 0), Need(3, 0)], [0, 0]),
        (1, [Need(1, 0), Need(0, 0, 1)], [0, 1]),
        (5, [], []),
    ],
)
def test_channels_are_divided_by_demand(places, needs, shares):
    assert divide(places, needs) == shares


def test_channels_still_held_by_others_are_not_assigned():
    assert allot(30, [Need(15, 15), Need(15, 1)]) == [15, 8]
    assert allot(30, [Need(15, 15), Need(8, 1)]) == [22, 8]
    assert allot(10, [Need(15, 15), Need(15, 5)]) == [7, 2]


def test_quotas_never_exceed_the_limit_for_random_demand():
    chance = random.Random(5)
    for _ in range(3_000):
        needs = [
            Need(chance.randrange(12), chance.randrange(12), chance.randrange(3))
            for _ in range(chance.randint(1, 5))
        ]
        places = chance.randrange(50)
        shares, given = divide(places, needs), allot(places, needs)
        calls = [need.calls for need in needs]
        if sum(calls) <= places:
            assert sum(map(max, shares, calls)) == places
        assert sum(shares) <= places
        held = sum(need.held for need in needs)
        more = sum(max(0, share - need.held) for share, need in zip(given, needs, strict=True))
        assert held + more <= max(held, places)
