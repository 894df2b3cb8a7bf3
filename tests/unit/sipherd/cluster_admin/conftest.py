"""Fixtures for the tests of `sipherd cluster apply`."""

import os

import pytest

from tests.support.workers.apply_cluster import SimulatedCluster


@pytest.fixture(autouse=True)
def _without_disk_waits(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda fd: None)


@pytest.fixture
def cluster(tmp_path):
    cluster = SimulatedCluster(tmp_path)
    cluster.apply()
    return cluster
