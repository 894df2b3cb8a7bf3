"""Fixture for a pair of synchronized cluster nodes."""

from __future__ import annotations

import pytest

from tests.support.cluster.manual_cluster import ManualCluster


@pytest.fixture
def pair() -> ManualCluster:
    pair = ManualCluster()
    pair.run(7000)
    assert all(cluster.anti_entropy.is_synced() for cluster in pair.clusters.values())
    pair.frames.clear()
    return pair
