"""Fixtures for the tests of dialog tracking."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.features.takeover_node import Node


@pytest.fixture
def node(tmp_path: Path):
    instance = Node(tmp_path)
    yield instance
    assert instance.count("sipherd:internal_errors") == instance.count("sipherd:policy_errors") == 0
