"""Replicated counts, which are absolute and kept per node and incarnation."""

from __future__ import annotations

import pytest

from proxy.cluster.counts import COUNT_KIND_DIALOG_PROFILE, COUNT_KIND_RATE_LIMIT, ClusterCallAndRateCounts
from proxy.cluster.messages import FrameKind
from proxy.limits import bounds
from tests.support.cluster.manual_cluster import ManualCluster


def counts_after_report(*reports: tuple[int, int, int]) -> ClusterCallAndRateCounts:
    """Return `ClusterCallAndRateCounts` after receiving node 2's (epoch, stamp, count) reports in order."""
    counts = ClusterCallAndRateCounts(10_000)
    for epoch, sequence, count in reports:
        counts.on_counts_from_peer(2, epoch, sequence, [(COUNT_KIND_DIALOG_PROFILE, b"a", count)], 0)
    return counts


def test_total_is_summed_over_nodes():
    counts = counts_after_report((1, 1, 3))
    counts.on_counts_from_peer(3, 1, 1, [(COUNT_KIND_DIALOG_PROFILE, b"a", 4), (COUNT_KIND_RATE_LIMIT, b"a", 100)], 0)
    counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"a", 1)
    assert counts.sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, b"a", 0) == 8
    assert counts.sum_over_all_nodes(COUNT_KIND_RATE_LIMIT, b"a", 0) == 100
    assert counts.sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, b"unknown", 0) == 0


def test_newer_count_wins_regardless_of_arrival_order():
    assert counts_after_report((1, 1, 3), (1, 2, 5)).sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, b"a", 0) == 5
    assert counts_after_report((1, 2, 5), (1, 1, 3)).sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, b"a", 0) == 5
    assert counts_after_report((1, 2, 5), (1, 2, 7)).sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, b"a", 0) == 5
    counts = counts_after_report((1, 2, 5))
    counts.on_counts_from_peer(2, 1, 1, [(COUNT_KIND_DIALOG_PROFILE, b"a", 3), (COUNT_KIND_DIALOG_PROFILE, b"b", 4)], 0)
    assert counts.drain_peer_count_updates(9, 0) == [
        (2, COUNT_KIND_DIALOG_PROFILE, b"a", 5),
        (2, COUNT_KIND_DIALOG_PROFILE, b"b", 4),
    ]


def test_new_incarnation_starts_at_zero():
    counts = counts_after_report((1, 9, 5))
    counts.on_counts_from_peer(2, 2, 1, [], 0)
    assert counts.sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, b"a", 0) == 0
    counts.on_counts_from_peer(2, 1, 10, [(COUNT_KIND_DIALOG_PROFILE, b"a", 5)], 0)
    assert counts.sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, b"a", 0) == 0


def test_count_expires_unless_refreshed():
    counts = counts_after_report((1, 1, 3))
    assert counts.sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, b"a", 9_999) == 3
    assert counts.sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, b"a", 10_000) == 0
    counts.expire_counts_from_peers(10_000)
    assert counts.get_count_of_peer(2, COUNT_KIND_DIALOG_PROFILE, b"a", 0) == 0


def test_changes_are_reported_once_and_all_counts_on_request():
    counts = ClusterCallAndRateCounts(10_000)
    counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"a", 2)
    counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"b", 1)
    counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"a", 3)
    assert counts.drain_changed_counts() == [(COUNT_KIND_DIALOG_PROFILE, b"a", 3), (COUNT_KIND_DIALOG_PROFILE, b"b", 1)]
    counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"a", 3)
    assert counts.drain_changed_counts() == []
    counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"b", 0)
    assert counts.drain_changed_counts() == [(COUNT_KIND_DIALOG_PROFILE, b"b", 0)]
    assert counts.all_local_counts() == [(COUNT_KIND_DIALOG_PROFILE, b"b", 0), (COUNT_KIND_DIALOG_PROFILE, b"a", 3)], (
        "a count that dropped to 0 is reported twice"
    )
    assert counts.all_local_counts() == [(COUNT_KIND_DIALOG_PROFILE, b"a", 3)]
    counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"a", 0)
    assert counts.all_local_counts() == [(COUNT_KIND_DIALOG_PROFILE, b"a", 0)], "a pending change is not lost"
    assert counts.drain_changed_counts() == []


def test_changed_counts_are_delivered_before_refreshes():
    counts = ClusterCallAndRateCounts(10_000)
    counts.on_counts_from_peer(2, 1, 1, [(COUNT_KIND_DIALOG_PROFILE, b"a", 1), (COUNT_KIND_DIALOG_PROFILE, b"b", 1)], 0)
    assert len(counts.drain_peer_count_updates(9, 0)) == 2
    counts.on_counts_from_peer(2, 1, 2, [(COUNT_KIND_DIALOG_PROFILE, b"a", 1), (COUNT_KIND_DIALOG_PROFILE, b"b", 2)], 0)
    assert counts.drain_peer_count_updates(1, 0) == [(2, COUNT_KIND_DIALOG_PROFILE, b"b", 2)]
    assert counts.drain_peer_count_updates(1, 0) == [(2, COUNT_KIND_DIALOG_PROFILE, b"a", 1)]


def test_negative_count_raises():
    with pytest.raises(ValueError, match="must not be negative"):
        ClusterCallAndRateCounts(1).set_local_count(COUNT_KIND_DIALOG_PROFILE, b"a", -1)


