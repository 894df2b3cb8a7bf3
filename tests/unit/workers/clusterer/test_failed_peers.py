"""A node that has been paused does not act for a peer that only counts it as down."""

from types import SimpleNamespace

import pytest

from proxy.cluster.membership import Membership
from workers.clusterer.failed_peers import OwnPause

SILENCE_MS = 1_500


@pytest.mark.parametrize(
    ("pause_ms", "resumed_for_ms", "heartbeat_age_ms", "is_explained"),
    [(2_000, 250, 0, True), (250, 250, 0, False), (2_000, 250, 2_250, False), (2_000, 1_500, 0, False)],
    ids=["just resumed", "one-way link without a pause", "peer has failed meanwhile", "link stays one-way"],
)
def test_only_a_recent_pause_explains_a_one_way_link(pause_ms, resumed_for_ms, heartbeat_age_ms, is_explained):
    own_pause, membership = OwnPause(SILENCE_MS), Membership(1, (2,), SILENCE_MS, False)
    now = 10_000 + pause_ms + resumed_for_ms
    for moment in (10_000, *range(10_000 + pause_ms, now + 1, 250)):
        own_pause.on_iteration(moment)
    membership.peers[2].last_seen_at = now - heartbeat_age_ms
    assert own_pause.explains_lost_link(SimpleNamespace(membership=membership), 2) == is_explained
