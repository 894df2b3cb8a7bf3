"""Simulates clusters under faults, and shows that the simulator detects bugs."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.simulation import faults
from tests.simulation.mutations import MUTATIONS, safeguard_disabled
from tests.simulation.simulation import Outcome, run, shrink
from tests.support.sizes import sized

ROOT = Path(__file__).resolve().parents[2]
SEEDS_PER_TEST = 30
SEEDS = sized(150, full=210)
# Number of seeds within which each disabled safeguard must cause a failure.
MAX_SEEDS_TO_DETECT = 120
TRACE = "from tests.simulation.simulation import run; print(run(7).trace_checksum)"


@pytest.fixture(scope="module")
def outcomes() -> list[Outcome]:
    """The outcomes so far, from which a later test checks fault coverage."""
    return []


@pytest.mark.parametrize("first", range(0, SEEDS, SEEDS_PER_TEST))
def test_invariants_hold_under_faults(first, outcomes):
    for seed in range(first, first + SEEDS_PER_TEST):
        outcome = run(seed)
        outcomes.append(outcome)
        assert not outcome.failure, f"seed {seed}: {outcome.failure}; python -m tests.simulation --seeds {seed}"


def test_seeds_cover_every_fault_kind(outcomes):
    if len(outcomes) < SEEDS:
        pytest.skip("only some of the blocks were run")
    injected: Counter[str] = Counter()
    totals: Counter[str] = Counter()
    for outcome in outcomes:
        injected.update(outcome.injected)
        totals.update(outcome.node_counters)
    for kind in (*faults.KINDS, "frames lost", "frames repeated", "frames reordered"):
        assert injected[kind] > 20, kind
    for name in (
        "applied",
        "bad_frames",
        "clock_leads",
        "gaps",
        "overruns",
        "relayed",
        "repaired",
        "resends",
        "skips",
        "snapshots",
        "snapshots_failed",
        "stale_frames",
    ):
        assert totals[name] > 0, name


def test_same_seed_gives_same_trace():
    command = [sys.executable, "-c", TRACE]
    traces = {
        subprocess.check_output(command, cwd=ROOT, env=os.environ | {"PYTHONHASHSEED": hash_seed})
        for hash_seed in ("1", "2")
    }
    assert len(traces) == 1
    assert run(7).trace_checksum != run(8).trace_checksum


@pytest.mark.parametrize("safeguard", sorted(MUTATIONS))
def test_disabling_a_safeguard_is_detected(safeguard):
    with safeguard_disabled(safeguard):
        failing = next((seed for seed in range(MAX_SEEDS_TO_DETECT) if run(seed).failure), None)
    assert failing is not None, f"{MAX_SEEDS_TO_DETECT} seeds pass without {safeguard}"
    assert not run(failing).failure, "the seed passes with the safeguard enabled"


def test_failing_run_is_shrunk():
    with safeguard_disabled("sequence"):
        large = next(outcome for outcome in map(run, range(MAX_SEEDS_TO_DETECT)) if outcome.failure)
        small = shrink(large)
    assert small.failure
    assert len(small.faults) <= len(large.faults)
