"""Tests for how long a node waits for a peer that may know more about its calls."""

from __future__ import annotations

import pytest

from proxy.cluster.messages import FrameKind
from proxy.cluster.peer_watch import DialogReplicationMonitor
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC, PEERS_RESYNC_PENDING
from tests.support.cluster.manual_cluster import WALL, ManualCluster, deliver_all

WAIT_S = 20


class WatchedPair(ManualCluster):
    """A synced pair, as node 2 sees it."""

    def __init__(self) -> None:
        super().__init__()
        self.watch = DialogReplicationMonitor(self.clusters[2], WAIT_S * 1_000)
        assert self.after(9) == PEERS_IN_SYNC

    def after(self, seconds: int, is_isolated: bool = False) -> int:
        """Return the state after some time."""
        for _ in range(seconds):
            self.run(1_000, 50)
            state = self.watch.evaluate_sync_state(self.now, is_isolated)
        return state

    def cut(self) -> None:
        self.frame_filter = lambda *_: False


@pytest.fixture
def pair() -> WatchedPair:
    return WatchedPair()


def test_node_gives_up_waiting(pair):
    pair.cut()
    assert [pair.after(seconds) for seconds in (3, WAIT_S - 3, 3)] == [
        PEERS_RESYNC_PENDING,
        PEERS_RESYNC_PENDING,
        PEERS_IN_SYNC,
    ]
    assert not pair.watch.has_all_peer_changes


def test_heartbeat_is_late_before_the_peer_counts_as_down(pair):
    """The virtual IP may move that soon."""
    pair.cut()
    pair.run(700)
    assert pair.watch.evaluate_sync_state(pair.now, False) == PEERS_IN_SYNC
    assert pair.watch.is_any_peer_heartbeat_late(pair.now)
    pair.frame_filter = deliver_all
    assert (pair.after(1), pair.watch.is_any_peer_heartbeat_late(pair.now)) == (PEERS_IN_SYNC, False)


def test_wait_does_not_run_while_the_node_is_isolated(pair):
    pair.cut()
    assert pair.after(2 * WAIT_S, is_isolated=True) == PEERS_RESYNC_PENDING
    assert [pair.after(WAIT_S - 1), pair.after(2)] == [PEERS_RESYNC_PENDING, PEERS_IN_SYNC]


def test_peer_that_comes_and_goes_does_not_restart_the_wait(pair):
    pair.cut()
    pair.put(1, b"missed")
    pair.after(WAIT_S - 6)
    pair.frame_filter = lambda _source, _target, frame: frame.kind != FrameKind.DATA
    assert pair.after(3) == PEERS_RESYNC_PENDING
    pair.cut()
    assert pair.after(6) == PEERS_IN_SYNC


def test_returning_peer_is_awaited_until_its_changes_have_arrived(pair):
    pair.cut()
    pair.put(1, b"missed")
    assert pair.after(WAIT_S + 3) == PEERS_IN_SYNC
    pair.frame_filter = lambda _source, _target, frame: frame.kind != FrameKind.DATA
    assert (pair.after(4), pair.has_record(2, b"missed")) == (PEERS_RESYNC_PENDING, False)
    pair.frame_filter = deliver_all
    assert (pair.after(4), pair.has_record(2, b"missed")) == (PEERS_IN_SYNC, True)
    assert pair.watch.has_all_peer_changes


def test_peer_that_has_shut_down_is_not_awaited(pair):
    pair.leave(1)
    assert (pair.after(3), pair.watch.has_all_peer_changes) == (PEERS_IN_SYNC, False)


def test_quick_restart_of_a_peer_is_noticed_between_two_updates(pair):
    pair.boot(1, keep_tables=True)
    pair.run(600)
    assert not pair.watch.has_all_peer_changes


@pytest.mark.parametrize(
    ("active", "base", "lag"), [(1, WALL + 30_000, 30_000), (1, WALL + 99, 0), (2, 1, 0), (1, 0, 700)]
)
def test_steady_clock_follows_the_active_node(pair, active, base, lag):
    """An earlier version has no steady clock, and its wall clock counts."""
    pair.skew_ms[1] = 700
    (pair.clusters[1].dialog_clock_minus_monotonic_ms, pair.clusters[2].dialog_clock_minus_monotonic_ms) = base, WALL
    pair.clusters[active].activate_sharing_tag("vip", pair.now, pair.wall(active))
    lags = []
    for _ in range(3):
        pair.after(1)
        lags.append(pair.watch.clock_offset_to_cluster_ms("vip", pair.now))
    assert lags == [0, 0, lag]
