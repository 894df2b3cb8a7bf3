"""Calls over all transports and networks, with misbehaving parties: the CDRs must match the carriers' bill."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from itertools import combinations
from pathlib import Path

import pytest

from loadtests.nodes.servers import PROJECT_ROOT
from tests.simulation.billing.simulation import DIMENSIONS, Scenario, Simulation
from tests.support.sizes import sized


def choose_scenarios() -> Iterator[Scenario]:
    """Yield the first 200 seeds, and each later one that adds a pair of values."""
    covered: set[object] = set()
    for scenario in map(Scenario.from_seed, range(2_000)):
        pairs = set(combinations(enumerate(scenario[1:]), 2))
        if scenario.seed < 200 or pairs - covered:
            yield scenario
        covered |= pairs


def assert_module_succeeds(module: str, *arguments: str) -> None:
    command = [sys.executable, "-m", module, *arguments]
    result = subprocess.run(command, cwd=PROJECT_ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


REGRESSION_SEEDS = (
    *(382, 523, 564, 942, 1097, 1477, 1504, 1846, 2562, 2985, 3581, 4846, 5805, 6815),
    *(12435, 13585, 14524, 15127, 16862, 50479, 50688, 102131, 103318, 103775, 107117, 108020, 130422),
    *(200819, 200969, 201552, 201741, 406007, 506084, 507591, 78436368298, 142940424502, 35535281971),
    *(159360879304, 78436368897),  # a carrier's BYE overtakes its first response with a To tag
)
SCENARIOS = [*choose_scenarios(), *map(Scenario.from_seed, REGRESSION_SEEDS)]
PARTS = 6


@pytest.mark.parametrize("part", range(PARTS))
def test_cdrs_agree_with_the_carriers(tmp_path: Path, part: int) -> None:
    for scenario in SCENARIOS[part::PARTS]:
        assert Simulation(scenario, tmp_path).run() == [], scenario


def test_calls_that_repeat_the_identifiers_of_another_are_billed(tmp_path: Path) -> None:
    for scenario in (*SCENARIOS[:30], *map(Scenario.from_seed, (68, 50502, 200431, 201876, 159360879304))):
        assert Simulation(scenario._replace(has_replays=True), tmp_path).run() == [], scenario


@pytest.mark.parametrize(
    "arguments",
    [
        f"0-{sized(0, full=9)} 107 420060 45352462006 --whole-nodes",
        "0-29 57 69 74 81 132 189 243 284 565 740 1014 130442 --failing-writes",
    ],
    ids=["whole nodes", "failing writes"],
)
def test_cdrs_agree_with_the_carriers_in_a_separate_process(arguments: str) -> None:
    """These runs replace system calls, or the compiled modules."""
    assert_module_succeeds("tests.simulation.billing", *arguments.split())


def test_bye_in_an_early_dialog_gives_no_free_call() -> None:
    assert_module_succeeds("tests.simulation.billing.early_byes", *sized([], full=["--all"]))


def test_seeds_cover_every_pair_of_values() -> None:
    for first, second in combinations(DIMENSIONS, 2):
        pairs = {(getattr(scenario, first), getattr(scenario, second)) for scenario in SCENARIOS}
        assert len(pairs) == len(DIMENSIONS[first]) * len(DIMENSIONS[second]), (first, second)


@pytest.mark.parametrize(
    ("method", "feature", "culprit"),
    [
        ("byes.list_pending_byes", "outgoing", "phone"),
        ("late_answers.LateAnswers._hang_up", "cancelled", "carrier"),
    ],
)
def test_ledger_detects_a_broken_server(tmp_path, monkeypatch, method: str, feature: str, culprit: str) -> None:
    monkeypatch.setattr(f"proxy.features.uac.{method}", lambda *_: ())
    scenarios = (scenario._replace(feature=feature, trouble=culprit, ending="near BYE") for scenario in SCENARIOS)
    assert any("CDR" in "".join(Simulation(scenario, tmp_path).run()) for scenario in scenarios)
