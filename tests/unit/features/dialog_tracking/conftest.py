"""Fixtures for the tests of dialog tracking."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.features.takeover_node import Node


@pytest.fixture
def node(tmp_path: Path):
    made = Node(tmp_path)
    yield made
    assert made.count("sipherd:internal_errors") == made.count("sipherd:policy_errors") == 0
