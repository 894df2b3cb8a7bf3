"""The arithmetic of the speed comparison, with simulated servers and a simulated clock."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from loadtests.comparison import capacity, report, rounds
from loadtests.comparison.cases import ALL_CASES
from loadtests.comparison.rounds import LoadFailed, compare_cpu_costs, run_alternating_rounds
from loadtests.nodes.setups import settings
from loadtests.speed.versions import summarize_cpu_comparison

RATE = 1_000


class Clock:
    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


class SimulatedServer:
    """Uses `us` per call at once, `later_us` per call after 30 seconds, and 1 % of a core."""

    benchmark_case = ALL_CASES["trunk"]
    state_cleanup_wait_s, nodes = 33.0, (SimpleNamespace(log="the log"),)

    def __init__(self, clock: Clock, title: str, us: float, later_us: float = 0.0) -> None:
        self.clock, self.title, self.us, self.later_us = clock, title, us, later_us
        self.work: list[tuple[float, float]] = []  # when it is done, and its CPU seconds
        self.cdrs, self.cdrs_per_call, self.highest_rate = 0, 1.0, RATE
        self.outcome: dict[str, Any] = {"refused": 0, "gave_up": 0, "statuses": {}}

    def run_load(self, seconds: float, *options: Any) -> dict[str, Any]:
        calls = round(RATE * seconds)
        self.clock.sleep(seconds)
        self.work += [(0.0, calls * self.us / 1e6), (self.clock.now + 30, calls * self.later_us / 1e6)]
        self.cdrs += round(calls * self.cdrs_per_call)
        resent = calls if options and options[1] > self.highest_rate else 0
        if resent:  # an overloaded server does not recover
            self.highest_rate = 0
        return {"done": calls, "per_second": RATE, "resent": resent, **self.outcome}

    def cpu_seconds(self) -> float:
        return self.clock.now / 100 + sum(cpu for at, cpu in self.work if at <= self.clock.now)

    def count_cdrs(self) -> int:
        return self.cdrs

    def stop(self) -> None:
        pass


@pytest.fixture
def clock(monkeypatch) -> Clock:
    monkeypatch.setattr(rounds, "time", simulated := Clock())
    return simulated


def compare(*servers: Any) -> dict[str, Any]:
    ours, theirs = run_alternating_rounds(servers, 5, 2.0)
    ours.add_cleanup_cpu_time()
    theirs.add_cleanup_cpu_time()
    return compare_cpu_costs(ours, theirs, "Other", 0.7)


def test_deferred_work_counts_and_idle_time_between_rounds_does_not(clock):
    result = compare(SimulatedServer(clock, "a", 40, later_us=50), SimulatedServer(clock, "b", 190))
    assert result["met"]
    assert report.format_cpu_time_table([result]).splitlines() == [
        "| Set-up | a, µs | b, µs | Ratio | Goal | Failed operations |",
        "|---|---|---|---|---|---|",
        "| Other | 100 (100-100) | 200 (200-200) | 0.50 (0.50-0.50) | 0.7 | 0; 0 |",
    ]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"outcome": {"refused": 1, "gave_up": 0, "statuses": {"503": 1}}}, "rejected 1 .'503'"),
        ({"outcome": {"refused": 0, "gave_up": 9, "statuses": {}}}, "9 without a response"),
        ({"cdrs_per_call": 0.5}, "5250 CDRs for 10500 calls"),
    ],
)
def test_server_that_saves_work_fails_the_row(clock, change, reason):
    server = SimulatedServer(clock, "a", 40)
    vars(server).update(change)
    with pytest.raises(LoadFailed, match=reason):
        compare(server, SimulatedServer(clock, "b", 190))


@pytest.mark.parametrize("highest", [500, 990, 1_000, 1_300, 2_200])
def test_search_ends_just_below_the_highest_rate(clock, highest):
    def start_server() -> Any:
        server = SimulatedServer(clock, "a", 40)
        server.highest_rate = highest
        return server

    assert highest / capacity.RATE_SEARCH_PRECISION_FACTOR <= capacity.find_sustained_rate(start_server, 2.0) <= highest


def test_variants_of_the_tutorials_policy_can_be_derived():
    policy = settings.example_provider_policy_source("request.anchor_media()", uses_lcr=True)
    compile(policy, "routing.py", "exec")
    assert "request.anchor_media()" in policy
    assert "relay_to(request.routes())" in policy


@pytest.mark.parametrize(
    ("ratios", "change"),
    [([1.1, 1.2], "slower"), ([0.8, 0.9], "faster"), ([1.03, 1.04], "unchanged"), ([0.9, 1.4], "unchanged")],
)
def test_version_differs_only_beyond_the_noise(ratios, change):
    assert summarize_cpu_comparison([(100 * ratio, 100) for ratio in ratios * 40])["change"] == change
