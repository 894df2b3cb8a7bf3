"""Allocation of free ports for processes that tests start."""

from __future__ import annotations

import pytest

from loadtests.machine import ports


@pytest.fixture(autouse=True)
def _small_port_range(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "LAST_PORT", ports.FIRST_PORT + 59)
    monkeypatch.setattr(ports, "_allocated_ports", {})


def test_ports_are_not_reused_soon():
    allocated = [ports.find_free_port() for _ in range(20)]
    assert len(set(allocated)) == 20


def test_consecutive_ports_are_found_after_all_were_handed_out():
    for _ in range(100):
        last = ports.find_free_port()
    row = ports.find_free_port(5)
    assert ports.FIRST_PORT <= row <= ports.LAST_PORT - 4
    assert last not in range(row, row + 5)