def test_counts_per_peer_are_limited():
    counts = ClusterCallAndRateCounts(10_000)
    reports = [
        (COUNT_KIND_DIALOG_PROFILE, b"%d" % number, 1) for number in range(bounds.MAX_CLUSTER_COUNTERS_PER_NODE + 1)
    ]
    assert counts.on_counts_from_peer(2, 1, 1, reports, 0) == 1
    assert counts.sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, reports[-1][1], 0) == 0
    assert (
        counts.on_counts_from_peer(
            2, 1, 2, [reports[-1], (COUNT_KIND_DIALOG_PROFILE, b"0", 7), (COUNT_KIND_DIALOG_PROFILE, b"x", 1)], 0
        )
        == 2
    )
    assert counts.sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, b"0", 0) == 7


def test_a_node_can_be_dropped():
    counts = counts_after_report((1, 1, 3))
    counts.drop_node_counts(2)
    counts.drop_node_counts(77)
    assert counts.sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, b"a", 0) == 0


def test_disabled_count_kind_is_neither_sent_nor_accepted():
    counts = ClusterCallAndRateCounts(10_000)
    counts.set_local_count(COUNT_KIND_RATE_LIMIT, b"a", 5)
    counts.on_counts_from_peer(2, 1, 1, [(COUNT_KIND_RATE_LIMIT, b"a", 3), (COUNT_KIND_DIALOG_PROFILE, b"b", 4)], 0)
    counts.drain_changed_counts()
    counts.set_replication_enabled(COUNT_KIND_RATE_LIMIT, False)
    assert counts.drain_changed_counts() == [(COUNT_KIND_RATE_LIMIT, b"a", 0)]
    counts.set_local_count(COUNT_KIND_RATE_LIMIT, b"a", 7)
    counts.on_counts_from_peer(2, 1, 2, [(COUNT_KIND_RATE_LIMIT, b"a", 9), (COUNT_KIND_DIALOG_PROFILE, b"c", 6)], 0)
    assert counts.sum_over_all_nodes(COUNT_KIND_RATE_LIMIT, b"a", 0) == 0
    assert [counts.sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, name, 0) for name in (b"b", b"c")] == [4, 6]
    counts.set_replication_enabled(COUNT_KIND_RATE_LIMIT, True)
    counts.set_local_count(COUNT_KIND_RATE_LIMIT, b"a", 7)
    counts.on_counts_from_peer(2, 1, 3, [(COUNT_KIND_RATE_LIMIT, b"a", 9)], 0)
    assert counts.sum_over_all_nodes(COUNT_KIND_RATE_LIMIT, b"a", 0) == 16


@pytest.mark.parametrize("is_off", [False, True], ids=["too old", "disabled"])
def test_ended_counts_are_reported_as_zero_for_every_node_and_name(is_off):
    counts, names = ClusterCallAndRateCounts(10_000), (b"a", b"b")
    for name in names:
        counts.set_local_count(COUNT_KIND_RATE_LIMIT, name, 5)
        for node in (2, 3):
            counts.on_counts_from_peer(node, 1, 1, [(COUNT_KIND_RATE_LIMIT, name, 1)], 0)
    counts.drain_peer_count_updates(9, 0)
    counts.set_replication_enabled(COUNT_KIND_RATE_LIMIT, not is_off)
    counts.expire_counts_from_peers(0 if is_off else 10_000)
    assert counts.drain_peer_count_updates(9, 0) == [
        (node, COUNT_KIND_RATE_LIMIT, name, 0) for node in (2, 3) for name in names
    ]
    assert counts.drain_changed_counts() == [(COUNT_KIND_RATE_LIMIT, name, 0 if is_off else 5) for name in names]


def test_counts_of_a_removed_node_are_dropped():
    trio = ManualCluster(3)
    trio.run(3_000)
    trio.clusters[2].profile_and_rate_limit_counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"trunk", 4)
    trio.run(1_000)
    counts = trio.clusters[1].profile_and_rate_limit_counts
    counts.drain_peer_count_updates(9, trio.now)
    assert counts.get_count_of_peer(2, COUNT_KIND_DIALOG_PROFILE, b"trunk", trio.now) == 4
    trio.clusters[1].set_peers((3,), {})
    assert counts.get_count_of_peer(2, COUNT_KIND_DIALOG_PROFILE, b"trunk", trio.now) == 0
    assert counts.drain_peer_count_updates(9, trio.now) == [(2, COUNT_KIND_DIALOG_PROFILE, b"trunk", 0)]


def test_counts_are_refreshed_and_expire_ten_seconds_after_node_loss(pair):
    names = [b"%d" % number for number in range(bounds.MAX_CLUSTER_COUNTERS_PER_FRAME + 1)]
    for name in names:
        pair.clusters[1].profile_and_rate_limit_counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, name, 1)
    counts = pair.clusters[2].profile_and_rate_limit_counts
    pair.run(10_000, 250)
    assert len(pair.sent(FrameKind.COUNTS)) == 2 * 3, "sent when new, then every five seconds"
    del pair.clusters[1]
    pair.run(5_000, 500)
    assert {*counts.drain_peer_count_updates(9_999, pair.now)} == {
        (1, COUNT_KIND_DIALOG_PROFILE, name, 1) for name in names
    }
    pair.run(6_000, 500)
    assert {*counts.drain_peer_count_updates(9_999, pair.now)} == {
        (1, COUNT_KIND_DIALOG_PROFILE, name, 0) for name in names
    }
    pair.boot(1).profile_and_rate_limit_counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"before", 1)
    pair.run(1_000, 50)
    pair.boot(1).profile_and_rate_limit_counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"after", 2)
    pair.run(1_000, 50)
    assert [counts.sum_over_all_nodes(COUNT_KIND_DIALOG_PROFILE, name, pair.now) for name in (b"before", b"after")] == [
        0,
        2,
    ]
