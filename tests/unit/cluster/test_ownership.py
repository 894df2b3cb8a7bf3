"""Tombstone retention and the grace period for replicated records."""

from __future__ import annotations

from proxy.cluster.replication import Replication
from proxy.cluster.settings import ClusterTimers
from tests.support.cluster.manual_cluster import WALL, ManualCluster


def test_tombstones_are_kept_until_all_nodes_have_them(pair):
    pace = ClusterTimers(max_replicated_record_lifetime_s=0, min_tombstone_age_s=1)
    trio = ManualCluster(3, timers=pace, max_clock_lead_ms=100)
    trio.run(7000)
    del trio.clusters[3]
    trio.run(2000)
    trio.put(1, b"call", None)
    created_at = trio.now
    trio.run(10_000, 50)
    replication: Replication = trio.clusters[1].replication
    version = (WALL + created_at) << 16
    assert replication.tombstone_cutoff_version(WALL + trio.now) < version
    trio.boot(3)
    trio.run(4000, 50)
    assert replication.tombstone_cutoff_version(WALL + trio.now) > version


def test_grace_period_grows_with_clock_offset(pair):
    replication = pair.clusters[1].replication
    assert replication.grace_period_for_expired_records_s(2) == 5
    pair.clusters[1].membership.peers[2].clock_offset_ms = -3_200
    assert replication.grace_period_for_expired_records_s(2) == 5 + 7
    assert replication.grace_period_for_expired_records_s(99) == 5 + 7
