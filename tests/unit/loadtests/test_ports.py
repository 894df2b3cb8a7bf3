"""Allocation of free ports for processes that tests start."""

from __future__ import annotations

import pytest

from loadtests.machine import ports


@pytest.fixture(autouse=True)
def _small_port_range(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "LAST_PORT", ports.FIRST_PORT + 59)
    monkeypatch.setattr(ports, "_allocated_ports", {})


def test_workers_of_xdist_divide_the_range():
    environment = {"SIPHERD_PORTS": "21000-21999", "PYTEST_XDIST_WORKER_COUNT": "3"}
    ranges = [ports.select_port_range(environment | {"PYTEST_XDIST_WORKER": f"gw{number}"}) for number in range(3)]
    assert ranges == [(21000, 21332), (21333, 21665), (21666, 21998)]
    assert ports.select_port_range({}) == (21000, 29999)


def test_ports_are_not_reused_soon():
    allocated = [ports.find_free_port() for _ in range(20)]
    assert len(set(allocated)) == 20


def test_consecutive_ports_are_found_after_all_were_handed_out():
    for _ in range(100):
        last = ports.find_free_port()
    row = ports.find_free_port(5)
    assert ports.FIRST_PORT <= row <= ports.LAST_PORT - 4
    assert last not in range(row, row + 5)
