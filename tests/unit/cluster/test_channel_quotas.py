"""Dividing gateway channels into per-node quotas: every channel is assigned exactly once.

This must hold when nodes run out of channels, become unreachable or join.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from proxy.cluster.frames import ClusterFrame, decode_frame, encode_frame
from proxy.cluster.messages import FrameKind
from proxy.cluster.quota_division import NodeChannelUsage, compute_desired_quotas, divide_available_channels_among_nodes
from proxy.cluster.quota_leader import PeerQuotaState
from proxy.cluster.quota_messages import GatewayQuotaReport, QuotaAssignment, QuotaAssignmentMessage, QuotaReportMessage
from proxy.cluster.settings import ClusterTimers
from proxy.limits.bounds import MAX_CLUSTER_COUNTERS_PER_FRAME, MAX_GATEWAYS
from tests.support.cluster.manual_cluster import ManualCluster, deliver_all
from tests.support.cluster.simulated_trunk import LIMITS, SimulatedQuotas

SECRET_FINGERPRINT = b"of one secret..."
NORTH = b"north"
CHANNELS = LIMITS[NORTH]
SOON_MS = 1_000
LEASE_MS = ClusterTimers().gateway_quota_lease_ms


class Nodes(ManualCluster):
    """A simulated cluster in which every node has gateways with channel limits."""

    def __init__(self, nodes: int = 2) -> None:
        super().__init__(nodes, secret_fingerprint=SECRET_FINGERPRINT)
        self.quotas = {number: SimulatedQuotas() for number in self.numbers}
        for number in self.numbers:
            self.boot(number)

    def north_quotas(self) -> list[int]:
        return [self.quotas[number].quota_by_gateway.get(NORTH, 0) for number in self.clusters]

    def restart(self, number: int) -> None:
        self.quotas[number].quota_by_gateway.clear()
        self.boot(number, keep_tables=True)


def lose(*kinds: FrameKind) -> Callable[[int, int, ClusterFrame], bool]:
    return lambda source, target, frame: frame.kind not in kinds


def drop_all(source: int, target: int, frame: ClusterFrame) -> bool:
    return False


def test_lost_quota_assignments_are_retransmitted():
    cluster = Nodes()
    cluster.frame_filter = lose(FrameKind.QUOTA_ASSIGNMENT)
    cluster.run(SOON_MS)
    assert cluster.north_quotas()[1] == 0
    assert cluster.north_quotas()[0] <= CHANNELS - CHANNELS // 2
    cluster.frame_filter = deliver_all
    cluster.run(2 * SOON_MS)
    assert sum(cluster.north_quotas()) == CHANNELS


@pytest.mark.parametrize("in_a_frame", [1, MAX_CLUSTER_COUNTERS_PER_FRAME])
def test_all_pending_assignments_are_retransmitted_within_a_second(in_a_frame, monkeypatch):
    monkeypatch.setattr("proxy.limits.bounds.MAX_CLUSTER_COUNTERS_PER_FRAME", in_a_frame)
    cluster = Nodes(3)
    for quotas in cluster.quotas.values():
        quotas.limits = {NORTH: 3, b"south": 6}
    cluster.frame_filter = lose(FrameKind.QUOTA_ASSIGNMENT)
    cluster.run(SOON_MS, 50)
    cluster.frame_filter = deliver_all
    cluster.run(ClusterTimers().gateway_quota_report_interval_ms, 50)
    assert [each.quota_by_gateway for each in cluster.quotas.values()] == [{NORTH: 1, b"south": 2}] * 3


def test_leader_assigns_quotas_for_all_reported_gateways_at_once():
    cluster = Nodes()
    cluster.run(SOON_MS, 50)
    entries = tuple(GatewayQuotaReport(name, 0, 4, NodeChannelUsage(0, 0), 0) for name in (b"new", b"newer"))
    session = cluster.clusters[2].quota_coordinator._session_id_with_leader
    report = QuotaReportMessage(1, cluster.epochs[1], session, len(LIMITS) + 2, entries)
    cluster.inject_frame(FrameKind.QUOTA_REPORT, 2, 1, report.encode())
    (assignment,) = (
        QuotaAssignmentMessage.decode(decode_frame(data).body) for _, _, data in cluster.clusters[1].drain_outbox()
    )
    assert assignment == QuotaAssignmentMessage(
        session, (QuotaAssignment(b"new", 1, 4), QuotaAssignment(b"newer", 1, 4))
    )


def test_bye_frame_of_a_later_version_also_frees_the_quota():
    cluster = Nodes()
    cluster.run(SOON_MS, 50)
    del cluster.clusters[2]
    cluster.inject_frame(FrameKind.BYE, 2, 1, b"\1and later fields")
    cluster.run(100, 50)
    assert cluster.north_quotas() == [CHANNELS]


def test_stale_quota_assignments_are_ignored():
    cluster = Nodes()
    cluster.run(SOON_MS)
    for number in (2, 1):
        cluster.quotas[number].calls.clear()
        for _ in range(20):
            cluster.quotas[number].call(NORTH)
            cluster.run(100)
        cluster.quotas[number].calls.clear()
    shares = cluster.north_quotas()
    assignments = cluster.sent(FrameKind.QUOTA_ASSIGNMENT, 1)
    assigned = [
        order.quota
        for assignment in assignments
        for order in QuotaAssignmentMessage.decode(assignment.body).assignments
    ]
    assert len({*assigned}) > 1
    for frame in assignments:
        cluster.clusters[2].on_frame(encode_frame(frame), cluster.now, cluster.wall(2))
        assert cluster.north_quotas() == shares


def test_split_brain_halves_keep_their_quotas_until_the_lease_expires():
    cluster = Nodes()
    cluster.run(LEASE_MS, 100)
    cluster.frame_filter = drop_all
    cluster.run(LEASE_MS - SOON_MS, 100)
    assert sum(cluster.north_quotas()) == CHANNELS
    cluster.run(3 * SOON_MS, 100)
    assert cluster.north_quotas() == [CHANNELS, CHANNELS]
    old_assignments = cluster.sent(FrameKind.QUOTA_ASSIGNMENT, 1)
    cluster.frame_filter = deliver_all
    cluster.run(3 * SOON_MS)
    shares = cluster.north_quotas()
    assert sum(shares) == CHANNELS
    for frame in old_assignments:
        allotting = QuotaAssignmentMessage.decode(frame.body)
        assignments = tuple(
            assignment._replace(serial_number=99, quota=CHANNELS) for assignment in allotting.assignments
        )
        frame.body = allotting._replace(assignments=assignments).encode()
        cluster.clusters[2].on_frame(encode_frame(frame), cluster.now, cluster.wall(2))
        assert cluster.north_quotas() == shares, "outdated assignments are ignored"


def test_nodes_follow_one_leader_after_a_partition_heals():
    cluster = Nodes(3)
    cluster.run(SOON_MS)
    cluster.frame_filter = lambda source, target, frame: 1 not in (source, target)
    cluster.run(LEASE_MS + 3 * SOON_MS, 100)
    assert cluster.north_quotas()[0] == sum(cluster.north_quotas()[1:]) == CHANNELS
    cluster.frame_filter = deliver_all
    cluster.run(3 * SOON_MS)
    assert sum(cluster.north_quotas()) == CHANNELS


def test_lowest_of_three_leaders_is_followed_at_once():
    cluster = Nodes(3)
    cluster.frame_filter = drop_all
    cluster.run(2 * SOON_MS, 100)
    cluster.frame_filter = lose(FrameKind.QUOTA_REPORT)
    cluster.run(SOON_MS, 50)
    third = cluster.clusters[3]
    for number in (2, 1):
        report = QuotaReportMessage(number, cluster.epochs[number], 1, 0, ())
        cluster.inject_frame(FrameKind.QUOTA_REPORT, number, 3, report.encode())
    cluster.run(100, 50)
    followed = [detail for event, detail in third.drain_log_events() if event == "gateway quota leader changed"]
    assert followed == ["node 3 assigns the quotas", "node 1 assigns the quotas"]


def test_quota_of_an_unreachable_node_is_reserved_until_its_lease_expires():
    """This holds even if the node's leader is gone too."""
    cluster = Nodes(3)
    cluster.run(SOON_MS)
    before = cluster.north_quotas()[1]
    for unreachable in ({1}, {1, 3}):
        cluster.frame_filter = lambda source, target, frame, unreachable=unreachable: not unreachable & {source, target}
        cluster.run(LEASE_MS // 2 + 2 * SOON_MS, 100)
    assert cluster.north_quotas()[1] == before
    cluster.run(LEASE_MS // 2, 100)
    assert cluster.north_quotas()[1] == CHANNELS


def test_quotas_of_several_unreachable_nodes_add_up():
    cluster = Nodes(3)
    cluster.run(SOON_MS, 50)
    cluster.frame_filter = drop_all
    cluster.run(3 * SOON_MS, 100)
    assert sum(cluster.north_quotas()) == CHANNELS
    assert ("gateway quota leader changed", "node 1 assigns the quotas") in cluster.clusters[3].drain_log_events()


def test_calls_of_a_removed_leader_keep_their_channels():
    cluster = Nodes()
    cluster.run(SOON_MS, 50)
    cluster.quotas[2].orphaned_calls[NORTH] = 2
    cluster.clusters[2].set_peers((), {})
    cluster.run(SOON_MS, 50)
    assert cluster.north_quotas()[1] == CHANNELS - 2


def test_calls_of_a_node_never_seen_keep_their_channels():
    cluster = Nodes()
    del cluster.clusters[2]
    cluster.quotas[1].orphaned_calls[NORTH] = 2
    cluster.run(LEASE_MS + SOON_MS, 500)
    assert cluster.north_quotas() == [CHANNELS - 2]


def test_channel_taken_during_a_quota_reduction_is_not_reassigned():
    cluster = Nodes()
    cluster.run(SOON_MS, 50)
    session, quotas = (cluster.clusters[2].quota_coordinator._session_id_with_leader, cluster.quotas[2])
    assert quotas.call(NORTH)
    cluster.inject_frame(
        FrameKind.QUOTA_ASSIGNMENT, 1, 2, QuotaAssignmentMessage(session, (QuotaAssignment(NORTH, 99, 0),)).encode()
    )
    (report,) = (
        QuotaReportMessage.decode(decode_frame(data).body) for _, _, data in cluster.clusters[2].drain_outbox()
    )
    assert [gateway.channel_demand for gateway in report.gateway_reports] == [NodeChannelUsage(0, 1)]


def test_report_of_the_latest_session_wins():
    cluster = Nodes()
    cluster.run(SOON_MS, 50)
    for session, calls in ((9, 5), (8, 0)):
        entry = GatewayQuotaReport(NORTH, 90 - 10 * session, CHANNELS, NodeChannelUsage(calls, calls), 0)
        report = QuotaReportMessage(1, cluster.epochs[1], session, 1, (entry,))
        cluster.inject_frame(FrameKind.QUOTA_REPORT, 2, 1, report.encode())
        assert cluster.north_quotas()[0] <= CHANNELS - 5
    assert cluster.clusters[1].quota_coordinator.allocator.quota_state_by_peer[2].reserved_channels(NORTH) >= 5


def test_only_the_leader_assigns_quotas_and_only_for_this_session():
    cluster = Nodes(3)
    cluster.run(SOON_MS)
    shares = cluster.north_quotas()
    session = cluster.clusters[2].quota_coordinator._session_id_with_leader
    assignments = QuotaAssignment(b"unknown", 99, 1), QuotaAssignment(NORTH, 99, CHANNELS)
    for sender, ago, is_taken in ((3, 0, False), (1, 1, False), (1, 0, True)):
        body = QuotaAssignmentMessage(session - ago, assignments).encode()
        frame = ClusterFrame(FrameKind.QUOTA_ASSIGNMENT, 1, sender, 2, cluster.epochs[sender], 0, body)
        cluster.clusters[2].on_frame(encode_frame(frame), cluster.now, cluster.wall(2))
        assert (cluster.north_quotas() != shares) == is_taken


def test_calls_left_by_a_dead_node_keep_their_channels():
    cluster = Nodes(3)
    cluster.run(SOON_MS)
    del cluster.clusters[1]
    for number, left in ((2, 1), (3, 2)):  # one node does not know yet that a call has ended
        cluster.quotas[number].orphaned_calls[NORTH] = left
    cluster.run(LEASE_MS + 3 * SOON_MS, 100)
    assert sum(cluster.north_quotas()) == CHANNELS - 2


@pytest.mark.parametrize("number", [1, 2])
def test_stopped_node_releases_its_quota_until_it_restarts(number):
    cluster = Nodes()
    cluster.run(SOON_MS)
    cluster.leave(number, idle=True)
    cluster.run(SOON_MS)
    assert cluster.north_quotas() == [CHANNELS]
    cluster.restart(number)
    cluster.run(2 * SOON_MS)
    assert sum(cluster.north_quotas()) == CHANNELS
    assert min(cluster.north_quotas()) > 0


def test_leaving_node_with_running_workers_keeps_its_quota():
    cluster = Nodes()
    cluster.run(SOON_MS)
    shares = cluster.north_quotas()
    cluster.leave(1, idle=False)
    cluster.run(5 * SOON_MS)
    assert cluster.north_quotas() == shares[1:]


@pytest.mark.parametrize("number", [1, 2])
def test_restarted_node_keeps_the_channels_of_its_calls(number):
    cluster = Nodes()
    cluster.run(SOON_MS)
    for _ in range(3):
        assert cluster.quotas[number].call(NORTH)
    cluster.restart(number)
    assert not cluster.quotas[number].call(NORTH), "the restarted node does not know its peers' quotas yet"
    cluster.run(2 * SOON_MS)
    assert sum(cluster.north_quotas()) == CHANNELS
    assert cluster.quotas[number].call(NORTH)


def test_clusterer_restart_never_oversubscribes_the_gateway():
    """Workers keep using the previous quota until the new clusterer sets another."""
    cluster = Nodes()
    cluster.run(SOON_MS)
    for number in (2, 1):
        for _ in range(20):
            cluster.quotas[number].call(NORTH)
            cluster.run(100)
        cluster.quotas[number].calls.clear()
        cluster.boot(number, keep_tables=True)
        for _ in range(200):
            cluster.run(10)
            assert sum(cluster.north_quotas()) <= CHANNELS
    assert sum(cluster.north_quotas()) == CHANNELS


def test_node_gets_no_quota_until_its_calls_are_known():
    cluster = Nodes()
    original_usage = cluster.quotas[2].active_calls_by_gateway
    cluster.quotas[2].active_calls_by_gateway = lambda lost_nodes: None  # type: ignore[method-assign,assignment,return-value]
    cluster.run(SOON_MS)
    assert cluster.north_quotas()[1] == 0
    cluster.quotas[2].active_calls_by_gateway = original_usage  # type: ignore[method-assign]
    cluster.run(2 * SOON_MS)
    assert sum(cluster.north_quotas()) == CHANNELS


def test_quota_of_a_removed_node_is_redistributed():
    cluster = Nodes(3)
    cluster.frame_filter = lose(FrameKind.QUOTA_ASSIGNMENT)
    cluster.run(SOON_MS)
    del cluster.clusters[3]
    for number in (1, 2):
        cluster.clusters[number].set_peers((3 - number,), {})
    cluster.frame_filter = deliver_all
    cluster.run(2 * SOON_MS)
    assert sum(cluster.north_quotas()) == CHANNELS


def test_leader_removed_and_readded_at_once_is_followed_again():
    cluster = Nodes()
    cluster.run(SOON_MS)
    follower = cluster.clusters[2]
    follower.set_peers((), {})
    follower.set_peers((1,), {})
    follower.on_frame(encode_frame(cluster.sent(FrameKind.HEARTBEAT, 1)[-1]), cluster.now, cluster.wall(2))
    cluster.frame_filter = lose(FrameKind.QUOTA_REPORT)
    cluster.run(100)
    cluster.frame_filter = deliver_all
    cluster.run(3 * SOON_MS)
    assert (follower.quota_coordinator.leader_node_id, sum(cluster.north_quotas())) == (1, CHANNELS)


@pytest.mark.parametrize("number", [1, 2])
def test_node_without_limited_gateways_does_not_block_the_others(number):
    cluster = Nodes()
    cluster.quotas[number].limits = {}
    cluster.run(SOON_MS)
    assert cluster.north_quotas() == [CHANNELS * (number == 2), CHANNELS * (number == 1)]


@pytest.mark.parametrize(("alone", "part"), [(1, 3), (3, 2)])
def test_isolated_node_starts_with_an_equal_share(alone, part):
    cluster = Nodes(3)
    cluster.clusters = {alone: cluster.clusters[alone]}
    cluster.now = 10 * LEASE_MS
    timeout_ms = ClusterTimers().peer_failure_timeout_ms
    for ms, share in ((timeout_ms, 0), (100, part), (LEASE_MS - timeout_ms - 100, part), (100, CHANNELS)):
        cluster.run(ms, 100)  # its first tick comes after 100 ms
        assert cluster.north_quotas() == [share]


def test_peer_is_not_a_follower_until_it_has_reported_all_gateways():
    peer, one = PeerQuotaState(1), GatewayQuotaReport(NORTH, 3, 30, NodeChannelUsage(5, 4, 0), 0)
    assert peer.reserved_channels(NORTH) == 0
    peer.on_report(QuotaReportMessage(1, 7, 1, 2, (one,)))
    peer.on_report(QuotaReportMessage(1, 7, 1, 1, (one,)))  # stale report
    assert not peer.follows_leader(1, 7)
    peer.on_report(QuotaReportMessage(1, 7, 1, 1, (one._replace(gateway_name=b"south"),)))
    assert [peer.follows_leader(*sender) for sender in ((1, 7), (1, 8), (2, 7))] == [True, False, False]
    peer.assignment_by_gateway[NORTH] = QuotaAssignment(NORTH, 4, 9)
    assert (peer.has_unconfirmed_quota(NORTH), peer.reserved_channels(NORTH)) == (True, 9)
    # stale report
    peer.on_report(QuotaReportMessage(1, 7, 1, 1, (one._replace(last_assignment_serial=2),)))
    assert peer.report_by_gateway[NORTH].last_assignment_serial == 3
    peer.on_report(
        QuotaReportMessage(
            1, 7, 1, 1, (one._replace(last_assignment_serial=4, channel_demand=NodeChannelUsage(9, 4, 0)),)
        )
    )
    assert (peer.has_unconfirmed_quota(NORTH), peer.reserved_channels(NORTH)) == (False, 9)
    peer.on_report(
        QuotaReportMessage(
            1, 7, 1, 1, (one._replace(last_assignment_serial=5, channel_demand=NodeChannelUsage(2, 4, 0)),)
        )
    )
    assert peer.reserved_channels(NORTH) == 4, "only its calls count, not a completed assignment"


def test_gateways_per_peer_are_limited():
    peer, one = PeerQuotaState(1), GatewayQuotaReport(b"0", 3, 30, NodeChannelUsage(5, 4, 0), 0)
    many = [one._replace(gateway_name=b"%d" % number) for number in range(MAX_GATEWAYS + 1)]
    peer.on_report(
        QuotaReportMessage(1, 7, 1, len(many), (*many, one._replace(channel_demand=NodeChannelUsage(6, 4, 0))))
    )
    assert (len(peer.report_by_gateway), peer.reserved_channels(b"0"), peer.follows_leader(1, 7)) == (
        MAX_GATEWAYS,
        6,
        True,
    )


def test_quotas_are_assigned_for_more_gateways_than_fit_in_a_frame():
    cluster, limits = (Nodes(), {b"%d" % number: 2 for number in range(MAX_CLUSTER_COUNTERS_PER_FRAME + 1)})
    for quotas in cluster.quotas.values():
        quotas.limits = limits
    cluster.run(900, 100)
    assert [each.quota_by_gateway for each in cluster.quotas.values()] == [dict.fromkeys(limits, 1)] * 2
    assert not any(each.outbox.counters["bad_frames"] for each in cluster.clusters.values())


def test_lowest_configured_limit_applies():
    cluster = Nodes()
    cluster.run(SOON_MS)
    cluster.quotas[2].limits = {**LIMITS, NORTH: 4}
    cluster.run(SOON_MS)
    assert sum(cluster.north_quotas()) == 4


@pytest.mark.parametrize("number", [1, 2])
def test_node_without_gateways_takes_no_part(number):
    cluster = Nodes()
    unused = cluster.quotas.pop(number)
    cluster.boot(number)
    cluster.run(SOON_MS)
    assert cluster.quotas[3 - number].quota_by_gateway[NORTH] == CHANNELS
    assert not unused.quota_by_gateway
    assert not cluster.clusters[number].outbox.counters["unknown_frames"]


# -- Quota calculation: calls in progress keep their channels, and few channels move --------------


@pytest.mark.parametrize(
    ("channels", "needs", "shares"),
    [
        (30, [NodeChannelUsage(0, 0), NodeChannelUsage(0, 0)], [15, 15]),
        (31, [NodeChannelUsage(0, 0), NodeChannelUsage(16, 0), NodeChannelUsage(0, 0)], [10, 11, 10]),
        # good enough: 16 and 14 would be even
        (30, [NodeChannelUsage(15, 12), NodeChannelUsage(15, 9)], [15, 15]),
        (30, [NodeChannelUsage(15, 15), NodeChannelUsage(15, 1)], [22, 8]),
        # twice as many free channels is tolerated
        (30, [NodeChannelUsage(15, 13), NodeChannelUsage(15, 9)], [15, 15]),
        # it has channels for the calls it rejected
        (30, [NodeChannelUsage(15, 11, 1), NodeChannelUsage(15, 9)], [15, 15]),
        # moving channels would gain nothing
        (30, [NodeChannelUsage(15, 14, 5), NodeChannelUsage(15, 13, 5)], [15, 15]),
        # no additional call would get a channel
        (30, [NodeChannelUsage(10, 15), NodeChannelUsage(15, 15)], [10, 15]),
        (9, [NodeChannelUsage(5, 5), NodeChannelUsage(5, 5)], [4, 4]),
        # a node that rejected calls has priority
        (30, [NodeChannelUsage(15, 15, 9), NodeChannelUsage(15, 11)], [19, 11]),
        # it rejected more calls than it has free channels
        (30, [NodeChannelUsage(15, 10, 9), NodeChannelUsage(15, 9)], [20, 10]),
        (30, [NodeChannelUsage(29, 29), NodeChannelUsage(1, 0)], [29, 1]),
        (30, [NodeChannelUsage(29, 29, 3), NodeChannelUsage(1, 0)], [30, 0]),
        (30, [NodeChannelUsage(15, 15, 50), NodeChannelUsage(15, 15, 50)], [15, 15]),
        (10, [NodeChannelUsage(15, 15), NodeChannelUsage(15, 5)], [7, 2]),  # the limit was lowered
        (0, [NodeChannelUsage(0, 0), NodeChannelUsage(3, 0)], [0, 0]),
        (1, [NodeChannelUsage(1, 0), NodeChannelUsage(0, 0, 1)], [0, 1]),
        (5, [], []),
    ],
)
def test_channels_are_divided_by_demand(channels, needs, shares):
    assert compute_desired_quotas(channels, needs) == shares


def test_channels_still_held_by_others_are_not_assigned():
    assert divide_available_channels_among_nodes(30, [NodeChannelUsage(15, 15), NodeChannelUsage(15, 1)]) == [15, 8]
    assert divide_available_channels_among_nodes(30, [NodeChannelUsage(15, 15), NodeChannelUsage(8, 1)]) == [22, 8]
    assert divide_available_channels_among_nodes(10, [NodeChannelUsage(15, 15), NodeChannelUsage(15, 5)]) == [7, 2]


def test_quotas_never_exceed_the_limit_for_random_demand():
    rng = random.Random(5)
    for _ in range(3_000):
        needs = [
            NodeChannelUsage(rng.randrange(12), rng.randrange(12), rng.randrange(3)) for _ in range(rng.randint(1, 5))
        ]
        channels = rng.randrange(50)
        shares, quotas = (
            compute_desired_quotas(channels, needs),
            divide_available_channels_among_nodes(channels, needs),
        )
        calls = [need.active_calls for need in needs]
        if sum(calls) <= channels:
            assert sum(map(max, shares, calls)) == channels
        assert sum(shares) <= channels
        reserved = sum(need.reserved_channels for need in needs)
        more = sum(max(0, share - need.reserved_channels) for share, need in zip(quotas, needs, strict=True))
        assert reserved + more <= max(reserved, channels)
