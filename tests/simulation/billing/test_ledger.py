"""The ledger must object to every CDR that has been corrupted."""

from __future__ import annotations

import pytest

from tests.simulation.billing.ledger import Ledger
from tests.simulation.billing.simulation import Scenario, Simulation

# each returns the CDRs that replace a correct one
CORRUPTIONS = {
    "dropped": lambda cdr: [],
    "doubled": lambda cdr: [cdr, cdr],
    "doubled without seconds": lambda cdr: [cdr, cdr | {"duration": 0}],
    "unanswered": lambda cdr: [cdr | {"answer": None}],
    "no seconds": lambda cdr: [cdr | {"duration": 0}],
    "a ping interval longer": lambda cdr: [cdr | {"duration": cdr["duration"] + 31}],
}


@pytest.fixture(scope="module")
def billed_legs(tmp_path_factory):
    """Each carrier's leg in 60 runs, with its ledger, its CDR, and the other CDRs of its run."""
    directory, rows = tmp_path_factory.mktemp("ledger"), []
    for seed in range(60):
        run = Simulation(Scenario.from_seed(seed), directory)
        assert run.run() == []
        ledger, cdrs = Ledger(run.trunks, run.network.deliveries), run.node.cdrs
        for leg in ledger.legs:
            (cdr,) = ledger.find_cdrs(leg, cdrs)
            rows.append((ledger, leg, cdr, [each for each in cdrs if each is not cdr]))
    return rows


def assert_detected(rows, corrupt):
    assert len(rows) >= 30
    assert [cdr for ledger, _, cdr, others in rows if not [*ledger.audit(others + corrupt(cdr))]] == []


@pytest.mark.parametrize("name", CORRUPTIONS)
def test_corrupted_cdr_is_detected(billed_legs, name):
    assert_detected([row for row in billed_legs if row[2]["duration"] > 1], CORRUPTIONS[name])


@pytest.mark.parametrize("seconds", [-1, 1])
def test_one_second_is_detected_on_a_leg_that_the_carrier_has_hung_up(billed_legs, seconds):
    rows = [row for row in billed_legs if row[1].is_undisturbed and row[1].leg.end_cause == "own BYE"]
    assert_detected(rows, lambda cdr: [cdr | {"duration": cdr["duration"] + seconds}])


@pytest.mark.parametrize("change", [{"billed_to": "bob@example.com"}, {"gateways": "west"}])
def test_wrong_payer_or_carrier_is_detected(billed_legs, change):
    rows = [row for row in billed_legs if row[1].is_callee and row[1].leg.agent.role != "box"]
    assert_detected(rows, lambda cdr: [cdr | change])


def test_invented_call_is_detected(billed_legs):
    rows = [row for row in billed_legs if row[1].is_callee]
    assert_detected(rows, lambda cdr: [cdr, cdr | {"caller_tag": "a", "callee_tag": "b", "duration": 0}])
