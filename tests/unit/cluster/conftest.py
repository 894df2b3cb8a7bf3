"""Fixture for a pair of synchronized cluster nodes."""

from __future__ import annotations

import pytest

from tests.unit.cluster.trio import Trio


@pytest.fixture
def pair() -> Trio:
    pair = Trio()
    pair.run(7000)
    assert all(cluster.comparison.is_synced() for cluster in pair.clusters.values())
    pair.frames.clear()
    return pair
