"""Tests that nodes accepting subscriptions to one user converge in any replication order."""

from __future__ import annotations

import pytest

from proxy.cluster.store import RecordExpiryCutoffs
from proxy.limits.bounds import MAX_BLF_WATCHERS_PER_TABLE_RECORD, MAX_BLF_WATCHERS_PER_USER
from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.registrar.expire import expiry_cutoffs_without_cluster
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.location_table import LocationTable
from proxy.shm.table_ids import SUBSCRIPTIONS_TABLE_ID
from proxy.subscriptions.subscriptions import Subscriptions, subscription_id, subscription_keys
from proxy.versions.hlc import HybridClock
from workers.clusterer.store import ReplicatedTableStore
from workers.clusterer.table_adapters import BindingsReplicationAdapter

NOW = 1_700_000_000
AOR = b"103@example.com"


class Node:
    def __init__(self, directory, number):
        table = LocationTable.create(str(directory / f"{number}.table"), 100)
        self.subscriptions = Subscriptions(table, HybridClock(), number)
        adapter = BindingsReplicationAdapter(table, SUBSCRIPTIONS_TABLE_ID)
        self.store = ReplicatedTableStore(ChangeLogRingBuffer.create(None, 64), [adapter])
        table.enable_change_log(ChangeLogRingBuffer.create(None, 64), SUBSCRIPTIONS_TABLE_ID)

    def watch(self, call_id, seconds=600, at=NOW):
        watcher = Binding(b"sip:104@192.0.2.4", call_id, 1)
        watcher.instance, watcher.expires_at = subscription_id(call_id, b"t"), at + seconds
        assert self.subscriptions.save_subscription(AOR, watcher, at * 1_000)

    def replicate_from(self, other, now=NOW):
        for key, body in other.subscriptions.table.scan(0, 100)[0]:
            self.store.merge_peer_record(SUBSCRIPTIONS_TABLE_ID, key, body, RecordExpiryCutoffs(1, now, 5, 0))

    def watchers(self, now=NOW):
        return sorted(w.call_id for w in self.subscriptions.list_subscriptions(AOR) if w.is_live(now))


@pytest.fixture
def nodes(tmp_path):
    return Node(tmp_path, 1), Node(tmp_path, 2)


def test_both_nodes_keep_watchers_of_both(nodes):
    one, two = nodes
    one.watch(b"a")
    two.watch(b"b")
    one.replicate_from(two)
    two.replicate_from(one)
    assert one.watchers() == two.watchers() == [b"a", b"b"]


def test_ended_subscription_is_not_revived_by_replication(nodes):
    one, two = nodes
    one.watch(b"a")
    two.replicate_from(one)
    two.subscriptions.terminate_silently(AOR, subscription_id(b"a", b"t"), (NOW + 1) * 1_000)
    two.replicate_from(one)
    assert two.watchers(NOW + 1) == []
    one.replicate_from(two)
    assert one.watchers(NOW + 1) == []


def watchers_of(number, expires):
    """Return enough watchers to fill one record."""
    watchers = []
    for index in range(MAX_BLF_WATCHERS_PER_TABLE_RECORD):
        watcher = Binding(b"sip:1@192.0.2.4", b"%d.%d" % (number, index), 1)
        watcher.instance, watcher.reg_id = subscription_id(watcher.call_id, b"t"), 1
        watcher.expires_at = expires
        watchers.append(watcher)
    return watchers


@pytest.mark.parametrize(("seconds", "expected"), [(60, False), (-1, True)])
def test_expired_watchers_do_not_count_against_limit(nodes, seconds, expected):
    subscriptions = nodes[0].subscriptions
    keys = subscription_keys(AOR)[: MAX_BLF_WATCHERS_PER_USER // MAX_BLF_WATCHERS_PER_TABLE_RECORD]
    for number, key in enumerate(keys):
        assert commit_bindings(subscriptions.table, key, 0, watchers_of(number, NOW + seconds))
    one_more = Binding(b"sip:2@192.0.2.4", b"more", 1)
    one_more.instance, one_more.expires_at = subscription_id(b"more", b"t"), NOW + 60
    assert subscriptions.save_subscription(AOR, one_more, NOW * 1_000) is expected
    subscriptions.remove_expired(AOR, expiry_cutoffs_without_cluster(1, NOW + 61))
    assert subscriptions.list_subscriptions(AOR) == []
